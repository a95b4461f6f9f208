//! Threads that work on several objects at once, and return their results in order.
//!
//! The caller can give up while a thread hangs, for example on a network file system whose server is gone.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::Progress;

/// Objects in progress at once. They hide the delay of a server or of a flush, and take about 4 MiB of memory each.
const WORKERS_MAX: usize = 8;
/// Interval at which a waiting caller checks whether it has to give up.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Time limit for one object, even if the storage has no limit of its own. It is longer than the time for which a
/// request to a bucket waits through an outage.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// Time for which a caller that gives up waits for the objects in progress, so that it can delete them.
const END_TIMEOUT: Duration = Duration::from_secs(2);

type Call = Box<dyn FnOnce() + Send>;

pub(crate) struct Workers<T> {
    calls: Sender<Call>,
    queue: Arc<Mutex<Receiver<Call>>>,
    threads: usize,
    pending: VecDeque<Receiver<io::Result<T>>>,
    progress: Progress,
}

impl<T: Send + 'static> Workers<T> {
    pub(crate) fn new(progress: &Progress) -> Self {
        let (calls, queue) = mpsc::channel();
        Self {
            calls,
            queue: Arc::new(Mutex::new(queue)),
            threads: 0,
            pending: VecDeque::new(),
            progress: progress.clone(),
        }
    }

    /// Returns true if the caller has to take a result before it adds a call.
    pub(crate) fn is_full(&self) -> bool {
        self.pending.len() >= WORKERS_MAX
    }

    pub(crate) fn push(
        &mut self,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<()> {
        if self.threads <= self.pending.len() {
            let queue = self.queue.clone();
            // The lock is released before the call runs, so that the other threads can take calls meanwhile.
            let next = move || queue.lock().recv().ok();
            std::thread::Builder::new()
                .name("repository".into())
                .spawn(move || std::iter::from_fn(next).for_each(|call| call()))?;
            self.threads += 1;
        }

        let (send, result) = mpsc::channel();
        self.pending.push_back(result);
        // The result is dropped if the caller has given up.
        self.calls
            .send(Box::new(move || drop(send.send(call()))))
            .map_err(|_| io::Error::other("the workers have ended"))
    }

    /// Returns the result of the oldest call, or `None` if there is no call.
    pub(crate) fn pop(&mut self) -> io::Result<Option<T>> {
        let deadline = Instant::now() + OBJECT_TIMEOUT;
        while let Some(oldest) = self.pending.front() {
            self.progress.advance(0)?;
            match oldest.recv_timeout(CHECK_EVERY) {
                Ok(result) => {
                    self.pending.pop_front();
                    return result.map(Some);
                }
                Err(RecvTimeoutError::Timeout) if Instant::now() < deadline => {}
                Err(RecvTimeoutError::Timeout) => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        "the storage does not answer",
                    ));
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(io::Error::other("a worker has panicked"));
                }
            }
        }
        Ok(None)
    }
}

impl<T> Drop for Workers<T> {
    fn drop(&mut self) {
        let deadline = Instant::now() + END_TIMEOUT;
        for result in &self.pending {
            let _ = result.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

/// Runs calls ahead of the caller, and returns their results in order. The caller must stop at the first error.
pub(crate) fn in_order<T, Calls>(
    mut calls: Calls,
    progress: &Progress,
) -> impl Iterator<Item = io::Result<T>> + use<T, Calls>
where
    T: Send + 'static,
    Calls: Iterator<Item: FnOnce() -> io::Result<T> + Send + 'static>,
{
    let mut workers = Workers::new(progress);
    std::iter::from_fn(move || {
        while !workers.is_full()
            && let Some(call) = calls.next()
        {
            if let Err(error) = workers.push(call) {
                return Some(Err(error));
            }
        }
        workers.pop().transpose()
    })
}
