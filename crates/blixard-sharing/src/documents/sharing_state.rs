//! Sharing state: a document that records which documents of this cluster are shared with others, and which documents
//! of other clusters have been joined.
//!
//! No request can name this document. It reaches every member without a quorum, so any member serves the shared
//! documents and follows the joined ones. Each record is a JSON value with a key below `shares/` or `joined/`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use blixard_core::{DocumentKey, DocumentName, SecretHash, ShareId, UnixMs};
use iroh_docs::NamespaceId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::stored::{Space, latest};
use super::sync_entries::ChangeOrigin;
use super::ticket::{DocumentRight, DocumentTicket};
use super::{DOCUMENTS_MAX, DocumentError, Documents, OPEN_TIMEOUT, Spaces};
use blixard_runtime::clock;
use blixard_transport::PeerAddress;

/// Limit on the document tickets of a cluster: more would make lists too long to tell the tickets apart.
const SHARES_MAX: usize = 1000;
/// Prefix of the keys of shares.
const SHARES: &str = "shares/";
/// Prefix of the keys of joined documents.
const JOINED: &str = "joined/";

/// Access to a document for the holders of one ticket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DocumentShare {
    /// Name of the document when the ticket was made.
    pub document: DocumentName,
    /// Id of the document: another document may get its name later.
    pub(super) space: NamespaceId,
    /// Hash of the secret in the ticket.
    pub secret_hash: SecretHash,
    /// True when the ticket also allows writing.
    pub write: bool,
    /// Time at which the ticket was made.
    pub created_at: UnixMs,
    /// Time from which the ticket no longer gives access.
    pub expires_at: Option<UnixMs>,
}

impl DocumentShare {
    /// Returns true when the ticket has expired.
    pub fn is_expired(&self, now: UnixMs) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// A document of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Joined {
    ticket: String,
}

/// Content of the sharing state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SharingState {
    /// True once it has been read since the node started.
    pub(super) is_read: bool,
    pub(super) shares: BTreeMap<ShareId, DocumentShare>,
    pub(super) joined: BTreeMap<DocumentName, DocumentTicket>,
    /// Joined documents whose record has not arrived yet or cannot be read.
    pub(super) unread: BTreeSet<String>,
}

/// Decodes a record, which another member may have written. Returns `None` when it is not valid.
fn record<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    serde_json::from_slice(value).ok()
}

/// Returns the share to delete to make room for a new one: `None` below `SHARES_MAX`, and otherwise the share that
/// expired first. Fails if the limit is reached and no share has expired.
fn replaced_share(
    shares: &BTreeMap<ShareId, DocumentShare>,
    now: UnixMs,
) -> Result<Option<ShareId>, DocumentError> {
    if shares.len() < SHARES_MAX {
        return Ok(None);
    }
    let expired = shares.iter().filter(|(_, share)| share.is_expired(now));
    let first = expired
        .min_by_key(|(_, share)| share.expires_at)
        .map(|(id, _)| *id);
    first.map(Some).ok_or(DocumentError::TooManyShares)
}

fn key_of(prefix: &str, name: &dyn std::fmt::Display) -> Result<DocumentKey, DocumentError> {
    Ok(format!("{prefix}{name}")
        .parse::<DocumentKey>()
        .context("build the key of a record")?)
}

impl Documents {
    /// Shares a document with the holders of the returned ticket. All members that can be reached accept the ticket.
    ///
    /// # Errors
    /// When the document is not known, may not be shared with this right, or the store fails.
    pub async fn share(
        &self,
        id: ShareId,
        document: &DocumentName,
        is_write: bool,
        expires_at: Option<UnixMs>,
        nodes: Vec<PeerAddress>,
    ) -> Result<(DocumentTicket, DocumentShare), DocumentError> {
        let space = self.space(document).await?;
        let right = match (is_write, &space.secret) {
            (false, _) => DocumentRight::Read(space.id.to_bytes()),
            // A ticket holder who writes to the catalog could give other clusters access to any blob.
            (true, _) if *document == DocumentName::catalog() => {
                return Err(DocumentError::Catalog);
            }
            (true, Some(secret)) => DocumentRight::Write(secret.to_bytes()),
            (true, None) => return Err(DocumentError::ReadOnly(document.clone())),
        };
        let mut secret = [0; 32];
        getrandom::fill(&mut secret)
            .map_err(|error| anyhow::anyhow!("generate a secret: {error}"))?;
        let share = DocumentShare {
            document: document.clone(),
            space: space.id,
            secret_hash: SecretHash::of(&secret),
            write: is_write,
            created_at: clock::now(),
            expires_at,
        };
        self.refresh_sharing().await?;
        let replaced = {
            let sharing_state = self.inner.sharing_state.borrow();
            if sharing_state.shares.contains_key(&id) {
                return Err(DocumentError::ShareExists(id));
            }
            replaced_share(&sharing_state.shares, share.created_at)?
        };
        if let Some(replaced) = replaced {
            self.delete_records(&[key_of(SHARES, &replaced)?]).await?;
        }
        self.write_record(&key_of(SHARES, &id)?, &share).await?;
        Ok((
            DocumentTicket {
                nodes,
                secret,
                name: document.clone(),
                right,
            },
            share,
        ))
    }

