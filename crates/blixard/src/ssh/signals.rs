//! Signals that a command receives while ssh runs.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll};
use nix::libc;
use nix::sys::signal::{Signal, killpg};
use rustix::process::{WaitId, WaitIdOptions, waitid};
use tokio::signal::unix::{SignalKind, signal};

/// Time in which a signal counts only once. The program `timeout` sends each signal twice: to the process and to its
/// group.
const DUPLICATE_TIME: Duration = Duration::from_millis(100);

/// The signals that end a program by default.
pub(crate) struct Signals {
    received: SelectAll<BoxStream<'static, Signal>>,
    last: Option<(Signal, Instant)>,
}

impl Signals {
    /// Catches these signals from now on.
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let hangup = (!runs_under_nohup()).then_some(Signal::SIGHUP);
        let mut received = SelectAll::new();
        for kind in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT]
            .into_iter()
            .chain(hangup)
        {
            let mut listener =
                signal(SignalKind::from_raw(kind as i32)).context("listen for signals")?;
            received.push(
                futures::stream::poll_fn(move |cx| listener.poll_recv(cx))
                    .map(move |()| kind)
                    .boxed(),
            );
        }
        Ok(Self {
            received,
            last: None,
        })
    }

    /// Waits for a signal. Returns true with it if it is a second Ctrl-C.
    pub(crate) async fn next(&mut self) -> (Signal, bool) {
        loop {
            let signal = self.received.select_next_some().await;
            let earlier = self.last.filter(|(earlier, _)| *earlier == signal);
            // A duplicate does not restart `DUPLICATE_TIME`. A held Ctrl-C repeats faster than that, and would never
            // count as a second one.
            if earlier.is_none_or(|(_, at)| at.elapsed() > DUPLICATE_TIME) {
                self.last = Some((signal, Instant::now()));
                return (signal, signal == Signal::SIGINT && earlier.is_some());
            }
        }
    }

    /// Waits for a second Ctrl-C.
    pub(super) async fn repetition(&mut self) {
        while !self.next().await.1 {}
    }
}

/// Returns true if this process ignores hangups.
#[allow(unsafe_code)]
fn runs_under_nohup() -> bool {
    // SAFETY: zeros are a valid action. Without a new action, the call only writes the present one into it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Stops this command whenever ssh stops itself, as it does for `~` and Ctrl-Z. Only then does the user's shell return.
pub(super) async fn follow_stops() -> Infallible {
    if let Ok(mut changes) = signal(SignalKind::child()) {
        while changes.recv().await.is_some() {
            if let Ok(Some(status)) =
                waitid(WaitId::All, WaitIdOptions::STOPPED | WaitIdOptions::NOHANG)
                && status.stopping_signal() == Some(libc::SIGTSTP)
            {
                let _ = killpg(nix::unistd::getpgrp(), Signal::SIGTSTP);
            }
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_held_key_counts_as_a_second_ctrl_c() {
        let key_repeats = futures::stream::iter(0..50).then(async |_| {
            tokio::time::sleep(DUPLICATE_TIME / 10).await;
            Signal::SIGINT
        });
        let then_another = key_repeats.chain(futures::stream::iter([Signal::SIGTERM]));
        let mut signals = Signals {
            received: SelectAll::from_iter([then_another.boxed()]),
            last: None,
        };
        assert_eq!(signals.next().await, (Signal::SIGINT, false));
        assert_eq!(signals.next().await, (Signal::SIGINT, true));
    }
}
