//! Executes plans. Each step for a VM runs in a task of its own, and each VM has only one step at a time.

use std::time::{Duration, Instant};

use blixard_api::TrashReason;
use blixard_core::{Actor, AgentStep, AgentStepKind, Change, Command, ImageId, Need, VmId};
use blixard_hypervisor::LaunchError;
use tracing::{Instrument, info_span};

use super::launch::LaunchNumbers;
use super::observe::LaunchFailure;
use super::sources::sources;
use super::{Agent, AgentState};
use crate::transfers::Priority;
use blixard_runtime::metrics::{observe, outcome};
use blixard_runtime::trace;
use blixard_runtime::{clock, tasks};

/// Time before a VM gets the same step again. A plan repeats a step when the last attempt has failed, or when the
/// host's disk was too full to record its effect.
const STEP_RETRY_WAIT: Duration = Duration::from_secs(5);

/// Most reports in one request to the leader.
const REPORTS_AT_ONCE: usize = 256;

/// Step in progress. Only a launch has `launching`.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunningStep {
    pub(super) kind: AgentStepKind,
    pub(super) launching: Option<LaunchNumbers>,
}

/// Returns the metric label of a step.
fn metric_label(kind: AgentStepKind) -> &'static str {
    match kind {
        AgentStepKind::Prepare => "prepare",
        AgentStepKind::Launch => "launch",
        AgentStepKind::Stop => "stop",
        AgentStepKind::Kill => "kill",
        AgentStepKind::Remove => "remove",
        AgentStepKind::Settle => "settle",
    }
}

/// Returns true if the same launch may succeed later: the host was slow, or lacked memory, space or a port.
fn is_transient(error: &anyhow::Error) -> bool {
    // `Stamps::open` reports an outdated disk as `InvalidData`.
    let has_old_disk = error
        .downcast_ref::<std::io::Error>()
        .is_some_and(|error| error.kind() == std::io::ErrorKind::InvalidData);
    !has_old_disk
        && !matches!(
            error.downcast_ref(),
            Some(LaunchError::Spec(_) | LaunchError::Unsuitable { .. })
        )
}

impl Agent {
    /// Executes the steps of a plan. Slow steps run in the background.
    pub(super) async fn execute(&self, steps: Vec<AgentStep>) {
        self.agent_state()
            .last_steps
            .retain(|_, (_, at)| at.elapsed() < STEP_RETRY_WAIT);
        let mut reports = Vec::new();
        for step in steps {
            match step {
                AgentStep::FetchImage { image, need } => {
                    let priority = match need {
                        Need::Copy => Priority::Copy,
                        Need::Vm => Priority::Vm,
                        Need::Guest => Priority::Guest,
                    };
                    if need == Need::Vm {
                        self.agent_state().missed.insert(image);
                    }
                    self.fetch(image, priority).await;
                }
                AgentStep::CancelFetch { image } => self.cancel_fetch(image).await,
                AgentStep::Prefetch { image } => self.prefetch(image).await,
                AgentStep::CancelPrefetch { image } => self.end_prefetch(image).await,
                AgentStep::DropImage { image } => self.drop_unknown(image).await,
                AgentStep::Launch {
                    vm,
                    epoch,
                    run,
                    restarts,
                } => self.launch(
                    vm,
                    LaunchNumbers {
                        epoch,
                        run,
                        restarts,
                    },
                ),
                AgentStep::Settle { vm } => self.settle(vm),
                AgentStep::Stop { vm, timeout_ms } => self.stop(vm, timeout_ms),
                AgentStep::Kill { vm } => self.kill(vm),
                AgentStep::Remove { vm } => self.remove_vm(vm),
                AgentStep::Propose(change) => reports.push(change),
            }
        }
        self.report(reports);
    }

    /// Shuts a guest down, or suspends it if the state asks for that.
    fn stop(&self, vm: VmId, timeout_ms: u64) {
        let raft = &self.inner.raft;
        let suspended_run = raft.read(|state| state.moves.suspended.get(&vm).copied());
        let timeout = Duration::from_millis(timeout_ms);
        self.start_step(vm, AgentStepKind::Stop, None, async move |agent| {
            if let Some(run) = suspended_run
                && !agent.has_resumed(vm, run).await
            {
                return agent.suspend(vm, run).await;
            }
            tracing::info!(%vm, timeout_ms, "stopping a vm");
            let stopped = agent.blocking(move |driver| driver.stop(&vm.to_string(), timeout));
            Ok(stopped.await?)
        });
    }

