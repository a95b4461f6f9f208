//! The end of the commands that begin a snapshot, backup, clone or restore: they wait for it, and print its result.

use anyhow::Context;
use blixard_api::{BeginOperation, Client, JobView, PointsView};
use blixard_core::VmName;
use clap::Args;
use serde::Serialize;

use super::follow::{Followed, Follower};
use super::released::{self, ReleasedWork};
use crate::support::output::{self, Output};

/// Arguments of a command that begins a job.
#[derive(Debug, Clone, Copy, Args)]
pub(in crate::commands) struct JobArgs {
    /// Return as soon as the request is accepted.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    output: Output,
}

/// A job, and what it has made.
#[derive(Serialize)]
struct Outcome<'a, T> {
    #[serde(flatten)]
    job: &'a JobView,
    is_complete: bool,
    result: Option<T>,
}

impl JobArgs {
    /// Waits for a job unless the user has declined that, and prints its result. `result` finds that among the points of
    /// the VM, and describes it.
    pub(in crate::commands) async fn finish<T: Serialize>(
        self,
        client: &Client,
        job: &JobView,
        what: &str,
        result: impl FnOnce(PointsView) -> (Option<T>, String),
    ) -> anyhow::Result<()> {
        let (result, text) = if self.no_wait {
            let text = format!(
                "VM {}: the {what} is accepted; `blixard operation wait {}` follows it",
                job.vm, job.job
            );
            (None, text)
        } else {
            result(wait(client, job, what).await?)
        };
        let outcome = Outcome {
            job,
            is_complete: !self.no_wait,
            result,
        };
        self.output
            .show(&outcome, |_| text + "\n", |_| vec![job.job])
    }
}

/// Waits until a job has ended. Returns the points of its VM if it has succeeded.
pub(in crate::commands) async fn wait(
    client: &Client,
    job: &JobView,
    what: &str,
) -> anyhow::Result<PointsView> {
    let mut follower = Follower::start(client).await?;
    let work = ReleasedWork::Job(job.clone(), what.to_owned());
    let followed = Followed::Released(Some(job.job.into()), work);
    let view = follower.until_success(&followed).await?;

    // The VM may have been renamed meanwhile.
    let vm = view.vm.as_ref().unwrap_or(&job.vm);
    Ok(follower.client().points(vm).await?)
}

/// Begins a restore, and returns its job. That of a new VM exists only once the cluster has the image.
pub(in crate::commands) async fn begin_restore(
    client: &Client,
    request: &BeginOperation,
) -> anyhow::Result<JobView> {
    let mut view = match client.begin_operation(request).await {
        Err(refusal) if refusal.needs_upgrade() => {
            return released::begin_restore(client, request, refusal).await;
        }
        begun => begun?,
    };
    for note in &view.notes {
        output::note(&output::sentence(note));
    }
    if view.vm_id.is_none() {
        let mut follower = Follower::start(client).await?;
        let followed = view.id.into();
        view = follower
            .until(&followed, |view| view.vm_id.is_some())
            .await?;
        follower.check(&view)?;
    }
    let (name, id) = view.vm.zip(view.vm_id).context("the restore has no VM")?;
    Ok(JobView::new(view.id.into(), name, id))
}

/// Describes the success of a restore.
pub(in crate::commands) fn restored_text(vm: &VmName, source: &str, restart: bool) -> String {
    if restart {
        return format!("VM {vm} has the disk of {source}; if the VM was running, it restarts");
    }
    format!("VM {vm} has the disk of {source}; `blixard vm start {vm}` starts it")
}
