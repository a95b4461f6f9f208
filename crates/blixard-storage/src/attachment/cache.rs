//! Keeps the last chunks that were read. A guest reads a chunk in many small pieces, and several of them at a time.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use blixard_runtime::tasks::{self, TaskGuard};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Chunks that stay in memory.
const CHUNKS_MAX: usize = 32;
/// Fetches at a time. Each takes a thread.
const FETCHES_MAX: usize = 8;

type Chunk = Result<Arc<Vec<u8>>, String>;

/// A fetch, which goes on as long as the cache or a reader has it.
struct Fetch {
    chunk: Shared<oneshot::Receiver<Chunk>>,
    _task: TaskGuard,
}

pub(super) struct ChunkCache<Key> {
    /// The most recently used fetch is at the end.
    fetches: Mutex<VecDeque<(Key, Arc<Fetch>)>>,
    threads: Arc<Semaphore>,
}

impl<Key: PartialEq> ChunkCache<Key> {
    pub(super) fn new() -> Self {
        Self {
            fetches: Mutex::default(),
            threads: Arc::new(Semaphore::new(FETCHES_MAX)),
        }
    }

    /// Returns a chunk. `read` runs on a thread, unless the cache has the chunk or is fetching it.
    pub(super) async fn get(
        &self,
        key: Key,
        read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
    ) -> Chunk {
        let fetch = self.find_or_begin(key, read);
        let chunk = fetch.chunk.clone().await;
        chunk.map_err(|_| "the node is shutting down".to_owned())?
    }

    fn find_or_begin(
        &self,
        key: Key,
        read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
    ) -> Arc<Fetch> {
        let mut fetches = self.fetches.lock();
        let position = fetches.iter().position(|(known, _)| *known == key);
        let fetch = match position.and_then(|position| fetches.remove(position)) {
            Some((_, fetch)) if !fetch.has_failed() => fetch,
            _ => Arc::new(self.begin(read)),
        };
        if fetches.len() == CHUNKS_MAX {
            fetches.pop_front();
        }
        fetches.push_back((key, fetch.clone()));
        fetch
    }

    fn begin(&self, read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static) -> Fetch {
        let (send, chunk) = oneshot::channel();
        let threads = self.threads.clone();
        let task = tasks::spawn_tied(async move {
            let permit = threads.acquire_owned().await;
            let read = tasks::blocking(move || {
                // The thread keeps the permit until the read ends, even if this task is dropped.
                let _permit = permit;
                read()
            });
            let read = read.await.flatten();
            // The send fails if no reader is left, which is harmless.
            let _ = send.send(read.map(Arc::new).map_err(|error| error.to_string()));
        });
        Fetch {
            chunk: chunk.shared(),
            _task: task,
        }
    }
}

impl Fetch {
    fn has_failed(&self) -> bool {
        matches!(self.chunk.clone().now_or_never(), Some(Ok(Err(_)) | Err(_)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc;

    use super::*;

    async fn first_byte(cache: &ChunkCache<usize>, key: usize, fetched: u8) -> u8 {
        cache.get(key, move || Ok(vec![fetched])).await.unwrap()[0]
    }

    #[tokio::test]
    async fn a_chunk_is_fetched_again_only_after_a_failure_or_its_eviction() {
        let cache = ChunkCache::new();
        let failed = cache.get(0, || Err(io::Error::other("down"))).await;
        assert_eq!(failed, Err("down".to_owned()));
        assert_eq!(first_byte(&cache, 0, 1).await, 1);

        for key in 1..=CHUNKS_MAX {
            first_byte(&cache, key, 1).await;
            assert_eq!(first_byte(&cache, 0, 2).await, 1);
        }
        assert_eq!(first_byte(&cache, 2, 2).await, 1);
        assert_eq!(first_byte(&cache, 1, 2).await, 2);
    }

    #[tokio::test]
    async fn a_fetch_outlives_the_read_that_has_given_up() {
        let cache = ChunkCache::new();
        let (send, slow) = mpsc::channel();
        let given_up = cache.get(0, move || Ok(slow.recv().unwrap()));
        assert_eq!(given_up.now_or_never(), None);

        send.send(vec![1]).unwrap();
        assert_eq!(first_byte(&cache, 0, 2).await, 1);
    }
}
