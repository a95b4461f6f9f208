//! Reads the refusals of nodes, and gives each the next step for a user of OpenTofu.

use blixard_api::{ClientError, ErrorCode, Fault, FaultKind};

use super::resources::{Json, Resource};
use crate::failure::{Exit, Failure};

pub(super) fn fault_of(error: &anyhow::Error) -> Option<&Fault> {
    match error.downcast_ref()? {
        ClientError::Fault(fault) => Some(fault),
        _ => None,
    }
}

/// Returns true if a refusal may be temporary: another resource is in the way, and a concurrent step of the apply may
/// change or delete that resource.
pub(super) fn may_pass(error: &anyhow::Error) -> bool {
    fault_of(error).is_some_and(|fault| match fault.code {
        ErrorCode::StaleRevision | ErrorCode::NeedsNewVm | ErrorCode::NeedsUpgrade => false,
        ErrorCode::OverQuota => true,
        _ => fault.kind == FaultKind::Conflict,
    })
}

/// Adds the next step to the refusal of a write.
pub(super) fn with_advice(
    resource: Resource,
    wanted: &Json,
    stored: Option<&Json>,
    error: anyhow::Error,
) -> anyhow::Error {
    let next_step = match fault_of(&error).map(|fault| fault.code) {
        Some(ErrorCode::NeedsNewVm) => {
            "`tofu apply -replace=ADDRESS` deletes the VM with its disk, and creates it again"
                .to_owned()
        }
        Some(ErrorCode::NameTaken) if stored.is_none() => format!(
            "choose another name, as `create_before_destroy` needs one too, or take it over: `tofu import {}.RESOURCE {}`",
            resource.name(),
            resource.name_for_import(wanted)
        ),
        _ => return error,
    };
    Failure::new(Exit::Conflict, error)
        .next_step(next_step)
        .into()
}

/// Adds the next step to the refusal of a deletion.
pub(super) fn with_order_advice(resource: Resource, error: anyhow::Error) -> anyhow::Error {
    if resource == Resource::Vm || !may_pass(&error) {
        return error;
    }
    let next_step = "remove the references to it first, in an apply of their own or with \
                     `lifecycle { create_before_destroy = true }` on this resource";
    Failure::new(Exit::Conflict, error)
        .next_step(next_step)
        .into()
}
