//! Waits for the state that a request asked for: running, stopped or deleted.
//!
//! Any node may serve the stream of views, so a view may be older than the request, and the stream may break off.
//! [`evaluate`] compares a view with the goal. [`VmWait::run`] reopens the stream, reports the state, and ends at the time
//! limit.

use std::time::{Duration, Instant};

use blixard_api::{Client, ClientError, ErrorCode, FaultKind, VmView};
use blixard_core::{Desired, Power, VmId, VmName, VmPhase, WorkloadHealth};
use futures::{StreamExt, pin_mut};

use crate::cluster::{ClusterClient, Progress};
use crate::error::{Error, Failure, FailureKind};

/// Wait before a stream that broke off is opened again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time for which the answering node may not know a VM that was just created.
const UNKNOWN_MAX: Duration = Duration::from_secs(5);
/// Reason that nodes of all releases give for a VM that has no node yet, although one has room.
const ABOUT_TO_BE_PLACED: &str = "about to be placed";

impl ClusterClient {
    /// Waits until a VM runs or has stopped, whichever a request has asked for. `accepted` is the VM in the answer to
    /// that request. Reports [`Progress::Vm`] meanwhile, and returns the VM in its final state.
    ///
    /// # Errors
    /// Fails if the VM cannot reach that state, or another request changes or deletes the VM. Fails with
    /// [`ErrorCode::TimedOut`] after `timeout`; the request then continues.
    pub async fn wait_for_vm(&self, accepted: &VmView, timeout: Duration) -> Result<VmView, Error> {
        let wait = VmWait::of(accepted, Goal::Settled(accepted.desired), timeout);
        let reached = self.run_wait(&wait).await.map_err(Error::new)?;
        Ok(reached.expect("only the wait for a deletion ends without a VM"))
    }

    /// Waits until a VM is gone whose deletion the cluster has accepted. A new VM of the same name does not count.
    ///
    /// # Errors
    /// Fails with [`ErrorCode::TimedOut`] after `timeout`; the deletion then continues.
    pub async fn wait_for_deletion(&self, vm: &VmView, timeout: Duration) -> Result<(), Error> {
        let wait = VmWait::of(vm, Goal::Gone, timeout);
        self.run_wait(&wait).await.map(drop).map_err(Error::new)
    }

    pub(crate) async fn run_wait(&self, wait: &VmWait) -> anyhow::Result<Option<VmView>> {
        wait.run(&self.client, phase_and_reason, |progress| {
            self.report(progress)
        })
        .await
    }
}

fn phase_and_reason(view: &VmView) -> String {
    match &view.reason {
        Some(reason) => format!("{}: {reason}", view.phase),
        None => view.phase.clone(),
    }
}

/// State to wait for.
#[derive(Debug, Clone, Copy)]
pub enum Goal {
    /// The state that this request asked for.
    Settled(Desired),
    /// The start that this request asked for, and a state of the container's workload after that.
    Ready(Desired, Readiness),
    /// The VM is deleted.
    Gone,
}

/// State of a container's workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// The VM runs, or the workload has ended with code 0.
    Started,
    /// The health check has passed.
    Healthy,
    /// The workload has ended with code 0.
    Completed,
    /// The workload is healthy, runs without a health check, or has ended with code 0. It has not failed in this run.
    Working,
}

impl Goal {
    fn desired(self) -> Option<Desired> {
        match self {
            Self::Settled(desired) | Self::Ready(desired, _) => Some(desired),
            Self::Gone => None,
        }
    }
}

/// Meaning of a view for a goal.
#[derive(Debug, PartialEq, Eq)]
pub enum WaitOutcome {
    /// The goal is not reached yet.
    Wait,
    /// The goal is reached.
    Done,
    /// The goal can no longer be reached.
    Failed(String),
}

/// Returns a key that orders the desired states of a VM by time. Each run begins with power on and may end with power
/// off. Deletion comes last.
fn sort_key(desired: &Desired) -> (bool, u64, bool) {
    (desired.deleting, desired.run, desired.power == Power::Off)
}

