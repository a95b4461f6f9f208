//! The request for many VMs at once. The commands of its steps share log entries.

use std::collections::BTreeSet;

use axum::extract::State;
use blixard_api::{Fault, VmBatch, VmStep, VmStepView};
use blixard_core::{Answer, Change, Command, ConsensusError, Outcome, limits};

use crate::api::faults::DefinitionFault;
use crate::api::handlers::definition::{self, Put, Remarks};
use crate::api::handlers::vm;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, RequestContext};
use crate::api::messages::response::EncodedJson;
use crate::api::services::outage::Source;
use crate::api::services::vm_lookup::look_up;
use crate::api::state::Server;

/// A step after its check.
enum Checked {
    /// The step has its result: it has failed, needs no command, or was carried out by an earlier try of the request.
    Done(Box<Result<VmStepView, Fault>>),
    /// It waits for the answer to its command.
    Awaits(Reply),
}

/// Way in which the answer to a command becomes the result of its step.
enum Reply {
    Defined(Remarks),
    Vm,
    Nothing,
}

impl Reply {
    fn view(self, server: &Server, answer: Result<Answer, Fault>) -> Result<VmStepView, Fault> {
        let mut view = VmStepView::default();
        match self {
            Self::Defined(remarks) => view.defined = Some(remarks.complete(server, answer)?),
            Self::Vm => view.vm = Some(vm::changed(server, answer?)?.0),
            Self::Nothing => drop(answer?),
        }
        Ok(view)
    }
}

/// Commands of a batch, and the outcomes of those that are written.
#[derive(Default)]
struct Writes {
    waiting: Vec<Command>,
    /// True if a waiting command has passed its check, and so will change the state.
    changes_state: bool,
    outcomes: Vec<Outcome>,
}

