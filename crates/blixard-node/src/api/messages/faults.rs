//! Converts the errors of the node's services to faults of the API.

use crate::catalogs::PullError;
use crate::documents::DocumentError;
use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::ImageName;

pub(crate) fn no_image(name: &ImageName) -> Fault {
    let text = format!("there is no image named {name}");
    Fault::with_code(FaultKind::NotFound, ErrorCode::ImageNotFound, text)
}

impl From<DocumentError> for Fault {
    fn from(error: DocumentError) -> Self {
        let kind = match &error {
            DocumentError::NoDocument(_) | DocumentError::NoKey(..) => FaultKind::NotFound,
            DocumentError::NotOpen | DocumentError::NotHere(..) | DocumentError::Unreached(_) => {
                FaultKind::Unavailable
            }
            DocumentError::Empty | DocumentError::TooLarge => FaultKind::BadRequest,
            DocumentError::Full(_)
            | DocumentError::TooMany
            | DocumentError::ClockBehind
            | DocumentError::ClockApart(_) => FaultKind::Conflict,
            DocumentError::ReadOnly(_) | DocumentError::NameTaken(_) | DocumentError::Here(_) => {
                FaultKind::Conflict
            }
            DocumentError::NotJoined(_) | DocumentError::Catalog => FaultKind::Conflict,
            DocumentError::Refused | DocumentError::TooManyShares => FaultKind::Conflict,
            DocumentError::ShareExists(_) => FaultKind::Unknown,
            DocumentError::Storage(_) => FaultKind::Internal,
        };
        Self::new(kind, format!("{:#}", anyhow::Error::from(error)))
    }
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
