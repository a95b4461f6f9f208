//! Converts the errors of the node's services to faults of the API.

use crate::catalogs::PullError;
use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{ImageName, VmName};

pub(crate) fn no_image(name: &ImageName) -> Fault {
    let text = format!("there is no image named {name}");
    Fault::with_code(FaultKind::NotFound, ErrorCode::ImageNotFound, text)
}

pub(crate) fn no_vm(name: &VmName) -> Fault {
    let text = format!("there is no vm named {name}");
    Fault::with_code(FaultKind::NotFound, ErrorCode::VmNotFound, text)
}

impl From<PullError> for Fault {
    fn from(error: PullError) -> Self {
        let kind = match error {
            PullError::Catalog(error) => return error.into(),
            PullError::Internal(error) => return error.into(),
            PullError::NotFollowed(_) | PullError::NotPublished(..) => FaultKind::NotFound,
            PullError::NameTaken(_) | PullError::KnownAs(_) | PullError::TooMany => {
                FaultKind::Conflict
            }
            PullError::Failed(_) | PullError::NotSharing => FaultKind::Conflict,
        };
        Self::new(kind, error)
    }
}
