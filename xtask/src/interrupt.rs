//! Handling of Ctrl-C and similar signals: a task ends the programs that it started before it ends itself.

use anyhow::{Context, Result, bail};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// Longest delay until a waiting task notices a signal.
const POLL: Duration = Duration::from_millis(100);

static IS_REQUESTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Flag for a request to end the task. From the first call of [`Interrupt::listen`] on, the signals only set this flag,
/// so the task must check it often.
#[derive(Debug, Clone)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Listens for SIGINT, SIGTERM and SIGHUP.
    pub fn listen() -> Result<Self> {
        let flag = IS_REQUESTED.clone();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, flag.clone()).context("listen for signals")?;
        }
        Ok(Self(flag))
    }

    /// Returns the flag without listening, for a caller of tasks that may listen.
    pub(crate) fn of_tasks() -> Self {
        Self(IS_REQUESTED.clone())
    }

    /// Returns an error once a signal has arrived.
    pub fn check(&self) -> Result<()> {
        if self.0.load(Ordering::Relaxed) {
            bail!("interrupted");
        }
        Ok(())
    }

    /// Waits for a fixed time. Returns an error once a signal has arrived.
    pub fn wait(&self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.check()?;
            std::thread::sleep(POLL.min(end.saturating_duration_since(Instant::now())));
        }
        self.check()
    }
}
