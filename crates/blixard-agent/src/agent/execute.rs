//! Executes plans. Each order for a vm runs in a task of its own, and each vm has only one at a time.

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

/// Time before a vm gets the same order again. The last one failed, or the host's full disk did not record its effect.
const ORDER_RETRY_WAIT: Duration = Duration::from_secs(5);

/// Most reports in one request to the leader.
const REPORTS_AT_ONCE: usize = 256;

/// Order in progress. For a launch, `launching` holds epoch, run and restarts.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunningStep {
    pub(super) order: AgentStepKind,
    pub(super) launching: Option<(u64, u64, u32)>,
}

/// Returns the metric label of an order.
fn metric_label(order: AgentStepKind) -> &'static str {
    match order {
        AgentStepKind::Prepare => "prepare",
        AgentStepKind::Launch => "launch",
        AgentStepKind::Stop => "stop",
        AgentStepKind::Kill => "kill",
        AgentStepKind::Remove => "remove",
        AgentStepKind::Settle => "settle",
    }
}

/// Returns true if the same launch may succeed later: the host was slow, or lacked memory, space or a port.
fn may_pass(error: &anyhow::Error) -> bool {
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
    /// Executes the actions of a plan. Slow actions run in the background.
    pub(super) async fn execute(&self, actions: Vec<AgentStep>) {
        self.agent_state()
            .last_orders
            .retain(|_, (_, at)| at.elapsed() < ORDER_RETRY_WAIT);
        let mut reports = Vec::new();
        for action in actions {
            match action {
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
                } => self.launch(vm, epoch, run, restarts),
                AgentStep::Settle { vm } => self.settle(vm),
                AgentStep::Stop { vm, timeout_ms } => {
                    let raft = &self.inner.raft;
                    let suspended_run = raft.read(|state| state.moves.suspended.get(&vm).copied());
                    let timeout = Duration::from_millis(timeout_ms);
                    self.order(vm, AgentStepKind::Stop, None, async move |agent| {
                        if let Some(run) = suspended_run
                            && !agent.has_resumed(vm, run).await
                        {
                            return agent.suspend(vm, run).await;
                        }
                        tracing::info!(%vm, timeout_ms, "stopping a vm");
                        Ok(agent
                            .blocking(move |driver| driver.stop(&vm.to_string(), timeout))
                            .await?)
                    });
                }
                AgentStep::Kill { vm } => {
                    self.order(vm, AgentStepKind::Kill, None, async move |agent| {
                        tracing::info!(%vm, "killing a vm");
                        Ok(agent
                            .blocking(move |driver| driver.kill(&vm.to_string()))
                            .await?)
                    })
                }
                AgentStep::Remove { vm } => {
                    self.order(vm, AgentStepKind::Remove, None, async move |agent| {
                        tracing::info!(%vm, "removing all files of a vm");
                        agent.agent_state().launch_failures.remove(&vm);
                        let trash = agent.inner.trash.clone();
                        let discard = move || trash.discard_vm(vm, TrashReason::Deleted);
                        Ok(blixard_runtime::tasks::blocking(discard).await??)
                    })
                }
                AgentStep::Propose(change) => reports.push(change),
            }
        }
        self.report(reports);
    }

    /// Starts an order in the background. Until it has ended, the vm counts as busy. Does nothing if the vm has just
    /// received the same order: a later round repeats it.
    pub(super) fn order<F, Fut>(
        &self,
        vm: VmId,
        order: AgentStepKind,
        launching: Option<(u64, u64, u32)>,
        action: F,
    ) where
        F: FnOnce(Self) -> Fut,
        Fut: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        if !self.agent_state().may_order(vm, order, Instant::now()) {
            return;
        }
        self.agent_state()
            .orders
            .insert(vm, RunningStep { order, launching });
        let task = tasks::spawn(action(self.clone()));
        let agent = self.clone();
        tasks::spawn(async move {
            let failure = match task.await {
                Ok(Ok(())) => None,
                Ok(Err(error)) => Some(error),
                Err(error) => Some(anyhow::anyhow!("the order panicked: {error}")),
            };
            {
                let mut agent_state = agent.agent_state();
                agent_state.orders.remove(&vm);
                if let Some(error) = failure {
                    let reason = format!("{error:#}");
                    agent
                        .inner
                        .metrics
                        .order_failures
                        .get_or_create(&[("order", metric_label(order).into())])
                        .inc();
                    tracing::warn!(%vm, ?order, reason, "an order failed");
                    if let Some((epoch, run, restarts)) = launching {
                        let before = agent_state
                            .launch_failures
                            .get(&vm)
                            .filter(|before| before.run == run);
                        let failures = before
                            .and_then(|before| before.host_failures)
                            .unwrap_or(0)
                            .saturating_add(1);
                        let host_failures = may_pass(&error).then_some(failures);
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
                } else if launching.is_some() {
                    agent_state.launch_failures.remove(&vm);
                }
            }
            match order {
                // The server of the guest's image can end too.
                AgentStepKind::Settle => agent.wake(),
                _ => agent.wake_for([vm]),
            }
        });
    }

    fn launch(&self, vm: VmId, epoch: u64, run: u64, restarts: u32) {
        let launch = || info_span!(target: trace::TARGET, "launch", %vm, epoch, run);
        let span = trace::under(self.inner.raft.trace_of(vm), launch);
        let action = async move |agent: Self| {
            let launch = agent
                .describe_run(
                    vm,
                    LaunchNumbers {
                        epoch,
                        run,
                        restarts,
                    },
                )
                .await?;
            agent.open_stamps(vm).await?;
            tracing::info!(%vm, name = %launch.name, epoch, run, restarts, "launching a vm");
            let metrics = agent.inner.metrics.clone();
            let start = Instant::now();
            let launch = agent.blocking(move |driver| driver.start(&launch));
            let launched = launch
                .instrument(trace::here(|| info_span!(target: trace::TARGET, "driver")))
                .await;
            metrics
                .launches
                .get_or_create(&outcome(launched.is_ok()))
                .inc();
            launched?;
            observe(&metrics.launch_times, start.elapsed());
            Ok(())
        };
        let launching = Some((epoch, run, restarts));
        if !self.register_launch(
            vm,
            RunningStep {
                order: AgentStepKind::Launch,
                launching,
            },
        ) {
            return;
        }
        self.order(vm, AgentStepKind::Launch, launching, move |agent| {
            async move { action(agent).await }.instrument(span)
        });
    }

    pub(super) async fn fetch(&self, image: ImageId, priority: Priority) {
        let found = self
            .inner
            .raft
            .read(|state| sources(state, self.inner.me, image));
        let Some((manifest, sources)) = found else {
            return;
        };
        let _lock = self.inner.ordering.lock().await;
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
        let _lock = self.inner.ordering.lock().await;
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
                    .map(|it| Command {
                        request: None,
                        at,
                        by,
                        change: it.clone(),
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
            // Each round has noted the subjects of its reports for the next one.
            agent.wake_for([]);
        });
    }
}

