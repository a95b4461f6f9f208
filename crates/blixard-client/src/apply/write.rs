//! Carries out a plan, and stops at the first failure. VMs are deleted after all others are created or changed, so that
//! a failure of those steps loses no VM. Attachments are written last, and can still fail.

use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_api::{
    ClientError, DefinedView, DefinitionView, DeleteDefinition, Effect, FaultKind, PutDefinition,
    VmBatch, VmStep, VmView,
};
use blixard_core::VmId;

use super::frontend::Frontend;
use super::plan::{Action, Plan, Step, Steps};
use super::{attachments, images, networks, volumes};
use crate::cluster::{ClusterClient, Progress};
use crate::error::{Error, Failure, FailureKind};
use crate::wait::{Goal, TimeLimit, VmWait};

/// Writes what the VMs of a plan need, and then checks the VMs that no node could check before.
pub async fn write_prerequisites(plan: &mut Plan, frontend: &impl Frontend) -> anyhow::Result<()> {
    let Plan {
        cluster,
        file,
        home,
        steps,
    } = plan;
    if !steps.precedes_vms() {
        return Ok(());
    }

    // A project names LANs, pools and devices. Policies, images and volumes belong to a project.
    let everywhere = cluster.in_project(None);
    networks::write(&everywhere, &steps.networks, false).await?;
    steps.hosts.write(&everywhere).await?;
    steps.teams.write(cluster).await?;
    for step in &steps.policies {
        step.write(cluster, false).await?;
    }
    images::import(cluster, file, home, &steps.imports, frontend).await?;
    volumes::write(cluster, &steps.volumes, false).await?;

    steps.check_unchecked(cluster, file).await
}

/// Writes the VMs, and then what is attached to them. Returns the waits that are left. Unless `awaits_guests`, the
/// attachments are written before new VMs run.
pub async fn write_vms_and_attachments(
    plan: &mut Plan,
    limit: TimeLimit,
    awaits_guests: bool,
    frontend: &impl Frontend,
) -> anyhow::Result<Vec<VmWait>> {
    let waits = write_vms(&plan.cluster, &mut plan.steps, limit, frontend).await?;
    if plan.steps.attachments.is_empty() {
        return Ok(waits);
    }
    if awaits_guests {
        wait_for_all(plan, waits, limit, frontend).await?;
    }
    attachments::write(&plan.cluster, &mut plan.steps.attachments).await?;
    Ok(Vec::new())
}

/// Carries out the steps, and marks each as done. Returns the waits for the new and the deleted VMs.
async fn write_vms(
    cluster: &ClusterClient,
    plan: &mut Steps,
    limit: TimeLimit,
    frontend: &impl Frontend,
) -> anyhow::Result<Vec<VmWait>> {
    let mut waits = Vec::new();

    for steps in plan.vms.chunk_by_mut(may_share_batch) {
        waits.extend(send_together(cluster, steps, limit).await);
        // Send the steps that the batch has not done, one by one. Unlike the batch, these requests are retried after
        // the loss of a leader, and tell a lost answer from a conflict.
        for step in steps.iter_mut().filter(|step| !step.done) {
            if step.action != Action::None {
                let wait = carry_out(cluster, step, limit, frontend).await;
                waits.extend(wait.with_context(|| {
                    format!("VM {}; the same command continues from there", step.name)
                })?);
            }
            step.done = true;
        }
    }
    Ok(waits)
}

fn may_share_batch(step: &Step, next: &Step) -> bool {
    !step.is_replacement() && !next.is_replacement()
}

