//! Reasons to refuse a command about images.

use serde::{Deserialize, Serialize};

use crate::cluster::Architecture;
use crate::explanation::Explanation;
use crate::{ErrorCode, ImageId, ImageName, NodeId, VolumeName, text};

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
    BootWithoutDisk {
        image: ImageName,
    },
    EmptyBoot,
    BootRangeIsWrong {
        start: u64,
        end: u64,
        disk_bytes: u64,
    },
    BootIsTooLarge {
        bytes: u64,
        max: u64,
    },
    NoHolder {
        image: ImageName,
    },
    NodeSharesNoImages {
        node: NodeId,
    },
    IdIsNotHash {
        id: ImageId,
    },
    PartIsEmpty {
        what: String,
    },
    DiskOutOfRange {
        mib: u64,
        max: u64,
    },
    IndexIsTooLong {
        bytes: u64,
        max: u64,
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
            Self::BootWithoutDisk { image } => Explanation::malformed(format!(
                "image {image} has no disk that a boot could have read"
            )),
            Self::EmptyBoot => Explanation::malformed("a boot that read nothing is no record"),
            Self::BootRangeIsWrong {
                start,
                end,
                disk_bytes,
            } => Explanation::malformed(format!(
                "a boot cannot have read bytes {start} to {end} of a disk of {disk_bytes} \
                     bytes, or was said to twice"
            )),
            Self::BootIsTooLarge { bytes, max } => Explanation::malformed(format!(
                "a boot that read {bytes} bytes is not recorded; at most {max} are"
            )),
            Self::NoHolder { image } => {
                Explanation::malformed(format!("no host has a copy of image {image}"))
            }
            Self::NodeSharesNoImages { node } => {
                Explanation::invalid(text!("{node} shares no images", node))
                    .with_hint("choose another host")
            }
            Self::IdIsNotHash { id } => {
                Explanation::malformed(format!("{id} is not the hash of the image's manifest"))
            }
            Self::PartIsEmpty { what } => {
                Explanation::invalid(format!("the image's {what} is empty"))
                    .with_hint("give a file that is not empty")
            }
            Self::DiskOutOfRange { mib, max } => Explanation::invalid(format!(
                "a disk of {mib} MiB is not possible; 1 to {max} MiB are allowed"
            ))
            .with_hint("check the file with `qemu-img info`"),
            Self::IndexIsTooLong { bytes, max } => Explanation::malformed(format!(
                "a chunk index of {bytes} bytes is too long; at most {max} are allowed"
            )),
        }
    }
}
