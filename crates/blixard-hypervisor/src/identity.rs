//! Identifies a process for good. A process id alone is not enough, because the kernel reuses it.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use std::os::fd::AsFd;

/// Identity of a process, distinct from every other process that ever had its id on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessIdentity {
    pub(crate) pid: u32,
    /// Start time in clock ticks since boot, as in proc(5).
    pub(crate) start_ticks: u64,
    pub(crate) boot_id: String,
}

/// Handle of a process (pidfd). It never refers to another process, even after this one has ended.
pub(crate) struct ProcessHandle(OwnedFd);

impl ProcessIdentity {
    /// Returns the identity of an existing process.
    pub(crate) fn of(pid: u32) -> io::Result<ProcessIdentity> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let (start_ticks, _) =
            parse_stat(&stat).ok_or_else(|| io::Error::other("cannot read /proc/PID/stat"))?;
        Ok(ProcessIdentity {
            pid,
            start_ticks,
            boot_id: boot_id()?,
        })
    }

    /// Opens a handle of the process; `None` when it has ended.
    pub(crate) fn open(&self) -> Option<ProcessHandle> {
        let pid = Pid::from_raw(i32::try_from(self.pid).ok()?)?;
        let handle = pidfd_open(pid, PidfdFlags::empty()).ok()?;
        // The handle belongs to the process that has the id now. If the expected process is still alive afterwards, it
        // is that one.
        matches!(self.check(), Ok(true)).then_some(ProcessHandle(handle))
    }

    /// Returns true while the process runs. A process that waits to be reaped does not count.
    pub(crate) fn is_alive(&self) -> bool {
        // When this process lacks descriptors or memory for the check, the other process counts as alive. If the guard
        // of a running guest counted as ended, the guest would be killed and launched again.
        self.check().unwrap_or_else(|error| is_shortage(&error))
    }

    /// Does the same as [`Self::is_alive`], and fails when this cannot be found out.
    fn check(&self) -> io::Result<bool> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid))?;
        let Some((start_ticks, state)) = parse_stat(&stat) else {
            return Ok(false);
        };
        Ok(start_ticks == self.start_ticks
            && !matches!(state, 'Z' | 'X')
            && boot_id()? == self.boot_id)
    }
}

impl ProcessHandle {
    /// Sends SIGKILL. Succeeds for a process that has ended.
    pub(crate) fn kill(&self) -> io::Result<()> {
        self.send(Signal::KILL)
    }

    /// Sends SIGTERM. Succeeds for a process that has ended.
    pub(crate) fn terminate(&self) -> io::Result<()> {
        self.send(Signal::TERM)
    }

    fn send(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.0, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the process ends; returns false after the time limit.
    pub(crate) fn wait(&self, limit: Duration) -> bool {
        let mut fds = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        let timeout = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        matches!(nix::poll::poll(&mut fds, timeout), Ok(ready) if ready > 0)
    }
}

impl AsFd for ProcessHandle {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Returns the kernel's id of the current boot.
pub(crate) fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// Returns true for an error that does not concern the process that is checked: no descriptors or memory are left.
fn is_shortage(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)
    )
}

/// Returns the start time in ticks and the state letter. The command name stands in brackets and can itself contain
/// brackets and spaces.
fn parse_stat(stat: &str) -> Option<(u64, char)> {
    let rest = &stat[stat.rfind(')')? + 1..];
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    // In proc(5) the state is field 3 and the start time field 22.
    Some((fields.nth(18)?.parse().ok()?, state))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_reused_pid_is_not_the_same_process() {
        let me = ProcessIdentity::of(std::process::id()).unwrap();
        assert!(me.is_alive() && me.open().is_some());
        let earlier = ProcessIdentity {
            start_ticks: me.start_ticks - 1,
            ..me.clone()
        };
        assert!(!earlier.is_alive() && earlier.open().is_none());
        let other_boot = ProcessIdentity {
            boot_id: "another".into(),
            ..me
        };
        assert!(!other_boot.is_alive());
    }

    #[test]
    fn a_shortage_of_descriptors_does_not_count_as_an_exit() {
        for errno in [Errno::MFILE, Errno::NFILE, Errno::NOMEM] {
            assert!(is_shortage(&errno.into()), "{errno}");
        }
        for errno in [Errno::NOENT, Errno::SRCH, Errno::ACCESS] {
            assert!(!is_shortage(&errno.into()), "{errno}");
        }
    }

    #[test]
    fn command_names_may_contain_brackets() {
        let stat = format!(
            "7 (a) S 1) (b) R {} 4242 0",
            (4..22).map(|n| n.to_string()).collect::<Vec<_>>().join(" ")
        );
        assert_eq!(parse_stat(&stat), Some((4242, 'R')));
        assert_eq!(parse_stat("7 (a"), None);
        assert_eq!(parse_stat("7 (a) R 1 2"), None);
    }
}
