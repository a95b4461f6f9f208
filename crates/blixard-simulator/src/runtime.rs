//! Virtual time, and tasks of the current process, for openraft and for the rest of the simulated code.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use blixard_consensus::{Elapsed, request_timeout};
use blixard_core::UnixMs;
use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_sim::{SimJoinError, SimRuntime, SimSleep, SimTimeout};
use tokio::sync::oneshot;

use super::process::{HostInstant, current};

/// The runtime for openraft: [`SimRuntime`], with each task in the process that started it and with the clock of its
/// host.
#[derive(Debug)]
pub(crate) struct Runtime;

/// Receives the result of a task.
pub(crate) struct JoinHandle<T>(oneshot::Receiver<T>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, SimJoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(context)
            .map(|answer| answer.map_err(|_| SimJoinError::Cancelled))
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = SimJoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = SimSleep;
    type Instant = HostInstant;
    type TimeoutError = openraft_rt_sim::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = SimTimeout<T>;
    type ThreadLocalRng = <SimRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <SimRuntime as AsyncRuntime>::Mpsc;
    type Watch = <SimRuntime as AsyncRuntime>::Watch;
    type Oneshot = <SimRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <SimRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(task: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(task)
    }

    fn sleep(time: Duration) -> SimSleep {
        sleep(time)
    }

    fn sleep_until(deadline: HostInstant) -> SimSleep {
        SimRuntime::sleep(deadline.wait())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        time: Duration,
        future: F,
    ) -> SimTimeout<F> {
        Self::timeout_at(HostInstant::now() + request_timeout(time), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: HostInstant,
        future: F,
    ) -> SimTimeout<F> {
        SimRuntime::timeout(deadline.wait(), future)
    }

    fn is_panic(error: &SimJoinError) -> bool {
        matches!(error, SimJoinError::Panic(_))
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SimRuntime::thread_rng()
    }

    fn new(_: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        SimRuntime::new(1).block_on(future)
    }
}

/// Starts a task in the current process, or outside of all hosts when there is none.
pub(crate) fn spawn<T>(task: T) -> JoinHandle<T::Output>
where
    T: Future + Send + 'static,
    T::Output: Send + 'static,
{
    JoinHandle(match current() {
        Some(process) => process.spawn(task),
        None => {
            let (done, answer) = oneshot::channel();
            drop(SimRuntime::spawn(async move {
                // The receiver may be gone: the caller does not have to wait for the result.
                let _ = done.send(task.await);
            }));
            answer
        }
    })
}

pub(crate) fn sleep(time: Duration) -> SimSleep {
    SimRuntime::sleep((HostInstant::now() + time).wait())
}

/// Returns the result of a future if it completes in time.
pub(crate) async fn timeout<F: Future>(time: Duration, future: F) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    let mut late = pin!(sleep(time));
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(answer) => Poll::Ready(Ok(answer)),
        Poll::Pending => late.as_mut().poll(context).map(|()| Err(Elapsed)),
    })
    .await
}

/// Returns the time of day that the current host shows.
pub(crate) fn wall_clock() -> UnixMs {
    UnixMs(current().map_or(0, |process| process.wall_ms()))
}
