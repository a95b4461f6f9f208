//! Decides which notification each address of a recipient gets next, when to retry, and when to give up.
//!
//! The cluster records one number for each recipient: the last notification that all its addresses are done with. An
//! address that fails falls behind in the leader's memory, so that it does not hold up the others.

use std::time::Duration;

use blixard_runtime::backoff;
use tokio::time::Instant;

use blixard_outbound::{Retry, SendError};

/// Waits after failures.
const RETRY_WAIT_MIN: Duration = Duration::from_secs(2);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(120);
/// Time for which [`Retry::Briefly`] retries: longer than a service takes to restart.
const REFUSED_MAX: Duration = Duration::from_secs(5 * 60);
/// Time for which an address is retried while other addresses of its recipient work. It is longer than greylisting
/// takes. It is limited because a new leader sends the other addresses everything again that this address has not got.
const BEHIND_MAX: Duration = Duration::from_secs(3600);

/// State of the deliveries to one recipient.
#[derive(Debug)]
pub(super) struct Progress(Vec<AddressState>);

#[derive(Debug, Clone, Default)]
struct AddressState {
    /// Number of the last notification that the address has got, or that was given up.
    done: u64,
    /// Failed attempts at the next notification.
    failures: u32,
    retry_at: Option<Instant>,
    /// The last error since the last success, and the time since which errors have been of its kind.
    error: Option<(SendError, Instant)>,
    has_given_up: bool,
}

/// Outcome of an attempt that is worth a line in the log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Report {
    Retrying(String),
    GivenUp(String),
}

impl AddressState {
    /// Returns the next of the waiting notifications for this address, unless the address waits for a retry.
    fn next_due(&self, waiting: &[u64], now: Instant) -> Option<u64> {
        if self.retry_at.is_some_and(|at| at > now) {
            return None;
        }
        waiting.iter().copied().find(|number| *number > self.done)
    }

    fn failure(&self) -> Option<String> {
        let (error, _) = self.error.as_ref()?;
        let prefix = if self.has_given_up {
            "gave up a notification: "
        } else {
            ""
        };
        Some(format!("{prefix}{}", error.reason))
    }
}

impl Progress {
    /// Returns the state of addresses that are done with the notifications up to a number.
    pub(super) fn new(addresses: usize, done: u64) -> Self {
        Self(vec![
            AddressState {
                done,
                ..AddressState::default()
            };
            addresses
        ])
    }

    /// Returns the next of the waiting notifications to send now, and the addresses that get it.
    pub(super) fn next(&self, waiting: &[u64], now: Instant) -> Option<(u64, Vec<usize>)> {
        let due = self.0.iter().map(|address| address.next_due(waiting, now));
        let number = due.clone().flatten().min()?;
        let addresses = due.enumerate().filter(|(_, due)| *due == Some(number));
        Some((number, addresses.map(|(index, _)| index).collect()))
    }

    /// Returns the number of the last notification that all addresses are done with.
    pub(super) fn done(&self) -> u64 {
        self.0
            .iter()
            .map(|address| address.done)
            .min()
            .unwrap_or_default()
    }

    /// Records the result of sending a notification to an address.
    pub(super) fn record(
        &mut self,
        index: usize,
        number: u64,
        result: Result<(), SendError>,
        now: Instant,
    ) -> Option<Report> {
        let is_behind = self
            .0
            .iter()
            .any(|other| other.done >= number && other.error.is_none());
        let address = &mut self.0[index];
        let Err(error) = result else {
            *address = AddressState {
                done: number,
                ..AddressState::default()
            };
            return None;
        };

        let since = match address.error.take() {
            Some((earlier, since)) if earlier.retry == error.retry => since,
            _ => now,
        };
        address.has_given_up = match error.retry {
            Retry::Always => is_behind && now - since >= BEHIND_MAX,
            Retry::Briefly => now - since >= REFUSED_MAX,
            Retry::Never => true,
        };

        let reason = error.reason.clone();
        let mut wait = error.retry_after.unwrap_or_default();
        address.error = Some((error, since));
        let report = if address.has_given_up {
            address.done = number;
            address.failures = 0;
            Some(Report::GivenUp(reason))
        } else {
            address.failures = address.failures.saturating_add(1);
            wait = wait.max(backoff::after(
                address.failures,
                RETRY_WAIT_MIN,
                RETRY_WAIT_MAX,
            ));
            (address.failures == 1).then_some(Report::Retrying(reason))
        };
        address.retry_at = Some(now + wait);
        report
    }

    /// Returns the reasons why the last attempts failed.
    pub(super) fn failure(&self) -> Option<String> {
        joined(self.0.iter().filter_map(AddressState::failure).collect())
    }
}

/// Joins the reasons of several addresses, which are often the same. Returns `None` if there are none.
pub(super) fn joined(mut reasons: Vec<String>) -> Option<String> {
    reasons.dedup();
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn failed(retry: Retry) -> Result<(), SendError> {
        Err(SendError::new("no".to_owned(), retry))
    }

    #[test]
    fn only_an_unreachable_service_is_retried_for_ever() {
        for (retry, attempts) in [
            (Retry::Never, 1),
            (Retry::Briefly, 4),
            (Retry::Always, 1000),
        ] {
            let mut progress = Progress::new(1, 0);
            let start = Instant::now();
            let mut times = (0..1000).map(|attempt| start + RETRY_WAIT_MAX * attempt);
            let mut made = 0;
            while let Some(now) = times
                .next()
                .filter(|now| progress.next(&[1], *now).is_some())
            {
                progress.record(0, 1, failed(retry), now);
                made += 1;
            }
            assert_eq!(made, attempts, "{retry:?}");
        }
    }

    #[test]
    fn a_refusal_after_a_long_outage_is_retried_too() {
        let mut progress = Progress::new(1, 0);
        let start = Instant::now();
        progress.record(0, 1, failed(Retry::Always), start);
        progress.record(0, 1, failed(Retry::Briefly), start + HOUR);
        assert_eq!(progress.done(), 0);
    }

    #[test]
    fn an_address_that_fails_does_not_hold_up_the_others() {
        let mut progress = Progress::new(2, 0);
        let start = Instant::now();
        assert_eq!(progress.next(&[3, 5], start), Some((3, vec![0, 1])));
        assert_eq!(
            progress.record(0, 3, failed(Retry::Always), start),
            Some(Report::Retrying("no".to_owned()))
        );
        progress.record(1, 3, Ok(()), start);

        assert_eq!(progress.next(&[3, 5], start), Some((5, vec![1])));
        progress.record(1, 5, Ok(()), start);
        assert_eq!((progress.next(&[3, 5], start), progress.done()), (None, 0));

        assert_eq!(progress.next(&[3, 5], start + HOUR), Some((3, vec![0])));
        assert_eq!(
            progress.record(0, 3, failed(Retry::Always), start + HOUR),
            Some(Report::GivenUp("no".to_owned()))
        );
        assert_eq!(
            (progress.done(), progress.failure()),
            (3, Some("gave up a notification: no".to_owned()))
        );

        progress.record(0, 5, Ok(()), start + HOUR);
        assert_eq!((progress.done(), progress.failure()), (5, None));
    }
}
