//! Keys that sign logins to guests. Each VM has its own, which follows from a login secret and the VM's id.

use blixard_api::ssh;
use blixard_core::{LoginGeneration, State, Vm, VmId};

/// Returns the secret that signs logins to a VM's guest, unless its user has turned them off.
pub(crate) fn trusted(state: &State, vm: &Vm) -> Option<LoginGeneration> {
    state.trusted_login(vm.id).filter(|_| state.definition(vm).first_boot.login)
}

/// Returns the private key of a VM's authority.
pub(crate) fn key(login: LoginGeneration, vm: VmId) -> ssh::Key {
    ssh::Key::of_authority(&[&login.secret.0[..], &vm.0].concat())
}

/// Returns the public key as it stands in the guest's `authorized_keys`.
pub(crate) fn line(login: LoginGeneration, vm: VmId) -> String {
    let key = key(login, vm).public_key();
    match login.number {
        0 => key.to_string(),
        number => format!("{key} {}{number}", ssh::AUTHORITY_COMMENT),
    }
}
