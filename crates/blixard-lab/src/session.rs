//! A fair share of the processors for each test.
//!
//! Outside of control groups, Linux shares processors between sessions first, and each guest has a session. In one
//! session, the nodes and commands of all tests together would get as little time as one guest.

use std::sync::Once;

use nix::unistd::{Pid, getpgid, getpgrp, getpid, getppid, setpgid, setsid};

/// Moves a test that nextest runs into a session of its own. Call it before the test starts other processes.
///
/// The process group keeps its id, so the signals of nextest still reach the test and its children.
pub fn enter_own_session() {
    static ENTERED: Once = Once::new();
    ENTERED.call_once(|| {
        // Under `cargo test`, the process must stay in the group that gets Ctrl-C.
        if std::env::var_os("NEXTEST").is_none() || getpgrp() != getpid() {
            return;
        }

        // The leader of a group cannot begin a session, so it first joins the group of its parent.
        let this = Pid::from_raw(0);
        let left = getpgid(Some(getppid())).and_then(|group| setpgid(this, group));
        if left.and_then(|()| setsid()).is_err() {
            // The test then only runs with a smaller share.
            let _ = setpgid(this, this);
        }
    });
}
