//! Keys that sign logins to guests. Each VM has its own, which follows from a login secret and the VM's id.

use blixard_api::ssh;
use blixard_core::{LoginGeneration, PointLogin, State, Vm, VmId};

/// Returns the secret that signs logins to a VM's guest, unless its user has turned them off.
pub fn trusted(state: &State, vm: &Vm) -> Option<LoginGeneration> {
    if !state.definition(vm).first_boot.login {
        return None;
    }
    state.trusted_login(vm.id)
}

/// Returns the private key of a VM's authority.
pub fn key(login: LoginGeneration, vm: VmId) -> ssh::Key {
    if login.is_key_of_vm
        && let Some(key) = ssh::Key::from_private(&login.secret.0)
    {
        return key;
    }
    ssh::Key::of_authority(&[&login.secret.0[..], &vm.0].concat())
}

/// Returns the authority of a VM's guest in the form that a point stores.
pub fn for_point(state: &State, vm: &Vm) -> Option<PointLogin> {
    Some(in_form_of_point(state.login_of_guest(vm.id)?, vm.id))
}

/// Converts an authority to the form that a point stores, which reveals nothing about other VMs.
pub fn in_form_of_point(login: PointLogin, vm: VmId) -> PointLogin {
    let own_key = key(login.trusted, vm).to_private();
    PointLogin::new(login.trusted.with_key_of_vm(own_key), login.is_exclusive)
}

/// Converts the authority that a point stores back. If its key derives from the cluster's current secret, returns that
/// secret. Otherwise returns the stored authority.
pub fn from_point(state: &State, vm: VmId, stored: PointLogin) -> PointLogin {
    let mut trusted = stored.trusted;
    if let Some(current) = state.current_login()
        && key(current, vm).public_key() == key(stored.trusted, vm).public_key()
    {
        trusted = current;
    }
    PointLogin::new(trusted, stored.is_exclusive)
}

/// Returns the public key as it stands in the guest's `authorized_keys`.
pub fn line(login: LoginGeneration, vm: VmId) -> String {
    let key = key(login, vm).public_key();
    match login.number {
        0 => key.to_string(),
        number => format!("{key} {}{number}", ssh::AUTHORITY_COMMENT),
    }
}
