//! Carries out a plan, and stops at the first failure. VMs are deleted after all others are created or changed, so that
//! a failure of those steps loses no VM. Attachments are written last, and can still fail.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_api::{
    ClientError, DefinedView, DefinitionView, DeleteDefinition, Effect, FaultKind, PutDefinition,
    VmBatch, VmStep, VmView,
};
use blixard_core::{Power, VmId, VmName};

use super::frontend::Frontend;
use super::plan::{Action, Plan, Step, Steps};
use super::update::Updater;
use super::{attachments, images, networks, references, services, startup, volumes};
use crate::cluster::{ClusterClient, Progress};
use crate::error::{Error, Failure, FailureKind};
use crate::wait::{Goal, Readiness, TimeLimit, VmWait};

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
    references::pull(cluster, home, &steps.pulls, frontend).await?;
    volumes::write(cluster, &steps.volumes, false).await?;

    steps.check_unchecked(cluster).await
}

/// Writes the VMs, and then what is attached to them. Returns the waits that are left. Unless `awaits_guests`, the
/// attachments are written before new VMs run.
pub async fn write_vms_and_attachments(
    plan: &mut Plan,
    limit: TimeLimit,
    awaits_guests: bool,
    frontend: &impl Frontend,
) -> anyhow::Result<Vec<VmWait>> {
    let writer = Writer {
        cluster: &plan.cluster,
        frontend,
        limit,
        awaits_guests,
        restarted: BTreeSet::new(),
    };
    let waits = writer.write_vms(&mut plan.steps).await?;
    if plan.steps.attachments.is_empty() {
        return Ok(waits);
    }
    if awaits_guests {
        wait_for_all(plan, waits, limit, frontend).await?;
    }
    attachments::write(&plan.cluster, &mut plan.steps.attachments).await?;
    Ok(Vec::new())
}

/// Carries out the steps for VMs.
struct Writer<'a, F> {
    cluster: &'a ClusterClient,
    frontend: &'a F,
    limit: TimeLimit,
    /// False if only the waits happen that a later step needs.
    awaits_guests: bool,
    /// Names of the VMs that this apply has restarted or updated, without their project.
    restarted: BTreeSet<VmName>,
}

impl<F: Frontend> Writer<'_, F> {
    /// Carries out the steps, and marks each as done. Returns the waits for the new, restarted and deleted VMs.
    async fn write_vms(mut self, plan: &mut Steps) -> anyhow::Result<Vec<VmWait>> {
        let mut waits = Vec::new();
        for steps in plan.vms.chunk_by_mut(may_share_batch) {
            waits.extend(send_together(self.cluster, steps, self.limit).await);
            // Send the steps that the batch has not done, one by one. Unlike the batch, these requests are retried
            // after the loss of a leader, and tell a lost answer from a conflict.
            for step in steps.iter_mut().filter(|step| !step.done) {
                let wait = self.carry_out(step).await;
                waits.extend(wait.with_context(|| match step.done {
                    true => format!("VM {}", step.name),
                    false => format!("VM {}; the same command continues from there", step.name),
                })?);
                step.done = true;
            }
        }
        Ok(waits)
    }

    async fn carry_out(&mut self, step: &mut Step) -> anyhow::Result<Option<VmWait>> {
        let Self {
            cluster,
            frontend,
            limit,
            ..
        } = *self;
        let follows_restart = step
            .dependencies
            .iter()
            .any(|dependency| dependency.passes_restart && self.restarted.contains(&dependency.vm));
        if step.action == Action::None && !follows_restart {
            return Ok(None);
        }

        if let Some(old) = &step.old {
            delete(cluster, old).await?;
            let gone = step.wait(old.id, Goal::Gone, limit);
            if step.request.is_none() {
                return Ok(Some(gone));
            }
            frontend.wait_for_vm(cluster, &gone).await?;
        }
        let Some((request, _)) = step.request.clone() else {
            return Ok(None);
        };

        // A service that is about to start needs its dependencies first.
        let mut to_restart = None;
        let needs_restart =
            follows_restart || step.update.is_some() || services::needs_restart(&step.differences);
        if step.is_service && !request.only_new && needs_restart {
            let vm = cluster
                .patiently(async |client| client.vm(&step.name).await)
                .await?;
            if vm.desired.power == Power::On {
                to_restart = Some(vm);
            }
        }
        if to_restart.is_some() || request.only_new && request.start {
            startup::await_dependencies(cluster, &step.name, &step.dependencies, limit, frontend)
                .await?;
        }

        if step.update.is_some() {
            return self.update(step, &request).await.map(|()| None);
        }
        let defined = put(cluster, &request).await?;
        let wait = step.record(defined, limit);
        let Some(vm) = to_restart else {
            return Ok(wait);
        };

        // A second apply would find no difference, so a failure from here on does not ask for one.
        step.done = true;
        if follows_restart {
            step.warnings
                .push("it restarts with a dependency".to_owned());
        }
        self.restarted.insert(step.name.base());
        startup::restart(cluster, &vm, limit).await.map(Some)
    }

    async fn update(&mut self, step: &mut Step, request: &PutDefinition) -> anyhow::Result<()> {
        let name = step.name.clone();
        let updater = Updater {
            cluster: self.cluster,
            frontend: self.frontend,
            name: &name,
            limit: self.limit,
        };
        let (defined, was_on) = updater.replace(request, &mut step.snapshot).await?;
        step.set_differences(defined.differences);
        step.done = true;
        if !was_on {
            return Ok(());
        }

        self.restarted.insert(name.base());
        let readiness = match (self.awaits_guests, request.definition.first_boot.login) {
            (false, _) => None,
            (true, true) => Some(Readiness::Working),
            // Such a guest may have no agent that reports its health.
            (true, false) => Some(Readiness::Started),
        };
        updater.start(readiness, step.snapshot.as_ref()).await
    }
}

fn may_share_batch(step: &Step, next: &Step) -> bool {
    step.is_one_request() && next.is_one_request()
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
    /// Returns false if the step has to wait: for the deletion of an old VM, for a snapshot, or for a dependency.
    fn is_one_request(&self) -> bool {
        let is_replacement = self.old.is_some() && self.request.is_some();
        !is_replacement && self.update.is_none() && !self.is_service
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
            self.set_differences(defined.differences);
        }
        let (request, _) = self.request.as_ref()?;
        if !request.only_new || !request.start {
            return None;
        }
        let VmView { id, desired, .. } = defined.vm?;
        // The workload of a container may succeed before any view has shown it running.
        let goal = match self.declared_volumes.is_some() {
            true => Goal::Ready(desired, Readiness::Started),
            false => Goal::Settled(desired),
        };
        Some(self.wait(id, goal, limit))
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
