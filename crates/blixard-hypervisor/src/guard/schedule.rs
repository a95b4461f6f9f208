//! Decides which steps of a stop or kill request are due and when a paused guest continues, and names the exit reason.
//! Pure: the time is an argument.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use crate::observed::ExitReason;
use crate::qmp::ShutdownCause;

/// Interval between two presses of the power button. A guest that is still booting misses the first one.
const PRESS_AGAIN: Duration = Duration::from_secs(3);
/// Time for a hypervisor to close its disks after it was told to quit.
const QUIT_GRACE: Duration = Duration::from_secs(3);
/// Time for which a guest stays paused after a write to a full disk. Then the hypervisor repeats the write.
const PAUSE: Duration = Duration::from_secs(5);

/// Step that the guard must carry out now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    PressPowerButton,
    Quit,
    Kill,
    Resume,
}

/// Stop, kill and resumption that a guard has yet to carry out.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    stop: Option<Stop>,
    kill: Option<Kill>,
    /// Time at which a paused guest continues.
    resume: Option<Instant>,
}

#[derive(Debug)]
struct Stop {
    requested: Instant,
    deadline: Instant,
    /// Time of the next press of the power button.
    press: Instant,
    /// Time at which the hypervisor was told to quit, after the deadline.
    quit: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
enum Kill {
    Requested,
    Done,
}

impl Schedule {
    /// Records a stop request; returns true for the first one. A later request can only shorten the deadline.
    pub(super) fn stop(&mut self, now: Instant, timeout: Duration) -> bool {
        // A timeout beyond the range of the clock means "never force". A century has the same effect.
        let deadline = now
            .checked_add(timeout)
            .unwrap_or(now + Duration::from_secs(100 * 365 * 86_400));
        match &mut self.stop {
            Some(stop) => {
                stop.deadline = stop.deadline.min(deadline);
                false
            }
            None => {
                self.stop = Some(Stop {
                    requested: now,
                    deadline,
                    press: now,
                    quit: None,
                });
                true
            }
        }
    }

    /// Returns the time from the first stop request to the deadline.
    pub(super) fn time_given(&self) -> Option<Duration> {
        let stop = self.stop.as_ref()?;
        Some(stop.deadline.saturating_duration_since(stop.requested))
    }

    /// Returns the time until the deadline of the stop, or zero without a stop.
    pub(super) fn time_left(&self, now: Instant) -> Duration {
        match &self.stop {
            Some(stop) => stop.deadline.saturating_duration_since(now),
            None => Duration::ZERO,
        }
    }

    /// Records a kill request. A hypervisor that was told to quit still gets its time to close the disks.
    pub(super) fn kill(&mut self) {
        self.kill.get_or_insert(Kill::Requested);
    }

    /// Records that the hypervisor has paused the guest, because the host's disk is full.
    pub(super) fn paused(&mut self, now: Instant) {
        self.resume.get_or_insert(now + PAUSE);
    }

    /// Returns the next step that is due. Call it until it returns `None`.
    pub(super) fn due(&mut self, now: Instant) -> Option<Step> {
        if self.resume.is_some_and(|resume| now >= resume) {
            self.resume = None;
            return Some(Step::Resume);
        }

        let quit = self.stop.as_ref().and_then(|stop| stop.quit);
        match self.kill {
            // The node requests a kill at the deadline of a stop, while the hypervisor still writes to the disks.
            Some(Kill::Requested) if quit.is_some_and(|quit| now < quit + QUIT_GRACE) => {
                return None;
            }
            Some(Kill::Requested) => {
                self.kill = Some(Kill::Done);
                return Some(Step::Kill);
            }
            Some(Kill::Done) => return None,
            None => {}
        }

        let stop = self.stop.as_mut()?;
        match stop.quit {
            Some(quit) if now >= quit + QUIT_GRACE => {
                stop.quit = Some(now);
                Some(Step::Kill)
            }
            Some(_) => None,
            None if now >= stop.press => {
                stop.press = now + PRESS_AGAIN;
                Some(Step::PressPowerButton)
            }
            None if now >= stop.deadline => {
                stop.quit = Some(now);
                Some(Step::Quit)
            }
            None => None,
        }
    }

    /// Returns the time of the next call of [`due`](Schedule::due), if one is needed.
    pub(super) fn next(&self) -> Option<Instant> {
        if self.kill == Some(Kill::Done) {
            return None;
        }

        let next_stop_step = self.stop.as_ref().map(|stop| match stop.quit {
            Some(quit) => quit + QUIT_GRACE,
            None => stop.press.min(stop.deadline),
        });
        [next_stop_step, self.resume].into_iter().flatten().min()
    }

