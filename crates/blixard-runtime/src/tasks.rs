//! Tasks that end with their owner, threads for bulk transfers, and threads for work that waits for a disk.

use std::any::Any;
use std::future::Future;
use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// Name of the threads of [`bulk`].
pub const BULK_THREAD: &str = "bulk";

/// Name of the threads of [`overflow`].
#[doc(hidden)]
pub const OVERFLOW_THREAD: &str = "overflow";

type BoxedValue = Box<dyn Any + Send>;

/// Task that is aborted when this value is dropped.
#[derive(Debug)]
pub struct TaskGuard(JoinHandle<()>);

// Name of release 0.2.0.
#[doc(hidden)]
pub use TaskGuard as Tied;

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Starts a task like `tokio::spawn`, but boxes the future to save compile time. `tokio::spawn` instantiates some
/// hundred functions for each type of future. Boxed futures with the same output type share these functions.
#[doc(hidden)]
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Starts a task in a set. See [`spawn`] for the reason.
#[doc(hidden)]
pub fn spawn_in<T: Send + 'static>(
    set: &mut JoinSet<T>,
    task: impl Future<Output = T> + Send + 'static,
) -> AbortHandle {
    set.spawn(task.boxed())
}

/// Starts a task that is aborted when the returned value is dropped.
pub fn spawn_tied(task: impl Future<Output = ()> + Send + 'static) -> TaskGuard {
    TaskGuard(spawn(task))
}

/// Returns the runtime for transfers of images and shares, which has one thread per processor. Consensus and the API
/// run on the caller's runtime, so they never queue behind these transfers. The threads start at the first call.
pub fn bulk() -> Handle {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);
    started(&RUNTIME, BULK_THREAD)
}

/// Returns the runtime to which a busy node moves further connections and requests, once the caller's runtime has a
/// few. It has one thread per CPU. The threads start at the first call.
#[doc(hidden)]
pub fn overflow() -> Handle {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);
    started(&RUNTIME, OVERFLOW_THREAD)
}

/// Returns the runtime, and starts it at the first call. Returns the caller's runtime if the threads cannot be started.
fn started(runtime: &Mutex<Option<Runtime>>, name: &str) -> Handle {
    let mut runtime = runtime.lock();
    if runtime.is_none() {
        let built = Builder::new_multi_thread()
            .thread_name(name)
            .enable_all()
            .build();
        *runtime = built
            .inspect_err(|error| tracing::warn!(%error, name, "failed to start threads"))
            .ok();
    }
    match &*runtime {
        Some(runtime) => runtime.handle().clone(),
        None => Handle::current(),
    }
}

/// Returns the time until the next whole second of this process. Loops that wait this long run together, and wake
/// their thread only once.
pub fn until_next_second() -> Duration {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    Duration::from_secs(1) - Duration::from_nanos(EPOCH.elapsed().subsec_nanos().into())
}

/// Waits between two rounds of a loop that looks at `items` things in each. The wait grows with their number, so that
/// the loop takes a bounded share of the processor while the state changes without a pause.
pub async fn pause(at_least: Duration, items: usize) {
    const PER_ITEM: Duration = Duration::from_micros(200);
    tokio::time::sleep(at_least.max(PER_ITEM.saturating_mul(items.try_into().unwrap_or(u32::MAX))))
        .await;
}

/// Runs blocking work on a thread of the blocking pool.
///
/// # Errors
/// Fails when the work panics, or the runtime is shutting down.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let result = spawn_boxed(Box::new(move || Box::new(work()))).await;
    let value = result.map_err(io::Error::other)?.downcast();
    Ok(*value.expect("the work returns a value of this type"))
}

/// Starts blocking work. It is not generic, so the hundreds of functions that tokio instantiates for each type of
/// closure are compiled only once.
fn spawn_boxed(work: Box<dyn FnOnce() -> BoxedValue + Send>) -> JoinHandle<BoxedValue> {
    tokio::task::spawn_blocking(work)
}
