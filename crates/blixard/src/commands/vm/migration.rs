//! `blixard vm migrate`, `suspend` and `resume`: move a guest to another node, or into a file and back.

use std::time::{Duration, Instant};

use anyhow::bail;
use blixard_api::{Client, Migrate, MigrationPlan, VmView};
use blixard_core::{MigrationMode, NodeId, Power, VmName, VmPhase};
use clap::Args;
use serde::Serialize;

use super::arguments::{Named, Waiting};
use super::wait::{Goal, Limit, Wait};
use crate::commands::operation::follow::{Followed, Follower};
use crate::commands::operation::released::ReleasedWork;
use crate::failure::{Exit, Failure};
use crate::support::hosts;
use crate::support::output::{self, Output};
use crate::support::progress::StatusLine;

const POLL: Duration = Duration::from_millis(100);
/// Time for which the command waits for the old node to give the VM's folder up, and for the boot after a cold move.
const VACATING_MAX: Duration = Duration::from_secs(10);
const BOOT_LIMIT: Limit = Limit {
    time: Duration::from_secs(300),
    exit: Exit::WaitFailed,
};

/// Arguments of `blixard vm migrate`.
#[derive(Debug, Args)]
pub(in crate::commands) struct MigrateArgs {
    #[command(flatten)]
    vm: Named,
    /// Migrate the VM to this host. Default: the best host, preferring hosts with a replica.
    #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
    to: Option<NodeId>,
    /// Shut the guest down, and boot it on the new host.
    #[arg(long)]
    cold: bool,
    /// Check the migration and describe it. Change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the migration has begun.
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    /// Cancel the migration in progress.
    #[arg(long, conflicts_with_all = ["to", "cold", "dry_run", "no_wait"])]
    cancel: bool,
    #[command(flatten)]
    output: Output,
}

/// A move, as far as the command has followed it.
#[derive(Serialize)]
struct Moved {
    vm: VmName,
    #[serde(flatten)]
    plan: MigrationPlan,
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
                |_| format!("the migration of VM {name} is cancelled\n"),
                |_| vec![name],
            );
        }

        let mut request = Migrate::default();
        request.to = self.to;
        request.is_cold = self.cold;
        request.dry_run = self.dry_run;
        let moved = match self.dry_run || self.no_wait {
            true => Moved::begun(name, client.migrate(name, &request).await?),
            false => move_and_wait(client, name, &request).await?,
        };
        self.output.show(
            &moved,
            |moved| output::clean(&moved.text()).replace("; ", "\n") + "\n",
            |_| vec![name],
        )
    }
}

impl Moved {
    fn begun(vm: &VmName, plan: MigrationPlan) -> Self {
        Self {
            vm: vm.clone(),
            plan,
            is_complete: false,
            pause_ms: None,
            duration_ms: None,
        }
    }

    fn text(&self) -> String {
        let vm = &self.vm;
        let MigrationPlan {
            id,
            from,
            to,
            mode,
            disk_mib,
            expected_pause_ms,
            notes,
            ..
        } = &self.plan;
        if let Some(ms) = self.duration_ms {
            let pause = self
                .pause_ms
                .map(|ms| format!(", with a pause of {ms} ms"))
                .unwrap_or_default();
            return format!(
                "VM {vm} has moved from {} to {} in {:.1} s{pause}",
                hosts::mention(from),
                hosts::mention(to),
                ms as f64 / 1000.0
            );
        }

        let verb = if id.is_some() { "moves" } else { "would move" };
        let way = match (mode, expected_pause_ms) {
            (MigrationMode::Live, Some(ms)) => format!(" live, with a pause of about {ms} ms"),
            (MigrationMode::Cold, _) => " with a reboot".to_owned(),
            _ => String::new(),
        };
        let disks = (*disk_mib > 0).then(|| {
            format!(
                "{} receives the data of the disks (size: {})",
                hosts::mention(to),
                output::mebibytes(*disk_mib)
            )
        });
        let all = [format!(
            "VM {vm} {verb} from {} to {}{way}",
            hosts::mention(from),
            hosts::mention(to)
        )]
        .into_iter()
        .chain(disks)
        .chain(notes.iter().map(output::sentence));
        Vec::from_iter(all).join("; ")
    }
}

/// Moves a VM, and waits until it runs on its new node. Ctrl-C cancels the move.
async fn move_and_wait(client: &Client, name: &VmName, request: &Migrate) -> anyhow::Result<Moved> {
    let mut follower = Follower::start(client).await?;
    follower.cancels = true;
    let begun = Instant::now();
    let mut moved = Moved::begun(name, client.migrate(name, request).await?);
    let text = output::clean(&moved.text());
    text.split("; ").for_each(output::note);

    let plan = &moved.plan;
    let work = ReleasedWork::Migration(name.clone(), plan.clone());
    let followed = Followed::Released(plan.id.map(Into::into), work);
    if let Some(failure) = follower.until(&followed, |_| false).await?.failure {
        let message = format!(
            "VM {name} has not left {}: {}",
            hosts::mention(plan.from),
            failure.message
        );
        bail!(Failure::new(follower.exit(), message).code(failure.code));
    }

    let client = follower.client();
    if plan.mode == MigrationMode::Cold {
        let view = client.vm(name).await?;
        let boot = Wait {
            name: name.clone(),
            id: view.id,
            goal: Goal::Settled(view.desired),
            limit: BOOT_LIMIT,
        };
        boot.run(client).await?;
    }
    moved.duration_ms = Some(begun.elapsed().as_millis() as u64);
    moved.is_complete = true;
    moved.pause_ms = pause_after_vacating(client, name, &moved.plan).await;
    if follower.was_interrupted {
        let to = moved.plan.to;
        let message = format!(
            "interrupted too late: VM {name} has moved to {}",
            hosts::mention(to)
        );
        bail!(Failure::new(Exit::Interrupted, message));
    }
    Ok(moved)
}

/// Waits until the old node has given the VM's folder up, and returns the measured pause. A node that is away gives the
/// folder up later.
async fn pause_after_vacating(client: &Client, name: &VmName, plan: &MigrationPlan) -> Option<u64> {
    let mut pause_ms = None;
    let vacated = async {
        while let Ok(view) = client.vm_move(name).await {
            let ended = view.ended.filter(|ended| Some(ended.id) == plan.id);
            pause_ms = ended.and_then(|ended| ended.pause_ms);
            if !view.is_vacating {
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    let _ = tokio::time::timeout(VACATING_MAX, vacated).await;
    pause_ms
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
    let line = StatusLine::start();
    let begun = Instant::now();
    let events = format!("`blixard events --vm {name}` shows the reason");
    line.set(&format!("VM {name}: saving its memory"));
    while view.phase != VmPhase::Stopped.word() && view.options.is_suspended {
        if begun.elapsed() > limit.time {
            bail!(
                Failure::new(limit.exit, format!("VM {name} is not suspended yet"))
                    .next_step(format!("see `blixard vm show {name}`"))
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