    /// Returns the tickets of a document, also expired ones.
    ///
    /// # Errors
    /// When neither the document nor a ticket of it is known, or the store fails.
    pub async fn shares(
        &self,
        document: &DocumentName,
    ) -> Result<Vec<(ShareId, DocumentShare)>, DocumentError> {
        self.refresh_sharing().await?;
        let shares: Vec<_> = {
            let sharing_state = self.inner.sharing_state.borrow();
            let of_it = sharing_state
                .shares
                .iter()
                .filter(|(_, share)| share.document == *document);
            of_it.map(|(id, share)| (*id, share.clone())).collect()
        };
        // A ticket can be stopped while its document is not on this node.
        if shares.is_empty() {
            self.space(document).await?;
        }
        Ok(shares)
    }

    /// Revokes a ticket. Returns false when there is none with this id.
    ///
    /// # Errors
    /// See [`Self::shares`].
    pub async fn stop_share(
        &self,
        document: &DocumentName,
        id: ShareId,
    ) -> Result<bool, DocumentError> {
        let is_known = self
            .shares(document)
            .await?
            .iter()
            .any(|(known, _)| *known == id);
        if is_known {
            self.delete_records(&[key_of(SHARES, &id)?]).await?;
        }
        Ok(is_known)
    }

    /// Follows a document of another cluster under a name, once a node of that cluster has accepted the ticket.
    ///
    /// # Errors
    /// When the name is taken, the ticket is refused, no node answers, or the store fails.
    pub async fn join(
        &self,
        name: &DocumentName,
        ticket: &DocumentTicket,
    ) -> Result<(), DocumentError> {
        let spaces = self.spaces_for(name).await?;
        let space = ticket.space();
        let known = spaces
            .own
            .iter()
            .chain(&spaces.joined)
            .find(|(_, known)| known.id == space.id);
        match known {
            // A new ticket for the same document replaces the previous one.
            Some(_)
                if spaces
                    .joined
                    .get(name)
                    .is_some_and(|known| known.id == space.id) => {}
            Some((known, _)) => return Err(DocumentError::Here(known.clone())),
            // This name is reserved for the images that this cluster itself publishes, also when it has no catalog yet.
            None if *name == DocumentName::catalog() => {
                return Err(DocumentError::NameTaken(name.clone()));
            }
            None if spaces.get(name).is_some() => {
                return Err(DocumentError::NameTaken(name.clone()));
            }
            None if spaces.named().count() >= DOCUMENTS_MAX => return Err(DocumentError::TooMany),
            None => {}
        }
        self.check_ticket(ticket).await?;
        self.write_record(
            &key_of(JOINED, name)?,
            &Joined {
                ticket: ticket.to_string(),
            },
        )
        .await
    }

    /// Stops following a document of another cluster, and removes its content here. Tickets that this cluster made for
    /// it end as well.
    ///
    /// # Errors
    /// When the document was not joined, or the store fails.
    pub async fn leave(&self, name: &DocumentName) -> Result<(), DocumentError> {
        self.space(name).await?;
        let mut keys = Vec::new();
        {
            let sharing_state = self.inner.sharing_state.borrow();
            let ticket = sharing_state
                .joined
                .get(name)
                .ok_or_else(|| DocumentError::NotJoined(name.clone()))?;
            let space = ticket.space().id;
            for (id, _) in sharing_state
                .shares
                .iter()
                .filter(|(_, share)| share.space == space)
            {
                keys.push(key_of(SHARES, id)?);
            }
        }
        keys.push(key_of(JOINED, name)?);
        self.delete_records(&keys).await
    }