    fn kill(&self, vm: VmId) {
        self.start_step(vm, AgentStepKind::Kill, None, async move |agent| {
            tracing::info!(%vm, "killing a vm");
            let killed = agent.blocking(move |driver| driver.kill(&vm.to_string()));
            Ok(killed.await?)
        });
    }

    fn remove_vm(&self, vm: VmId) {
        self.start_step(vm, AgentStepKind::Remove, None, async move |agent| {
            tracing::info!(%vm, "removing all files of a vm");
            agent.agent_state().launch_failures.remove(&vm);
            let trash = agent.inner.trash.clone();
            let discarded = tasks::blocking(move || trash.discard_vm(vm, TrashReason::Deleted));
            Ok(discarded.await??)
        });
    }

    /// Starts a step in the background. Until the step has ended, the VM counts as busy. Does nothing if the VM has
    /// just had the same step: a later round repeats it.
    pub(super) fn start_step<F, Fut>(
        &self,
        vm: VmId,
        kind: AgentStepKind,
        launching: Option<LaunchNumbers>,
        work: F,
    ) where
        F: FnOnce(Self) -> Fut,
        Fut: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        if !self.agent_state().may_start(vm, kind, Instant::now()) {
            return;
        }
        let step = RunningStep { kind, launching };
        self.agent_state().steps.insert(vm, step);

