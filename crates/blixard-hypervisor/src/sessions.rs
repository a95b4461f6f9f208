//! Opens sessions with the second monitor of a running VM, and with the agent in its guest.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::time::Duration;

use crate::driver::GuestError;
use crate::folder::{AGENT_SOCKET, Folder, MONITOR_SOCKET};
use crate::qmp::Session;
use crate::qmp::commands::QueryChardev;

/// Name of the channel to the guest agent.
pub(crate) const AGENT_CHARDEV: &str = "agent0";
/// Time limit of a session with the monitor. It takes milliseconds, but other sessions may be ahead of it.
pub(crate) const MONITOR_TIMEOUT: Duration = Duration::from_secs(8);
/// Time limit of a session with the guest agent, which is slow in an emulated guest that boots.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Begins a session with the guest's agent, if one runs.
pub(crate) fn agent(folder: &Folder) -> Result<Option<Session>, GuestError> {
    // QEMU does not read from the channel before the guest has opened it, so connections would pile up.
    let channels = monitor(folder)?.execute(&QueryChardev {})?;
    if !channels
        .iter()
        .any(|channel| channel.label == AGENT_CHARDEV && channel.frontend_open)
    {
        return Ok(None);
    }
    Ok(Some(Session::agent(
        folder.connect(AGENT_SOCKET)?,
        AGENT_TIMEOUT,
        RandomState::new().hash_one(()) as u32,
    )?))
}

pub(crate) fn monitor(folder: &Folder) -> Result<Session, GuestError> {
    match folder.connect(MONITOR_SOCKET) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // If the plan lists the socket, the guest has ended: the guard removes the socket before it records the
            // end. A plan without the socket comes from an earlier release.
            let plan = folder.plan().map_err(io::Error::other)?;
            if plan.is_none_or(|plan| plan.sockets.iter().any(|socket| socket == MONITOR_SOCKET)) {
                return Err(GuestError::NotRunning);
            }
            Err(GuestError::NeedsRestart(
                "an earlier release of Blixard started the vm",
            ))
        }
        stream => Ok(Session::monitor(stream?, MONITOR_TIMEOUT)?),
    }
}
