//! Waits for a VM with a status line, until Ctrl-C. `blixard-client` decides when the wait has ended.

use std::time::{Duration, Instant};

use blixard_api::{Client, VmView};
use blixard_client::Progress;
pub(in crate::commands) use blixard_client::internal::Goal;
use blixard_client::internal::{FailureKind, TimeLimit, VmWait};
use blixard_core::{VmId, VmName};

use super::text;
use crate::failure::Exit;
use crate::support::progress::{Rate, StatusLine};
use crate::support::{interrupt, output};

/// Time limit of a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) struct Limit {
    /// Longest time to wait.
    pub(in crate::commands) time: Duration,
    /// Exit code when the time is over: `WaitEnded` or `WaitFailed`.
    pub(in crate::commands) exit: Exit,
}

impl From<Limit> for TimeLimit {
    fn from(Limit { time, exit }: Limit) -> Self {
        let kind = match exit {
            Exit::WaitEnded => FailureKind::WaitEnded,
            _ => FailureKind::WaitFailed,
        };
        Self { time, kind }
    }
}

/// Goal and time limit of a wait.
#[derive(Debug)]
pub(in crate::commands) struct Wait {
    /// Name of the VM.
    pub(in crate::commands) name: VmName,
    /// Id of the VM. It tells the VM from a later VM of the same name.
    pub(in crate::commands) id: VmId,
    /// State to wait for.
    pub(in crate::commands) goal: Goal,
    /// Time limit.
    pub(in crate::commands) limit: Limit,
}

impl Wait {
    /// Waits. Returns the VM in its final state, or `None` if the goal was its deletion.
    ///
    /// # Errors
    /// Fails when the goal can no longer be reached, at the time limit, or when the user interrupts.
    pub(in crate::commands) async fn run(&self, client: &Client) -> anyhow::Result<Option<VmView>> {
        let wait = VmWait {
            name: self.name.clone(),
            id: self.id,
            goal: self.goal,
            limit: self.limit.into(),
        };
        with_status_line(client, &wait).await
    }
}

/// Runs a wait of the library, and shows its progress.
pub(crate) async fn with_status_line(
    client: &Client,
    wait: &VmWait,
) -> anyhow::Result<Option<VmView>> {
    let interrupted = interrupt::listen()?;
    let name = &wait.name;
    let line = StatusLine::start();
    line.set(&format!("VM {name}: no host has reported its state yet"));

    let mut rate = Rate::default();
    let waiting = wait.run(
        client,
        |view| text::progress(view, None),
        |progress| match progress {
            Progress::Vm(view) => {
                let speed = transfer_rate(&mut rate, view);
                line.set(&format!("VM {name}: {}", text::progress(view, speed)));
            }
            Progress::Retrying(error) => {
                let error = output::sentence(error);
                line.set(&format!("VM {name}: {error}; retrying"));
            }
            _ => {}
        },
    );
    let reached = tokio::select! {
        // On a busy host several branches can be ready at once. The state is then printed before the time limit ends
        // the wait, and a result goes before Ctrl-C.
        biased;
        never = line.print_without_terminal() => match never {},
        reached = waiting => reached?,
        () = interrupted => return Err(wait.interruption().into()),
    };
    drop(line);

    if let Some(view) = &reached
        && let Some(warning) = text::fallback_warning(view)
    {
        output::note(&warning);
    }
    Ok(reached)
}

fn transfer_rate(rate: &mut Rate, view: &VmView) -> Option<u64> {
    let transfer = view.live.as_ref()?.transfer.as_ref()?;
    rate.update(Instant::now(), transfer.bytes_done)
}