    /// Returns the open documents to a caller that wants to create or join one of this name. A node that has only just
    /// started first learns from another member which documents there are. If it reaches none, it continues without.
    pub(super) async fn spaces_for(&self, name: &DocumentName) -> Result<Spaces, DocumentError> {
        let spaces = self.spaces().await?;
        if spaces.get(name).is_some() {
            return Ok(spaces);
        }
        let until = Instant::now() + OPEN_TIMEOUT;
        let has_others = !self.inner.document_peers.borrow().members.is_empty();
        let mut has_compared = self.inner.has_compared.subscribe();
        if has_others
            && timeout_at(until, has_compared.wait_for(|has| *has))
                .await
                .is_err()
        {
            // The next caller does not wait again.
            self.inner.has_compared.send_replace(true);
        }
        self.open_listed().await?;
        self.refresh_sharing().await?;
        // An entry arrives before its value, which is the record with the ticket. So this name may belong to a joined
        // document that is not open yet.
        let mut sharing_state = self.inner.sharing_state.subscribe();
        if timeout_at(
            until,
            sharing_state.wait_for(|sharing_state| !sharing_state.unread.contains(name.as_str())),
        )
        .await
        .is_err()
        {
            return Err(DocumentError::NotOpen);
        }
        self.spaces().await
    }

    /// Returns the share that a secret gives access to, unless it has expired.
    pub(super) fn share_of(&self, secret: &[u8; 32]) -> Option<(ShareId, DocumentShare)> {
        let hash = SecretHash::of(secret);
        let sharing_state = self.inner.sharing_state.borrow();
        let (id, share) = sharing_state
            .shares
            .iter()
            .find(|(_, share)| share.secret_hash == hash)?;
        if share.is_expired(clock::now()) {
            return None;
        }
        Some((*id, share.clone()))
    }

    /// Checks whether a secret gives access to the images that this cluster publishes.
    pub fn grants_catalog_access(&self, secret: &[u8; 32]) -> bool {
        self.share_of(secret)
            .is_some_and(|(_, share)| share.document == DocumentName::catalog())
    }

    /// Returns true once this node knows all joined documents, which takes a moment after a start.
    pub fn knows_joined(&self) -> bool {
        let sharing_state = self.inner.sharing_state.borrow();
        sharing_state.is_read && sharing_state.unread.is_empty()
    }

    /// Returns the secret that gives access to the images of a catalog that this cluster follows.
    pub fn secret_of(&self, catalog: &DocumentName) -> Option<[u8; 32]> {
        let sharing_state = self.inner.sharing_state.borrow();
        sharing_state
            .joined
            .get(catalog)
            .filter(|ticket| ticket.name == DocumentName::catalog())
            .map(|ticket| ticket.secret)
    }

    async fn sharing_space(&self) -> Result<Space, DocumentError> {
        self.spaces()
            .await?
            .sharing_state
            .ok_or(DocumentError::NotOpen)
    }

    async fn write_record<T: Serialize>(
        &self,
        key: &DocumentKey,
        record: &T,
    ) -> Result<(), DocumentError> {
        let value = serde_json::to_vec(record).context("encode a record of the sharing state")?;
        // The name is used only in errors about a document that is full or read-only, which cannot happen with this
        // document.
        let space = self.sharing_space().await?;
        // The key of a ticket stays after the ticket has ended. So the number of keys is not limited, only that of
        // valid tickets.
        self.put(&space, &DocumentName::config(), key, value, usize::MAX)
            .await?;
        self.refresh_sharing().await
    }

    async fn delete_records(&self, keys: &[DocumentKey]) -> Result<(), DocumentError> {
        let space = self.sharing_space().await?;
        // Other members refuse a deletion that is dated ahead, and would continue to accept a stopped ticket.
        self.check_clock()?;
        for key in keys {
            let _lock = self.inner.writing.lock().await;
            let before = self.written(&space, key).await?;
            self.write(&space, key, before.as_ref(), None).await?;
        }
        self.refresh_sharing().await
    }

