//! Documents: sets of keys and values that every member stores in full, and that can be read and written without a
//! quorum.
//!
//! This module owns the store of entries (an entry records who wrote which value under which key, and when), the values
//! themselves, and three protocols. With two of them, members compare entries and fetch values from each other. With
//! the third, other clusters read and write documents for which they have a ticket: `ticket_server.rs` answers,
//! `follow.rs` asks, and `sharing_state.rs` records which documents are shared and joined. The module never decides who
//! is a member: the node sets the members (see [`DocumentPeers`]). It signs each entry with this node's key and never
//! writes for another node.
//!
//! ```text
//! set -> value on disk -> entry signed -> sent to other members -> they fetch the value
//! ```
//!
//! Three loops do the work ([`Documents::run`]). `sync_entries.rs` compares entries with other members when there is a
//! reason to. `sync_values.rs` scans for values that are missing or no longer needed. `follow.rs` follows documents of
//! other clusters. Each loop starts from the current state, so a lost message, a restart or a partition only costs
//! time.
//!
//! A crash of the process loses no acknowledged write. Entries that other members sent in the last half second are
//! fetched again. The module stops with [`Documents::shutdown`], after the transport. A store that fails ends the node
//! (`failure.rs`).

mod clocks;
mod deletions;
mod error;
mod exchange;
mod failure;
mod follow;
mod read;
mod sharing_state;
mod stored;
mod sums;
mod sync_entries;
mod sync_values;
#[cfg(test)]
mod tests;
mod ticket;
mod ticket_server;
mod values;
mod wire;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_core::limits::DOCUMENT_VALUE_BYTES_MAX as VALUE_BYTES_MAX;
use blixard_core::{DocumentName, DocumentsSecret, EndpointId, ShareId};
use iroh_docs::actor::{OpenOpts, SyncHandle};
use iroh_docs::store::fs::Store;
use iroh_docs::sync::Event;
use iroh_docs::{Author, Capability, NamespaceId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock, Semaphore, watch};

use blixard_runtime::damage::{Damage, check_database};
use blixard_runtime::metrics::Metrics;
use blixard_transport::{SecretKey, Transport};
use clocks::Comparison;
use deletions::Deletions;
use follow::Link;
use sharing_state::SharingState;
use stored::{Space, latest};
use sync_entries::ChangeOrigin;
use ticket_server::{ANSWERING_MAX, TicketLock};
use values::Values;

pub use error::DocumentError;
pub use follow::Contact;
pub use read::{Found, Listed};
pub use sharing_state::DocumentShare;
pub use stored::Entry;
pub(crate) use stored::{read_stored_key, stored_key};
pub use ticket::TICKET_NODES_MAX;
pub use ticket::{DocumentRight, DocumentTicket};
pub(crate) use wire::{DocumentResponse, Request};

/// Limit on the keys of one document: each change makes the node read all of them.
const KEYS_MAX: usize = 10_000;
/// Limit on the entries of one document that are taken from other clusters. Several nodes may have written the same
/// key.
const ENTRIES_MAX: usize = 4 * KEYS_MAX;
/// Limit on the documents of a cluster: each is compared separately.
const DOCUMENTS_MAX: usize = 64;
/// Maximum wait of a request for the documents to open, which takes a moment after a node has started.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Capacity of the channel of store events.
const EVENTS_WAITING: usize = 256;
/// File name of the database with the entries.
const DATABASE: &str = "entries.redb";
/// Name of the folder with the values.
const VALUES: &str = "values";
/// Advice in the error for a damaged database.
const STORE_LOST: &str = "move the folder documents/ away: this node then fetches the documents again from other \
                          nodes; entries that no other node has are lost, except their values, which are the files in \
                          documents/values";

/// Members that share the documents, and the secret they share.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DocumentPeers {
    /// Secret of the cluster's documents, once this node knows it.
    pub secret: Option<DocumentsSecret>,
    /// The other members.
    pub members: BTreeSet<EndpointId>,
}

/// Documents of this node. Cheap to clone.
#[derive(Clone)]
pub struct Documents {
    inner: Arc<Inner>,
}