/// Sends several steps as a batch, and marks those before its first failure as done. Returns their waits.
async fn send_together(
    cluster: &ClusterClient,
    steps: &mut [Step],
    limit: TimeLimit,
) -> Vec<VmWait> {
    let mut steps = Vec::from_iter(steps.iter_mut().filter(|step| step.action != Action::None));
    let mut batch = VmBatch::new(steps.iter().map_while(|step| step.in_batch()).collect());
    batch.stop_at_failure = true;
    if batch.steps.len() < 2 {
        return Vec::new();
    }

    let results = cluster.client.change_vms(&batch).await;
    let mut waits = Vec::new();
    for (step, view) in steps
        .iter_mut()
        .zip(results.into_iter().map_while(Result::ok))
    {
        waits.extend(match (view.defined, &step.old) {
            (Some(defined), _) => step.record(defined, limit),
            (None, old) => old.as_ref().map(|old| step.wait(old.id, Goal::Gone, limit)),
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

    fn wait(&self, id: VmId, goal: Goal, limit: TimeLimit) -> VmWait {
        VmWait {
            name: self.name.clone(),
            id,
            goal,
            limit,
        }
    }

    /// Records the result of the step's request. Returns the wait for a VM that it has started.
    fn record(&mut self, defined: DefinedView, limit: TimeLimit) -> Option<VmWait> {
        if defined.effect == Effect::Changed {
            self.differences = defined.differences;
        }
        let (request, _) = self.request.as_ref()?;
        if !request.only_new || !request.start {
            return None;
        }
        let VmView { id, desired, .. } = defined.vm?;
        Some(self.wait(id, Goal::Settled(desired), limit))
    }
}

/// Waits until the new VMs run and the deleted VMs are gone. Returns the last failure, and reports the others.
pub async fn wait_for_all(
    plan: &Plan,
    waits: Vec<VmWait>,
    limit: TimeLimit,
    frontend: &impl Frontend,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut last_error = None;
    for mut wait in waits {
        // The VMs start at the same time, so they share the limit. Each wait gets up to a second more, so that it can
        // read the state of its VM even when the limit has passed.
        let time_left = limit.time.saturating_sub(started.elapsed());
        wait.limit.time = Duration::from_secs(time_left.as_secs().saturating_add(1));
        let Err(error) = frontend.wait_for_vm(&plan.cluster, &wait).await else {
            continue;
        };
        if let Some(failure) = error.downcast_ref::<Failure>()
            && failure.kind == FailureKind::Interrupted
        {
            return Err(error);
        }
        if let Some(earlier) = last_error.replace(error) {
            plan.cluster.report(Progress::Failed(&Error::new(earlier)));
        }
    }
    match last_error {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

async fn carry_out(
    cluster: &ClusterClient,
    step: &mut Step,
    limit: TimeLimit,
    frontend: &impl Frontend,
) -> anyhow::Result<Option<VmWait>> {
    if let Some(old) = &step.old {
        delete(cluster, old).await?;
        let gone = step.wait(old.id, Goal::Gone, limit);
        if step.request.is_none() {
            return Ok(Some(gone));
        }
        frontend.wait_for_vm(cluster, &gone).await?;
    }

    let Some((request, _)) = &step.request else {
        return Ok(None);
    };
    let defined = put(cluster, request).await?;
    Ok(step.record(defined, limit))
}

async fn delete(cluster: &ClusterClient, old: &DefinitionView) -> Result<(), ClientError> {
    if old.deleting {
        return Ok(());
    }
    let conditions = DeleteDefinition::expecting(old);
    match cluster
        .patiently(async |client| {
            client
                .delete_definition(&old.definition.name, conditions)
                .await
        })
        .await
    {
        // An earlier attempt has taken effect.
        Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound => Ok(()),
        deleted => deleted,
    }
}

/// Sends a definition, for a dry run or for real. If the node reports a conflict, but the VM already has this
/// definition, the result is "unchanged" instead of an error.
pub(super) async fn put(
    cluster: &ClusterClient,
    request: &PutDefinition,
) -> Result<DefinedView, ClientError> {
    let name = &request.definition.name;
    let conflict = match cluster
        .patiently(async |client| client.put_definition(name, request).await)
        .await
    {
        Err(ClientError::Fault(fault)) if fault.kind == FaultKind::Conflict => fault,
        written => return written,
    };

    // An attempt whose answer was lost, or the last request of a killed command, may have taken effect meanwhile.
    let mut comparison = request.clone();
    comparison.only_new = false;
    comparison.revision = None;
    comparison.dry_run = true;
    match cluster
        .patiently(async |client| client.put_definition(name, &comparison).await)
        .await
    {
        Ok(mut defined) if defined.effect == Effect::Unchanged => {
            defined.vm = Some(
                cluster
                    .patiently(async |client| client.vm(name).await)
                    .await?,
            );
            Ok(defined)
        }
        _ => Err(conflict.into()),
    }
}
