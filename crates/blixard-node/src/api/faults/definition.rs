//! Faults of requests about the definitions of VMs, and batches of changes to VMs.

use blixard_api::first_boot::FirstBootError;
use blixard_api::{Fault, FaultKind, VmBatch};
use blixard_core::{NodeId, VmId, VmName, VolumeName, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DefinitionFault {
    OtherVm {
        name: VmName,
        id: VmId,
    },
    OnlyNewWithConditions,
    NamesDiffer {
        in_path: VmName,
        in_definition: VmName,
    },
    MountWithoutVolume {
        volume: VolumeName,
        path: String,
    },
    DocumentsInProject,
    TooManySteps {
        steps: usize,
    },
    TwoStepsForOneVm(VmName),
    UpdateNodeIsSilent {
        node: NodeId,
        vm: VmName,
    },
    UpdateContinues(VmName),
    UpdateFailed {
        vm: VmName,
        image: String,
        reason: String,
    },
}

impl From<DefinitionFault> for Fault {
    fn from(fault: DefinitionFault) -> Self {
        match fault {
            DefinitionFault::OtherVm { name, id } => {
                let problem = format!("another VM has the name {name} now, with the id {id}");
                Self::new(FaultKind::Conflict, problem).then("read it again")
            }
            DefinitionFault::OnlyNewWithConditions => {
                let problem = "`only_new` excludes `id` and `revision`";
                Self::new(FaultKind::BadRequest, problem)
                    .with_hint("leave out `only_new`, or the other two fields")
            }
            DefinitionFault::NamesDiffer {
                in_path,
                in_definition,
            } => {
                let problem = format!(
                    "the path names {in_path} and the definition {in_definition}: only an \
                     existing VM can be renamed"
                );
                Self::new(FaultKind::BadRequest, problem).with_hint("use the same name in both")
            }
            DefinitionFault::MountWithoutVolume { volume, path } => {
                let problem =
                    format!("volume {volume} is mounted at {path:.255}, but not attached");
                Self::invalid_field("definition.container.mounts", problem)
                    .then("add it to `volumes`")
            }
            DefinitionFault::DocumentsInProject => {
                let problem = "documents belong to the whole cluster, so a project cannot use them";
                Self::new(FaultKind::Forbidden, problem).then("put the files into the user data")
            }
            DefinitionFault::TooManySteps { steps } => {
                let problem = format!(
                    "the batch has {steps} steps, and the limit is {}",
                    VmBatch::STEPS_MAX
                );
                Self::invalid_field("steps", problem).then("send several")
            }
            DefinitionFault::TwoStepsForOneVm(vm) => {
                let problem = format!("two steps name VM {vm}");
                Self::invalid_field("steps", problem).then("send the second in another batch")
            }
            DefinitionFault::UpdateNodeIsSilent { node, vm } => {
                let problem = text!(
                    "{node} has the root disk of VM {vm}, and does not answer",
                    node
                );
                Self::about_hosts(FaultKind::Unavailable, problem)
                    .then("start that host, or fail the VM over")
            }
            DefinitionFault::UpdateContinues(vm) => {
                let problem = format!(
                    "the update of VM {vm} continues, and ends when its host has removed the old \
                     root disk"
                );
                let next_step = format!("see `blixard vm show {vm}`");
                Self::new(FaultKind::Unavailable, problem).then(next_step)
            }
            DefinitionFault::UpdateFailed { vm, image, reason } => {
                let problem = format!("VM {vm} keeps image {image}: {reason}");
                Self::new(FaultKind::Conflict, problem).with_hint("see `blixard operation list`")
            }
        }
    }
}

/// Converts the reason why the first-boot data of a definition is refused.
pub(crate) fn of_first_boot(error: &FirstBootError) -> Fault {
    let fault = Fault::invalid_field("definition.first_boot", error);
    match error {
        FirstBootError::PrivateUserData => fault.with_hint("give its public key as an ssh key"),
        FirstBootError::PrivateKey(_) => fault.with_hint("give the public one"),
        FirstBootError::BrokenKey(_) => fault.with_hint("copy it again"),
        _ => fault,
    }
}
