//! Answers ticket holders that are not members of this cluster. They can ask which entries differ, ask for a value, and
//! write an entry. Each request is limited to the one document of its ticket.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_core::{BlobHash, DocumentKey, EndpointId, ShareId};
use blixard_runtime::tasks;
use iroh_docs::{ContentStatus, SignedEntry};
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::sharing_state::DocumentShare;
use super::stored::{Entry, Space};
use super::sums::{Sums, bucket, is_equal, sums, whole};
use super::wire::{Ask, DocumentResponse, HEAD_BYTES_MAX, PAGE_BYTES, Refused, Request};
use super::{DocumentSize, Documents, ENTRIES_MAX, KEYS_MAX};
use blixard_transport::{BUSY, Connection, REFUSED, RecvStream, SendStream};

/// Time limit for receiving a request, and after each answer for the next one. A client that follows a document always
/// has a request open.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for answering a request, in addition to its wait for a change. It suffices for the longest answer over a
/// slow connection.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for a change, for a client that has all entries.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(20);
/// Time in which changes are collected, to send them together.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// Requests of ticket holders that are answered at the same time, not counting those that wait for a change. Each may
/// hold a value in memory.
pub(super) const ANSWERING_MAX: usize = 32;
/// Shortest interval between two entries that are written with one ticket. A hundred per second are enough for manual
/// changes, and the cluster sends each entry to all members.
const ENTRY_EVERY: Duration = Duration::from_millis(10);
/// Total size of a document's values up to which ticket holders may write. Members may write beyond it.
const WRITABLE_BYTES_MAX: u64 = 256 << 20;
/// Bytes of an entry besides its identifier: two signatures, a hash and short fields.
const SIGNED_BYTES: usize = 192;
/// Code for closing a connection without requests, or with a request that cannot be answered.
const BAD_REQUEST: u32 = 400;

/// Reason for closing a connection, which the other side receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloseReason {
    /// The client sends no more requests, or one that cannot be answered.
    Idle,
    /// The secret gives access to nothing. The answer does not reveal whether it ever did.
    NoShare,
    /// Too many requests are being answered.
    Busy,
}

impl CloseReason {
    fn code_and_text(self) -> (u32, &'static str) {
        match self {
            Self::Idle => (BAD_REQUEST, "no valid request was received"),
            Self::NoShare => (REFUSED, "the ticket is not valid here"),
            Self::Busy => (BUSY, "this node has too many requests: try again"),
        }
    }
}

/// Time at which the last entry of a ticket was stored. The lock is held while an entry is received and stored.
pub(super) type TicketLock = Arc<tokio::sync::Mutex<Option<Instant>>>;

impl Documents {
    /// Serves a connection of a ticket holder until it has no more requests.
    pub(super) async fn serve_ticket_holder(self, connection: Connection) {
        let peer = EndpointId(*connection.remote_id().as_bytes());
        let mut answering: JoinSet<Result<(), CloseReason>> = JoinSet::new();
        let end = loop {
            tokio::select! {
                Some(ended) = answering.join_next() => if let Ok(Err(end)) = ended {
                    break end;
                },
                accepted = timeout(REQUEST_TIMEOUT, connection.accept_bi()) => match accepted {
                    // QUIC limits the number of streams that a client can open at once.
                    Ok(Ok((send, recv))) => {
                        let documents = self.clone();
                        tasks::spawn_in(&mut answering, async move {
                            documents.answer_ticket_holder(peer, send, recv).await
                        });
                    }
                    Ok(Err(_)) => return,
                    Err(_) if !answering.is_empty() => {}
                    Err(_) => break CloseReason::Idle,
                },
            }
        };
        let (code, reason) = end.code_and_text();
        tracing::debug!(peer = %peer.short(), reason, "closing a connection for a shared document");
        connection.close(code.into(), reason.as_bytes());
    }