/// Compares a view with the goal.
pub fn evaluate(goal: Goal, view: &VmView) -> WaitOutcome {
    let Some(asked) = goal.desired() else {
        return WaitOutcome::Wait;
    };
    let desired = &view.desired;
    if sort_key(desired) < sort_key(&asked) {
        // The node that serves the stream does not know of the request yet.
        return WaitOutcome::Wait;
    }
    if desired.deleting {
        return WaitOutcome::Failed("another request deletes it".to_owned());
    }
    if desired.power != asked.power {
        let verb = if desired.power == Power::On {
            "starts"
        } else {
            "stops"
        };
        return WaitOutcome::Failed(format!("another request {verb} it"));
    }
    if let Goal::Ready(_, readiness) = goal
        && view.observed_run >= desired.run
        && let Some(outcome) = evaluate_workload(readiness, view)
    {
        return outcome;
    }
    match view.settled() {
        None => WaitOutcome::Wait,
        Some(Ok(()))
            if view.node.is_none() && view.reason.as_deref() == Some(ABOUT_TO_BE_PLACED) =>
        {
            WaitOutcome::Wait
        }
        Some(Ok(())) => WaitOutcome::Done,
        Some(Err(reason)) => WaitOutcome::Failed(reason),
    }
}

/// Compares the present run of a container with the goal. Returns `None` if the phase of the VM decides.
fn evaluate_workload(readiness: Readiness, view: &VmView) -> Option<WaitOutcome> {
    use Readiness::{Completed, Healthy, Started, Working};

    let options = &view.options;
    let phase = VmPhase::from_word(&view.phase)?;
    // The guest has stopped although no user asked for that.
    let has_succeeded = phase == VmPhase::Stopped
        && !view.retrying
        && !options.is_paused
        && options.moving_to.is_none();
    let failure = match (readiness, phase) {
        (Healthy, _) if has_succeeded => "its workload has ended",
        _ if has_succeeded => return Some(WaitOutcome::Done),
        (Completed, VmPhase::Running) => return Some(WaitOutcome::Wait),
        (Started | Completed, _) => return None,

        // A restart policy would repeat a broken workload until the time limit.
        (_, VmPhase::Failed) => view.reason.as_deref().unwrap_or("it has failed"),
        (Working, _) if view.restarts > 0 => "its workload has ended, and was restarted",
        (_, VmPhase::Running) => match options.health {
            Some(WorkloadHealth::Healthy) => return Some(WaitOutcome::Done),
            Some(WorkloadHealth::Unhealthy) => "its health check fails",
            // A node reports the health before the rest of a guest's report. So this guest has no check.
            None if view.guest.is_some() && readiness == Working => return Some(WaitOutcome::Done),
            None if view.guest.is_some() => "it has no health check",
            _ => return Some(WaitOutcome::Wait),
        },
        _ => return None,
    };
    Some(WaitOutcome::Failed(failure.to_owned()))
}

/// Reason why waiting ended.
enum End {
    Reached(Box<VmView>),
    Failed(String),
    /// The request continues, but cannot succeed before a user changes something.
    Blocked(String),
    Gone,
    TimedOut,
}

/// Time limit of a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeLimit {
    /// Longest time to wait.
    pub time: Duration,
    /// Kind of the failure when the time is over.
    pub kind: FailureKind,
}

impl TimeLimit {
    /// Returns a limit that the caller has chosen.
    pub(crate) fn chosen(time: Duration) -> Self {
        Self {
            time,
            kind: FailureKind::WaitEnded,
        }
    }
}

/// Goal and time limit of a wait for a VM.
#[derive(Debug)]
pub struct VmWait {
    /// Name of the VM.
    pub name: VmName,
    /// Id of the VM. It tells the VM from a later VM of the same name.
    pub id: VmId,
    /// State to wait for.
    pub goal: Goal,
    /// Time limit.
    pub limit: TimeLimit,
}

impl VmWait {
    fn of(vm: &VmView, goal: Goal, timeout: Duration) -> Self {
        Self::within(vm, goal, TimeLimit::chosen(timeout))
    }

    pub(crate) fn within(vm: &VmView, goal: Goal, limit: TimeLimit) -> Self {
        Self {
            name: vm.name.clone(),
            id: vm.id,
            goal,
            limit,
        }
    }

