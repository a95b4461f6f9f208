//! Asks the init of a container to stop, through the guest's agent. The power button would not tell init how long the
//! workload may take, and the ARM kernel for containers does not see that button.

use std::time::Duration;

use blixard_core::limits::CONTAINER_STOP_MARGIN_MS;

use crate::folder::Folder;
use crate::qmp::agent::GuestExec;
use crate::sessions;

const STOP_SCRIPT: &str = "/usr/libexec/stop";

/// Sends the request if the guest is a container. A new thread does so, because the guard's main loop must not wait for
/// a guest. Errors are ignored, because the main loop repeats the call with each press of the power button.
pub(super) fn request_stop(folder: &Folder, given: Duration, left: Duration) {
    let kill_in = left.saturating_sub(given - time_of_workload(given));
    let folder = folder.clone();
    let _ = std::thread::Builder::new()
        .name("stop".into())
        .spawn(move || run_stop_script(&folder, kill_in));
}

/// Returns the part of the time of a stop that the workload gets.
pub(super) fn time_of_workload(stop: Duration) -> Duration {
    let margin = Duration::from_millis(CONTAINER_STOP_MARGIN_MS);
    // A node of release 0.4.0 adds no margin to the time that a user has chosen.
    if stop <= margin {
        stop / 2
    } else {
        stop - margin
    }
}

fn run_stop_script(folder: &Folder, kill_in: Duration) {
    if let Ok(Some(launch)) = folder.launch()
        && launch.is_container()
        && let Ok(Some(mut agent)) = sessions::agent(folder)
    {
        let seconds = kill_in.as_millis().div_ceil(1000);
        let _ = agent.execute(&GuestExec {
            path: STOP_SCRIPT,
            arg: vec!["--kill-in".to_owned(), seconds.to_string()],
        });
    }
}
