//! Decides whether a guest still executes, from the events of its hypervisor and the output of its console. Pure: the
//! time is an argument.
//!
//! A guest can write any text to its console. So the console never ends a run: it only marks a guest as halted until
//! the next output, and explains a reset or power-off that the guest has made by itself.

use std::time::{Duration, Instant};

use crate::observed::{ExitReason, Halt};

/// Text with which Linux begins the message of a panic. It repeats the message when it halts, after [`PANIC_END`].
const PANIC: &str = "Kernel panic - not syncing: ";
const PANIC_END: &str = "---[ end ";
/// Text of Linux before a regular reboot, which shows that an earlier message of a panic was only quoted.
const REGULAR_REBOOT: &str = "reboot: ";
/// Maximum console output after the message of a panic. More output shows that the kernel still runs, and that the
/// message was only quoted. A stack trace has 2 to 5 KiB.
const TRACE_BYTES_MAX: usize = 32 << 10;
/// Beginning of the last line of a container's init, if the workload or a step before it has failed.
const INIT_FAILURE: &str = "blixard-init: failed: ";
/// Rest of that line after init has killed the workload in a stop.
const WORKLOAD_KILLED: &str = "the workload did not stop in time";
/// Maximum console output after that line. More output shows that the line was only quoted. The kernel adds a line or
/// two at its power-off.
const AFTER_INIT_BYTES_MAX: usize = 512;
/// Bytes that are kept of a line.
const LINE_BYTES_MAX: usize = 160;
/// Time for which a change must last before it counts. A shell prints its prompt after a quoted panic, and a guest that
/// resumes on a full disk is paused again.
const CONFIRM_TIME: Duration = Duration::from_secs(2);

/// Time after which the pause for a migration is reported.
const MOVE_TIME_MAX: Duration = Duration::from_secs(15);

/// Health of one run of a guest.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// Beginning of the console's current line.
    line: Vec<u8>,
    panic: Option<Panic>,
    init_failure: Option<InitFailure>,
    pause: Option<Pause>,
    /// Time since which the guard keeps the guest paused, because its node has no lease.
    awaits_lease_since: Option<Instant>,
    /// Time from which a pause for a migration counts as a halt.
    awaits_move_from: Option<Instant>,
    /// True once the guest has reported a panic through its panic device.
    has_reported_panic: bool,
    /// True once the hypervisor has stopped the guest for an error of its own.
    has_internal_error: bool,
    /// True once the guest's watchdog has expired.
    has_hung: bool,
}

/// Panic that the console has shown.
#[derive(Debug)]
struct Panic {
    message: String,
    bytes_since: usize,
    /// Time of the kernel's last line, if nothing has followed it.
    halted_at: Option<Instant>,
}

/// Failure that the init of a container has printed.
#[derive(Debug)]
struct InitFailure {
    message: String,
    bytes_since: usize,
}

/// Pause of the guest by the hypervisor.
#[derive(Debug)]
struct Pause {
    /// QEMU's name of the run state.
    status: String,
    resumed_at: Option<Instant>,
}

impl Health {
    /// Reads output of the console.
    pub(super) fn read_console(&mut self, bytes: &[u8], now: Instant) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if let Some(panic) = &mut self.panic {
                panic.bytes_since += piece.len();
                if !piece.trim_ascii().is_empty() {
                    panic.halted_at = None;
                }
            }
            self.panic
                .take_if(|panic| panic.bytes_since > TRACE_BYTES_MAX);
            if let Some(failure) = &mut self.init_failure {
                failure.bytes_since += piece.len();
            }
            self.init_failure
                .take_if(|failure| failure.bytes_since > AFTER_INIT_BYTES_MAX);