    /// Reads the sharing state again, and opens and closes documents accordingly.
    pub(super) async fn refresh_sharing(&self) -> Result<(), DocumentError> {
        let space = self.sharing_space().await?;
        let _lock = self.inner.opening.lock().await;
        let known = self.inner.sharing_state.borrow().joined.clone();
        let mut sharing_state = SharingState {
            is_read: true,
            ..SharingState::default()
        };
        for entry in latest(self.entries_of(&space).await?).filter(|entry| !entry.is_deleted()) {
            let value = self.inner.values.get(entry.hash).await;
            let key = entry.key.as_str();
            if let Some(id) = key.strip_prefix(SHARES) {
                // A share that cannot be read gives no access.
                if let Some(share) = value.as_deref().and_then(record)
                    && let Ok(id) = id.parse::<ShareId>()
                {
                    sharing_state.shares.insert(id, share);
                }
            } else if let Some(text) = key.strip_prefix(JOINED) {
                let name = text.parse::<DocumentName>().ok();
                let joined = value.as_deref().and_then(record::<Joined>);
                let ticket = joined.and_then(|joined| joined.ticket.parse::<DocumentTicket>().ok());
                // When a ticket is renewed, its entry arrives before its record. Until then the previous ticket stays
                // in use.
                let ticket = ticket.or_else(|| known.get(name.as_ref()?).cloned());
                if let (Some(name), Some(ticket)) = (name, ticket) {
                    sharing_state.joined.insert(name, ticket);
                } else {
                    sharing_state.unread.insert(text.to_owned());
                }
            }
        }

        self.open_joined(&sharing_state).await?;
        self.inner.sharing_state.send_if_modified(|known| {
            let is_new = *known != sharing_state;
            *known = sharing_state;
            is_new
        });
        Ok(())
    }

    /// Opens the documents that were joined, and closes those that were left.
    async fn open_joined(&self, sharing_state: &SharingState) -> anyhow::Result<()> {
        let before = self.inner.open.borrow().joined.clone();
        for (name, ticket) in &sharing_state.joined {
            let space = ticket.space();
            if let Some(known) = before.get(name)
                && known.id == space.id
                && known.secret.is_some() == space.secret.is_some()
            {
                continue;
            }
            // The document may be open already, under another name or with a ticket for other rights. A new right
            // to write needs no second opening: the store is always opened read-only, and gets signed entries.
            if !self.is_open(space.id) {
                self.open_space(&space).await?;
            }
            let id = space.id;
            self.inner
                .open
                .send_modify(|open| drop(open.joined.insert(name.clone(), space)));
            // Any member may lack the document's entries, so this starts a comparison with the members.
            self.record_change(id, ChangeOrigin::Here);
        }

        for (name, space) in before {
            if !sharing_state.joined.contains_key(&name) {
                self.inner
                    .open
                    .send_modify(|open| drop(open.joined.remove(&name)));
            }
            if !self.is_open(space.id) {
                // Comparisons that are running fail at this, and no new ones begin.
                self.inner.store.close(space.id).await?;
                self.inner.store.drop_replica(space.id).await?;
                self.inner.changes.send_modify(|changes| *changes += 1);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_record_gives_no_access() {
        let text = r#"{"document":"config","space":SPACE,"secret_hash":"HASH","write":true,"created_at":5,"expires_at":7}"#;
        let space = serde_json::to_string(&[7; 32]).expect("plain data");
        let text = text
            .replace("SPACE", &space)
            .replace("HASH", &"07".repeat(32));
        let share: DocumentShare = record(text.as_bytes()).expect("a record");
        assert!(share.write && share.is_expired(UnixMs(7)) && !share.is_expired(UnixMs(6)));
        assert_eq!(serde_json::to_string(&share).expect("plain data"), text);
        for odd in [
            "",
            "{}",
            "[]",
            &text.replace("config", "../x"),
            &text.replace("true", "1"),
        ] {
            assert_eq!(record::<DocumentShare>(odd.as_bytes()), None, "{odd}");
        }
    }

    #[test]
    fn a_new_ticket_replaces_the_oldest_expired_one_at_the_limit() {
        let share = |ends_at: u64| DocumentShare {
            document: DocumentName::config(),
            space: NamespaceId::default(),
            secret_hash: SecretHash([7; 32]),
            write: false,
            created_at: UnixMs(0),
            expires_at: Some(UnixMs(ends_at)),
        };
        let id = |number: usize| ShareId((number as u64).to_le_bytes());
        let mut shares: BTreeMap<_, _> = (1..SHARES_MAX)
            .map(|number| (id(number), share(1000)))
            .collect();
        assert!(
            matches!(replaced_share(&shares, UnixMs(9)), Ok(None)),
            "the limit is not reached"
        );
        shares.insert(id(0), share(9));
        assert!(matches!(
            replaced_share(&shares, UnixMs(8)),
            Err(DocumentError::TooManyShares)
        ));
        assert!(matches!(replaced_share(&shares, UnixMs(9)), Ok(Some(over)) if over == id(0)));
        assert!(
            matches!(replaced_share(&shares, UnixMs(2000)), Ok(Some(over)) if over == id(0)),
            "the share that expired first"
        );
    }
}
