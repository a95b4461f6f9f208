//! Follows documents of other clusters, each with its ticket.
//!
//! Each node follows a document on its own, at one of the nodes that the ticket names. It asks for the entries that
//! differ, and repeats the request for as long as it runs. The other node answers a repeated request when something has
//! changed. With a ticket for writing, this node also sends the entries that were written in its own cluster. Entries
//! from the other cluster spread to the other members like all entries. Their values are fetched from the other cluster
//! when no member has them.
//!
//! ```text
//! connecting -> comparing -> waiting -> comparing -> ...
//!      ^             | failed    | failed
//!      +-- backoff <-------------+
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_core::{DocumentName, EndpointId, UnixMs};
use iroh_docs::sync::InsertError;
use iroh_docs::{ContentStatus, NamespaceId, SignedEntry};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::stored::{Entry, Space, latest};
use super::sums::{Sums, bucket, is_equal, sums, whole};
use super::sync_entries::choose_random;
use super::sync_values::{BATCH_TIME, FOLLOWED_BYTES_MAX};
use super::ticket::DocumentTicket;
use super::ticket_server::{WAIT_MAX, verify_entry};
use super::wire::{ANSWER_BYTES_MAX, Ask, DocumentResponse, Request};
use super::{DocumentError, Documents, ENTRIES_MAX};
use blixard_runtime::backoff::after;
use blixard_runtime::{clock, tasks};
use blixard_transport::{Connection, Protocol, refusal};

/// Time limit for an answer, in addition to the wait for a change.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for receiving the reason why a connection was closed.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after the first failure. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
/// Maximum delay between attempts, and so the maximum time until a cluster that is reachable again is detected.
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Longest rest between two requests. The other node closes a connection on which no request arrives for much longer.
const REST_MAX: Duration = Duration::from_secs(1);
/// Reason why a joined document cannot be read although its entries are on this node.
const NAME_LOST: &str = "this cluster has its own document of this name: leave the joined one, and join it again with --as";

/// State of a joined document and its cluster, as this node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contact {
    /// Time at which a node of the other cluster last answered.
    pub met_at: Option<UnixMs>,
    /// Reason why no node answers, or why the document is incomplete on this node.
    pub failure: Option<String>,
}

/// A document that is followed.
pub(super) struct Link {
    pub(super) space: Space,
    ticket: DocumentTicket,
    /// Connection to one of the ticket's nodes. Only the task that follows the document opens it.
    connection: Mutex<Option<Connection>>,
    contact: Mutex<Contact>,
}

impl Link {
    fn new(ticket: DocumentTicket) -> Self {
        Self {
            space: ticket.space(),
            ticket,
            connection: Mutex::default(),
            contact: Mutex::default(),
        }
    }

    fn connection(&self) -> MutexGuard<'_, Option<Connection>> {
        self.connection.lock()
    }

    /// Returns the connection if it is still open.
    fn connected(&self) -> Option<Connection> {
        self.connection()
            .clone()
            .filter(|connection| connection.close_reason().is_none())
    }

    fn contact(&self) -> MutexGuard<'_, Contact> {
        self.contact.lock()
    }
}

/// Result of comparing a document with another cluster.
struct Compared {
    theirs: Sums,
    /// Times of the other cluster's entries in buckets that differ, by entry identifier.
    stamps: BTreeMap<Vec<u8>, u64>,
    /// False when some of the other cluster's entries were left out because of `ENTRIES_MAX`.
    is_whole: bool,
}