impl AgentState {
    /// Records an order and returns true, unless it repeats the vm's last order too early. Launches may always be
    /// repeated, because the plan delays them.
    fn may_order(&mut self, vm: VmId, order: AgentStepKind, now: Instant) -> bool {
        let is_repeated = |(last, at): &(AgentStepKind, Instant)| {
            *last == order && now.duration_since(*at) < ORDER_RETRY_WAIT
        };
        if order != AgentStepKind::Launch && self.last_orders.get(&vm).is_some_and(is_repeated) {
            return false;
        }
        self.last_orders.insert(vm, (order, now));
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
    async fn a_failed_order_is_not_repeated_immediately() {
        let node = TestNode::start().await;
        let raft = testing::single_leader(&node.dir.join("raft"), &node.transport).await;
        let agent = agent(&node, raft);
        let vm = VmId([1; 16]);
        let mut started = Vec::new();
        for order in [
            AgentStepKind::Stop,
            AgentStepKind::Stop,
            AgentStepKind::Kill,
            AgentStepKind::Kill,
            AgentStepKind::Launch,
            AgentStepKind::Launch,
            AgentStepKind::Kill,
        ] {
            agent.order(vm, order, None, |_| {
                started.push(order);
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
        assert!(agent.agent_state().may_order(
            vm,
            AgentStepKind::Kill,
            Instant::now() + ORDER_RETRY_WAIT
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
