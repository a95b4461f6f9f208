//! Hosts, and the processes on them.
//!
//! A host has a disk and a clock of its own, which runs fast or slow and shows a wrong time of day. A [`Process`] is
//! one run of a process on a host. It owns all tasks of the process: a task that another task starts belongs to the
//! same `Process`. Ending a `Process` stops its tasks between two of their steps, as `kill -9` does. A paused `Process`
//! takes no step until it is resumed, as after SIGSTOP or on a host that swaps.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use blixard_consensus::FeedBug;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::disk::Disk;
use super::executor::{self, virtual_ns};

/// Rate of an exact clock, in parts per million.
pub(crate) const RIGHT_PPM: u64 = 1_000_000;
/// Time on all wall clocks when a run begins, in milliseconds since 1970, before each host's own error is added.
const WALL_START_MS: u64 = 1_800_000_000_000;

/// A simulated machine.
pub(crate) struct Hardware {
    pub(crate) number: u64,
    /// Rate of its clock, in parts per million of the true rate.
    pub(crate) rate_ppm: u64,
    /// Lead of its wall clock, in milliseconds.
    pub(crate) ahead_ms: u64,
    pub(crate) disk: Disk,
    /// The bug that the feed of its node has.
    pub(crate) feed_bug: Option<FeedBug>,
}

impl Hardware {
    /// Returns the reading of its monotonic clock at a virtual time.
    fn shown_ns(&self, virtual_ns: u64) -> u64 {
        u64::try_from(u128::from(virtual_ns) * u128::from(self.rate_ppm) / u128::from(RIGHT_PPM))
            .unwrap_or(u64::MAX)
    }

    /// Returns the milliseconds since the host has booted.
    pub(crate) fn boot_ms(&self) -> u64 {
        self.shown_ns(virtual_ns()) / 1_000_000
    }

    /// Returns the first virtual time at which its monotonic clock shows at least `shown_ns`.
    fn virtual_ns(&self, shown_ns: u64) -> u64 {
        let exact =
            (u128::from(shown_ns) * u128::from(RIGHT_PPM)).div_ceil(u128::from(self.rate_ppm));
        u64::try_from(exact).unwrap_or(u64::MAX)
    }
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

#[derive(Default)]
struct ProcessState {
    has_ended: bool,
    is_paused: bool,
    /// Wakers of the tasks that wait for the end of a pause.
    paused_wakers: Vec<Waker>,
    next_task: u64,
    /// All tasks by number; `None` for the task that is taking a step.
    tasks: BTreeMap<u64, Option<Work>>,
    panics: Vec<String>,
}

/// One run of a process on a host.
pub(crate) struct Process {
    pub(crate) hardware: Arc<Hardware>,
    inner: Mutex<ProcessState>,
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
}

/// Returns the [`Process`] of the running task, or `None` for a task outside of all hosts.
pub(crate) fn current() -> Option<Arc<Process>> {
    CURRENT.with(|current| current.borrow().clone())
}

/// Makes a [`Process`] the current one until this guard is dropped.
struct CurrentGuard(Option<Arc<Process>>);

impl CurrentGuard {
    fn new(process: Arc<Process>) -> Self {
        Self(CURRENT.with(|current| current.borrow_mut().replace(process)))
    }
}

impl Drop for CurrentGuard {
    fn drop(&mut self) {
        let before = self.0.take();
        CURRENT.with(|current| *current.borrow_mut() = before);
    }
}

impl Process {
    pub(crate) fn begin(hardware: Arc<Hardware>) -> Arc<Self> {
        Arc::new(Self {
            hardware,
            inner: Mutex::default(),
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.inner.lock().has_ended
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.inner.lock().is_paused
    }

    /// Returns the messages of all panics since the last call. No node may panic.
    pub(crate) fn take_panics(&self) -> Vec<String> {
        std::mem::take(&mut self.inner.lock().panics)
    }

    /// Runs a task as part of this process. The receiver never gets a result when the process ends first.
    pub(crate) fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (done, answer) = oneshot::channel();
        let work: Work = Box::pin(async move {
            // The receiver may be gone: the caller does not have to wait for the result.
            let _ = done.send(task.await);
        });
        let mut inner = self.inner.lock();
        if inner.has_ended {
            return answer;
        }
        let number = inner.next_task;
        inner.next_task += 1;
        inner.tasks.insert(number, Some(work));
        drop(inner);
        drop(executor::spawn(Step {
            process: self.clone(),
            number,
        }));
        answer
    }

    /// Ends the process: no task takes another step. The tasks are dropped.
    ///
    /// Their destructors run, and the disk never checks whether a process has ended. So for a crash, call `Disk::crash`
    /// first: it detaches the open handles, through which a destructor could still write.
    pub(crate) fn end(self: &Arc<Self>) {
        let (tasks, paused_wakers) = {
            let mut inner = self.inner.lock();
            inner.has_ended = true;
            (
                std::mem::take(&mut inner.tasks),
                std::mem::take(&mut inner.paused_wakers),
            )
        };
        // The network checks whether the current process has ended, so that a dropped stream does not end normally.
        let _entered = CurrentGuard::new(self.clone());
        drop(tasks);
        paused_wakers.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn pause(&self) {
        self.inner.lock().is_paused = true;
    }

    pub(crate) fn resume(&self) {
        let paused_wakers = {
            let mut inner = self.inner.lock();
            inner.is_paused = false;
            std::mem::take(&mut inner.paused_wakers)
        };
        paused_wakers.into_iter().for_each(Waker::wake);
    }

    /// Returns the time of day that its host shows.
    pub(crate) fn wall_ms(&self) -> u64 {
        WALL_START_MS + self.hardware.ahead_ms + self.hardware.shown_ns(virtual_ns()) / 1_000_000
    }
}

/// A task of a [`Process`], as the executor polls it.
struct Step {
    process: Arc<Process>,
    number: u64,
}

impl Future for Step {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut work = {
            let mut inner = self.process.inner.lock();
            if inner.has_ended {
                return Poll::Ready(());
            }
            if inner.is_paused {
                inner.paused_wakers.push(context.waker().clone());
                return Poll::Pending;
            }
            match inner.tasks.get_mut(&self.number).and_then(Option::take) {
                Some(work) => work,
                None => return Poll::Ready(()),
            }
        };
        let _entered = CurrentGuard::new(self.process.clone());
        let polled = std::panic::catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context)));
        let mut inner = self.process.inner.lock();
        match polled {
            Ok(Poll::Pending) => {
                // The entry is missing when the process ended within this very step.
                if let Some(task) = inner.tasks.get_mut(&self.number) {
                    *task = Some(work);
                    return Poll::Pending;
                }
            }
            Ok(Poll::Ready(())) => drop(inner.tasks.remove(&self.number)),
            Err(panic) => {
                inner.tasks.remove(&self.number);
                let text = panic.downcast_ref::<String>().cloned();
                let text =
                    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
                inner
                    .panics
                    .push(text.unwrap_or_else(|| "a panic without a message".into()));
            }
        }
        drop(inner);
        // The task is dropped outside of the lock, because its destructor may end other tasks.
        drop(work);
        Poll::Ready(())
    }
}