            self.line
                .extend(piece.iter().take(LINE_BYTES_MAX - self.line.len()));
            if piece.ends_with(b"\n") {
                self.end_line(now);
            }
        }
    }

    fn end_line(&mut self, now: Instant) {
        let line = String::from_utf8_lossy(&self.line);
        if let Some((before, message)) = line.split_once(PANIC) {
            let message = message
                .trim_end()
                .trim_end_matches("]---")
                .replace(char::is_control, " ");
            let halted_at = before.ends_with(PANIC_END).then_some(now);
            self.panic = Some(Panic {
                message: message.trim().to_owned(),
                bytes_since: 0,
                halted_at,
            });
        } else if let Some(message) = line.strip_prefix(INIT_FAILURE) {
            self.init_failure = Some(InitFailure {
                message: message.trim().replace(char::is_control, " "),
                bytes_since: 0,
            });
        } else if line.contains(REGULAR_REBOOT) {
            self.panic = None;
        }
        self.line.clear();
    }

    /// Records that the guest has used its panic device. The hypervisor then ends.
    pub(super) fn panicked(&mut self) {
        self.has_reported_panic = true;
    }

    /// Records that the hypervisor has stopped the guest. Returns true if the guest can never continue.
    pub(super) fn stopped(&mut self, status: String) -> bool {
        match status.as_str() {
            "internal-error" => self.has_internal_error = true,
            "watchdog" => self.has_hung = true,
            "guest-panicked" => self.has_reported_panic = true,
            _ => {
                self.pause = Some(Pause {
                    status,
                    resumed_at: None,
                });
                return false;
            }
        }
        true
    }

    /// Records that the guard has paused the guest until its node has a lease.
    pub(super) fn awaits_lease(&mut self, now: Instant) {
        self.awaits_lease_since.get_or_insert(now);
    }

    /// Records that a migration has paused the guest.
    pub(super) fn awaits_move(&mut self, now: Instant) {
        self.awaits_move_from.get_or_insert(now + MOVE_TIME_MAX);
    }

    /// Records that the hypervisor lets the guest continue.
    pub(super) fn resumed(&mut self, now: Instant) {
        self.awaits_lease_since = None;
        self.awaits_move_from = None;
        if let Some(pause) = &mut self.pause {
            pause.resumed_at = Some(now);
        }
    }

    /// Returns the reason why the guest does not execute, if it does not.
    pub(super) fn halt(&self, now: Instant) -> Option<Halt> {
        if has_lasted(self.awaits_lease_since, now) {
            let reason = "the guest is paused because its node has no lease; it continues when a majority grants one";
            return Some(Halt {
                reason: reason.to_owned(),
                is_temporary: true,
            });
        }
        if has_lasted(self.awaits_move_from, now) {
            let reason =
                "the guest is paused for a move; it continues when a majority has decided where";
            return Some(Halt {
                reason: reason.to_owned(),
                is_temporary: true,
            });
        }
        if let Some(Pause { status, resumed_at }) = &self.pause
            && !has_lasted(*resumed_at, now)
        {
            let is_temporary = status == "io-error";
            let reason = if is_temporary {
                "the guest is paused because the disk of its host is full; it continues when there is space".to_owned()
            } else {
                format!("QEMU has stopped the guest (state \"{status}\")")
            };
            return Some(Halt {
                reason,
                is_temporary,
            });
        }
        if let Some(panic) = &self.panic
            && has_lasted(panic.halted_at, now)
        {
            return Some(Halt {
                reason: self.describe_panic(),
                is_temporary: false,
            });
        }
        None
    }

    /// Returns the next time at which [`halt`](Health::halt) changes without an event.
    pub(super) fn next(&self, now: Instant) -> Option<Instant> {
        let changes = [
            self.awaits_lease_since,
            self.awaits_move_from,
            self.pause.as_ref().and_then(|pause| pause.resumed_at),
            self.panic.as_ref().and_then(|panic| panic.halted_at),
        ];
        changes
            .into_iter()
            .flatten()
            .map(|at| at + CONFIRM_TIME)
            .filter(|at| *at > now)
            .min()
    }

    /// Returns true if the last line of a container's init says that a stop has killed the workload.
    pub(super) fn has_killed_workload(&self) -> bool {
        matches!(&self.init_failure, Some(failure) if failure.message == WORKLOAD_KILLED)
    }

    /// Returns the failure that has ended a run, if the exit reason alone does not show it.
    pub(super) fn failure(&self, reason: &ExitReason) -> Option<String> {
        if self.has_internal_error {
            return Some(
                "QEMU has stopped the guest after an internal error; see the host's kernel log"
                    .to_owned(),
            );
        }
        if let Some(failure) = &self.init_failure
            && *reason == ExitReason::GuestShutdown
        {
            return Some(failure.message.clone());
        }
        let has_ended_itself = self.has_hung || *reason == ExitReason::GuestRebooted;
        if self.has_reported_panic || (self.panic.is_some() && has_ended_itself) {
            return Some(self.describe_panic());
        }
        if self.has_hung {
            return Some("the guest hung, and its watchdog has expired".to_owned());
        }
        None
    }

    fn describe_panic(&self) -> String {
        match &self.panic {
            Some(panic) => format!("the guest's kernel panicked: {}", panic.message),
            None => "the guest's kernel panicked".to_owned(),
        }
    }
}

/// Returns true if a change has happened, and has lasted long enough to count.
fn has_lasted(since: Option<Instant>, now: Instant) -> bool {
    since.is_some_and(|since| now >= since + CONFIRM_TIME)
}

