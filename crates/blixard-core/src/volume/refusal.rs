//! Reasons to refuse a command about volumes.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::vm::{Mebibytes, VmName};
use crate::{DiskId, ErrorCode, ImageName, NodeId, VolumeName, text};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum VolumeRefusal {
    NotFound,
    NotAttached {
        volume: VolumeName,
    },
    NameTaken {
        volume: VolumeName,
    },
    NodeChanged {
        volume: VolumeName,
    },
    CannotShrink {
        volume: VolumeName,
        from: Mebibytes,
        to: Mebibytes,
    },
    InUseByDeletedVm {
        vm: VmName,
        volume: VolumeName,
        node: NodeId,
    },
    InUse {
        vm: VmName,
        volume: VolumeName,
    },
    MissingForPoint {
        vm: VmName,
        serial: VolumeName,
        size: Mebibytes,
    },
    ImageIsTooLarge {
        image: ImageName,
        size: Mebibytes,
        image_mib: u64,
    },
    SameSerial {
        other: VolumeName,
        volume: VolumeName,
        serial: VolumeName,
    },
    IsElsewhere {
        disk: DiskId,
        node: NodeId,
    },
    NotBeingDetached {
        disk: DiskId,
    },
    NotMoving {
        disk: DiskId,
        node: NodeId,
    },
    SizeOutOfRange {
        size: String,
        max: u64,
    },
    NamedTwice {
        volume: String,
    },
    SerialNamedTwice {
        serial: String,
    },
}

impl VolumeRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NotFound => Explanation::new(ErrorCode::NotFound, "the volume was deleted")
                .with_hint("`blixard volume list` shows the volumes"),
            Self::NotAttached { volume } => {
                Explanation::new(ErrorCode::Conflict, format!("no VM has volume {volume}"))
                    .with_hint("`blixard volume list` shows the VM of each volume")
            }
            Self::NameTaken { volume } => Explanation::new(
                ErrorCode::NameTaken,
                format!("a volume named {volume} exists already"),
            )
            .then("choose another name"),
            Self::NodeChanged { volume } => Explanation::new(
                ErrorCode::Conflict,
                format!("volume {volume} has moved to another host in the meantime"),
            )
            .with_hint("repeat the command"),
            Self::CannotShrink { volume, from, to } => Explanation::new(
                ErrorCode::Conflict,
                format!("volume {volume} has {from}, and cannot shrink to {to}"),
            )
            .with_hint("keep the size, or create a new volume"),
            Self::InUseByDeletedVm { vm, volume, node } => Explanation::new(
                ErrorCode::InUse,
                text!(
                    "VM {vm} has volume {volume} until {node} has deleted the VM",
                    node
                ),
            )
            .then(text!(
                "wait, start that host, or run `blixard host remove {node:#} --force` if \
                     it is gone for good",
                node
            )),
            Self::InUse { vm, volume } => {
                Explanation::new(ErrorCode::InUse, format!("VM {vm} has volume {volume}"))
                    .then(format!("run `blixard volume detach {volume}` first"))
            }
            Self::MissingForPoint { vm, serial, size } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} had volume {serial} then"),
            )
            .then(format!(
                "attach a volume of that name with at least {size}, or restore as a new \
                     VM"
            )),
            Self::ImageIsTooLarge {
                image,
                size,
                image_mib,
            } => Explanation::new(
                ErrorCode::Conflict,
                format!("image {image} does not fit into {size}"),
            )
            .then(format!("choose at least {image_mib} MiB")),
            Self::SameSerial {
                other,
                volume,
                serial,
            } => Explanation::new(
                ErrorCode::Conflict,
                format!("volumes {other} and {volume} have the serial number {serial}"),
            )
            .then(format!("detach {other} first")),
            Self::IsElsewhere { disk, node } => Explanation::new(
                ErrorCode::Conflict,
                text!("volume {disk} is not on {node}", node),
            ),
            Self::NotBeingDetached { disk } => Explanation::new(
                ErrorCode::Conflict,
                format!("volume {disk} is not being detached"),
            ),
            Self::NotMoving { disk, node } => Explanation::new(
                ErrorCode::Conflict,
                text!(
                    "volume {disk} does not move to {node} with this content",
                    node
                ),
            ),
            Self::SizeOutOfRange { size, max } => {
                Explanation::invalid(format!("a volume of {size} is not possible"))
                    .then(format!("choose 1 to {max} MiB"))
            }
            Self::NamedTwice { volume } => {
                Explanation::invalid(format!("volume {volume} is named twice"))
                    .with_hint("name each volume once")
            }
            Self::SerialNamedTwice { serial } => {
                Explanation::invalid(format!("{serial} is named twice"))
                    .with_hint("name each volume once")
            }
        }
    }
}
