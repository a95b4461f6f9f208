//! Waits for a snapshot, backup or restore that a node carries out, and shows its progress.

use std::time::{Duration, Instant};

use anyhow::bail;
use blixard_api::{Client, JobView, PointsView, ProgressView};
use clap::Args;
use serde::Serialize;

use super::interrupt;
use super::output::{self, Output};
use super::progress::ByteBar;
use crate::failure::{Exit, Failure};

/// First and longest interval at which the job is checked.
const POLL_MIN: Duration = Duration::from_millis(30);
const POLL_MAX: Duration = Duration::from_millis(300);
/// Time for which the cluster or the VM's node may not answer, as during a restart.
const SILENCE_MAX: Duration = Duration::from_secs(90);

/// Arguments of a command that begins a job.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct JobArgs {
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
    pub(super) async fn finish<T: Serialize>(
        self,
        client: &Client,
        job: &JobView,
        what: &str,
        result: impl FnOnce(PointsView) -> (Option<T>, String),
    ) -> anyhow::Result<()> {
        let vm = &job.vm;
        let (result, text) = match self.no_wait {
            true => (
                None,
                format!(
                    "vm {vm}: the {what} is accepted; `blixard vm status {vm}` lists it until it has ended"
                ),
            ),
            false => result(wait(client, job, what).await?),
        };
        self.output.show(
            &Outcome {
                job,
                is_complete: !self.no_wait,
                result,
            },
            |_| text + "\n",
            |_| vec![job.job],
        )
    }
}

/// Shows the progress that a node reports in a bar, which disappears when this is dropped.
pub(super) struct ProgressBar {
    bar: ByteBar,
    label: String,
}

impl ProgressBar {
    pub(super) fn start(label: &str) -> Self {
        Self {
            bar: ByteBar::start(label, Some(0)),
            label: label.to_owned(),
        }
    }

    pub(super) fn show(&self, progress: &ProgressView) {
        let label = &self.label;
        self.bar.set_label(
            &progress
                .delay
                .as_ref()
                .map_or(label.clone(), |delay| format!("{label}: {delay}")),
        );
        self.set(progress.bytes_done, progress.bytes_total);
    }

    pub(super) fn set(&self, bytes_done: u64, bytes_total: u64) {
        self.bar.set_total(bytes_total);
        self.bar.set(bytes_done, 0);
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        self.bar.remove();
    }
}

/// Waits until a job has ended. Returns the points of its VM if it has succeeded.
pub(super) async fn wait(client: &Client, job: &JobView, what: &str) -> anyhow::Result<PointsView> {
    let continues = format!("the {what} continues: see `blixard vm status {}`", job.vm);
    let interrupted = interrupt::listen()?;
    tokio::select! {
        ended = poll(client, job, what, &continues) => ended,
        () = interrupted => bail!(Failure::new(Exit::Interrupted, "interrupted").next_step(&continues)),
    }
}

async fn poll(
    client: &Client,
    job: &JobView,
    what: &str,
    continues: &str,
) -> anyhow::Result<PointsView> {
    let (vm, bar) = (&job.vm, ProgressBar::start(what));
    let (mut wait, mut heard_at) = (POLL_MIN, Instant::now());
    loop {
        tokio::time::sleep(wait).await;
        wait = (wait * 3 / 2).min(POLL_MAX);

        let silence = match client.points(vm).await {
            Ok(points) if points.vm_id == job.vm_id && points.jobs.contains(&job.job) => {
                match client.job_progress(vm).await {
                    Ok(progress) => {
                        heard_at = Instant::now();
                        if progress.job == Some(job.job) {
                            bar.show(&progress);
                        }
                        continue;
                    }
                    Err(error) => error,
                }
            }
            Ok(points) => {
                let ended = points.ended.iter().find(|ended| ended.id == job.job);
                let problem = match ended.map(|ended| &ended.failure) {
                    Some(None) => return Ok(points),
                    Some(Some(reason)) => format!("has failed: {}", output::clean(reason)),
                    None => {
                        format!("has ended with an unknown result: see `blixard events --vm {vm}`")
                    }
                };
                bail!(Failure::new(
                    Exit::WaitFailed,
                    format!("vm {vm}: the {what} {problem}")
                ));
            }
            Err(error) if error.is_passing() => error,
            Err(error) => return Err(error.into()),
        };
        if heard_at.elapsed() > SILENCE_MAX {
            bail!(
                Failure::new(Exit::WaitFailed, silence)
                    .next_step(format!("once that has passed, {continues}"))
            );
        }
    }
}