struct Inner {
    dir: PathBuf,
    transport: Transport,
    /// Signs the entries of this node. It is the node's own key, so that an entry identifies its node and no other node
    /// can forge it.
    author: Author,
    store: SyncHandle,
    values: Values,
    document_peers: watch::Sender<DocumentPeers>,
    open: watch::Sender<Spaces>,
    /// True once this node has compared its documents with another member since it started, or has given up waiting for
    /// one.
    has_compared: watch::Sender<bool>,
    /// Held by a task that writes, from reading the current entry of the key to storing the new one.
    writing: tokio::sync::Mutex<()>,
    /// Read-locked while a value is on the disk and its entry is not stored yet. Write-locked to remove values that no
    /// entry names.
    value_lock: RwLock<()>,
    /// Size of each document at the last scan, plus what this node has added since then.
    sizes: Mutex<BTreeMap<NamespaceId, DocumentSize>>,
    sharing_state: watch::Sender<SharingState>,
    /// Held while documents are opened and closed according to the sharing state.
    opening: tokio::sync::Mutex<()>,
    /// Joined documents that this node follows, each with its connection to the other cluster.
    links: Mutex<BTreeMap<DocumentName, Arc<Link>>>,
    /// One lock per ticket: entries that are written with the same ticket are stored one after the other.
    ticket_locks: Mutex<BTreeMap<ShareId, TicketLock>>,
    /// Limits the requests of ticket holders that are answered at the same time.
    answering: Semaphore,
    /// Held while a request that waits for a change reads its document. All of them wake at a change, and each needs
    /// memory for all entries.
    comparing: tokio::sync::Mutex<()>,
    deletions: Mutex<Deletions>,
    /// Last comparison of this node's clock with those of the other members.
    clock: Mutex<Option<Comparison>>,
    /// Number of changes of each document since this node started.
    change_counts: Mutex<BTreeMap<NamespaceId, u64>>,
    pending_changes: Mutex<PendingChanges>,
    /// Wakes the loop of `sync_entries.rs` when `pending_changes` has something new.
    wake: Notify,
    /// Signalled when a write has failed: the store may have failed permanently.
    write_failed: Notify,
    /// Channel on which the store reports new entries.
    events: (async_channel::Sender<Event>, async_channel::Receiver<Event>),
    changes: watch::Sender<u64>,
    metrics: Arc<Metrics>,
}

/// Documents that are open. A `Space` is a document as iroh-docs knows it: a namespace.
#[derive(Clone, Default)]
struct Spaces {
    index: Option<Space>,
    sharing_state: Option<Space>,
    /// Documents of this cluster that have a name.
    own: BTreeMap<DocumentName, Space>,
    /// Documents of other clusters, by their names in this cluster.
    joined: BTreeMap<DocumentName, Space>,
}

impl Spaces {
    fn all(&self) -> impl Iterator<Item = &Space> {
        self.index
            .iter()
            .chain(&self.sharing_state)
            .chain(self.named())
    }

    fn named(&self) -> impl Iterator<Item = &Space> {
        self.own.values().chain(self.joined.values())
    }

    /// Returns the document of a name. During a partition, one side may join a document under a name that the other
    /// side gives to a new one. All members then use the cluster's own document.
    fn get(&self, name: &DocumentName) -> Option<&Space> {
        self.own.get(name).or_else(|| self.joined.get(name))
    }
}

/// Size of a document.
#[derive(Debug, Clone, Copy, Default)]
struct DocumentSize {
    /// Keys, deleted ones included: a deletion is kept so that an older value cannot bring the key back.
    keys: usize,
    /// Entries of all authors.
    entries: usize,
    /// Bytes of the values of all current entries.
    bytes: u64,
}

impl DocumentSize {
    fn add(&mut self, more: Self) {
        self.keys += more.keys;
        self.entries += more.entries;
        self.bytes = self.bytes.saturating_add(more.bytes);
    }
}

/// Events that `sync_entries.rs` has not handled yet.
#[derive(Default)]
struct PendingChanges {
    changed: BTreeMap<NamespaceId, ChangeOrigin>,
    /// Members that have been in contact with this node, and so are reachable.
    reachable: BTreeSet<EndpointId>,
}

