//! Operations in a cluster below feature level 4, which keeps no records of them. The commands of release 0.3.0 have to
//! work there too, so this module uses the routes of that release, and takes the steps that such a cluster does not.

use std::time::Duration;

use anyhow::bail;
use blixard_api::{
    BeginDetach, BeginOperation, Client, ClientError, ErrorCode, JobView, Migrate, MigrationPlan,
    OperationKind, OperationProgress, OperationView, RestoreBackup, VolumeState, VolumeView,
};
use blixard_core::{NodeId, OperationId, PlannedMigration, VmName, VolumeName};

use super::follow::{Followed, Follower};
use crate::failure::{Exit, Failure};
use crate::support::progress::NodeBar;
use crate::support::{interrupt, output};

const UNKNOWN_RESULT: (ErrorCode, &str) = (
    ErrorCode::OutcomeUnknown,
    "its result is unknown: see `blixard events`",
);

/// Work that a released route has begun.
pub(in crate::commands) enum ReleasedWork {
    /// A job, with its description.
    Job(JobView, String),
    Move(VmName, MigrationPlan),
    /// The drain of a node. True allows cold moves.
    Drain(NodeId, bool),
    Detach(VolumeName),
}

impl ReleasedWork {
    /// Describes the work as a newer cluster would.
    pub(super) async fn view(&self, client: &Client) -> Result<OperationView, ClientError> {
        let description = match self {
            Self::Job(job, what) => format!("{what} of VM {}", job.vm),
            Self::Move(vm, _) => format!("move of VM {vm}"),
            Self::Drain(node, _) => format!("drain of node {node}"),
            Self::Detach(volume) => format!("detachment of volume {volume}"),
        };
        let mut view = OperationView::new(OperationId([0; 8]), OperationKind::Unknown, description);
        match self {
            Self::Job(job, _) => read_job(client, job, &mut view).await?,
            Self::Move(vm, plan) => read_move(client, vm, plan, &mut view).await?,
            Self::Drain(node, allows_cold) => {
                let drain = client.drain_plan(*node, *allows_cold).await?;
                if !drain.is_draining {
                    let failure = (ErrorCode::Cancelled, "another request has ended it");
                    view.end(output::now(), Some(failure));
                } else if drain.moves.is_empty() {
                    view.end(output::now(), None);
                } else {
                    view.progress = Some(OperationProgress::of_drain(*node, &drain.moves));
                }
            }
            Self::Detach(volume) => match client.volume(volume).await?.state {
                VolumeState::Detaching => view.progress = Some(OperationProgress::new("detaching")),
                _ => view.end(output::now(), None),
            },
        }
        Ok(view)
    }

    /// Cancels a move. No command cancels the other kinds at Ctrl-C.
    pub(super) async fn cancel(&self, client: &Client) -> Result<(), ClientError> {
        match self {
            Self::Move(vm, _) => client.cancel_move(vm).await,
            Self::Job(..) | Self::Drain(..) | Self::Detach(_) => Ok(()),
        }
    }
}

fn end_with(view: &mut OperationView, failure: Option<&str>) {
    view.end(output::now(), failure.map(|it| (ErrorCode::Failed, it)));
}

async fn read_job(
    client: &Client,
    job: &JobView,
    view: &mut OperationView,
) -> Result<(), ClientError> {
    let points = client.points(&job.vm).await?;
    if points.vm_id == job.vm_id && points.jobs.contains(&job.job) {
        let answer = client.job_progress(&job.vm).await?;
        view.progress = Some(OperationProgress::of_job(job.job.into(), "working", answer));
        return Ok(());
    }
    match points.ended.iter().find(|ended| ended.id == job.job) {
        Some(ended) => end_with(view, ended.failure.as_deref()),
        None => view.end(output::now(), Some(UNKNOWN_RESULT)),
    }
    Ok(())
}

