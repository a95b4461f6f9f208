//! The only thread of a run: its virtual time, and its mutexes, for which it never waits.

use openraft_rt_sim::SimInstant;
use parking_lot::{Mutex, MutexGuard};

/// Nanoseconds of virtual time since the run began.
pub(crate) fn virtual_ns() -> u64 {
    SimInstant::try_now().map_or(0, |now| {
        u64::try_from(now.elapsed_since_start().as_nanos()).unwrap_or(u64::MAX)
    })
}

/// Locks a mutex that only one thread ever uses. Data that simulated code held while it panicked stays as it was.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
