//! Asks the init of a container to stop, through the guest's agent. The ARM kernel for containers does not see the
//! power button.

use crate::folder::Folder;
use crate::qmp::agent::GuestExec;
use crate::sessions;

const STOP_SCRIPT: &str = "/usr/libexec/stop";

/// Sends the request if the guest is a container. A new thread does so, because the guard's main loop must not wait for
/// a guest. Errors are ignored, because the main loop repeats the call with each press of the power button.
pub(super) fn request_stop(folder: &Folder) {
    let folder = folder.clone();
    let _ = std::thread::Builder::new()
        .name("stop".into())
        .spawn(move || run_stop_script(&folder));
}

fn run_stop_script(folder: &Folder) {
    if let Ok(Some(launch)) = folder.launch()
        && launch.is_container()
        && let Ok(Some(mut agent)) = sessions::agent(folder)
    {
        let _ = agent.execute(&GuestExec {
            path: STOP_SCRIPT,
            arg: Vec::new(),
        });
    }
}