    async fn answer_ticket_holder(
        &self,
        peer: EndpointId,
        mut send: SendStream,
        mut recv: RecvStream,
    ) -> Result<(), CloseReason> {
        let received = timeout(REQUEST_TIMEOUT, read_head(&mut recv)).await;
        let request = received.ok().flatten().ok_or(CloseReason::Idle)?;
        let (id, share) = self.share_of(&request.secret).ok_or_else(|| {
            self.inner.metrics.document_tickets_refused.inc();
            tracing::info!(peer = %peer.short(), "refused a request for a document: its secret is not valid");
            CloseReason::NoShare
        })?;
        let space = self
            .inner
            .open
            .borrow()
            .named()
            .find(|space| space.id == share.space)
            .cloned();
        let space = space.ok_or(CloseReason::NoShare)?;
        tracing::trace!(peer = %peer.short(), share = %id, ask = request.ask.word(), "request for a shared document");
        if let Ask::Compare {
            seen: Some(seen), ..
        } = &request.ask
        {
            // Stops waiting when the client disconnects.
            tokio::select! {
                () = self.differs_from(&space, *seen) => {}
                _ = send.stopped() => return Ok(()),
            }
            // The share may have been stopped during the wait.
            self.share_of(&request.secret).ok_or(CloseReason::NoShare)?;
        }
        let Ok(_place) = self.inner.answering.try_acquire() else {
            return Err(CloseReason::Busy);
        };
        let work = async {
            let answer = match request.ask {
                Ask::Compare { sums, skip, .. } => self.differing(&space, &sums, skip).await?,
                Ask::Value { key, hash } => {
                    DocumentResponse::Value(self.shared_value(&space, &key, hash).await?)
                }
                Ask::Give { entry } => DocumentResponse::Given(
                    self.accept_entry(peer, (id, &share), &space, *entry, &mut recv)
                        .await,
                ),
            };
            send.write_all(&answer.encode())
                .await
                .context("send the answer")?;
            send.finish().context("end the answer")?;
            // The stream has to live until the client has read the answer.
            send.stopped()
                .await
                .context("wait for the answer to be read")?;
            anyhow::Ok(())
        };
        match timeout(ANSWER_TIMEOUT, work).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                tracing::debug!(peer = %peer.short(), error = format!("{error:#}"), "failed to answer a ticket holder");
                Err(CloseReason::Idle)
            }
            Err(_) => Err(CloseReason::Idle),
        }
    }

    /// Waits until the document differs from what the client has seen, or until `WAIT_MAX` has passed.
    pub(super) async fn differs_from(&self, space: &Space, seen: [u8; 32]) {
        let until = Instant::now() + WAIT_MAX;
        loop {
            let turn = self.inner.comparing.lock().await;
            let change_count = self.change_count(space.id);
            match self.signed_entries(space).await {
                Ok(entries) if whole(&sums(&entries)) == seen => {}
                _ => return,
            }
            drop(turn);
            if timeout_at(until, self.wait_for_change(space.id, change_count))
                .await
                .is_err()
            {
                return;
            }
            sleep(BATCH_TIME).await;
        }
    }

    /// Returns a page of the entries that differ from those of the client.
    async fn differing(
        &self,
        space: &Space,
        theirs: &Sums,
        skip: u32,
    ) -> anyhow::Result<DocumentResponse> {
        let all = self.signed_entries(space).await?;
        let own = sums(&all);
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        let differing = all
            .into_iter()
            .filter(|entry| !is_equal(bucket(entry), &own, theirs));
        let mut left = differing.skip(skip).peekable();
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(entry) = left.next()
        {
            bytes += entry.entry().id().as_ref().len() + SIGNED_BYTES;
            entries.push(entry);
        }
        let is_more = left.peek().is_some();
        drop(left);
        Ok(DocumentResponse::Entries {
            sums: own,
            entries,
            is_more,
        })
    }

    /// Returns the value of a key, if the key still has the value with this hash.
    async fn shared_value(
        &self,
        space: &Space,
        key: &DocumentKey,
        hash: BlobHash,
    ) -> anyhow::Result<Option<Vec<u8>>> {
        let written = self
            .written(space, key)
            .await?
            .filter(|entry| !entry.is_deleted() && entry.hash == hash);
        let Some(entry) = written else {
            return Ok(None);
        };
        match self.inner.values.get(hash).await {
            Some(value) => Ok(Some(value)),
            None if self.fetch(space.id, &entry).await => Ok(self.inner.values.get(hash).await),
            None => Ok(None),
        }
    }

    /// Stores an entry and its value that a ticket holder sends.
    async fn accept_entry(
        &self,
        peer: EndpointId,
        (id, share): (ShareId, &DocumentShare),
        space: &Space,
        entry: SignedEntry,
        recv: &mut RecvStream,
    ) -> Result<(), Refused> {
        if !share.write {
            return Err(Refused::ReadOnly);
        }
        let read = verify_entry(space, &entry).ok_or(Refused::Unsound)?;

        // Entries of one ticket are stored one after the other. So a ticket uses the memory of one value at most, and
        // cannot flood the cluster.
        let ticket_lock = self
            .inner
            .ticket_locks
            .lock()
            .entry(id)
            .or_default()
            .clone();
        let mut last = ticket_lock.lock_owned().await;
        if let Some(last) = *last {
            tokio::time::sleep_until(last + ENTRY_EVERY).await;
        }
        *last = Some(Instant::now());

        let failed = |error: anyhow::Error| {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to store an entry of a shared document"
            );
            Refused::Failed
        };
        let before = self.written(space, &read.key).await.map_err(failed)?;
        let added = DocumentSize {
            keys: usize::from(before.is_none()),
            entries: 1,
            bytes: read.bytes,
        };
        if !has_room(self.size(space.id), added) {
            return Err(Refused::Full);
        }

        let mut value = None;
        if !read.is_deleted() {
            let bytes_max = usize::try_from(read.bytes).unwrap_or(usize::MAX);
            let received = recv
                .read_to_end(bytes_max)
                .await
                .map_err(|_| Refused::WrongValue)?;
            if received.len() as u64 != read.bytes
                || *blake3::hash(&received).as_bytes() != read.hash.0
            {
                return Err(Refused::WrongValue);
            }
            value = Some(received);
        }

        let is_sound = self
            .store_entry(last, peer, space, entry, value, added)
            .await
            .map_err(failed)?;
        if !is_sound {
            return Err(Refused::Unsound);
        }
        tracing::debug!(peer = %peer.short(), share = %id, key = %read.key, "a ticket holder has written a key");
        Ok(())
    }

    /// Stores an entry with its value, and counts both. Runs as a task of its own, so that it completes even if the
    /// client disconnects. Returns true when the entry is valid.
    pub(super) async fn store_entry(
        &self,
        turn: OwnedMutexGuard<Option<Instant>>,
        peer: EndpointId,
        space: &Space,
        entry: SignedEntry,
        value: Option<Vec<u8>>,
        added: DocumentSize,
    ) -> anyhow::Result<bool> {
        let documents = self.clone();
        let space = space.clone();
        let keeping = async move {
            let _lock = turn;
            // Locked only after the value has arrived: a client may send slowly, and all tasks that write on this node
            // would wait for it.
            let _kept = documents.inner.value_lock.read().await;
            if let Some(value) = value {
                documents.inner.values.put(value).await?;
            }
            // Counted also for an entry that turns out to be invalid: its value stays on the disk until the next scan.
            documents
                .inner
                .sizes
                .lock()
                .entry(space.id)
                .or_default()
                .add(added);
            documents
                .insert(&space, entry, peer, ContentStatus::Complete)
                .await
        };
        tasks::spawn(keeping)
            .await
            .context("store an entry of a ticket holder")?
    }
}

