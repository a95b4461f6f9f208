//! Reasons to refuse a command about images.

use serde::{Deserialize, Serialize};

use crate::cluster::Architecture;
use crate::explanation::Explanation;
use crate::{ErrorCode, ImageName, VolumeName};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ImageRefusal {
    InUse {
        volume: VolumeName,
        image: ImageName,
    },
    OtherArchitecture {
        architecture: Architecture,
    },
    IsKernel {
        image: ImageName,
    },
    NotFound {
        image: ImageName,
    },
}

impl ImageRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::InUse { volume, image } => Explanation::new(
                ErrorCode::InUse,
                format!("volume {volume} is not yet copied from image {image}"),
            )
            .then("attach it to a VM, or delete it"),
            Self::OtherArchitecture { architecture } => Explanation::new(
                ErrorCode::Conflict,
                format!("the cluster has this image for {architecture}, and VMs use it"),
            )
            .then("delete them first"),
            Self::IsKernel { image } => {
                Explanation::new(ErrorCode::Conflict, format!("image {image} is a kernel"))
                    .then("name a disk or CD")
            }
            Self::NotFound { image } => Explanation::new(
                ErrorCode::ImageNotFound,
                format!("there is no image named {image}"),
            )
            .then("add it with `blixard image import --data`"),
        }
    }
}