        // A second task waits for the work, so that the step ends even after a panic.
        let task = tasks::spawn(work(self.clone()));
        let agent = self.clone();
        tasks::spawn(async move {
            let result = match task.await {
                Ok(result) => result,
                Err(error) => Err(anyhow::anyhow!("the order panicked: {error}")),
            };
            agent.end_step(vm, step, result);
            match kind {
                // A settled guest no longer needs the NBD server of its image. Only a full round stops that server.
                AgentStepKind::Settle => agent.wake(),
                _ => agent.wake_for([vm]),
            }
        });
    }

    /// Records the result of a step. One lock covers all of it, so no round sees an idle VM without its launch failure.
    fn end_step(&self, vm: VmId, step: RunningStep, result: anyhow::Result<()>) {
        let mut agent_state = self.agent_state();
        agent_state.steps.remove(&vm);
        let Err(error) = result else {
            if step.launching.is_some() {
                agent_state.launch_failures.remove(&vm);
            }
            return;
        };

        let reason = format!("{error:#}");
        let labels = [("order", metric_label(step.kind).into())];
        self.inner
            .metrics
            .order_failures
            .get_or_create(&labels)
            .inc();
        tracing::warn!(%vm, order = ?step.kind, reason, "an order failed");

        let Some(LaunchNumbers {
            epoch,
            run,
            restarts,
        }) = step.launching
        else {
            return;
        };
        let earlier_failures = match agent_state.launch_failures.get(&vm) {
            Some(earlier) if earlier.run == run => earlier.host_failures.unwrap_or(0),
            _ => 0,
        };
        let host_failures = is_transient(&error).then_some(earlier_failures.saturating_add(1));
        let failure = LaunchFailure {
            epoch,
            run,
            restarts,
            reason,
            at: clock::now(),
            host_failures,
        };
        agent_state.launch_failures.insert(vm, failure);
    }

    fn launch(&self, vm: VmId, numbers: LaunchNumbers) {
        let LaunchNumbers { epoch, run, .. } = numbers;
        let span = trace::under(
            self.inner.raft.trace_of(vm),
            || info_span!(target: trace::TARGET, "launch", %vm, epoch, run),
        );
        let kind = AgentStepKind::Launch;
        let launching = Some(numbers);
        if !self.register_launch(vm, RunningStep { kind, launching }) {
            return;
        }
        self.start_step(vm, kind, launching, move |agent| {
            agent.start_guest(vm, numbers).instrument(span)
        });
    }

    async fn start_guest(self, vm: VmId, numbers: LaunchNumbers) -> anyhow::Result<()> {
        let LaunchNumbers {
            epoch,
            run,
            restarts,
        } = numbers;
        let launch = self.describe_run(vm, numbers).await?;
        self.leave_sync(vm).await?;
        self.open_stamps(vm).await?;

        tracing::info!(%vm, name = %launch.name, epoch, run, restarts, "launching a vm");
        let start = Instant::now();
        let launched = self
            .blocking(move |driver| driver.start(&launch))
            .instrument(trace::here(|| info_span!(target: trace::TARGET, "driver")))
            .await;

        let metrics = &self.inner.metrics;
        metrics
            .launches
            .get_or_create(&outcome(launched.is_ok()))
            .inc();
        launched?;
        observe(&metrics.launch_times, start.elapsed());
        Ok(())
    }

    pub(super) async fn fetch(&self, image: ImageId, priority: Priority) {
        let found = self
            .inner
            .raft
            .read(|state| sources(state, self.inner.me, image));
        let Some((manifest, sources)) = found else {
            return;
        };
        let _lock = self.inner.changing_images.lock().await;
        // The image is registered before its first byte arrives, because the data could otherwise be collected as
        // garbage.
        if let Err(error) = self.inner.images.keep(image, &manifest).await {
            self.inner.metrics.agent_failures.inc();
            tracing::warn!(%image, error = format!("{error:#}"), "failed to register an image; retrying");
            return;
        }
        self.agent_state().sources.insert(image, sources.clone());
        self.inner
            .transfers
            .want(image, manifest, sources, priority);
    }

    /// Updates the sources of a running transfer when the set of nodes that hold or fetch the image has changed.
    pub(super) fn refresh_sources(&self, image: ImageId, priority: Priority) {
        let found = self
            .inner
            .raft
            .read(|state| sources(state, self.inner.me, image));
        let Some((manifest, sources)) = found else {
            return;
        };
        if self.agent_state().sources.get(&image) == Some(&sources) {
            return;
        }
        self.agent_state().sources.insert(image, sources.clone());
        self.inner
            .transfers
            .want(image, manifest, sources, priority);
    }

    /// Stops a fetch that this node no longer needs. Received data stays while there is space.
    async fn cancel_fetch(&self, image: ImageId) {
        if let Err(error) = self.inner.transfers.withdraw(image).await {
            tracing::warn!(%image, error = format!("{error:#}"), "failed to cancel an unneeded fetch");
            return;
        }
        self.agent_state().forget_fetch(image);
    }

    /// Drops an image that is not in the catalog, unless an import of it has started since the observation.
    async fn drop_unknown(&self, image: ImageId) {
        let _lock = self.inner.changing_images.lock().await;
        let is_known = self
            .inner
            .raft
            .read(|state| state.images.contains_key(&image));
        if !is_known && !self.agent_state().importing.contains_key(&image) {
            self.drop_image(image, "it is not in the catalog").await;
        }
    }

    /// Stops the fetch of an image and removes its data.
    pub(super) async fn drop_image(&self, image: ImageId, why: &str) {
        tracing::info!(image = %image.short(), why, "dropping an image");
        if let Err(error) = self.inner.transfers.forget(image).await {
            tracing::warn!(%image, error = format!("{error:#}"), "failed to remove the request for an image");
        }
        {
            let mut agent_state = self.agent_state();
            agent_state.complete.remove(&image);
            agent_state.forget_fetch(image);
        }
        if let Err(error) = self.inner.images.drop_image(image).await {
            self.inner.metrics.agent_failures.inc();
            tracing::warn!(%image, error = format!("{error:#}"), "failed to remove an image; retrying");
        }
    }

    /// Proposes reports in the background, one batch at a time. Reports that are skipped while a batch is in progress
    /// are found again by the next observation.
    pub(super) fn report(&self, reports: Vec<Change>) {
        if reports.is_empty() {
            return;
        }
        let Ok(lock) = self.inner.reporting.clone().try_lock_owned() else {
            return;
        };
        let agent = self.clone();
        tasks::spawn(async move {
            for batch in reports.chunks(REPORTS_AT_ONCE) {
                let at = clock::now();
                let by = Actor::Node(agent.inner.me);
                let current = batch
                    .iter()
                    .filter(|change| !agent.agent_state().is_outdated(change));
                let commands: Vec<_> = current
                    .map(|change| Command {
                        request: None,
                        at,
                        by,
                        change: change.clone(),
                    })
                    .collect();
                match agent.inner.raft.propose_all(&commands).await {
                    Ok(outcomes) => {
                        for rejection in outcomes.into_iter().filter_map(Result::err) {
                            tracing::debug!(%rejection, "the cluster rejected an outdated report");
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to send reports to the cluster; retrying");
                        break;
                    }
                }
            }
            drop(lock);
            // Start another round, for the reports that were skipped meanwhile. The list can be empty, because
            // `carry_out` has already noted the subject of each planned report for the next round.
            agent.wake_for([]);
        });
    }
}

