//! Facts that the state keeps about the guest of a VM: its size until a restart, and reports from inside it.

use super::options::GuestReport;
use super::record::{Phase, Power};
use crate::limits::{self, GUEST_ADDRESSES_MAX};
use crate::{Answer, DiskId, NodeId, Outcome, Rejection, State, VmId};

impl State {
    /// Frees the reservation of a vm's old size once no guest has that size.
    pub(crate) fn finish_resize(&mut self, id: VmId) {
        let Some((vm, resize)) = self
            .vms
            .get(&id)
            .and_then(|vm| Some((vm, self.pending_resize(vm)?)))
        else {
            return;
        };
        let has_ended =
            vm.placement.is_none() || vm.desired.power == Power::Off && vm.is_run_over();
        let has_new_guest = vm
            .observed
            .as_ref()
            .is_some_and(|seen| seen.run > resize.last_run && seen.phase == Phase::Running);
        if has_ended || has_new_guest {
            self.end_resize(id);
        }
    }

    /// Removes what the state has about a vm apart from the vm itself.
    pub(crate) fn forget_details(&mut self, id: VmId) {
        self.forget_definition(id);
        self.guests.remove(&id);
        self.halts.remove(&id);
        self.runs.reports.remove(&id);
        self.runs.nested_by_default.remove(&id);
        self.forget_disk_of(id);
        self.logins.unfinished.remove(&id);
        self.points.vms.remove(&id);
        self.points.attachments.remove(&id);
        self.moves.ended.remove(&id);
        self.operations.ended_of_vms.remove(&id);
        for drain in self
            .moves
            .cordons
            .values_mut()
            .filter_map(|cordon| cordon.drain.as_mut())
        {
            drain.failures.remove(&id);
        }
        self.availability.protections.remove(&id);
        self.storage.salvages.retain(|_, salvage| salvage.vm != id);
        self.storage.lost_snapshots.remove(&id);
        self.drop_replicas_of(DiskId::of_vm(id));
        self.finish_deletions();
        for volume in self.storage.by_vm.get(&id).cloned().unwrap_or_default() {
            self.release(volume);
        }
    }

    pub(crate) fn report_guest(
        &mut self,
        id: VmId,
        node: NodeId,
        run: u64,
        report: &GuestReport,
    ) -> Outcome {
        limits::at_most("addresses", report.addresses.len(), GUEST_ADDRESSES_MAX)?;
        if let Some(error) = report
            .cloud_init
            .as_ref()
            .and_then(|progress| progress.error.as_ref())
        {
            limits::reason(error)?;
        }
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        let is_running = vm
            .observed
            .as_ref()
            .is_some_and(|seen| seen.run == run && seen.phase == Phase::Running);
        if !is_running || vm.placement.is_none_or(|placement| placement.node != node) {
            return Err(Rejection::StaleEpoch { epoch: vm.epoch });
        }
        self.guests.insert(id, report.clone());
        Ok(Answer::Done)
    }
}