/// Describes an abort of the hypervisor with the last line of its error output, which names the failed assertion.
pub(super) fn abort_message(reason: &ExitReason, error_output: &[u8]) -> Option<String> {
    let abort = ExitReason::Signal {
        signal: nix::libc::SIGABRT,
    };
    if *reason != abort {
        return None;
    }

    let output = String::from_utf8_lossy(error_output);
    let line = output.trim().lines().last()?.replace(char::is_control, " ");
    Some(format!("{reason}: {line:.300}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGIN: &str = "[    1.5] Kernel panic - not syncing: VFS: Unable to mount root fs\r\n[    1.6] Call Trace:\r\n";
    const END: &str =
        "[    1.7] ---[ end Kernel panic - not syncing: VFS: Unable to mount root fs ]---\r\n";
    const REASON: &str = "the guest's kernel panicked: VFS: Unable to mount root fs";

    fn after(output: &[&str], now: Instant) -> Health {
        let mut health = Health::default();
        output
            .concat()
            .as_bytes()
            .chunks(7)
            .for_each(|bytes| health.read_console(bytes, now));
        health
    }

    #[test]
    fn the_last_line_of_an_init_explains_only_a_power_off_that_no_request_has_caused() {
        let line = "blixard-init: failed: the workload exited with code 3\r\n";
        let off = "[    9.1] reboot: Power down\r\n";
        let failure = |output: &[&str], reason| after(output, Instant::now()).failure(&reason);
        assert_eq!(
            failure(&[line, off], ExitReason::GuestShutdown).as_deref(),
            Some("the workload exited with code 3")
        );
        assert_eq!(failure(&[line, off], ExitReason::Stopped), None);
        assert_eq!(
            failure(&["# echo ", line, off], ExitReason::GuestShutdown),
            None
        );
        assert_eq!(
            failure(&[line, &off.repeat(20)], ExitReason::GuestShutdown),
            None
        );
    }

    #[test]
    fn a_panic_halts_a_guest_only_if_nothing_follows() {
        let now = Instant::now();
        let reason =
            |output: &[&str], wait| after(output, now).halt(now + wait).map(|halt| halt.reason);
        assert_eq!(
            reason(&[BEGIN, END, "\r\n"], CONFIRM_TIME).as_deref(),
            Some(REASON)
        );
        assert_eq!(
            after(&[BEGIN, END], now).next(now),
            Some(now + CONFIRM_TIME)
        );
        assert_eq!(after(&[BEGIN, END], now).next(now + CONFIRM_TIME), None);
        assert_eq!(reason(&[BEGIN, END], Duration::ZERO), None);
        assert_eq!(
            reason(&[BEGIN], CONFIRM_TIME),
            None,
            "the kernel may write a dump, or reset"
        );
        assert_eq!(
            reason(&["# cat old.log\r\n", BEGIN, END, "# "], CONFIRM_TIME),
            None
        );
    }

    #[test]
    fn a_reset_after_a_panic_is_a_failure() {
        let failure = |output: &[&str], reason| after(output, Instant::now()).failure(&reason);
        assert_eq!(
            failure(&[BEGIN], ExitReason::GuestRebooted).as_deref(),
            Some(REASON)
        );
        assert_eq!(failure(&[BEGIN], ExitReason::GuestShutdown), None);
        assert_eq!(
            failure(
                &[BEGIN, "[ 99.0] reboot: Restarting system\r\n"],
                ExitReason::GuestRebooted
            ),
            None
        );
        assert_eq!(
            failure(
                &[BEGIN, &"x".repeat(TRACE_BYTES_MAX)],
                ExitReason::GuestRebooted
            ),
            None
        );
    }

    #[test]
    fn a_guest_on_a_full_disk_stays_halted_between_its_attempts() {
        let mut health = Health::default();
        let now = Instant::now();
        assert!(!health.stopped("io-error".into()));
        health.resumed(now);
        assert!(health.halt(now).is_some_and(|halt| halt.is_temporary));
        assert_eq!(health.halt(now + CONFIRM_TIME), None);
        health.stopped("io-error".into());
        assert!(health.halt(now + CONFIRM_TIME).is_some());
    }

    #[test]
    fn an_internal_error_ends_the_run_as_a_failure() {
        let mut health = Health::default();
        assert!(health.stopped("internal-error".into()));
        let failure = health.failure(&ExitReason::Forced { timeout_ms: 0 });
        assert!(failure.is_some_and(|failure| failure.contains("internal error")));
    }

    #[test]
    fn an_abort_is_reported_with_its_assertion() {
        let message = |signal| {
            abort_message(
                &ExitReason::Signal { signal },
                b"warning\nblock.c:1: Assertion failed.\n",
            )
        };
        assert_eq!(
            message(6).as_deref(),
            Some("the hypervisor was ended by signal 6: block.c:1: Assertion failed.")
        );
        assert_eq!(message(9), None);
    }
}