    /// Waits. Returns the VM in its final state, or `None` if the goal was its deletion. `describe` words the last
    /// known state for the error at the time limit.
    ///
    /// # Errors
    /// Fails when the goal can no longer be reached, and at the time limit.
    pub async fn run(
        &self,
        client: &Client,
        describe: fn(&VmView) -> String,
        report: impl FnMut(Progress<'_>),
    ) -> anyhow::Result<Option<VmView>> {
        let mut last = None;
        let end = tokio::select! {
            // On a busy host both branches can be ready at once. The result of `follow` then wins over the timeout.
            biased;
            end = self.follow(client, report, &mut last) => end?,
            () = tokio::time::sleep(self.limit.time) => End::TimedOut,
        };

        let name = &self.name;
        let failure = match end {
            End::Reached(view) => return Ok(Some(*view)),
            End::Gone if matches!(self.goal, Goal::Gone) => return Ok(None),
            End::Gone => Failure::new(
                FailureKind::WaitFailed,
                format!("VM {name} was deleted meanwhile"),
            ),
            End::Failed(reason) => {
                let next_step = format!(
                    "`blixard vm logs {name}` shows the guest's output, `blixard vm show {name}` its state"
                );
                Failure::new(FailureKind::WaitFailed, format!("VM {name}: {reason}"))
                    .next_step(next_step)
            }
            End::Blocked(reason) => {
                let message = format!("VM {name} does not run: {reason}");
                let next_step = format!(
                    "the VM is waiting: see `blixard vm explain {name}`, and change it with `blixard vm set`, or delete it"
                );
                Failure::new(FailureKind::WaitFailed, message).next_step(next_step)
            }
            End::TimedOut => match &last {
                Some(view) => self.timeout(&describe(view)),
                None => self.timeout("no host has reported its state"),
            },
        };
        Err(failure.into())
    }

    /// Returns the failure for a user who has stopped this wait.
    pub fn interruption(&self) -> Failure {
        let name = &self.name;
        Failure::new(
            FailureKind::Interrupted,
            format!("stopped waiting for VM {name}"),
        )
        .next_step(format!(
            "the request continues: see `blixard vm show {name}`"
        ))
    }

    fn timeout(&self, state: &str) -> Failure {
        let name = &self.name;
        let limit = humantime::format_duration(self.limit.time);
        let missed = match self.goal {
            Goal::Gone => "is not deleted",
            Goal::Settled(desired) if desired.power == Power::On => "does not run",
            Goal::Settled(_) => "is not stopped",
            Goal::Ready(_, Readiness::Started) => "does not run",
            Goal::Ready(_, Readiness::Healthy | Readiness::Working) => "is not healthy",
            Goal::Ready(_, Readiness::Completed) => "has not ended",
        };
        let message = format!("VM {name} {missed} after {limit}: {state}");
        let next_step = format!(
            "the request continues: see `blixard vm show {name}` and `blixard vm explain {name}`"
        );
        Failure::new(self.limit.kind, message).next_step(next_step)
    }

    /// Returns the reason why a VM cannot start, if waiting will not help and a user has to change something.
    async fn lasting_obstacle(&self, client: &Client, view: &VmView) -> Option<String> {
        let Desired {
            power: Power::On,
            run,
            ..
        } = self.goal.desired()?
        else {
            return None;
        };
        let reason = view.reason.clone()?;
        let is_lasting = match view.options.reason_code? {
            // The reason counts only if the node has reported it for this start, not for an earlier run.
            ErrorCode::PortTaken => view.observed_run >= run,
            ErrorCode::DoesNotFit => {
                let verdicts = client.explain_vm(&self.name).await.ok()?.verdicts;
                verdicts.iter().all(|verdict| verdict.is_lasting)
            }
            _ => false,
        };
        is_lasting.then_some(reason)
    }

    /// Follows the VM. Opens a new stream when one breaks off.
    async fn follow(
        &self,
        client: &Client,
        mut report: impl FnMut(Progress<'_>),
        last: &mut Option<VmView>,
    ) -> anyhow::Result<End> {
        let begun = Instant::now();

        loop {
            match client.watch_vm(&self.name).await {
                Ok(views) => {
                    pin_mut!(views);
                    while let Some(Ok(view)) = views.next().await {
                        if view.id != self.id {
                            return Ok(End::Gone);
                        }
                        report(Progress::Vm(&view));
                        match evaluate(self.goal, &view) {
                            WaitOutcome::Done => return Ok(End::Reached(Box::new(view))),
                            WaitOutcome::Failed(reason) => return Ok(End::Failed(reason)),
                            WaitOutcome::Wait => {
                                if let Some(reason) = self.lasting_obstacle(client, &view).await {
                                    return Ok(End::Blocked(reason));
                                }
                                *last = Some(view);
                            }
                        }
                    }
                }
                Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound => {
                    // A node that lags may not know a VM that was just created, so "not found" is not final at first.
                    let may_be_new = self.goal.desired().is_some() && last.is_none();
                    if !may_be_new || begun.elapsed() > UNKNOWN_MAX {
                        return Ok(End::Gone);
                    }
                }
                Err(error) if error.is_passing() => report(Progress::Retrying(&error)),
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::{ImageId, NodeId, UnixMs};

    use super::*;

    /// Returns a VM in a phase of its first run.
    fn view(phase: &str) -> VmView {
        VmView {
            id: VmId([1; 16]),
            name: "web".parse().expect("a good name"),
            image: "tiny".parse().expect("a good name"),
            image_id: ImageId([2; 32]),
            vcpus: 1,
            memory_mib: 256,
            disk_mib: 0,
            publish: vec![],
            restart: blixard_core::RestartPolicy::Never,
            node: Some(NodeId(2)),
            epoch: 1,
            desired: Desired {
                power: Power::On,
                run: 1,
                stop_timeout_ms: 30_000,
                deleting: false,
            },
            phase: phase.to_owned(),
            unknown_since: None,
            observed_run: 1,
            reason: None,
            retrying: false,
            restarts: 0,
            since: None,
            created_at: UnixMs(0),
            config_files: vec![],
            live: None,
            options: Default::default(),
            guest: None,
        }
    }

    fn desired(power: Power, run: u64) -> Desired {
        Desired {
            power,
            run,
            stop_timeout_ms: 30_000,
            deleting: false,
        }
    }

    /// Evaluates a view with this desired state, phase and observed run, for a request that asked for `asked`.
    fn outcome(asked: Desired, desired: Desired, phase: &str, observed_run: u64) -> WaitOutcome {
        let view = VmView {
            desired,
            observed_run,
            ..view(phase)
        };
        evaluate(Goal::Settled(asked), &view)
    }

    #[test]
    fn each_readiness_has_its_own_states() {
        use Readiness::{Completed, Healthy, Started, Working};

        let with_health = |health| {
            let mut running = view("running");
            running.options.health = Some(health);
            running
        };
        let mut unchecked = view("running");
        unchecked.guest = Some(Default::default());
        let mut restarting = view("failed");
        restarting.retrying = true;
        let mut earlier_run = with_health(WorkloadHealth::Healthy);
        earlier_run.observed_run = 0;

        for (view, expected) in [
            (view("running"), "done wait wait wait"),
            (with_health(WorkloadHealth::Starting), "done wait wait wait"),
            (with_health(WorkloadHealth::Healthy), "done done wait done"),
            (
                with_health(WorkloadHealth::Unhealthy),
                "done failed wait failed",
            ),
            (unchecked, "done failed wait done"),
            (view("stopped"), "done failed done done"),
            (view("failed"), "failed failed failed failed"),
            (restarting, "wait failed wait failed"),
            (earlier_run, "wait wait wait wait"),
        ] {
            let outcomes = [Started, Healthy, Completed, Working].map(|readiness| {
                match evaluate(Goal::Ready(view.desired, readiness), &view) {
                    WaitOutcome::Done => "done",
                    WaitOutcome::Wait => "wait",
                    WaitOutcome::Failed(_) => "failed",
                }
            });
            assert_eq!(outcomes.join(" "), expected, "{view:?}");
        }
    }

    #[test]
    fn a_start_waits_for_its_own_run() {
        let asked = desired(Power::On, 2);
        assert_eq!(outcome(asked, asked, "pending", 0), WaitOutcome::Wait);
        assert_eq!(outcome(asked, asked, "preparing", 2), WaitOutcome::Wait);
        assert_eq!(
            outcome(asked, asked, "running", 1),
            WaitOutcome::Wait,
            "the run before still runs"
        );
        assert_eq!(outcome(asked, asked, "running", 2), WaitOutcome::Done);
        assert_eq!(
            outcome(asked, asked, "failed", 1),
            WaitOutcome::Wait,
            "the run before had failed"
        );
        assert!(matches!(
            outcome(asked, asked, "failed", 2),
            WaitOutcome::Failed(_)
        ));
    }

    #[test]
    fn views_older_than_the_request_are_ignored() {
        let before = desired(Power::On, 1);
        assert_eq!(
            outcome(desired(Power::Off, 1), before, "running", 1),
            WaitOutcome::Wait,
            "asked to stop"
        );
        assert_eq!(
            outcome(desired(Power::On, 2), before, "running", 1),
            WaitOutcome::Wait,
            "asked to restart"
        );
        assert_eq!(
            outcome(desired(Power::On, 2), desired(Power::Off, 1), "stopped", 1),
            WaitOutcome::Wait,
            "asked to start"
        );
    }

    #[test]
    fn a_stop_is_done_when_nothing_runs() {
        let asked = desired(Power::Off, 1);
        assert_eq!(outcome(asked, asked, "running", 1), WaitOutcome::Wait);
        assert_eq!(outcome(asked, asked, "stopping", 1), WaitOutcome::Wait);
        assert_eq!(outcome(asked, asked, "stopped", 1), WaitOutcome::Done);
        assert_eq!(outcome(asked, asked, "failed", 1), WaitOutcome::Done);
        let created = desired(Power::Off, 0);
        assert_eq!(
            outcome(created, created, "pending", 0),
            WaitOutcome::Done,
            "created without a start"
        );
    }

    #[test]
    fn a_vm_without_a_start_is_awaited_if_a_node_has_room() {
        let asked = desired(Power::Off, 0);
        let outcome = |reason: &str| {
            let view = VmView {
                desired: asked,
                node: None,
                reason: Some(reason.to_owned()),
                ..view("pending")
            };
            evaluate(Goal::Settled(asked), &view)
        };
        assert_eq!(outcome("about to be placed"), WaitOutcome::Wait);
        assert_eq!(
            outcome("no node can run it: node 1: is full"),
            WaitOutcome::Done
        );
    }

    #[test]
    fn a_conflicting_request_ends_the_wait() {
        let says = |outcome, word: &str| match outcome {
            WaitOutcome::Failed(reason) => assert!(reason.contains(word), "{reason}"),
            other => panic!("{other:?} does not say {word}"),
        };
        says(
            outcome(desired(Power::On, 1), desired(Power::Off, 1), "stopping", 1),
            "stops",
        );
        says(
            outcome(desired(Power::Off, 1), desired(Power::On, 2), "running", 1),
            "starts",
        );
        says(
            outcome(
                desired(Power::On, 1),
                Desired {
                    deleting: true,
                    ..desired(Power::On, 1)
                },
                "running",
                1,
            ),
            "deletes",
        );
        let restarted = outcome(desired(Power::On, 1), desired(Power::On, 2), "running", 2);
        assert_eq!(restarted, WaitOutcome::Done, "a later run is as good");
    }

    #[test]
    fn a_failure_with_a_planned_retry_does_not_end_the_wait() {
        let asked = desired(Power::On, 1);
        let view = VmView {
            desired: asked,
            observed_run: 1,
            retrying: true,
            ..view("failed")
        };
        assert_eq!(evaluate(Goal::Settled(asked), &view), WaitOutcome::Wait);
    }

    #[test]
    fn a_start_is_not_done_while_the_node_does_not_answer() {
        let view = VmView {
            unknown_since: Some(UnixMs(1)),
            ..view("running")
        };
        assert_eq!(
            evaluate(Goal::Settled(view.desired), &view),
            WaitOutcome::Wait
        );
    }

    #[test]
    fn a_deletion_ends_only_with_the_stream() {
        for phase in ["running", "stopped", "deleting", "failed"] {
            assert_eq!(evaluate(Goal::Gone, &view(phase)), WaitOutcome::Wait);
        }
    }
}