/// Checks whether ticket holders may still add this much to a document.
fn has_room(mut size: DocumentSize, added: DocumentSize) -> bool {
    size.add(added);
    // A deletion has no value, so it remains possible in a document whose values have reached the limit.
    let has_room_for_value = added.bytes == 0 || size.bytes <= WRITABLE_BYTES_MAX;
    has_room_for_value && size.entries <= ENTRIES_MAX && (added.keys == 0 || size.keys <= KEYS_MAX)
}

/// Decodes an entry if it is valid: it belongs to this document, and is signed with the keys of the document and of its
/// author.
pub(super) fn verify_entry(space: &Space, entry: &SignedEntry) -> Option<Entry> {
    let read = Entry::read(entry)?;
    if entry.entry().namespace() != space.id {
        return None;
    }
    let document = space.id.into_public_key().ok()?;
    let author = entry.author_bytes().into_public_key().ok()?;
    entry
        .signature()
        .verify(entry.entry(), &document, &author)
        .ok()?;
    Some(read)
}

/// Reads the head of a request: two bytes with its length, then the head itself.
async fn read_head(recv: &mut RecvStream) -> Option<Request> {
    let mut length = [0; 2];
    recv.read_exact(&mut length).await.ok()?;
    let length = usize::from(u16::from_le_bytes(length));
    if length > HEAD_BYTES_MAX {
        return None;
    }
    let mut head = vec![0; length];
    recv.read_exact(&mut head).await.ok()?;
    Request::decode(&head)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_holders_cannot_exceed_the_limits_of_a_document() {
        let full = DocumentSize {
            keys: KEYS_MAX,
            entries: ENTRIES_MAX - 1,
            bytes: WRITABLE_BYTES_MAX - 5,
        };
        let replaced = |bytes| DocumentSize {
            keys: 0,
            entries: 1,
            bytes,
        };
        assert!(has_room(full, replaced(5)) && !has_room(full, replaced(6)));
        assert!(
            !has_room(
                full,
                DocumentSize {
                    keys: 1,
                    ..replaced(5)
                }
            ),
            "one more key"
        );
        assert!(
            !has_room(
                DocumentSize {
                    entries: ENTRIES_MAX,
                    ..full
                },
                replaced(0)
            ),
            "one more author"
        );
        assert!(
            has_room(
                DocumentSize {
                    bytes: u64::MAX,
                    ..full
                },
                replaced(0)
            ),
            "a deletion"
        );
        assert!(has_room(
            DocumentSize::default(),
            DocumentSize {
                keys: 1,
                ..replaced(5)
            }
        ));
    }
}
