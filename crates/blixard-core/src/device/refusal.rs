//! Reasons to refuse a command about devices.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{DeviceName, ErrorCode, NodeId, text};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DeviceRefusal {
    OtherKind {
        device: DeviceName,
        other: String,
        node: NodeId,
    },
    HasAnotherName {
        device: DeviceName,
    },
    NotFound {
        device: DeviceName,
    },
    InUse {
        vm: VmName,
        device: DeviceName,
    },
    NeitherPciNorUsb,
    PortBeginsWithZero {
        port: String,
    },
}

impl DeviceRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::OtherKind {
                device,
                other,
                node,
            } => Explanation::new(
                ErrorCode::Conflict,
                text!("{device} is {other} on {node}", node),
            )
            .then("choose another name"),
            Self::HasAnotherName { device } => Explanation::new(
                ErrorCode::Conflict,
                format!("this device, or its IOMMU group, is named {device} already"),
            )
            .then("use that name"),
            Self::NotFound { device } => Explanation::new(
                ErrorCode::NotFound,
                format!("no host has a device named {device}"),
            )
            .then("ask an admin to name it with `blixard device add`"),
            Self::InUse { vm, device } => {
                Explanation::new(ErrorCode::InUse, format!("VM {vm} has device {device}"))
                    .then(format!("first `blixard vm set {vm} --unset device`"))
            }
            Self::NeitherPciNorUsb => Explanation::invalid("a device is either on PCI or on USB")
                .then("give pci, or some of usb, serial and port"),
            Self::PortBeginsWithZero { port } => Explanation::invalid(format!(
                "no USB port is named {port}, because their numbers never begin with 0"
            ))
            .then("copy it from `blixard device list --host HOST`"),
        }
    }
}