/// A reading of the current host's monotonic clock, in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostInstant(u64);

/// Reading of all clocks at the start of a run: large enough to subtract any wait from any instant.
const EPOCH_NS: u64 = 86_400 * 1_000_000_000;

impl HostInstant {
    pub(crate) fn now() -> Self {
        let now = virtual_ns();
        Self(EPOCH_NS + current().map_or(now, |process| process.hardware.shown_ns(now)))
    }

    /// Returns the reading of the clock, which shows `EPOCH_NS` at the start of a run.
    pub(super) fn since_epoch(self) -> Duration {
        Duration::from_nanos(self.0)
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Self::now() - *self
    }

    /// Virtual time that passes until the current host's clock shows this instant.
    pub(super) fn wait(self) -> Duration {
        let shown_ns = self.0.saturating_sub(EPOCH_NS);
        let at = current().map_or(shown_ns, |process| process.hardware.virtual_ns(shown_ns));
        Duration::from_nanos(at.saturating_sub(virtual_ns()))
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl std::ops::Add<Duration> for HostInstant {
    type Output = Self;
    fn add(self, time: Duration) -> Self {
        Self(self.0.saturating_add(nanos(time)))
    }
}

impl std::ops::AddAssign<Duration> for HostInstant {
    fn add_assign(&mut self, time: Duration) {
        *self = *self + time;
    }
}

impl std::ops::Sub<Duration> for HostInstant {
    type Output = Self;
    fn sub(self, time: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(time)))
    }
}

impl std::ops::SubAssign<Duration> for HostInstant {
    fn sub_assign(&mut self, time: Duration) {
        *self = *self - time;
    }
}

impl std::ops::Sub for HostInstant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl openraft::Instant for HostInstant {
    fn now() -> Self {
        Self::now()
    }

    fn checked_add(&self, time: Duration) -> Option<Self> {
        self.0.checked_add(nanos(time)).map(Self)
    }

    fn checked_sub(&self, time: Duration) -> Option<Self> {
        self.0.checked_sub(nanos(time)).map(Self)
    }
}
