//! Chooses the threads of connections and requests.
//!
//! One thread answers a few callers fastest, because no step has to wake another. Many clients or members fill that
//! thread, and would delay its heartbeats. So those beyond a number go to other threads.

use blixard_runtime::tasks;
use tokio::runtime::Handle;

/// Most connections in each direction, and most requests of one protocol, on the node's own thread.
pub(crate) const AT_HOME_MAX: usize = 64;

/// Returns the runtime for one more connection or request, of which `present` exist.
pub(crate) fn for_one_more(present: usize) -> Handle {
    if present < AT_HOME_MAX {
        Handle::current()
    } else {
        tasks::overflow()
    }
}
