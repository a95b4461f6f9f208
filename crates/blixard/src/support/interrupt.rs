//! Ctrl-C for commands that end in an orderly way.

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Returns a future that completes at Ctrl-C. Unlike `tokio::signal::ctrl_c`, this listens at once, not at the first
/// poll. Call it before the command shows or creates anything.
pub(crate) fn listen() -> anyhow::Result<impl Future<Output = ()>> {
    let mut interrupts = signal(SignalKind::interrupt()).context("listen for Ctrl-C")?;
    Ok(async move {
        interrupts.recv().await;
    })
}

/// Serves until an error, or until Ctrl-C, which is the regular way to end.
pub(crate) async fn until_interrupted(
    serving: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let interrupted = listen()?;
    tokio::select! {
        served = serving => served,
        () = interrupted => Ok(()),
    }
}

/// Signals that stop a node or a relay.
pub(crate) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("listen for signals");
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    pub(crate) async fn received(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }
}
