//! Carries out a plan. It stops at the first failure. Of the steps for VMs, deletions come last, so that a failure
//! among them loses nothing. Attachments follow, and can still fail.

use anyhow::Context;
use blixard_api::{
    Client, ClientError, DefinedView, DefinitionView, DeleteDefinition, Effect, FaultKind,
    PutDefinition, VmBatch, VmStep, VmView,
};
use blixard_core::VmId;

use super::super::vm::Waiting;
use super::super::vm::retry::patiently;
use super::super::vm::wait::{Goal, Wait};
use super::attachments;
use super::plan::{Action, Plan, Step};
use crate::support::output;

/// Writes the VMs, and then what is attached to them. Returns the waits that are left.
pub(super) async fn vms_and_attachments(
    client: &Client,
    plan: &mut Plan,
    waiting: Waiting,
) -> anyhow::Result<Vec<Wait>> {
    let waits = vms(client, plan, waiting).await?;
    if plan.attachments.is_empty() {
        return Ok(waits);
    }
    wait(client, waits, waiting).await?;
    attachments::write(client, &mut plan.attachments).await?;
    Ok(Vec::new())
}

/// Carries out the steps, and marks each as done. Returns the waits for the new and the deleted VMs.
async fn vms(client: &Client, plan: &mut Plan, waiting: Waiting) -> anyhow::Result<Vec<Wait>> {
    let mut waits = Vec::new();
    let may_share = |one: &Step, next: &Step| !one.is_replacement() && !next.is_replacement();
    for steps in plan.vms.chunk_by_mut(may_share) {
        waits.extend(send_together(client, steps, waiting).await);
        // These requests survive the loss of a leader, and tell a lost answer from a conflict.
        for step in steps.iter_mut().filter(|step| !step.done) {
            if step.action != Action::None {
                let wait = carry_out(client, step, waiting).await;
                waits.extend(wait.with_context(|| {
                    format!("VM {}; the same command continues from there", step.name)
                })?);
            }
            step.done = true;
        }
    }
    Ok(waits)
}

/// Sends several steps as a batch, and marks those before its first failure as done. Returns their waits.
async fn send_together(client: &Client, steps: &mut [Step], waiting: Waiting) -> Vec<Wait> {
    let mut steps = Vec::from_iter(steps.iter_mut().filter(|it| it.action != Action::None));
    let mut batch = VmBatch::new(steps.iter().map_while(|it| it.in_batch()).collect());
    batch.stop_at_failure = true;
    if batch.steps.len() < 2 {
        return Vec::new();
    }

    let results = client.change_vms(&batch).await;
    let mut waits = Vec::new();
    for (step, view) in steps
        .iter_mut()
        .zip(results.into_iter().map_while(Result::ok))
    {
        waits.extend(match (view.defined, &step.old) {
            (Some(defined), _) => step.record(defined, waiting),
            (None, old) => old
                .as_ref()
                .map(|old| step.wait(old.id, Goal::Gone, waiting)),
        });
        step.done = true;
    }
    waits
}

impl Step {
    /// Returns true if an old VM has to be gone before the new one is created.
    fn is_replacement(&self) -> bool {
        self.old.is_some() && self.request.is_some()
    }

    fn in_batch(&self) -> Option<VmStep> {
        match (&self.old, &self.request) {
            (None, Some((request, _))) => Some(VmStep::Put(Box::new(request.clone()))),
            (Some(old), None) => Some(VmStep::delete_expecting(old)),
            _ => None,
        }
    }

    fn wait(&self, id: VmId, goal: Goal, waiting: Waiting) -> Wait {
        Wait {
            name: self.name.clone(),
            id,
            goal,
            limit: waiting.needed_limit(),
        }
    }

    /// Records the result of the step's request. Returns the wait for a VM that it has started.
    fn record(&mut self, defined: DefinedView, waiting: Waiting) -> Option<Wait> {
        if defined.effect == Effect::Changed {
            self.differences = defined.differences;
        }
        let (request, _) = self.request.as_ref()?;
        let VmView { id, desired, .. } =
            defined.vm.filter(|_| request.only_new && request.start)?;
        Some(self.wait(id, Goal::Settled(desired), waiting))
    }
}

/// Waits until the new VMs run and the deleted ones are gone. Returns the last failure, and prints the others.
pub(super) async fn wait(
    client: &Client,
    waits: Vec<Wait>,
    waiting: Waiting,
) -> anyhow::Result<()> {
    let Some(limit) = waiting.limit() else {
        return Ok(());
    };
    let started = std::time::Instant::now();
    let mut last = None::<anyhow::Error>;
    for mut wait in waits {
        // The VMs start at the same time, so the limit is for all of them. Each gets time for one look.
        wait.limit.time = std::time::Duration::from_secs(
            limit.time.saturating_sub(started.elapsed()).as_secs() + 1,
        );
        let Err(error) = wait.run(client).await else {
            continue;
        };
        if crate::failure::exit_of(&error) == crate::failure::Exit::Interrupted {
            return Err(error);
        }
        last.replace(error)
            .iter()
            .for_each(|earlier| output::report(earlier, None));
    }
    last.map_or(Ok(()), Err)
}

async fn carry_out(
    client: &Client,
    step: &mut Step,
    waiting: Waiting,
) -> anyhow::Result<Option<Wait>> {
    if let Some(old) = &step.old {
        delete(client, old).await?;
        let gone = step.wait(old.id, Goal::Gone, waiting);
        if step.request.is_none() {
            return Ok(Some(gone));
        }
        gone.run(client).await?;
    }

    let Some((request, _)) = &step.request else {
        return Ok(None);
    };
    let defined = put(client, request).await?;
    Ok(step.record(defined, waiting))
}

async fn delete(client: &Client, old: &DefinitionView) -> Result<(), ClientError> {
    if old.deleting {
        return Ok(());
    }
    let conditions = DeleteDefinition::expecting(old);
    match patiently(client, async |client| {
        client
            .delete_definition(&old.definition.name, conditions)
            .await
    })
    .await
    {
        // An earlier try has taken effect.
        Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound => Ok(()),
        deleted => deleted,
    }
}

/// Sends a definition, also as a dry run. A conflict with a VM that has this definition counts as no change.
pub(super) async fn put(
    client: &Client,
    request: &PutDefinition,
) -> Result<DefinedView, ClientError> {
    let name = &request.definition.name;
    let conflict = match patiently(client, async |client| {
        client.put_definition(name, request).await
    })
    .await
    {
        Err(ClientError::Fault(fault)) if fault.kind == FaultKind::Conflict => fault,
        written => return written,
    };

    // A try whose answer was lost, or the last request of a killed command, may have taken effect meanwhile.
    let mut comparison = request.clone();
    comparison.only_new = false;
    comparison.revision = None;
    comparison.dry_run = true;
    match patiently(client, async |client| {
        client.put_definition(name, &comparison).await
    })
    .await
    {
        Ok(mut defined) if defined.effect == Effect::Unchanged => {
            defined.vm = Some(patiently(client, async |client| client.vm(name).await).await?);
            Ok(defined)
        }
        _ => Err(conflict.into()),
    }
}
