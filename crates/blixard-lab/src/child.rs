//! Child processes: signals for them, and their end when a test or benchmark is over.

use std::process::Child;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

/// Process that is killed when this value is dropped.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        kill(&mut self.0);
    }
}

/// Kills a process, and waits for its end. The process may be stopped, or may have ended already.
pub fn kill(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}

/// Sends a signal to a process.
///
/// # Errors
/// Fails when the process is gone.
pub fn signal(child: &Child, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(i32::try_from(child.id())?);
    nix::sys::signal::kill(pid, signal).with_context(|| format!("send {signal} to process {pid}"))
}
