//! Chooses the threads of connections and requests.
//!
//! A single thread answers a few callers fastest, because no step has to wake another thread. But many clients or
//! members would saturate the node's own thread, and delay its heartbeats. So connections and requests beyond a limit
//! go to other threads.

use blixard_runtime::tasks;
use tokio::runtime::Handle;

/// Most connections in each direction, and most requests of one protocol, on the node's own thread.
pub(crate) const AT_HOME_MAX: usize = 64;

/// Returns the runtime for a new connection or request. `present` is the number of those that exist already.
pub(crate) fn for_one_more(present: usize) -> Handle {
    if present < AT_HOME_MAX {
        Handle::current()
    } else {
        tasks::overflow()
    }
}
