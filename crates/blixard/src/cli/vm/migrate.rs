//! `blixard vm migrate`, `suspend` and `resume`: move a guest to another node, or into a file and back.

use std::time::{Duration, Instant};

use anyhow::bail;
use blixard_api::{Client, Migrate, MoveActivity, MovePlan, MoveProgress, VmView};
use blixard_core::{EndedMove, MoveMode, NodeId, Power, VmName, VmPhase};
use clap::Args;
use serde::Serialize;

use super::arguments::{Named, Waiting};
use super::wait::{Goal, Limit, Wait};
use crate::cli::output::{self, Output};
use crate::cli::progress::StatusLine;
use crate::cli::{interrupt, values};
use crate::failure::{Exit, Failure};

const POLL: Duration = Duration::from_millis(100);
/// Time for which the cluster may not answer, as during an election.
pub(in crate::cli) const SILENCE_MAX: Duration = Duration::from_secs(90);
/// Time for which the command waits for the old node to give the VM's folder up, and for the boot after a cold move.
const VACATING_MAX: Duration = Duration::from_secs(10);
const BOOT_LIMIT: Limit = Limit {
    time: Duration::from_secs(300),
    exit: Exit::WaitFailed,
};

/// Arguments of `blixard vm migrate`.
#[derive(Debug, Args)]
pub(in crate::cli) struct MigrateArgs {
    #[command(flatten)]
    vm: Named,
    /// Move it to this node. Default: the best one, first among those with a replica.
    #[arg(long, value_name = "NODE", value_parser = values::node_id)]
    to: Option<NodeId>,
    /// Shut the guest down, and boot it on the new node.
    #[arg(long)]
    cold: bool,
    /// Check the move and describe it. Change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the move has begun.
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    /// Cancel the move in progress.
    #[arg(long, conflicts_with_all = ["to", "cold", "dry_run", "no_wait"])]
    cancel: bool,
    #[command(flatten)]
    output: Output,
}

/// A move, as far as the command has followed it.
#[derive(Serialize)]
pub(in crate::cli) struct Moved {
    vm: VmName,
    #[serde(flatten)]
    plan: MovePlan,
    is_complete: bool,
    pause_ms: Option<u64>,
    duration_ms: Option<u64>,
}

impl MigrateArgs {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let name = &self.vm.name;
        if self.cancel {
            client.cancel_move(name).await?;
            let answer = serde_json::json!({ "cancelled": name });
            return self.output.show(
                &answer,
                |_| format!("the move of VM {name} is cancelled\n"),
                |_| vec![name],
            );
        }

        let mut request = Migrate::default();
        (request.to, request.is_cold, request.dry_run) = (self.to, self.cold, self.dry_run);
        let moved = match self.dry_run || self.no_wait {
            true => Moved::begun(name, client.migrate(name, &request).await?),
            false => move_and_wait(client, name, &request, true).await?,
        };
        self.output.show(
            &moved,
            |moved| output::clean(&moved.text()).replace("; ", "\n") + "\n",
            |_| vec![name],
        )
    }
}

impl Moved {
    fn begun(vm: &VmName, plan: MovePlan) -> Self {
        Self {
            vm: vm.clone(),
            plan,
            is_complete: false,
            pause_ms: None,
            duration_ms: None,
        }
    }

    pub(in crate::cli) fn text(&self) -> String {
        let (
            vm,
            MovePlan {
                id,
                from,
                to,
                mode,
                disk_mib,
                expected_pause_ms,
                notes,
                ..
            },
        ) = (&self.vm, &self.plan);
        if let Some(ms) = self.duration_ms {
            let pause = self
                .pause_ms
                .map(|ms| format!(", with a pause of {ms} ms"))
                .unwrap_or_default();
            return format!(
                "VM {vm} has moved from node {from} to node {to} in {:.1} s{pause}",
                ms as f64 / 1000.0
            );
        }

        let (verb, way) = (
            if id.is_some() { "moves" } else { "would move" },
            match (mode, expected_pause_ms) {
                (MoveMode::Live, Some(ms)) => format!(" live, with a pause of about {ms} ms"),
                (MoveMode::Cold, _) => " with a reboot".to_owned(),
                _ => String::new(),
            },
        );
        let disks = (*disk_mib > 0).then(|| {
            format!(
                "node {to} copies what the guest has written to {}",
                output::mebibytes(*disk_mib)
            )
        });
        let all = [format!("VM {vm} {verb} from node {from} to node {to}{way}")]
            .into_iter()
            .chain(disks)
            .chain(notes.clone());
        Vec::from_iter(all).join("; ")
    }
}

