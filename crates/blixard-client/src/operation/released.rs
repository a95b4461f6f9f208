//! Reads operations in a cluster below feature level 4, which keeps no records of them. Clients have to work there
//! too, so this module builds the view of an operation from the routes of release 0.3.0.

use blixard_api::{
    Client, ClientError, ErrorCode, JobView, MigrationPlan, OperationKind, OperationProgress,
    OperationView, VolumeState,
};
use blixard_core::{NodeId, OperationId, VmName, VolumeName};
use blixard_runtime::clock;

const UNKNOWN_RESULT: (ErrorCode, &str) = (
    ErrorCode::OutcomeUnknown,
    "its result is unknown: see `blixard events`",
);

/// Work that was begun through an API route of release 0.3.0.
pub enum ReleasedWork {
    /// A job, with its description.
    Job(JobView, String),
    /// The migration of a VM.
    Migration(VmName, MigrationPlan),
    /// The drain of a node. True allows cold migrations.
    Drain(NodeId, bool),
    /// The detachment of a volume from its VM.
    Detach(VolumeName),
}

impl ReleasedWork {
    /// Describes the work as a newer cluster would.
    pub(super) async fn view(&self, client: &Client) -> Result<OperationView, ClientError> {
        let description = match self {
            Self::Job(job, what) => format!("{what} of VM {}", job.vm),
            Self::Migration(vm, _) => format!("move of VM {vm}"),
            Self::Drain(node, _) => format!("drain of node {node}"),
            Self::Detach(volume) => format!("detachment of volume {volume}"),
        };
        let mut view = OperationView::new(OperationId([0; 8]), OperationKind::Unknown, description);
        match self {
            Self::Job(job, _) => read_job(client, job, &mut view).await?,
            Self::Migration(vm, plan) => read_migration(client, vm, plan, &mut view).await?,
            Self::Drain(node, allows_cold) => {
                let drain = client.drain_plan(*node, *allows_cold).await?;
                if !drain.is_draining {
                    let failure = (ErrorCode::Cancelled, "another request has ended it");
                    view.end(clock::now(), Some(failure));
                } else if drain.moves.is_empty() {
                    view.end(clock::now(), None);
                } else {
                    view.progress = Some(OperationProgress::of_drain(*node, &drain.moves));
                }
            }
            Self::Detach(volume) => match client.volume(volume).await?.state {
                VolumeState::Detaching => view.progress = Some(OperationProgress::new("detaching")),
                _ => view.end(clock::now(), None),
            },
        }
        Ok(view)
    }

    /// Cancels a migration. Does nothing for the other kinds, which no command cancels at Ctrl-C.
    pub(super) async fn cancel(&self, client: &Client) -> Result<(), ClientError> {
        match self {
            Self::Migration(vm, _) => client.cancel_move(vm).await,
            Self::Job(..) | Self::Drain(..) | Self::Detach(_) => Ok(()),
        }
    }
}

fn end_with(view: &mut OperationView, failure: Option<&str>) {
    view.end(
        clock::now(),
        failure.map(|reason| (ErrorCode::Failed, reason)),
    );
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
        None => view.end(clock::now(), Some(UNKNOWN_RESULT)),
    }
    Ok(())
}

async fn read_migration(
    client: &Client,
    vm: &VmName,
    plan: &MigrationPlan,
    view: &mut OperationView,
) -> Result<(), ClientError> {
    let migrations = client.vm_move(vm).await?;
    if migrations.active == plan.id {
        view.progress = Some(OperationProgress::of_move(plan.to, migrations.progress));
        return Ok(());
    }
    match migrations.ended {
        Some(ended) if Some(ended.id) == plan.id => end_with(view, ended.failure.as_deref()),
        _ => view.end(clock::now(), Some(UNKNOWN_RESULT)),
    }
    Ok(())
}
