//! Waits for the state that a request asked for: running, stopped or deleted.
//!
//! Any node may serve the stream of views, so a view may be older than the request, and the stream may break off.
//! [`evaluate`] compares a view with the goal. [`Wait::run`] reopens the stream, shows the state, and ends at the time
//! limit.

use std::time::{Duration, Instant};

use blixard_api::{Client, ClientError, ErrorCode, FaultKind, VmView};
use blixard_core::{Desired, Power, VmId, VmName};
use futures::{StreamExt, pin_mut};

use super::text;
use crate::failure::{Exit, Failure};
use crate::support::progress::{Rate, StatusLine};

/// Wait before a stream that broke off is opened again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time for which the answering node may not know a vm that was just created.
const UNKNOWN_MAX: Duration = Duration::from_secs(5);
/// Reason that nodes of all releases give for a VM that has no node yet, although one has room.
const ABOUT_TO_BE_PLACED: &str = "about to be placed";

/// State to wait for.
#[derive(Debug, Clone, Copy)]
pub(in crate::commands) enum Goal {
    /// The state that this request asked for.
    Settled(Desired),
    /// The vm is deleted.
    Gone,
}

/// Meaning of a view for a goal.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::commands) enum WaitOutcome {
    /// The goal is not reached yet.
    Wait,
    /// The goal is reached.
    Done,
    /// The goal can no longer be reached.
    Failed(String),
}

/// Returns a key that orders the desired states of a vm by time. Each run begins with power on and may end with power
/// off. Deletion comes last.
fn order(desired: &Desired) -> (bool, u64, bool) {
    (desired.deleting, desired.run, desired.power == Power::Off)
}