impl AgentState {
    /// Records a step and returns true, unless it repeats the VM's last step too early. Launches may always be
    /// repeated, because the plan delays them.
    fn may_start(&mut self, vm: VmId, kind: AgentStepKind, now: Instant) -> bool {
        if kind != AgentStepKind::Launch
            && let Some((last_kind, at)) = self.last_steps.get(&vm)
            && *last_kind == kind
            && now.duration_since(*at) < STEP_RETRY_WAIT
        {
            return false;
        }
        self.last_steps.insert(vm, (kind, now));
        true
    }

    /// Removes the state that is only needed while an image is being fetched.
    fn forget_fetch(&mut self, image: ImageId) {
        self.booting.remove(&image);
        self.ahead.remove(&image);
        self.sources.remove(&image);
    }

    /// Returns true for the report of a copy that was evicted since the observation, or is being evicted. Other nodes
    /// would count on that copy.
    fn is_outdated(&self, report: &Change) -> bool {
        let Change::ReportCopy {
            image,
            present: true,
            ..
        } = report
        else {
            return false;
        };
        !self.complete.contains(image) || self.evicting.contains(image)
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::NodeId;

    use super::*;
    use crate::testing::agent;
    use blixard_blobs::testing::TestNode;
    use blixard_consensus::testing;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_step_is_not_repeated_immediately() {
        let node = TestNode::start().await;
        let raft = testing::single_leader(&node.dir.join("raft"), &node.transport).await;
        let agent = agent(&node, raft);
        let vm = VmId([1; 16]);
        let mut started = Vec::new();
        for kind in [
            AgentStepKind::Stop,
            AgentStepKind::Stop,
            AgentStepKind::Kill,
            AgentStepKind::Kill,
            AgentStepKind::Launch,
            AgentStepKind::Launch,
            AgentStepKind::Kill,
        ] {
            agent.start_step(vm, kind, None, |_| {
                started.push(kind);
                std::future::ready(Err(anyhow::anyhow!("the guard does not answer")))
            });
        }
        assert_eq!(
            started,
            [
                AgentStepKind::Stop,
                AgentStepKind::Kill,
                AgentStepKind::Launch,
                AgentStepKind::Launch,
                AgentStepKind::Kill
            ]
        );
        assert!(agent.agent_state().may_start(
            vm,
            AgentStepKind::Kill,
            Instant::now() + STEP_RETRY_WAIT
        ));
    }

    #[test]
    fn a_copy_that_was_evicted_since_the_observation_is_not_reported() {
        let image = ImageId([7; 32]);
        let node = NodeId(1);
        let seen = Change::ReportCopy {
            image,
            node,
            present: true,
        };
        let mut agent_state = AgentState::default();
        agent_state.complete.insert(image);
        assert!(!agent_state.is_outdated(&seen));
        agent_state.evicting.insert(image);
        assert!(
            agent_state.is_outdated(&seen),
            "the release is being proposed"
        );
        agent_state.complete.remove(&image);
        agent_state.evicting.clear();
        assert!(agent_state.is_outdated(&seen), "the copy is removed");
        assert!(!agent_state.is_outdated(&Change::ReportCopy {
            image,
            node,
            present: false
        }));
    }
}