    /// Names the exit reason of a hypervisor that had started, from its exit status and the cause that it reported.
    pub(super) fn exit_reason(
        &self,
        status: ExitStatus,
        cause: Option<ShutdownCause>,
        stderr: String,
    ) -> ExitReason {
        let by_guest = matches!(
            cause,
            Some(ShutdownCause::GuestShutdown | ShutdownCause::GuestReset)
        );
        match &self.stop {
            // The deadline has passed, and the hypervisor was told to quit. A later kill request does not change the
            // reason: the guest was already being forced off.
            Some(stop) if stop.quit.is_some() && !by_guest => {
                let given = stop.deadline.saturating_duration_since(stop.requested);
                return ExitReason::Forced {
                    timeout_ms: u64::try_from(given.as_millis()).unwrap_or(u64::MAX),
                };
            }
            _ if self.kill.is_some() => return ExitReason::Killed,
            Some(_) if by_guest => return ExitReason::Stopped,
            _ => {}
        }

        match (cause, status.signal()) {
            (Some(ShutdownCause::GuestShutdown), _) => ExitReason::GuestShutdown,
            (Some(ShutdownCause::GuestReset), _) => ExitReason::GuestRebooted,
            (_, Some(signal)) => ExitReason::Signal { signal },
            // The hypervisor handled the signal itself and exited with code 0. The signal is not known, so SIGTERM is
            // assumed.
            (Some(ShutdownCause::HostSignal), None) => ExitReason::Signal {
                signal: nix::sys::signal::Signal::SIGTERM as i32,
            },
            (_, None) => ExitReason::Code {
                code: status.code().unwrap_or(-1),
                stderr,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exited(schedule: &Schedule, raw: i32, cause: Option<ShutdownCause>) -> ExitReason {
        schedule.exit_reason(ExitStatus::from_raw(raw), cause, "words".into())
    }

    #[test]
    fn a_stop_escalates_from_the_power_button_to_quit_to_kill() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut schedule = Schedule::default();
        assert_eq!((schedule.due(start), schedule.next()), (None, None));
        assert!(schedule.stop(start, Duration::from_millis(5000)));
        assert_eq!(schedule.due(start), Some(Step::PressPowerButton));
        assert_eq!(
            (schedule.due(start), schedule.next()),
            (None, Some(at(3000)))
        );
        assert_eq!(schedule.due(at(3000)), Some(Step::PressPowerButton));
        assert_eq!(
            (schedule.due(at(4999)), schedule.next()),
            (None, Some(at(5000)))
        );
        assert_eq!(
            exited(&schedule, 0, Some(ShutdownCause::GuestShutdown)),
            ExitReason::Stopped
        );
        assert_eq!(schedule.due(at(5000)), Some(Step::Quit));
        assert_eq!(
            (schedule.due(at(5000)), schedule.next()),
            (None, Some(at(8000)))
        );
        assert_eq!(
            exited(&schedule, 0, Some(ShutdownCause::Other)),
            ExitReason::Forced { timeout_ms: 5000 }
        );
        assert_eq!(
            exited(&schedule, 0, Some(ShutdownCause::GuestShutdown)),
            ExitReason::Stopped
        );
        assert_eq!(schedule.due(at(8000)), Some(Step::Kill));
        assert_eq!(
            exited(&schedule, 9, None),
            ExitReason::Forced { timeout_ms: 5000 }
        );
    }

    #[test]
    fn a_second_stop_only_shortens_the_deadline() {
        let start = Instant::now();
        let mut schedule = Schedule::default();
        assert!(schedule.stop(start, Duration::MAX));
        assert_eq!(schedule.due(start), Some(Step::PressPowerButton));
        assert!(!schedule.stop(start, Duration::from_millis(10)));
        assert!(!schedule.stop(start, Duration::from_secs(60)));
        assert_eq!(
            schedule.due(start + Duration::from_millis(10)),
            Some(Step::Quit)
        );
    }

    #[test]
    fn a_kill_is_done_once_and_overrides_a_stop() {
        let mut schedule = Schedule::default();
        schedule.stop(Instant::now(), Duration::from_secs(1));
        schedule.kill();
        schedule.kill();
        assert_eq!(schedule.due(Instant::now()), Some(Step::Kill));
        assert_eq!(
            (schedule.due(Instant::now()), schedule.next()),
            (None, None)
        );
        assert_eq!(exited(&schedule, 9, None), ExitReason::Killed);
    }

    #[test]
    fn a_kill_after_quit_waits_until_the_disks_are_closed() {
        let start = Instant::now();
        let mut schedule = Schedule::default();
        schedule.stop(start, Duration::ZERO);
        assert_eq!(schedule.due(start), Some(Step::PressPowerButton));
        assert_eq!(schedule.due(start), Some(Step::Quit));
        schedule.kill();
        let end = start + QUIT_GRACE;
        assert_eq!((schedule.due(start), schedule.next()), (None, Some(end)));
        assert_eq!(schedule.due(end), Some(Step::Kill));
        assert_eq!((schedule.due(end), schedule.next()), (None, None));
    }

    #[test]
    fn a_paused_guest_is_resumed_until_its_disk_has_space() {
        let start = Instant::now();
        let mut schedule = Schedule::default();
        for pause in [start, start + 2 * PAUSE] {
            schedule.paused(pause);
            // Each write that was in progress reports the pause.
            schedule.paused(pause + Duration::from_millis(1));
            assert_eq!(
                (schedule.due(pause), schedule.next()),
                (None, Some(pause + PAUSE))
            );
            assert_eq!(schedule.due(pause + PAUSE), Some(Step::Resume));
            assert_eq!((schedule.due(pause + PAUSE), schedule.next()), (None, None));
        }
    }

    #[test]
    fn an_exit_without_requests_has_its_own_reason() {
        let none = Schedule::default();
        assert_eq!(
            exited(&none, 0, Some(ShutdownCause::GuestShutdown)),
            ExitReason::GuestShutdown
        );
        assert_eq!(
            exited(&none, 0, Some(ShutdownCause::GuestReset)),
            ExitReason::GuestRebooted
        );
        assert_eq!(exited(&none, 11, None), ExitReason::Signal { signal: 11 });
        assert_eq!(
            exited(&none, 0, Some(ShutdownCause::HostSignal)),
            ExitReason::Signal { signal: 15 }
        );
        assert_eq!(
            exited(&none, 1 << 8, None),
            ExitReason::Code {
                code: 1,
                stderr: "words".into()
            }
        );
    }
}