impl Documents {
    /// Checks that the store in a directory is intact. Removes a damaged database when there are no values.
    ///
    /// # Errors
    /// With [`blixard_runtime::damage::Damage`] when the database is damaged.
    pub fn prepare(dir: &Path) -> anyhow::Result<()> {
        let database = dir.join(DATABASE);
        let has_values =
            std::fs::read_dir(dir.join(VALUES)).is_ok_and(|mut values| values.next().is_some());
        if !has_values && !database.exists() {
            return Ok(());
        }
        match check_database(&database, STORE_LOST) {
            // The first start was interrupted while it created the database.
            Err(error) if !has_values && error.is::<Damage>() => {
                tracing::warn!(damage = %error, "recreating the damaged document store, which contains no documents");
                std::fs::remove_file(&database)
                    .with_context(|| format!("remove {}", database.display()))
            }
            result => result,
        }
    }

    /// Opens the store in a directory, or creates it. No document is open until [`Self::set_peers`] has set the
    /// cluster's secret.
    ///
    /// # Errors
    /// When the directory cannot be used or another process has it open.
    pub async fn open(
        dir: &Path,
        key: &SecretKey,
        transport: Transport,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Self> {
        let database = dir.join(DATABASE);
        let values = dir.join(VALUES);
        let opened =
            blixard_runtime::tasks::blocking(move || -> anyhow::Result<(Store, Values)> {
                let values = Values::open(&values)?;
                let store = Store::persistent(&database);
                Ok((
                    store
                        .with_context(|| format!("open the documents in {}", database.display()))?,
                    values,
                ))
            });
        let (store, values) = opened.await.context("open the document store")??;
        let store = SyncHandle::spawn(store, None, transport.id().short());
        let inner = Inner {
            dir: dir.to_owned(),
            transport,
            author: Author::from_bytes(&key.to_bytes()),
            store,
            values,
            document_peers: watch::Sender::default(),
            open: watch::Sender::default(),
            has_compared: watch::Sender::default(),
            writing: tokio::sync::Mutex::default(),
            value_lock: RwLock::default(),
            sizes: Mutex::default(),
            sharing_state: watch::Sender::default(),
            opening: tokio::sync::Mutex::default(),
            links: Mutex::default(),
            ticket_locks: Mutex::default(),
            answering: Semaphore::new(ANSWERING_MAX),
            comparing: tokio::sync::Mutex::default(),
            deletions: Mutex::default(),
            clock: Mutex::default(),
            change_counts: Mutex::default(),
            pending_changes: Mutex::default(),
            wake: Notify::new(),
            write_failed: Notify::new(),
            events: async_channel::bounded(EVENTS_WAITING),
            changes: watch::Sender::default(),
            metrics,
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Sets the members that share the documents, in place of the previous ones.
    pub fn set_peers(&self, document_peers: DocumentPeers) {
        self.inner.document_peers.send_if_modified(|known| {
            let is_new = *known != document_peers;
            *known = document_peers;
            is_new
        });
    }

    /// Keeps the documents in sync with those of the other members, for as long as the node runs.
    pub async fn run(self) {
        tokio::join!(
            self.sync_entries(),
            self.sync_values(),
            self.receive_events(),
            self.follow_all()
        );
    }

    /// Returns a counter that rises whenever an entry or a value may have arrived, from this node or another one.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    /// Flushes and closes the store. Later calls fail.
    pub async fn shutdown(&self) {
        // No task reads the store's events now. With an open channel, the store would wait for a reader.
        self.inner.events.1.close();
        if let Err(error) = self.inner.store.shutdown().await {
            tracing::debug!(
                error = format!("{error:#}"),
                "the document store was already closed"
            );
        }
    }

    /// Opens a document. It is compared with other members from then on.
    async fn open_space(&self, space: &Space) -> anyhow::Result<()> {
        // Read-only: all entries come to the store with their signatures, also those of this node.
        self.inner
            .store
            .import_namespace(Capability::Read(space.id))
            .await?;
        let options = OpenOpts::default()
            .sync()
            .subscribe(self.inner.events.0.clone());
        self.inner.store.open(space.id, options).await
    }

    /// Opens the index (the list of documents), the sharing state, and `config`, which every cluster has.
    async fn open_first(&self, secret: &DocumentsSecret) -> anyhow::Result<()> {
        let index = Space::index(secret);
        let sharing_state = Space::sharing_state(secret);
        let config = Space::named(secret, &DocumentName::config());
        for space in [&index, &sharing_state, &config] {
            self.open_space(space).await?;
        }
        let ids = [index.id, sharing_state.id, config.id];
        self.inner.open.send_modify(|open| {
            open.index = Some(index);
            open.sharing_state = Some(sharing_state);
            open.own.insert(DocumentName::config(), config);
        });
        // Members that were known before the secret have not been asked for these documents.
        for id in ids {
            self.record_change(id, ChangeOrigin::Here);
        }
        Ok(())
    }

    /// Opens the documents that are listed in the index and not open yet.
    async fn open_listed(&self) -> anyhow::Result<()> {
        let Some(secret) = self.inner.document_peers.borrow().secret else {
            return Ok(());
        };
        let Some(index) = self.inner.open.borrow().index.clone() else {
            return Ok(());
        };
        for entry in latest(self.entries_of(&index).await?).filter(|entry| !entry.is_deleted()) {
            let Ok(name) = entry.key.as_str().parse::<DocumentName>() else {
                continue;
            };
            let (is_open, count) = {
                let open = self.inner.open.borrow();
                (open.own.contains_key(&name), open.named().count())
            };
            if is_open {
                continue;
            }
            if count >= DOCUMENTS_MAX {
                tracing::warn!(%name, "ignoring a document, because the cluster has more than the limit");
                continue;
            }
            let space = Space::named(&secret, &name);
            self.open_space(&space).await?;
            let id = space.id;
            self.inner
                .open
                .send_modify(|open| drop(open.own.insert(name, space)));
            // Other members either have the document already or have to get it.
            self.record_change(id, ChangeOrigin::Here);
        }
        Ok(())
    }

    /// Returns the open documents. Waits up to `OPEN_TIMEOUT` when the node has only just started.
    async fn spaces(&self) -> Result<Spaces, DocumentError> {
        let mut open = self.inner.open.subscribe();
        let waited =
            tokio::time::timeout(OPEN_TIMEOUT, open.wait_for(|open| open.index.is_some())).await;
        match waited {
            Ok(Ok(open)) => Ok(open.clone()),
            _ => Err(DocumentError::NotOpen),
        }
    }

    async fn space(&self, name: &DocumentName) -> Result<Space, DocumentError> {
        self.spaces()
            .await?
            .get(name)
            .cloned()
            .ok_or_else(|| DocumentError::NoDocument(name.clone()))
    }

    /// Records that a document has changed, and wakes the loops and the watchers.
    fn record_change(&self, space: NamespaceId, change_origin: ChangeOrigin) {
        *self.inner.change_counts.lock().entry(space).or_default() += 1;
        self.pending()
            .changed
            .entry(space)
            .and_modify(|known| *known = known.and(change_origin))
            .or_insert(change_origin);
        self.inner.wake.notify_one();
        self.inner.changes.send_modify(|changes| *changes += 1);
    }

    /// Returns how often a document has changed since this node started.
    fn change_count(&self, space: NamespaceId) -> u64 {
        self.inner
            .change_counts
            .lock()
            .get(&space)
            .copied()
            .unwrap_or_default()
    }

    /// Waits until entries or values of a document have arrived more often than `change_count` says.
    async fn wait_for_change(&self, space: NamespaceId, change_count: u64) {
        let mut changes = self.inner.changes.subscribe();
        while self.change_count(space) == change_count {
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn size(&self, space: NamespaceId) -> DocumentSize {
        self.inner
            .sizes
            .lock()
            .get(&space)
            .copied()
            .unwrap_or_default()
    }

    fn pending(&self) -> MutexGuard<'_, PendingChanges> {
        self.inner.pending_changes.lock()
    }
}
