//! The only thread of a run: its virtual time.

use openraft_rt_sim::SimInstant;

/// Nanoseconds of virtual time since the run began.
pub(crate) fn virtual_ns() -> u64 {
    SimInstant::try_now().map_or(0, |now| {
        u64::try_from(now.elapsed_since_start().as_nanos()).unwrap_or(u64::MAX)
    })
}
