//! Verified content of a fetch, on its way into the store.
//!
//! Each write takes a step on a thread that may block, and wakes all readers of the blob. To keep writes few, one task
//! collects the content from all sources and writes it in batches. It writes at once if a reader waits or the batch is
//! large, and otherwise after a short delay. A killed process loses at most the content of that delay.

use std::sync::Arc;
use std::time::Duration;

use bao_tree::io::BaoContentItem;
use blixard_core::Part;
use blixard_runtime::tasks;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use super::BlobError;
use super::store::{Store, Writer};

/// Longest time that verified content waits before it is written to the store.
const WAIT_MAX: Duration = Duration::from_millis(30);
/// Batch size that is written without further delay. It is many times the length of a single item, yet little to fetch
/// again if the process is killed.
const STEP_BYTES: u64 = 256 << 10;
/// Maximum content that waits while the disk is slower than the sources. Above it, no more is read from the sources.
pub(super) const WAITING_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Default)]
struct Waiting {
    items: Vec<BaoContentItem>,
    /// Total bytes of content received so far. A position in this count is a *mark*.
    queued_bytes: u64,
    /// Highest mark that a caller waits for.
    awaited: u64,
    is_closed: bool,
}

#[derive(Debug)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// Wakes the task that writes to the store.
    changed: Notify,
    /// Mark up to which all content is in the store, or the reason why the store takes no more.
    stored: watch::Sender<Result<u64, String>>,
}

/// Queue of verified content for one blob. Queued content is written to the store even after this is dropped.
#[derive(Debug)]
pub(super) struct WriteQueue(Arc<Shared>);

impl Drop for WriteQueue {
    fn drop(&mut self) {
        self.0.waiting().is_closed = true;
        self.0.changed.notify_one();
    }
}

impl WriteQueue {
    /// Starts the task that writes to the store.
    pub(super) fn new(store: &Store, blob: Part) -> Self {
        let waiting = Mutex::default();
        let changed = Notify::new();
        let stored = watch::Sender::new(Ok(0));
        let shared = Arc::new(Shared {
            waiting,
            changed,
            stored,
        });
        tasks::bulk().spawn(shared.clone().write_batches(Writer::new(store, blob), blob));
        Self(shared)
    }

    /// Queues an item that was checked against the hash of the blob, and returns its mark.
    pub(super) fn push(&self, item: BaoContentItem) -> u64 {
        let mut waiting = self.0.waiting();
        let was_empty = waiting.items.is_empty();
        let before = waiting.queued_bytes;
        if let BaoContentItem::Leaf(leaf) = &item {
            waiting.queued_bytes += leaf.data.len() as u64;
        }
        waiting.items.push(item);
        let mark = waiting.queued_bytes;
        drop(waiting);
        // Wake the writing task when it has to start its timer, or when a batch may have become large enough.
        if was_empty || before / STEP_BYTES != mark / STEP_BYTES {
            self.0.changed.notify_one();
        }
        mark
    }

    /// Mark up to which all content is in the store now.
    pub(super) fn stored(&self) -> Result<u64, BlobError> {
        self.0.stored.borrow().clone().map_err(BlobError::Storage)
    }

    /// Has all content up to a mark written without delay.
    pub(super) fn write_up_to(&self, mark: u64) {
        let mut waiting = self.0.waiting();
        waiting.awaited = waiting.awaited.max(mark);
        drop(waiting);
        self.0.changed.notify_one();
    }

    /// Waits until all content up to a mark is in the store. Returns the mark that was reached by then.
    pub(super) async fn wait_for(&self, mark: u64) -> Result<u64, BlobError> {
        let stored = self.stored()?;
        if stored >= mark {
            return Ok(stored);
        }
        self.write_up_to(mark);
        let mut stored = self.0.stored.subscribe();
        let stored = stored
            .wait_for(|stored| match stored {
                Ok(reached) => *reached >= mark,
                // After a failure, the mark is never reached.
                Err(_) => true,
            })
            .await
            .expect("the sender lives in self")
            .clone();
        stored.map_err(BlobError::Storage)
    }
}

impl Shared {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    /// Writes queued content to the store until no more will come, or the store has failed.
    async fn write_batches(self: Arc<Self>, mut writer: Writer, blob: Part) {
        let mut written_mark = 0;
        while let Some((items, mark)) = self.next(written_mark).await {
            let written = writer.write(items).await;
            let stored = written
                .map(|()| mark)
                .map_err(|error| format!("write blob {}: {error}", blob.hash.short()));
            let has_failed = stored.is_err();
            drop(self.stored.send_replace(stored));
            if has_failed {
                return;
            }
            written_mark = mark;
        }
    }

    /// Next batch after the mark `written_mark`, as soon as it is due. Returns `None` when no more content will come.
    async fn next(&self, written_mark: u64) -> Option<(Vec<BaoContentItem>, u64)> {
        let mut due = None;
        loop {
            {
                let mut waiting = self.waiting();
                if !waiting.items.is_empty() {
                    let is_due =
                        *due.get_or_insert_with(|| Instant::now() + WAIT_MAX) <= Instant::now();
                    let is_much = waiting.queued_bytes - written_mark >= STEP_BYTES;
                    if is_due || is_much || waiting.awaited > written_mark || waiting.is_closed {
                        return Some((std::mem::take(&mut waiting.items), waiting.queued_bytes));
                    }
                } else if waiting.is_closed {
                    return None;
                }
            }
            let later = async {
                match due {
                    Some(due) => sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.changed.notified() => {}
                () = later => {}
            }
        }
    }
}
