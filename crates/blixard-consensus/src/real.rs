//! The environment of real hosts.

use std::future::Future;
use std::io;
use std::time::{Duration, Instant};

use blixard_core::UnixMs;
use blixard_runtime::{clock, tasks};
use tokio::sync::mpsc;

use super::environment::Environment;
use super::machine::Machine;
use super::raft_clock;

/// A real host: its clocks, and tokio's tasks and threads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Real;

impl Environment for Real {
    type Runtime = raft_clock::Runtime;
    type StateMachine = Machine<Self>;

    fn now() -> Instant {
        Instant::now()
    }

    fn wall_clock() -> UnixMs {
        clock::now()
    }

    fn spawn(task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task);
    }

    fn sleep(time: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(time)
    }

    fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = io::Result<T>> + Send {
        tasks::blocking(work)
    }

    fn process_queue<Job: Send + 'static, Done: Send + 'static>(
        name: &str,
        mut queue: mpsc::UnboundedReceiver<Job>,
        batch_max: usize,
        mut write: impl FnMut(&[Job]) -> Done + Send + 'static,
        mut answer: impl FnMut(Vec<Job>, Done) + Send + 'static,
    ) -> io::Result<()> {
        std::thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                while let Some(first) = queue.blocking_recv() {
                    let mut batch = vec![first];
                    while batch.len() < batch_max {
                        let Ok(next) = queue.try_recv() else { break };
                        batch.push(next);
                    }
                    let done = write(&batch);
                    answer(batch, done);
                }
            })?;
        Ok(())
    }

    fn with_jitter(wait: Duration) -> Duration {
        blixard_runtime::backoff::spread_out(wait)
    }

    fn stretched(time: Duration) -> Duration {
        raft_clock::stretched(time)
    }

    fn answer_timeout(time: Duration) -> Duration {
        raft_clock::answer_timeout(time)
    }
}
