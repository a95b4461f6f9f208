//! Reports of nodes about their hypervisors, and about the hardware of their guests.

use super::record::{Hypervisor, RunReport};
use crate::{Answer, NodeId, Outcome, Rejection, State, VmId, limits};

/// Machine types and CPU models of a hypervisor, and the length of each of its texts.
const HYPERVISOR_NAMES_MAX: usize = 512;
const HYPERVISOR_TEXT_BYTES_MAX: usize = 128;
/// Most features in which a guest differs from its CPU model. A node changes about twenty.
const RUN_FEATURES_MAX: usize = 64;

fn check_names<'a>(names: impl IntoIterator<Item = &'a String>) -> Result<(), Rejection> {
    for name in names {
        limits::at_most("bytes in a name", name.len(), HYPERVISOR_TEXT_BYTES_MAX)?;
    }
    Ok(())
}

pub(crate) fn report_hypervisor(
    state: &mut State,
    node: NodeId,
    hypervisor: &Hypervisor,
) -> Outcome {
    let Hypervisor {
        accelerator,
        version,
        processor,
        machine_types,
        cpu_models,
        lacks_tpm: _,
        lacks_secure_boot: _,
        abilities,
        architecture: _,
    } = hypervisor;
    limits::at_most(
        "machine types and CPU models",
        machine_types.len() + cpu_models.len(),
        HYPERVISOR_NAMES_MAX,
    )?;
    check_names(machine_types.iter().chain(cpu_models))?;
    check_names([accelerator, version, processor])?;

    if let Some(host) = abilities {
        limits::at_most(
            "firmwares and processor features",
            host.uefi_sizes.len() + host.secure_boot_sizes.len() + host.cpu_features.len(),
            HYPERVISOR_NAMES_MAX,
        )?;
        check_names(host.cpu_features.iter().chain([&host.cpu_vendor]))?;
        for lack in host.lacking.values() {
            limits::reason(&lack.reason)?;
            limits::reason(&lack.advice)?;
        }
    }
    state.moves.hypervisors.insert(node, hypervisor.clone());
    Ok(Answer::Done)
}

pub(crate) fn report_run(state: &mut State, id: VmId, node: NodeId, report: &RunReport) -> Outcome {
    let features = Vec::from_iter(report.cpu_features.union(&report.disabled_features));
    limits::at_most("processor features", features.len(), RUN_FEATURES_MAX)?;
    check_names(features.into_iter().chain(&report.cpu_model))?;
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    if vm.placement.is_none_or(|placement| placement.node != node) {
        return Err(Rejection::StaleEpoch { epoch: vm.epoch });
    }

    if *report == RunReport::default() {
        state.runs.reports.remove(&id);
    } else {
        state.runs.reports.insert(id, report.clone());
    }
    Ok(Answer::Done)
}

/// Removes the result of a health check, which holds only for one start of a guest.
pub(crate) fn forget_health(state: &mut State, id: VmId) {
    let Some(report) = state.runs.reports.get_mut(&id) else {
        return;
    };
    report.health = None;
    if *report == RunReport::default() {
        state.runs.reports.remove(&id);
    }
}