/// Compares a view with the goal.
pub(in crate::commands) fn evaluate(goal: Goal, view: &VmView) -> WaitOutcome {
    let Goal::Settled(asked) = goal else {
        return WaitOutcome::Wait;
    };
    let desired = &view.desired;
    if order(desired) < order(&asked) {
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

/// Reason why waiting ended.
enum End {
    Reached(Box<VmView>),
    Failed(String),
    /// The request continues, but cannot succeed before a user changes something.
    Blocked(String),
    Gone,
    TimedOut,
    Interrupted,
}

/// Time limit of a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) struct Limit {
    /// Longest time to wait.
    pub(in crate::commands) time: Duration,
    /// Exit code when the time is over.
    pub(in crate::commands) exit: Exit,
}

/// Goal and time limit of a wait.
#[derive(Debug)]
pub(in crate::commands) struct Wait {
    /// Name of the vm.
    pub(in crate::commands) name: VmName,
    /// Id of the vm. It tells the vm from a later one of the same name.
    pub(in crate::commands) id: VmId,
    /// State to wait for.
    pub(in crate::commands) goal: Goal,
    /// Time limit.
    pub(in crate::commands) limit: Limit,
}

impl Wait {
    /// Waits. Returns the vm in its final state, or `None` if the goal was its deletion.
    ///
    /// # Errors
    /// Fails when the goal can no longer be reached, at the time limit, or when the user interrupts.
    pub(in crate::commands) async fn run(&self, client: &Client) -> anyhow::Result<Option<VmView>> {
        let interrupted = crate::support::interrupt::listen()?;
        let line = StatusLine::start();
        line.set(&format!(
            "VM {}: no node has reported its state yet",
            self.name
        ));
        let mut last = None;
        let follow = async {
            tokio::select! {
                end = self.follow(client, &line, &mut last) => end,
                never = line.print_without_terminal() => match never {},
            }
        };
        let end = tokio::select! {
            // On a busy host several branches can be ready at once. The reason is then printed before the time limit.
            biased;
            end = follow => end?,
            () = tokio::time::sleep(self.limit.time) => End::TimedOut,
            () = interrupted => End::Interrupted,
        };
        drop(line);
        let name = &self.name;
        let is_deletion = matches!(self.goal, Goal::Gone);
        match end {
            End::Reached(view) => {
                if let Some(warning) = text::fallback_warning(&view) {
                    crate::support::output::note(&warning);
                }
                Ok(Some(*view))
            }
            End::Gone if is_deletion => Ok(None),
            End::Gone => Err(Failure::new(
                Exit::WaitFailed,
                format!("VM {name} was deleted meanwhile"),
            )
            .into()),
            End::Failed(reason) => {
                let failure = Failure::new(Exit::WaitFailed, format!("VM {name}: {reason}"));
                let next_step = format!(
                    "`blixard vm logs {name}` shows the guest's output, `blixard vm show {name}` its state"
                );
                Err(failure.next_step(next_step).into())
            }
            End::Blocked(reason) => {
                let failure = Failure::new(
                    Exit::WaitFailed,
                    format!("VM {name} does not run: {reason}"),
                );
                let next_step = format!(
                    "the vm waits: see `blixard vm explain {name}`, and change it with `blixard vm set`, or delete it"
                );
                Err(failure.next_step(next_step).into())
            }
            End::TimedOut => {
                let state = last.map_or_else(
                    || "no node has reported its state".to_owned(),
                    |view| text::progress(&view, None),
                );
                let limit = humantime::format_duration(self.limit.time);
                let missed = match self.goal {
                    Goal::Gone => "is not deleted",
                    Goal::Settled(Desired {
                        power: Power::On, ..
                    }) => "does not run",
                    Goal::Settled(_) => "is not stopped",
                };
                let failure = Failure::new(
                    self.limit.exit,
                    format!("VM {name} {missed} after {limit}: {state}"),
                );
                let next_step = format!(
                    "the request continues: see `blixard vm show {name}` and `blixard vm explain {name}`"
                );
                Err(failure.next_step(next_step).into())
            }
            End::Interrupted => {
                let failure =
                    Failure::new(Exit::Interrupted, format!("stopped waiting for VM {name}"));
                Err(failure
                    .next_step(format!(
                        "the request continues: see `blixard vm show {name}`"
                    ))
                    .into())
            }
        }
    }

    /// Returns the reason why a vm cannot start, if time alone does not end it.
    async fn lasting_obstacle(&self, client: &Client, view: &VmView) -> Option<String> {
        let Goal::Settled(Desired {
            power: Power::On,
            run,
            ..
        }) = self.goal
        else {
            return None;
        };
        let reason = view.reason.clone()?;
        let is_lasting = match view.options.reason_code? {
            ErrorCode::PortTaken => view.observed_run >= run,
            ErrorCode::DoesNotFit => {
                let verdicts = client.explain_vm(&self.name).await.ok()?.verdicts;
                verdicts.iter().all(|verdict| verdict.is_lasting)
            }
            _ => false,
        };
        is_lasting.then_some(reason)
    }

    /// Follows the vm. Opens a new stream when one breaks off.
    async fn follow(
        &self,
        client: &Client,
        line: &StatusLine,
        last: &mut Option<VmView>,
    ) -> anyhow::Result<End> {
        let begun = Instant::now();
        let mut rate = Rate::default();
        loop {
            match client.watch_vm(&self.name).await {
                Ok(views) => {
                    pin_mut!(views);
                    while let Some(Ok(view)) = views.next().await {
                        if view.id != self.id {
                            return Ok(End::Gone);
                        }
                        let speed = transfer_rate(&mut rate, &view);
                        line.set(&format!(
                            "VM {}: {}",
                            self.name,
                            text::progress(&view, speed)
                        ));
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
                    let may_be_new = matches!(self.goal, Goal::Settled(_)) && last.is_none();
                    if !may_be_new || begun.elapsed() > UNKNOWN_MAX {
                        return Ok(End::Gone);
                    }
                }
                Err(error) if error.is_passing() => {
                    line.set(&format!("VM {}: {error}; retrying", self.name))
                }
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

fn transfer_rate(rate: &mut Rate, view: &VmView) -> Option<u64> {
    let transfer = view.live.as_ref()?.transfer.as_ref()?;
    rate.update(Instant::now(), transfer.bytes_done)
}

#[cfg(test)]
mod tests {
    use super::super::text::tests::view;
    use super::*;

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
            unknown_since: Some(blixard_core::UnixMs(1)),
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