async fn read_move(
    client: &Client,
    vm: &VmName,
    plan: &MigrationPlan,
    view: &mut OperationView,
) -> Result<(), ClientError> {
    let moves = client.vm_move(vm).await?;
    if moves.active == plan.id {
        view.progress = Some(OperationProgress::of_move(plan.to, moves.progress));
        return Ok(());
    }
    match moves.ended.filter(|ended| Some(ended.id) == plan.id) {
        Some(ended) => end_with(view, ended.failure.as_deref()),
        None => view.end(output::now(), Some(UNKNOWN_RESULT)),
    }
    Ok(())
}

/// Begins the restore of a stopped VM. `refusal` is the cluster's answer to the operation.
pub(super) async fn begin_restore(
    client: &Client,
    request: &BeginOperation,
    refusal: ClientError,
) -> anyhow::Result<JobView> {
    match request {
        BeginOperation::RestoreSnapshot(it) if !it.restart => {
            Ok(client.restore_snapshot(&it.vm, &it.snapshot).await?)
        }
        BeginOperation::RestoreBackup(it) if it.take_over => {
            Err(anyhow::Error::from(refusal).context("use --take-over"))
        }
        BeginOperation::RestoreBackup(it) if !it.restart => {
            let bar = NodeBar::start("image");
            let show = |progress: &blixard_api::ProgressView| bar.show(progress);
            let imported = client.import_backup_image(&it.target, it.backup, &show);
            imported.await?;

            let mut restore = RestoreBackup::default();
            restore.name.clone_from(&it.name);
            let begun = client.restore_backup(&it.target, it.backup, &restore);
            Ok(begun.await?)
        }
        _ => Err(anyhow::Error::from(refusal).context("use --restart")),
    }
}

pub(in crate::commands) async fn begin_detach(
    client: &Client,
    request: &BeginDetach,
    volume: &VolumeView,
    vm: &VmName,
) -> anyhow::Result<Followed> {
    let name = &request.volume;
    let is_in_guest = matches!(volume.state, VolumeState::Attached | VolumeState::Detaching);
    if is_in_guest && !request.force {
        let mounts = client.mounts(vm, name).await?;
        mounts
            .check_unmounted(vm, name)
            .map_err(ClientError::from)?;
    }

    crate::commands::vm::set::edit(client, vm, |definition| {
        definition.volumes.retain(|listed| listed != name);
        Ok(())
    })
    .await?;
    if is_in_guest && request.force {
        client.unplug(vm, name).await.map_err(|error| {
            anyhow::Error::from(error).context(format!(
                "VM {vm} no longer lists volume {name}, but still has it until its node answers or it fails over"
            ))
        })?;
    }
    Ok(Followed::Released(None, ReleasedWork::Detach(name.clone())))
}

/// Makes the moves of a rebalancing, one after the other.
pub(in crate::commands) async fn rebalance(
    follower: &mut Follower,
    plan: &[PlannedMigration],
    pace: Duration,
) -> anyhow::Result<()> {
    let moves = plan.iter().filter(|line| line.to.is_some());
    for (index, line) in moves.enumerate() {
        if index > 0 {
            let interrupted = Failure::new(Exit::Interrupted, "interrupted");
            if follower.was_interrupted {
                bail!(interrupted);
            }
            tokio::select! {
                () = tokio::time::sleep(pace) => {}
                () = interrupt::listen()? => bail!(interrupted),
            }
        }

        let vm: VmName = line.name.parse()?;
        let mut request = Migrate::default();
        request.to = line.to;
        let begun = follower.client().migrate(&vm, &request).await?;
        let followed = Followed::Released(None, ReleasedWork::Move(vm, begun));
        let view = follower.until_success(&followed).await?;
        output::note(&format!("done: {}", view.description));
    }

    let staying = plan.iter().filter(|line| line.to.is_none());
    let staying = Vec::from_iter(staying.map(|line| &line.name));
    if !staying.is_empty() {
        let names = output::list(staying);
        let message = format!("placement rules are still broken by {names}");
        let failure = Failure::new(Exit::WaitFailed, message);
        bail!(failure.next_step("remove the reasons above, and run the command again"));
    }
    Ok(())
}
