//! The only thread of a run: its tasks, and its virtual time.
//!
//! Tasks take their steps in the order in which they were woken. Time stands still while any task can take a step, and
//! then jumps to the next timer. Timers of one instant fire in the order in which they were created.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::rng::SeededRng;

/// Number of the task that [`run`] was given.
const MAIN_TASK: u64 = 0;

type Work = Pin<Box<dyn Future<Output = ()>>>;
/// The virtual time of a timer in nanoseconds, and its number.
type TimerKey = (u64, u64);
type ReadyQueue = Arc<Mutex<VecDeque<Arc<TaskWaker>>>>;

struct Executor {
    now_ns: u64,
    /// Number of the last task or timer.
    last_number: u64,
    /// All tasks but the main one, and the one that is taking a step.
    tasks: BTreeMap<u64, Work>,
    ready: ReadyQueue,
    timers: BTreeMap<TimerKey, Waker>,
    rng: SeededRng,
}

thread_local! {
    static EXECUTOR: RefCell<Option<Executor>> = const { RefCell::new(None) };
}

/// Calls `work` with the executor of this thread. `work` must neither poll nor drop a task.
fn with_executor<T>(work: impl FnOnce(&mut Executor) -> T) -> T {
    EXECUTOR.with_borrow_mut(|executor| work(executor.as_mut().expect("this thread has a run")))
}

impl Executor {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn schedule_first_step(&self, task: u64) {
        let waker = TaskWaker {
            task,
            is_queued: AtomicBool::new(false),
            ready: self.ready.clone(),
        };
        Arc::new(waker).wake();
    }

    /// Returns the task that takes the next step. Advances the time until there is one.
    fn next_ready(&mut self) -> Arc<TaskWaker> {
        loop {
            if let Some(waker) = self.ready.lock().pop_front() {
                waker.is_queued.store(false, Ordering::Relaxed);
                return waker;
            }
            let timer = self.timers.pop_first();
            let ((due_ns, _), waker) = timer.expect("all tasks wait, and none waits for a timer");
            self.now_ns = self.now_ns.max(due_ns);
            waker.wake();
        }
    }
}

struct TaskWaker {
    task: u64,
    is_queued: AtomicBool,
    ready: ReadyQueue,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::Relaxed) {
            self.ready.lock().push_back(self.clone());
        }
    }
}

/// Runs a future with all tasks that it starts, and returns its result. Tasks that are left then are dropped.
pub(crate) fn run<F: Future>(seed: u64, main: F) -> F::Output {
    let executor = Executor {
        now_ns: 0,
        last_number: MAIN_TASK,
        tasks: BTreeMap::new(),
        ready: ReadyQueue::default(),
        timers: BTreeMap::new(),
        rng: SeededRng::new(seed),
    };
    executor.schedule_first_step(MAIN_TASK);
    EXECUTOR.set(Some(executor));

    let output = poll_until_done(main);

    // The destructor of a task may read the time, or start another task.
    while let Some(task) = with_executor(|executor| executor.tasks.pop_first()) {
        drop(task);
    }
    with_executor(|executor| executor.ready.lock().clear());
    EXECUTOR.set(None);
    output
}

fn poll_until_done<F: Future>(main: F) -> F::Output {
    let mut main = pin!(main);
    loop {
        let woken = with_executor(Executor::next_ready);
        let task = woken.task;
        let waker = Waker::from(woken);
        let mut context = Context::from_waker(&waker);
        if task == MAIN_TASK {
            if let Poll::Ready(output) = main.as_mut().poll(&mut context) {
                return output;
            }
        } else if let Some(mut work) = with_executor(|executor| executor.tasks.remove(&task))
            && work.as_mut().poll(&mut context).is_pending()
        {
            with_executor(|executor| executor.tasks.insert(task, work));
        }
    }
}

/// Starts a task outside of all hosts. It goes on when the receiver of its result is dropped.
pub(crate) fn spawn<T: 'static>(task: impl Future<Output = T> + 'static) -> oneshot::Receiver<T> {
    let (done, answer) = oneshot::channel();
    let work = Box::pin(async move {
        // The receiver may be gone: the caller does not have to wait for the result.
        let _ = done.send(task.await);
    });
    with_executor(|executor| {
        let number = executor.next_number();
        executor.tasks.insert(number, work);
        executor.schedule_first_step(number);
    });
    answer
}

/// Returns the nanoseconds of virtual time since the run began, or 0 outside of a run.
pub(crate) fn virtual_ns() -> u64 {
    EXECUTOR.with_borrow(|executor| executor.as_ref().map_or(0, |executor| executor.now_ns))
}

/// Returns a number that depends only on the seed, and on how often this function was called.
pub(crate) fn random_number() -> u64 {
    with_executor(|executor| executor.rng.between(0, u64::MAX - 1))
}

/// A wait for an instant of virtual time.
pub(crate) struct Sleep(TimerKey);

/// Waits for this much virtual time.
pub(crate) fn sleep(time: Duration) -> Sleep {
    let time_ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    with_executor(|executor| {
        let due_ns = executor.now_ns.saturating_add(time_ns);
        Sleep((due_ns, executor.next_number()))
    })
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let (due_ns, _) = self.0;
        with_executor(|executor| {
            if executor.now_ns >= due_ns {
                return Poll::Ready(());
            }
            executor.timers.insert(self.0, context.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        // After a panic, tasks are dropped together with their executor.
        let _ = EXECUTOR.try_with(|executor| {
            if let Ok(mut executor) = executor.try_borrow_mut()
                && let Some(executor) = executor.as_mut()
            {
                executor.timers.remove(&self.0);
            }
        });
    }
}

/// A future with a limit of virtual time.
pub(crate) struct Timeout<F> {
    future: Pin<Box<F>>,
    limit: Sleep,
}

/// Error: a future has not completed in time.
#[derive(Debug)]
pub(crate) struct TimedOut;

impl std::fmt::Display for TimedOut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the time is over")
    }
}

/// Returns the result of a future if it completes within this much virtual time.
pub(crate) fn timeout<F: Future>(time: Duration, future: F) -> Timeout<F> {
    Timeout {
        future: Box::pin(future),
        limit: sleep(time),
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, TimedOut>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        Pin::new(&mut self.limit)
            .poll(context)
            .map(|()| Err(TimedOut))
    }
}
