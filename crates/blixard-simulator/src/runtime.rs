//! The clock of the current host, and tasks of the current process, for openraft and for the rest of the simulated code.

use std::future::Future;
use std::time::Duration;

use blixard_consensus::{Elapsed, request_timeout};
use blixard_core::UnixMs;
use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::oneshot;

use super::executor::{self, Sleep, TimedOut, Timeout};
use super::process::{HostInstant, current};
use super::watch::OrderedWatch;

/// The runtime for openraft. Each task belongs to the process that started it, and has the clock of its host.
#[derive(Debug)]
pub(crate) struct Runtime;

impl AsyncRuntime for Runtime {
    type JoinError = oneshot::error::RecvError;
    type JoinHandle<T: OptionalSend + 'static> = oneshot::Receiver<T>;
    type Sleep = Sleep;
    type Instant = HostInstant;
    type TimeoutError = TimedOut;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = TokioMpsc;
    type Watch = OrderedWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(task: T) -> oneshot::Receiver<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(task)
    }

    fn sleep(time: Duration) -> Sleep {
        sleep(time)
    }

    fn sleep_until(deadline: HostInstant) -> Sleep {
        executor::sleep(deadline.wait())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(time: Duration, future: F) -> Timeout<F> {
        Self::timeout_at(HostInstant::now() + request_timeout(time), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: HostInstant,
        future: F,
    ) -> Timeout<F> {
        executor::timeout(deadline.wait(), future)
    }

    /// A process records the panics of its tasks itself.
    fn is_panic(_: &Self::JoinError) -> bool {
        false
    }

    fn thread_rng() -> SmallRng {
        SmallRng::seed_from_u64(executor::random_number())
    }

    fn new(_: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        executor::run(0, future)
    }
}

/// Starts a task in the current process, or outside of all hosts when there is none.
pub(crate) fn spawn<T>(task: T) -> oneshot::Receiver<T::Output>
where
    T: Future + Send + 'static,
    T::Output: Send + 'static,
{
    match current() {
        Some(process) => process.spawn(task),
        None => executor::spawn(task),
    }
}

pub(crate) fn sleep(time: Duration) -> Sleep {
    executor::sleep((HostInstant::now() + time).wait())
}

/// Returns the result of a future if it completes in time.
pub(crate) async fn timeout<F: Future>(time: Duration, future: F) -> Result<F::Output, Elapsed> {
    let time = (HostInstant::now() + time).wait();
    executor::timeout(time, future).await.map_err(|_| Elapsed)
}

/// Returns the time of day that the current host shows.
pub(crate) fn wall_clock() -> UnixMs {
    UnixMs(current().map_or(0, |process| process.wall_ms()))
}
