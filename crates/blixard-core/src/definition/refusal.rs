//! Reasons to refuse a command about definitions and updates.

use serde::{Deserialize, Serialize};

use crate::cluster::Architecture;
use crate::document::GuestPath;
use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{ErrorCode, ImageName};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DefinitionRefusal {
    DiskCannotShrink {
        vm: VmName,
        from: String,
        to: String,
    },
    NeedsNewVm {
        property: String,
        vm: VmName,
        from: String,
        to: String,
    },
    NetworkOfRunningGuest {
        vm: VmName,
    },
    NoBios {
        image: ImageName,
    },
    CdNeedsDisk {
        image: ImageName,
    },
    DiskIsTooSmall {
        disk_mib: u64,
        image: ImageName,
        image_mib: u64,
    },
    FileWasNotRead {
        path: GuestPath,
    },
    NoContainer {
        vm: VmName,
        image: ImageName,
    },
    OtherArchitecture {
        vm: VmName,
        architecture: Architecture,
        image: ImageName,
    },
    Locked {
        vm: VmName,
    },
    ImageOfRunningGuest {
        vm: VmName,
    },
    CannotBeUpdated {
        vm: VmName,
        advice: String,
    },
}

impl DefinitionRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::DiskCannotShrink { vm, from, to } => Explanation::new(
                ErrorCode::NeedsNewVm,
                format!("the disk of VM {vm} has {from}, and cannot shrink to {to}"),
            )
            .then("keep its size"),
            Self::NeedsNewVm {
                property,
                vm,
                from,
                to,
            } => Explanation::new(
                ErrorCode::NeedsNewVm,
                format!(
                    "`{property}` of VM {vm} cannot change from {from} to {to}: that needs \
                     a new VM with a new disk"
                ),
            )
            .with_hint("keep the value, or create a new VM"),
            Self::NetworkOfRunningGuest { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("the network of VM {vm} cannot change while it runs"),
            )
            .then(format!("first `blixard vm stop {vm}`")),
            Self::NoBios { image } => Explanation::new(
                ErrorCode::Conflict,
                format!("image {image} is for arm64, which has no BIOS"),
            )
            .then("leave --firmware out"),
            Self::CdNeedsDisk { image } => {
                Explanation::new(ErrorCode::Conflict, format!("image {image} is a CD"))
                    .then("give the size of the disk to install on, as in --disk 20G")
            }
            Self::DiskIsTooSmall {
                disk_mib,
                image,
                image_mib,
            } => Explanation::new(
                ErrorCode::Conflict,
                format!(
                    "a disk of {disk_mib} MiB is smaller than that of image {image}, \
                     {image_mib} MiB"
                ),
            )
            .with_hint(format!("choose a disk of at least {image_mib} MiB")),
            Self::FileWasNotRead { path } => Explanation::new(
                ErrorCode::Conflict,
                format!("the content of {path} was not read"),
            )
            .then("try again"),
            Self::NoContainer { vm, image } => Explanation::new(
                ErrorCode::Conflict,
                format!(
                    "VM {vm} cannot change to image {image}: only a container changes to \
                     another container, so create a new VM"
                ),
            )
            .with_hint("keep the image, or create a new VM"),
            Self::OtherArchitecture {
                vm,
                architecture,
                image,
            } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} is for {architecture}, and image {image} is not"),
            )
            .then(format!("import it with --architecture {architecture}")),
            Self::Locked { vm } => Explanation::new(
                ErrorCode::Protected,
                format!("VM {vm} is locked, and an update replaces its root disk"),
            )
            .then(format!("first `blixard vm set {vm} --locked=off`")),
            Self::ImageOfRunningGuest { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("the image of VM {vm} cannot change while it runs"),
            )
            .then(format!("first `blixard vm stop {vm}`")),
            Self::CannotBeUpdated { vm, advice } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} cannot be updated: {advice}"),
            ),
        }
    }
}
