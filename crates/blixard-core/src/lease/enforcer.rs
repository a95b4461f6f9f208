//! A guard's decisions about the lease. All times are milliseconds since the host has booted.
//!
//! ```text
//!           the lease ends soon: Pause            the hypervisor confirms
//! running ------------------------------> pausing -----------------------> paused
//!    ^                                                                        |
//!    +---------------------------- the lease is renewed: Resume --------------+
//! ```
//!
//! Unless the guest is paused, a timer is set to the end of the lease. It kills the guest without any help of the guard.

/// Time before the end of the lease at which the guest is paused.
const PAUSE_MARGIN_MS: u64 = 500;
/// Longest and shortest interval at which the guard reads the permit. The interval shrinks as the end of the lease
/// nears. Each read moves the kill timer to the newest end, so a guard that stalls has most of a lease left.
const LOOK_EVERY_MS: u64 = 1_000;
const URGENT_LOOK_EVERY_MS: u64 = 50;

/// Step of a guard. The steps have to be carried out in the given order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum GuardStep {
    /// Set the timer that kills the guest, or clear it.
    SetTimer(Option<u64>),
    /// Pause the guest, and then call [`Enforcer::confirm_pause`].
    Pause,
    /// Let the guest execute.
    Resume,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Guest {
    Running,
    Pausing,
    Paused,
}

/// Decides when the guest of one run may execute.
#[derive(Debug)]
pub struct Enforcer {
    /// Number of the last protection that a request has named.
    number: u64,
    is_enforced: bool,
    /// Latest end of all permits that have covered the guest.
    end_ms: u64,
    timer_ms: Option<u64>,
    guest: Guest,
    /// True when a guest that its hypervisor has paused on a full disk should repeat its write.
    has_retry: bool,
    /// True while the guest must not be resumed, because another host may continue it.
    is_held: bool,
}

impl Enforcer {
    /// Begins a run. With the number of a protection, the guest must have been started paused.
    pub fn new(protection: Option<u64>) -> Self {
        let guest = if protection.is_some() {
            Guest::Paused
        } else {
            Guest::Running
        };
        let number = protection.unwrap_or(0);
        let is_enforced = protection.is_some();
        Self {
            number,
            is_enforced,
            end_ms: 0,
            timer_ms: None,
            guest,
            has_retry: false,
            is_held: false,
        }
    }

    /// Begins a run whose guest was started paused, and is held.
    pub fn held(protection: Option<u64>) -> Self {
        Self {
            guest: Guest::Paused,
            is_held: true,
            ..Self::new(protection)
        }
    }

    /// Keeps the guest from being resumed until `end_hold`. The hypervisor has paused the guest for a migration.
    pub fn hold(&mut self) {
        self.is_held = true;
    }

    /// Lets a held guest continue, as far as the lease allows.
    pub fn end_hold(&mut self) {
        // The hypervisor may have paused the guest while `guest` stayed `Running`. `has_retry` makes `steps` resume it.
        self.has_retry |= std::mem::take(&mut self.is_held);
    }

    /// Records the end of a permit that covers the guest.
    pub fn renew(&mut self, end_ms: u64) {
        self.end_ms = self.end_ms.max(end_ms);
    }

    /// Begins to enforce the lease. Returns false for an outdated request, and for one that would pause the guest at
    /// once.
    pub fn enforce(&mut self, number: u64, now_ms: u64) -> bool {
        if number > self.number && (self.is_enforced || self.is_valid(now_ms)) {
            self.number = number;
            self.is_enforced = true;
        }
        self.is_enforced && self.number == number
    }

    /// Ends all protections up to this number. So a delayed request cannot end a later protection.
    pub fn release(&mut self, number: u64) {
        if number >= self.number {
            self.number = number;
            self.is_enforced = false;
        }
    }

    /// Lets a guest repeat a write that has failed on a full disk, as far as the lease allows.
    pub fn retry_write(&mut self) {
        self.has_retry = true;
    }

    /// Records that the guest no longer executes, after the last [`GuardStep::Pause`].
    pub fn confirm_pause(&mut self) {
        if self.guest == Guest::Pausing {
            self.guest = Guest::Paused;
        }
    }

    /// Returns true while the guest depends on the lease.
    pub fn is_enforced(&self) -> bool {
        self.is_enforced
    }

    fn is_valid(&self, now_ms: u64) -> bool {
        now_ms + PAUSE_MARGIN_MS < self.end_ms
    }

    /// Returns the steps that are due.
    pub fn steps(&mut self, now_ms: u64) -> Vec<GuardStep> {
        let may_run = !self.is_enforced || self.is_valid(now_ms);
        let has_retry = std::mem::take(&mut self.has_retry);
        let (guest, step) = match self.guest {
            Guest::Paused if may_run && !self.is_held => (Guest::Running, Some(GuardStep::Resume)),
            Guest::Running if !may_run => (Guest::Pausing, Some(GuardStep::Pause)),
            Guest::Running => (
                Guest::Running,
                (has_retry && !self.is_held).then_some(GuardStep::Resume),
            ),
            unchanged => (unchanged, None),
        };
        self.guest = guest;

        let timer_ms = (self.is_enforced && guest != Guest::Paused).then_some(self.end_ms);
        let is_new = std::mem::replace(&mut self.timer_ms, timer_ms) != timer_ms;
        is_new
            .then_some(GuardStep::SetTimer(timer_ms))
            .into_iter()
            .chain(step)
            .collect()
    }

    /// Returns the time from now until the permit has to be read again.
    pub fn next_look_ms(&self, now_ms: u64) -> Option<u64> {
        let left_ms = self.end_ms.saturating_sub(now_ms + PAUSE_MARGIN_MS);
        let look_ms = if left_ms == 0 {
            URGENT_LOOK_EVERY_MS
        } else {
            (left_ms / 2).max(URGENT_LOOK_EVERY_MS).min(left_ms)
        };
        self.is_enforced.then_some(look_ms.min(LOOK_EVERY_MS))
    }
}
