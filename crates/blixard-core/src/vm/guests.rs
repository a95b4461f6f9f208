//! Facts that the state keeps about the guest of a VM: its size until a restart, and reports from inside it.

use super::definition_store::end_resize;
use super::options::{GuestReport, GuestSize};
use super::record::{Phase, Power, Vm};
use crate::limits::{self, GUEST_ADDRESSES_MAX};
use crate::{Answer, NodeId, Outcome, Rejection, State, VmId};

impl State {
    /// Frees the reservation of a VM's old size once no guest has that size.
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
            end_resize(self, id);
        }
    }

    /// Returns the size with which a VM's guest starts in a run.
    pub fn size_in_run(&self, vm: &Vm, run: u64) -> GuestSize {
        match self.pending_resize(vm) {
            Some(resize) if run <= resize.last_run => resize.from,
            Some(resize) => resize.to,
            None => vm.reserved_size(),
        }
    }

    /// Returns the size that the user has last asked for.
    pub fn wanted_size(&self, vm: &Vm) -> GuestSize {
        self.size_in_run(vm, u64::MAX)
    }
}

pub(crate) fn report_guest(
    state: &mut State,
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
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let is_running = vm
        .observed
        .as_ref()
        .is_some_and(|seen| seen.run == run && seen.phase == Phase::Running);
    if !is_running || vm.placement.is_none_or(|placement| placement.node != node) {
        return Err(Rejection::StaleEpoch { epoch: vm.epoch });
    }
    state.guests.insert(id, report.clone());
    Ok(Answer::Done)
}