impl Documents {
    /// Follows the joined documents for as long as the node runs, with one task for each.
    pub(super) async fn follow_all(&self) {
        /// Aborts its task when it is dropped.
        struct Following(DocumentTicket, AbortHandle);
        impl Drop for Following {
            fn drop(&mut self) {
                self.1.abort();
            }
        }
        let mut sharing_state = self.inner.sharing_state.subscribe();
        let mut changes = self.inner.changes.subscribe();
        let mut following: BTreeMap<DocumentName, Following> = BTreeMap::new();
        let mut failures = 0;
        loop {
            changes.borrow_and_update();
            let wait = match self.refresh_sharing().await {
                Ok(()) => {
                    failures = 0;
                    Duration::MAX
                }
                // The sharing state is not open yet, which takes a moment after the start.
                Err(DocumentError::NotOpen) => BACKOFF_MIN,
                Err(error) => {
                    failures += 1;
                    let error = format!("{:#}", anyhow::Error::from(error));
                    tracing::error!(
                        error,
                        "failed to read the shared and joined documents; retrying"
                    );
                    after(failures, BACKOFF_MIN, BACKOFF_MAX)
                }
            };
            let joined = sharing_state.borrow_and_update().joined.clone();
            following.retain(|name, Following(ticket, _)| joined.get(name) == Some(ticket));
            self.links()
                .retain(|name, link| joined.get(name) == Some(&link.ticket));
            for (name, ticket) in joined {
                if following.contains_key(&name) {
                    continue;
                }
                let link = Arc::new(Link::new(ticket.clone()));
                self.links().insert(name.clone(), link.clone());
                let documents = self.clone();
                let task = tasks::spawn(async move {
                    tokio::join!(
                        documents.follow(&link),
                        documents.sync_joined_values(&link.space)
                    );
                });
                following.insert(name, Following(ticket, task.abort_handle()));
            }
            let _ = timeout(wait, changes.changed()).await;
            sleep(BATCH_TIME).await;
        }
    }

