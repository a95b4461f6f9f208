//! Rotation of the secret for logins to guests.

use super::record::{LoginGeneration, LoginSecret};
use super::refusal::LoginRefusal;
use crate::vm::Vm;
use crate::{Answer, Outcome, Rejection, State, VmId};

impl State {
    /// Returns generation 0, which is valid until the first rotation. It reuses `documents_secret`, as release 0.2.0
    /// does.
    pub fn first_login(&self) -> Option<LoginGeneration> {
        self.documents_secret
            .map(|secret| LoginGeneration::new(0, LoginSecret(secret.0)))
    }

    /// Returns the secret that new guests get.
    pub fn current_login(&self) -> Option<LoginGeneration> {
        self.logins.current.or_else(|| self.first_login())
    }

    /// Returns the newest secret that a VM's guest trusts.
    pub fn trusted_login(&self, vm: VmId) -> Option<LoginGeneration> {
        self.logins
            .unfinished
            .get(&vm)
            .copied()
            .or_else(|| self.current_login())
    }

    /// Returns the VMs with logins whose guests may still trust an earlier secret.
    pub fn vms_with_earlier_login(&self) -> impl Iterator<Item = &Vm> {
        let vms = self
            .logins
            .unfinished
            .keys()
            .filter_map(|id| self.vms.get(id));
        vms.filter(|vm| !vm.desired.deleting && self.definition(vm).first_boot.login)
    }
}

pub(crate) fn rotate_logins(state: &mut State, secret: LoginSecret) -> Outcome {
    let earlier = state.current_login();
    if let Some(earlier) = earlier {
        // This includes VMs without logins, because a user may have turned them off after the first boot.
        for vm in state.vms.values().filter(|vm| vm.has_been_started()) {
            state.logins.unfinished.entry(vm.id).or_insert(earlier);
        }
    }

    let number = earlier
        .map_or(0, |earlier| earlier.number)
        .saturating_add(1);
    state.logins.current = Some(LoginGeneration::new(number, secret));
    Ok(Answer::Done)
}

/// Records that a guest trusts the current secret. With `is_exclusive`, the guest no longer trusts an earlier secret,
/// so its rotation is finished.
pub(crate) fn report_login(
    state: &mut State,
    id: VmId,
    generation: u64,
    is_exclusive: bool,
) -> Outcome {
    state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let current = state
        .current_login()
        .filter(|current| current.number == generation);
    let current = current.ok_or(LoginRefusal::Outdated)?;
    let Some(trusted) = state.logins.unfinished.get_mut(&id) else {
        return Ok(Answer::Done);
    };

    if is_exclusive {
        state.logins.unfinished.remove(&id);
    } else {
        *trusted = current;
    }
    Ok(Answer::Done)
}
