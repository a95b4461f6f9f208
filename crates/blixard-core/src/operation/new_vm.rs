//! Creates a VM from a snapshot, a backup or another VM.

use std::collections::BTreeSet;

use crate::disk::Disk;
use crate::point::{Job, JobTask, PointVolume, RestoreSource};
use crate::vm::{DefineVm, Vm};
use crate::{Answer, DiskId, NodeId, Outcome, PointId, Rejection, State, UnixMs, VmId, limits};

impl State {
    /// Creates a VM that is off, and whose disk only a restore may make.
    pub(crate) fn define_vm_from(
        &mut self,
        command: &DefineVm,
        job: PointId,
        source: &RestoreSource,
        volumes: &[PointVolume],
        at: UnixMs,
    ) -> Outcome {
        if !command.is_new || command.start || !command.definition.volumes.is_empty() {
            return limits::invalid(
                "a VM that is created from a point must be new, off and without volumes".to_owned(),
            );
        }
        self.check_import_goes_on(job.into(), at)?;
        let mut command = command.clone();
        command.definition.volumes = self.add_volumes_for(&command.definition, job, volumes, at)?;
        self.add_vm_from(&command, job, source, at)
            .inspect_err(|_| self.remove_new_volumes(&command.definition.volumes))
    }

    fn add_vm_from(
        &mut self,
        command: &DefineVm,
        job: PointId,
        source: &RestoreSource,
        at: UnixMs,
    ) -> Outcome {
        let plan = self.plan_definition(command)?;
        let node = match source {
            RestoreSource::Backup(target, _) => {
                self.check_target_in(plan.vm().name.project(), target)?;
                self.target(target).map(|_| None)?
            }
            RestoreSource::Vm(of) => Some(self.node_of_original(*of, None, plan.vm())?),
            RestoreSource::Snapshot(of, point) => {
                Some(self.node_of_original(*of, Some(*point), plan.vm())?)
            }
            RestoreSource::Empty | RestoreSource::CopyOn(_) | RestoreSource::Update => {
                return limits::invalid("only an existing VM has this source".to_owned());
            }
        };

        let id = command.id;
        let network = self.network.clone();
        self.define_vm(command, at)?;
        if let Some(Err(rejection)) = node.map(|node| self.place_vm(id, node, 1)) {
            self.vms.remove(&id);
            self.forget_details(id);
            self.network = network;
            return Err(rejection);
        }
        self.disks
            .insert(DiskId::of_vm(id), Disk::new(id, BTreeSet::new(), true));
        self.points
            .vms
            .entry(id)
            .or_default()
            .jobs
            .push(Job::new(job, JobTask::Restore(source.clone())));
        self.hold_for_restore(id);
        Ok(Answer::Vm { id, run: 1 })
    }

    /// Checks that a VM or its snapshot can be cloned. Returns the node on which that happens.
    fn node_of_original(
        &self,
        id: VmId,
        snapshot: Option<PointId>,
        clone: &Vm,
    ) -> Result<NodeId, Rejection> {
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        vm.name.check_same_project(&clone.name)?;
        self.check_has_disk(vm).and(self.check_not_moving(id))?;
        match snapshot {
            Some(point) => self.snapshot(vm, point).map(drop)?,
            None => self.check_not_restoring(id)?,
        }
        if vm.image() != clone.image() {
            return limits::invalid(format!("a clone needs the image of VM {}", vm.name));
        }
        vm.placement
            .map(|placement| placement.node)
            .ok_or(Rejection::UnknownVm)
    }
}