    pub(super) fn links(&self) -> MutexGuard<'_, BTreeMap<DocumentName, Arc<Link>>> {
        self.inner.links.lock()
    }

    /// Follows one document until its task is aborted.
    async fn follow(&self, link: &Link) {
        let mut failures = 0;
        // Hash of the other side's checksums in its last answer. With `Some`, the other node holds the next request
        // until its document changes. With `None`, it answers at once.
        let mut seen = None;
        let mut pause = Duration::ZERO;
        loop {
            let change_count = self.change_count(link.space.id);
            let comparing = async move {
                sleep(pause).await;
                self.sync_once(link, seen).await
            };
            let synced = tokio::select! {
                synced = comparing => synced,
                // Sends new entries of this cluster at once.
                () = self.wait_for_change(link.space.id, change_count),
                    if link.space.secret.is_some() && seen.is_some() =>
                {
                    seen = None;
                    pause = Duration::ZERO;
                    sleep(BATCH_TIME).await;
                    continue;
                }
            };
            match synced {
                Ok((now, omitted)) => {
                    failures = 0;
                    seen = Some(now);
                    // Entries that were omitted keep the two sides different, so the other node would send them at once
                    // with each answer.
                    pause = if omitted.is_some() {
                        WAIT_MAX
                    } else {
                        Duration::ZERO
                    };
                    *link.contact() = Contact {
                        met_at: Some(clock::now()),
                        failure: omitted,
                    };
                }
                Err(error) => {
                    let reason = format!("{error:#}");
                    if failures == 0 {
                        let document = &link.ticket.name;
                        tracing::info!(%document, reason, "failed to reach the cluster of a joined document; retrying");
                    }
                    link.contact().failure = Some(reason);
                    *link.connection() = None;
                    failures += 1;
                    seen = None;
                    pause = Duration::ZERO;
                    sleep(after(failures, BACKOFF_MIN, BACKOFF_MAX)).await;
                }
            }
        }
    }

    /// Takes the entries that differ, and sends those that the other side lacks. Returns the hash over the other side's
    /// checksums, and the reason if entries were omitted.
    async fn sync_once(
        &self,
        link: &Link,
        seen: Option<[u8; 32]>,
    ) -> anyhow::Result<([u8; 32], Option<String>)> {
        let connection = self.connect_link(link).await?;
        let compared = self.compare_outside(&connection, link, seen).await?;
        let omitted = match (compared.is_whole, &link.space.secret) {
            (false, _) => Some(format!(
                "it has more than {ENTRIES_MAX} entries: some are omitted"
            )),
            (true, Some(_)) => self.send_entries(&connection, link, &compared).await?,
            (true, None) => None,
        };
        Ok((whole(&compared.theirs), omitted))
    }

    /// Returns the open connection of a link, or opens one to any of the ticket's nodes.
    async fn connect_link(&self, link: &Link) -> anyhow::Result<Connection> {
        if let Some(connection) = link.connected() {
            return Ok(connection);
        }
        let connection = self.dial_any(&link.ticket).await?;
        *link.connection() = Some(connection.clone());
        Ok(connection)
    }

    async fn dial_any(&self, ticket: &DocumentTicket) -> anyhow::Result<Connection> {
        let nodes = choose_random(ticket.nodes.iter().collect(), ticket.nodes.len());
        let mut reasons = Vec::new();
        for node in nodes {
            match self
                .inner
                .transport
                .dial(node, Protocol::SharedDocuments)
                .await
            {
                Ok(connection) => return Ok(connection),
                Err(error) => reasons.push(error.to_string()),
            }
        }
        bail!(
            "no node of the ticket can be reached: {}",
            reasons.join("; ")
        )
    }

    /// Checks once that a ticket gives access. One node that knows the ticket is enough: the others may not have
    /// received it yet.
    pub(super) async fn check_ticket(&self, ticket: &DocumentTicket) -> Result<(), DocumentError> {
        let mut reasons = Vec::new();
        let mut is_refused = false;
        for node in &ticket.nodes {
            let asked = async {
                let connection = self
                    .inner
                    .transport
                    .dial(node, Protocol::SharedDocuments)
                    .await?;
                let ask = Ask::Compare {
                    sums: sums(&[]),
                    // Skips all entries: it only matters whether the node answers.
                    skip: u32::MAX,
                    seen: None,
                };
                let asked = exchange(&connection, ticket.secret, ask, &[]).await;
                is_refused |= refusal(&connection).is_some();
                connection.close(0u32.into(), b"");
                asked
            };
            match asked.await {
                Ok(_) => return Ok(()),
                Err(error) => reasons.push(format!("{error:#}")),
            }
        }
        if is_refused {
            Err(DocumentError::Refused)
        } else {
            Err(DocumentError::Unreached(reasons.join("; ")))
        }
    }

    /// Takes all entries that differ, up to the limit on entries.
    async fn compare_outside(
        &self,
        connection: &Connection,
        link: &Link,
        seen: Option<[u8; 32]>,
    ) -> anyhow::Result<Compared> {
        let mut began = Instant::now();
        let all = self.signed_entries(&link.space).await?;
        let own = sums(&all);
        let known: BTreeSet<Vec<u8>> = all.iter().map(|entry| entry.entry().to_vec()).collect();
        let mut names: BTreeSet<Vec<u8>> = all.iter().map(name_of).collect();
        let mut skip = 0u32;
        let mut stamps = BTreeMap::new();
        let mut has_room = true;
        let peer = EndpointId(*connection.remote_id().as_bytes());
        loop {
            rest(began).await;
            // Only the request for the first page may wait for a change.
            let ask = Ask::Compare {
                sums: own.clone(),
                skip,
                seen: if skip == 0 { seen } else { None },
            };
            let answer = exchange(connection, link.ticket.secret, ask, &[]).await?;
            began = Instant::now();
            let DocumentResponse::Entries {
                sums: theirs,
                entries,
                is_more,
            } = answer
            else {
                bail!("the answer does not match the request")
            };
            // A node that sends no entries could claim forever that more follow.
            let is_last = !is_more || entries.is_empty();
            for entry in entries {
                skip = skip.saturating_add(1);
                // Entries that are stored here were checked when they arrived. The check is the expensive part.
                let is_known = known.contains(&entry.entry().to_vec());
                if !is_known && verify_entry(&link.space, &entry).is_none() {
                    continue;
                }
                stamps.insert(name_of(&entry), entry.timestamp());
                if is_known {
                    continue;
                }
                if may_add(&mut names, name_of(&entry)) {
                    self.insert(&link.space, entry, peer, ContentStatus::Missing)
                        .await?;
                } else {
                    has_room = false;
                }
            }
            if is_last || skip as usize > ENTRIES_MAX {
                rest(began).await;
                return Ok(Compared {
                    theirs,
                    stamps,
                    is_whole: has_room && !is_more,
                });
            }
        }
    }

    /// Sends the current entries that the other side lacks. Returns the reason if one was refused.
    async fn send_entries(
        &self,
        connection: &Connection,
        link: &Link,
        compared: &Compared,
    ) -> anyhow::Result<Option<String>> {
        let all = self.signed_entries(&link.space).await?;
        let own = sums(&all);
        let current: BTreeSet<(EndpointId, String)> =
            latest(all.iter().filter_map(Entry::read).collect())
                .map(|entry| (entry.author, entry.key.to_string()))
                .collect();
        let mut omitted = None;
        for entry in all {
            let Some(read) = Entry::read(&entry) else {
                continue;
            };
            let has_newer = compared
                .stamps
                .get(entry.entry().id().as_ref())
                .is_some_and(|stamp| *stamp >= read.stamp_us);
            let differs = !is_equal(bucket(&entry), &own, &compared.theirs);
            if has_newer || !differs || !current.contains(&(read.author, read.key.to_string())) {
                continue;
            }

            let value = if read.is_deleted() {
                Vec::new()
            } else if let Some(value) = self.inner.values.get(read.hash).await {
                value
            } else {
                // A value that is still being fetched is sent after a later comparison.
                continue;
            };
            let ask = Ask::Give {
                entry: Box::new(entry),
            };
            match exchange(connection, link.ticket.secret, ask, &value).await? {
                DocumentResponse::Given(Ok(())) => {}
                DocumentResponse::Given(Err(refused)) => {
                    omitted = Some(format!("{} was refused: {refused}", read.key))
                }
                _ => bail!("the answer does not match the request"),
            }
        }
        Ok(omitted)
    }

    /// Asks the cluster that shares a document for a value, if there is a connection. Returns `None` for a document of
    /// this cluster.
    pub(super) async fn fetch_outside(&self, space: NamespaceId, entry: &Entry) -> Option<Vec<u8>> {
        let link = self
            .links()
            .values()
            .find(|link| link.space.id == space)
            .cloned()?;
        let connection = link.connected()?;
        let ask = Ask::Value {
            key: entry.key.clone(),
            hash: entry.hash,
        };
        match exchange(&connection, link.ticket.secret, ask, &[]).await {
            Ok(DocumentResponse::Value(value)) => value.filter(|value| {
                value.len() as u64 == entry.bytes && *blake3::hash(value).as_bytes() == entry.hash.0
            }),
            Ok(_) => None,
            Err(error) => {
                let error = format!("{error:#}");
                tracing::debug!(key = %entry.key, error, "failed to fetch a value of a joined document");
                None
            }
        }
    }

    /// Returns the state of a joined document.
    pub fn contact(&self, name: &DocumentName) -> Option<Contact> {
        let link = self.links().get(name).cloned()?;
        let mut contact = link.contact().clone();
        // These problems are reported only when the other cluster has answered without a failure. Reaching it comes
        // first, because entries that were written here still have to get there.
        if contact.met_at.is_some() && contact.failure.is_none() {
            let is_hidden = self.inner.open.borrow().own.contains_key(name);
            let is_cut = self.size(link.space.id).bytes > FOLLOWED_BYTES_MAX;
            contact.failure = match (is_hidden, is_cut) {
                (true, _) => Some(NAME_LOST.to_owned()),
                (false, true) => Some(format!(
                    "it has more than {} MiB: some values are not fetched",
                    FOLLOWED_BYTES_MAX >> 20
                )),
                (false, false) => None,
            };
        }
        Some(contact)
    }

    /// Adds an entry to the store. Returns true when the entry is valid, also when the store already has a newer one.
    pub(super) async fn insert(
        &self,
        space: &Space,
        entry: SignedEntry,
        from: EndpointId,
        value: ContentStatus,
    ) -> anyhow::Result<bool> {
        match self
            .inner
            .store
            .insert_remote(space.id, entry, from.0, value)
            .await
        {
            Ok(()) => Ok(true),
            Err(error) => match error.downcast_ref() {
                Some(InsertError::NewerEntryExists) => Ok(true),
                Some(InsertError::Validation(_)) => Ok(false),
                _ => Err(error),
            },
        }
    }
}