impl Writes {
    async fn write(&mut self, server: &Server, stop_at_failure: bool) -> Result<(), Fault> {
        let raft = &server.inner.raft;
        let commands = std::mem::take(&mut self.waiting);
        self.changes_state = false;
        let written = if stop_at_failure {
            raft.propose_until_rejection(&commands).await
        } else {
            raft.propose_all(&commands).await
        };
        match written {
            Ok(outcomes) => self.outcomes.extend(outcomes),
            // `NoLeader` would tell the client that nothing was written, but earlier commands of this batch were.
            Err(ConsensusError::NoLeader { reason }) if !self.outcomes.is_empty() => {
                return Err(ConsensusError::Unknown { reason }.into());
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

pub(crate) async fn run(
    State(server): State<Server>,
    access: Access,
    Body(context, mut batch): Body<VmBatch>,
) -> Result<EncodedJson, Fault> {
    for step in &mut batch.steps {
        step.qualify(access.home());
    }
    check_steps(&batch.steps)?;
    server.read_barrier(Freshness::default()).await?;

    let stop_at_failure = batch.stop_at_failure;
    let mut steps = Vec::new();
    let mut writes = Writes::default();
    for (number, step) in (0..).zip(batch.steps) {
        let context = context.of_step(number);
        let mut checked = check(&server, context, &access, step.clone(), &mut writes.waiting).await;
        if may_become_valid(&checked) && writes.changes_state {
            // The step is invalid now, but the waiting commands may make it valid, and the log would then accept it
            // without the checks that need a valid definition. So take its command back, write the earlier commands,
            // and check the step again.
            writes.waiting.pop();
            writes.write(&server, stop_at_failure).await?;
            if stop_at_failure && writes.outcomes.last().is_some_and(Result::is_err) {
                break;
            }
            checked = check(&server, context, &access, step, &mut writes.waiting).await;
        }

        let is_rejected = may_become_valid(&checked);
        let checked = checked.unwrap_or_else(|fault| Checked::Done(Box::new(Err(fault))));
        writes.changes_state |= matches!(checked, Checked::Awaits(_)) && !is_rejected;
        let has_failed = matches!(&checked, Checked::Done(result) if result.is_err());
        steps.push(checked);
        if has_failed && stop_at_failure {
            break;
        }
        // Yield now and then, so that a long batch does not delay the heartbeats that share this thread.
        tokio::task::coop::consume_budget().await;
    }

    writes.write(&server, stop_at_failure).await?;
    server.await_updates(writes.outcomes.iter().flatten()).await;
    let complete =
        move || EncodedJson::of(&results(&server, steps, writes.outcomes, stop_at_failure));
    let encoded = blixard_runtime::tasks::blocking(complete).await;
    Ok(encoded.map_err(anyhow::Error::from)?)
}

fn may_become_valid(checked: &Result<Checked, Fault>) -> bool {
    matches!(checked, Ok(Checked::Awaits(Reply::Defined(remarks))) if remarks.may_become_valid)
}

fn check_steps(steps: &[VmStep]) -> Result<(), Fault> {
    if steps.len() > VmBatch::STEPS_MAX {
        return Err(DefinitionFault::TooManySteps { steps: steps.len() }.into());
    }
    for (index, step) in steps.iter().enumerate() {
        if let VmStep::Stop { timeout_ms, .. } = step
            && *timeout_ms > Some(limits::STOP_TIMEOUT_MS_MAX)
        {
            let field = format!("steps[{index}].stop.timeout_ms");
            let text = format!(
                "`{field}` is above the limit of {}",
                limits::STOP_TIMEOUT_MS_MAX
            );
            return Err(Fault::invalid_field(&field, text));
        }
    }
    // A VM may have only one step, because a step is checked before the earlier steps are applied.
    let mut names = BTreeSet::new();
    for step in steps {
        if !names.insert(step.name()) {
            return Err(DefinitionFault::TwoStepsForOneVm(step.name().clone()).into());
        }
    }
    Ok(())
}

/// Checks a step, and adds its command if it needs one.
async fn check(
    server: &Server,
    context: RequestContext,
    access: &Access,
    step: VmStep,
    commands: &mut Vec<Command>,
) -> Result<Checked, Fault> {
    let name = access.vm(step.name())?;

    let (change, reply) = match step {
        VmStep::Put(request) => {
            match definition::prepare_put(server, context, access, &name, *request).await? {
                Put::Write(change, remarks) => (*change, Reply::Defined(remarks)),
                Put::Answered(defined) => {
                    let mut view = VmStepView::default();
                    view.defined = Some(*defined);
                    return Ok(Checked::Done(Box::new(Ok(view))));
                }
            }
        }
        // A retry is answered before the lookup, because its first try may have deleted the VM.
        VmStep::Start { .. } | VmStep::Stop { .. }
            if let Some(answer) = server.earlier_answer(context) =>
        {
            return Ok(Checked::Done(Box::new(Reply::Vm.view(server, answer))));
        }
        VmStep::Delete { .. } if let Some(answer) = server.earlier_answer(context) => {
            return Ok(Checked::Done(Box::new(Reply::Nothing.view(server, answer))));
        }
        VmStep::Start { .. } => {
            let id = look_up(server, &name, Source::AsRequested)?.id;
            (Change::StartVm(id), Reply::Vm)
        }
        VmStep::Stop { timeout_ms, .. } => {
            let id = look_up(server, &name, Source::AsRequested)?.id;
            let timeout_ms = server
                .inner
                .raft
                .read(|state| state.stop_timeout_ms(id, timeout_ms));
            (Change::StopVm { id, timeout_ms }, Reply::Vm)
        }
        VmStep::Delete { id, revision, .. } => {
            let (_, change) = definition::deletion(server, &name, id, revision)?;
            (change, Reply::Nothing)
        }
        _ => return Err(Fault::bad_request("this node does not know the step")),
    };
    server.inner.raft.read(|state| state.check_level(&change))?;
    commands.push(context.command(change)?);
    Ok(Checked::Awaits(reply))
}

/// Returns the results of the steps that were carried out.
fn results(
    server: &Server,
    steps: Vec<Checked>,
    outcomes: Vec<Outcome>,
    stop_at_failure: bool,
) -> Vec<VmStepView> {
    let mut answers = outcomes
        .into_iter()
        .map(|outcome| outcome.map_err(Fault::from));
    let mut views = Vec::new();
    for step in steps {
        let mut is_last = false;
        let result = match step {
            Checked::Done(result) => *result,
            Checked::Awaits(reply) => {
                let answer = answers.next().unwrap_or_else(|| Err(Fault::wrong_answer()));
                is_last = stop_at_failure && answer.is_err();
                reply.view(server, answer)
            }
        };
        views.push(result.unwrap_or_else(|fault| {
            let mut view = VmStepView::default();
            view.fault = Some(fault);
            view
        }));
        if is_last {
            break;
        }
    }
    views
}
