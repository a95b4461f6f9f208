//! Proposes the jobs that clients request for VMs.

use std::collections::BTreeMap;

use blixard_api::{Fault, JobView};
use blixard_core::{
    Answer, Change, ConfigFile, DefineVm, DiskId, FeatureLevel, Job, JobKind, OperationChange,
    OperationId, PointId, PointVolume, PoolName, RestoreSource, State, Takeover, Vm, VmDefinition,
    VmId, VmName, VolumeName,
};

use crate::api::faults::{SnapshotFault, VmFault};
use crate::api::messages::request::{Freshness, RequestContext, new_id};
use crate::api::state::Server;

/// New VM whose disk comes from a point.
pub(crate) struct VmFromPoint {
    /// Without an id, the VM gets a new one.
    pub(crate) id: Option<VmId>,
    pub(crate) definition: VmDefinition,
    pub(crate) files: Vec<ConfigFile>,
    pub(crate) source: RestoreSource,
    pub(crate) volumes: Vec<PointVolume>,
    /// Pools of the volumes by their serial numbers. Any other volume is in the pool of the VM.
    pub(crate) volume_pools: BTreeMap<VolumeName, PoolName>,
    /// VM that is stopped, so that the new one runs in its place.
    pub(crate) takes_over: Option<VmId>,
}

impl Server {
    /// Queues the job that `choose` returns for the VM with this name.
    pub(crate) async fn add_job_by_name(
        &self,
        context: RequestContext,
        name: &VmName,
        choose: impl FnOnce(&State, &Vm) -> Result<JobKind, Fault>,
    ) -> Result<JobView, Fault> {
        self.read_barrier(Freshness::default()).await?;
        let found = self
            .inner
            .raft
            .read(|state| state.vm_named(name).map(|vm| (vm.id, choose(state, vm))));
        let (id, kind) = found.ok_or_else(|| VmFault::VmNotFound(name.clone()))?;
        // A retry is answered before an error in `kind` is returned. If the first try has deleted a snapshot, `choose`
        // no longer finds that snapshot.
        if let Some(answer) = self.earlier_answer(context) {
            answer?;
            return self.job_view(PointId(new_id(context)?), id);
        }
        self.add_job(context, id, kind?).await
    }

    pub(crate) async fn add_job(
        &self,
        context: RequestContext,
        id: VmId,
        kind: JobKind,
    ) -> Result<JobView, Fault> {
        let job = PointId(new_id(context)?);
        self.change(
            context,
            Change::AddJob {
                id,
                job: Job::new(job, kind),
            },
        )
        .await?;
        self.job_view(job, id)
    }

    /// Begins to replace the disks of a VM.
    pub(crate) async fn restore(
        &self,
        context: RequestContext,
        id: OperationId,
        vm: VmId,
        source: RestoreSource,
        restart: bool,
    ) -> Result<JobView, Fault> {
        if self.earlier_answer(context).is_none() {
            self.check_can_restore(vm).await?;
        }
        let has_records = self.inner.raft.read(|state| state.level) >= FeatureLevel::FOURTH;
        let change = if has_records || restart {
            Change::Operation(id, OperationChange::Restore(vm, source, restart))
        } else {
            let job = Job::new(id.into(), JobKind::Restore(source));
            Change::AddJob { id: vm, job }
        };
        self.change(context, change).await?;
        self.job_view(id.into(), vm)
    }

    /// Checks that the node of a VM answers. Otherwise, a restore would replace its disk whenever the host returns.
    async fn check_can_restore(&self, id: VmId) -> Result<(), Fault> {
        let found = self.inner.raft.read(|state| {
            let vm = state.vms.get(&id)?;
            Some((vm.name.clone(), vm.placement?.node))
        });
        match found {
            Some((name, node)) if !self.answers_for(node, DiskId::of_vm(id)).await => {
                Err(SnapshotFault::OwnNodeIsSilent { node, vm: name }.into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the job of the first try, if this request has already created a VM.
    pub(crate) fn earlier_new_vm(&self, context: RequestContext) -> Result<Option<JobView>, Fault> {
        let Some(Ok(Answer::Vm { id, .. })) = self.earlier_answer(context) else {
            return Ok(None);
        };
        self.job_view(PointId(new_id(context)?), id).map(Some)
    }

    pub(crate) async fn create_vm_from(
        &self,
        context: RequestContext,
        operation: OperationId,
        vm: VmFromPoint,
    ) -> Result<JobView, Fault> {
        let VmFromPoint {
            id,
            mut definition,
            files,
            source,
            mut volumes,
            mut volume_pools,
            takes_over,
        } = vm;
        if self
            .inner
            .raft
            .read(|state| state.level >= FeatureLevel::FIFTH)
        {
            for volume in &mut volumes {
                volume.pool = volume_pools.remove(&volume.serial);
            }
        }
        definition.volumes.clear();
        // The files keep the values that the original has, so none is read from a document.
        let known = definition.first_boot.clone();
        let mut command: DefineVm = self
            .define_command(context, None, definition, &known)
            .await?;
        command.id = id.unwrap_or(command.id);
        command.files = files;
        // A `Rejection` is ignored here: the state machine repeats it, and records it in the audit trail.
        let _ = self.check_definition(&command)?;

        let job = operation.into();
        if let Some(original) = takes_over {
            let id = command.id;
            let takeover = Takeover::new(original, command, source, volumes);
            let change = OperationChange::TakeOver(Box::new(takeover));
            self.change(context, Change::Operation(operation, change))
                .await?;
            return self.job_view(job, id);
        }
        let change = Change::DefineVmFrom {
            vm: Box::new(command),
            job,
            source,
            volumes,
        };
        match self.change(context, change).await? {
            Answer::Vm { id, .. } => self.job_view(job, id),
            _ => Err(Fault::wrong_answer()),
        }
    }

    pub(crate) fn job_view(&self, job: PointId, id: VmId) -> Result<JobView, Fault> {
        self.inner.raft.read(|state| {
            let vm = state.vms.get(&id).ok_or(VmFault::Deleted)?;
            Ok(JobView::new(job, vm.name.clone(), id))
        })
    }
}