/// Sleeps for as long as this node has worked on an answer since `began`, within limits. Otherwise a cluster that
/// always has more entries could keep this node busy.
async fn rest(began: Instant) {
    sleep(began.elapsed().clamp(BATCH_TIME, REST_MAX)).await;
}

/// Returns the identifier of an entry: its document, author and key.
fn name_of(entry: &SignedEntry) -> Vec<u8> {
    entry.entry().id().as_ref().to_vec()
}

/// Checks whether a document with entries of these identifiers may take another one. An existing entry can always be
/// replaced.
fn may_add(names: &mut BTreeSet<Vec<u8>>, name: Vec<u8>) -> bool {
    names.contains(&name) || (names.len() < ENTRIES_MAX && names.insert(name))
}

/// Sends one request and returns its answer.
pub(super) async fn exchange(
    connection: &Connection,
    secret: [u8; 32],
    ask: Ask,
    value: &[u8],
) -> anyhow::Result<DocumentResponse> {
    let exchange = async {
        let (mut send, mut recv) = connection.open_bi().await.context("open a stream")?;
        let head = Request { secret, ask }.encode();
        let length = u16::try_from(head.len()).context("encode the length of the request")?;
        let mut request = length.to_le_bytes().to_vec();
        request.extend(head);
        let asked = async {
            send.write_all(&request).await.context("send the request")?;
            send.write_all(value).await.context("send a value")?;
            send.finish().context("end the request")
        };
        let (asked, answer) = tokio::join!(asked, recv.read_to_end(ANSWER_BYTES_MAX));
        // A node that refuses a value answers before it has received all of it.
        let answer = answer.context("read the answer");
        let answer = match (asked, answer) {
            (_, Ok(answer)) if !answer.is_empty() => answer,
            (Err(error), _) | (Ok(()), Err(error)) => return Err(error),
            (Ok(()), Ok(_)) => bail!("the answer is empty"),
        };
        DocumentResponse::decode(&answer).context("the answer cannot be decoded")
    };
    let answered = timeout(ANSWER_TIMEOUT + WAIT_MAX, exchange)
        .await
        .context("wait for the answer")?;
    let Err(error) = answered else {
        return answered;
    };

    // The reason for closing a connection arrives a little after the end of its streams.
    let _ = timeout(REASON_TIMEOUT, connection.closed()).await;
    match refusal(connection) {
        Some(reason) => Err(anyhow::anyhow!(reason)),
        None => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_joined_document_accepts_only_replacements() {
        let name = |number: usize| number.to_le_bytes().to_vec();
        let mut names: BTreeSet<Vec<u8>> = (1..ENTRIES_MAX).map(name).collect();
        assert!(may_add(&mut names, name(0)));
        assert!(
            !may_add(&mut names, name(ENTRIES_MAX)),
            "one entry above the limit"
        );
        assert!(
            may_add(&mut names, name(7)),
            "a replacement of an existing entry"
        );
    }
}