/// Moves a VM, and waits until it runs on its new node. Ctrl-C cancels the move.
pub(in crate::cli) async fn move_and_wait(
    client: &Client,
    name: &VmName,
    request: &Migrate,
    shows_plan: bool,
) -> anyhow::Result<Moved> {
    let (interrupted, begun) = (interrupt::listen()?, Instant::now());
    // The node that answers may be the one that is about to go down.
    let (plan, members) = tokio::join!(client.migrate(name, request), client.with_members());
    let (moved, client) = (
        Moved::begun(name, plan?),
        &members.unwrap_or_else(|_| client.clone()),
    );
    if shows_plan {
        output::clean(&moved.text())
            .split("; ")
            .for_each(output::note);
    }

    let mut ended = std::pin::pin!(wait(client, name, &moved.plan));
    let (ended, is_interrupted) = tokio::select! {
        ended = &mut ended => (ended?, false),
        () = interrupted => {
            let cancelled = async {
                // A move that is committed ends in a moment.
                let _ = client.cancel_move(name).await;
                ended.await
            };
            tokio::select! {
                ended = cancelled => (ended?, true),
                () = interrupt::listen()? => bail!(Failure::new(Exit::Interrupted, "interrupted").next_step(format!("see `blixard vm status {name}`"))),
            }
        }
    };
    if let Some(reason) = &ended.failure {
        let exit = if is_interrupted {
            Exit::Interrupted
        } else {
            Exit::WaitFailed
        };
        bail!(Failure::new(
            exit,
            format!(
                "VM {name} has not left node {}: {}",
                ended.from,
                output::clean(reason)
            )
        ));
    }

    if moved.plan.mode == MoveMode::Cold {
        let view = client.vm(name).await?;
        Wait {
            name: name.clone(),
            id: view.id,
            goal: Goal::Settled(view.desired),
            limit: BOOT_LIMIT,
        }
        .run(client)
        .await?;
    }
    let duration_ms = Some(begun.elapsed().as_millis() as u64);
    let vacated = async {
        while client
            .vm_move(name)
            .await
            .is_ok_and(|view| view.is_vacating)
        {
            tokio::time::sleep(POLL).await;
        }
    };
    // The old node does that later if it is away.
    let _ = tokio::time::timeout(VACATING_MAX, vacated).await;
    if is_interrupted {
        bail!(Failure::new(
            Exit::Interrupted,
            format!(
                "interrupted too late: VM {name} has moved to node {}",
                ended.to
            )
        ));
    }
    Ok(Moved {
        is_complete: true,
        pause_ms: ended.pause_ms,
        duration_ms,
        ..Moved::begun(name, moved.plan.clone())
    })
}

async fn wait(client: &Client, name: &VmName, plan: &MovePlan) -> anyhow::Result<EndedMove> {
    let (line, mut heard_at, mut has_warned) = (StatusLine::start(), Instant::now(), false);
    let status = format!("see `blixard vm status {name}` and `blixard events --vm {name}`");
    loop {
        match client.vm_move(name).await {
            Ok(view) if view.active == plan.id => {
                heard_at = Instant::now();
                let text = view
                    .progress
                    .as_ref()
                    .map_or(format!("node {} does not answer", plan.to), progress_text);
                line.set(&format!("VM {name}: {text}"));
                if let Some(warning) = view
                    .progress
                    .and_then(|it| it.warning)
                    .filter(|_| !has_warned)
                {
                    has_warned = true;
                    output::note(&format!("warning: {}", output::clean(&warning)));
                }
            }
            Ok(view) => {
                let unknown = || {
                    Failure::new(
                        Exit::WaitFailed,
                        format!("the move of VM {name} has ended with an unknown result"),
                    )
                };
                return Ok(view
                    .ended
                    .filter(|ended| Some(ended.id) == plan.id)
                    .ok_or_else(|| unknown().next_step(status))?);
            }
            Err(error) if !error.is_passing() => return Err(error.into()),
            Err(error) if heard_at.elapsed() > SILENCE_MAX => {
                bail!(Failure::new(Exit::WaitFailed, error).next_step(status))
            }
            Err(error) => line.set(&format!("VM {name}: {error}; retrying")),
        }
        tokio::time::sleep(POLL).await;
    }
}

fn progress_text(progress: &MoveProgress) -> String {
    let activity = match progress.activity {
        MoveActivity::Image => return "the new node fetches its image".to_owned(),
        MoveActivity::Shutdown => return "the guest shuts down".to_owned(),
        MoveActivity::Disks => "copying its disks",
        MoveActivity::Memory => "copying its memory",
        _ => return "the new node takes it over".to_owned(),
    };
    match progress.bytes_total {
        0 => activity.to_owned(),
        total => format!(
            "{activity}: {} of {}",
            output::bytes(progress.bytes_done),
            output::bytes(total)
        ),
    }
}

/// Has a guest saved. Returns its VM once that is done, unless the user does not wait.
pub(super) async fn suspend(
    client: &Client,
    name: &VmName,
    waiting: Waiting,
) -> anyhow::Result<VmView> {
    let mut view = client.suspend_vm(name).await?;
    let Some(limit) = waiting.limit() else {
        return Ok(view);
    };
    let (line, begun, events) = (
        StatusLine::start(),
        Instant::now(),
        format!("`blixard events --vm {name}` shows the reason"),
    );
    line.set(&format!("VM {name}: saving its memory"));
    while view.phase != VmPhase::Stopped.word() && view.options.is_suspended {
        if begun.elapsed() > limit.time {
            bail!(
                Failure::new(limit.exit, format!("VM {name} is not suspended yet"))
                    .next_step(format!("see `blixard vm status {name}`"))
            );
        }
        tokio::time::sleep(POLL).await;
        match client.vm(name).await {
            Err(error) if error.is_passing() => {}
            read => view = read?,
        }
    }
    if !view.options.is_suspended {
        let fate = if view.desired.power == Power::On {
            "runs on"
        } else {
            "is stopped"
        };
        bail!(
            Failure::new(
                Exit::WaitFailed,
                format!("VM {name} could not be suspended, and {fate}")
            )
            .next_step(events)
        );
    }
    Ok(view)
}

/// Starts a suspended VM.
pub(super) async fn resume(client: &Client, name: &VmName) -> anyhow::Result<VmView> {
    let view = client.vm(name).await?;
    if !view.options.is_suspended && view.desired.power == Power::Off {
        bail!(
            Failure::new(Exit::Conflict, format!("VM {name} is not suspended"))
                .next_step(format!("`blixard vm start {name}` boots it"))
        );
    }
    Ok(client.start_vm(name).await?)
}
