//! Reasons why a node cannot carry a VM, and their texts.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::host::Unfit;
use crate::vm::{Network, PublishedPort, VmName};
use crate::{DeviceName, NodeId};

/// Pseudo label for a missing network. Earlier releases cannot decode a new variant of `RefusalReason`, so each newer
/// reason is encoded as `LabelMissing` with one of these keys.
const NETWORK_LABEL: &str = "blixard.network";
/// Keys that stand for a CPU model, a package, another ability of a host and a cordon, in the same way.
const CPU_LABEL: &str = "blixard.cpu";
const PACKAGE_LABEL: &str = "blixard.package";
const HOST_LABEL: &str = "blixard.host";
const CORDON_LABEL: &str = "blixard.cordon";
/// Key that stands for a port of a VM whose name the user may not see.
const PORT_LABEL: &str = "blixard.port";
/// Key that stands for a pool or device that may become free. The value is the whole text.
const BUSY_LABEL: &str = "blixard.busy";
const UNREPORTED: &str = "has not reported its hypervisor yet";

/// Resource of which a node has a limited amount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Resource {
    /// Virtual processors.
    Vcpus,
    /// Memory in MiB.
    Memory,
    /// Disk in MiB.
    Disk,
}

impl Resource {
    fn unit(self) -> &'static str {
        match self {
            Self::Vcpus => "vcpus",
            Self::Memory => "MiB memory",
            Self::Disk => "MiB disk",
        }
    }
}

/// Reason why a node cannot carry a vm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalReason {
    /// The vm is being deleted, so it gets no node.
    Deleting,
    /// The vm is pinned to another node.
    PinnedElsewhere {
        /// The node it is pinned to.
        node: NodeId,
    },
    /// The leader does not hear from the node.
    NotReachable,
    /// The node lacks a label that the vm requires.
    LabelMissing {
        /// The label's key.
        key: String,
        /// The required value.
        wanted: String,
        /// The value on the node, if it has the label.
        found: Option<String>,
    },
    /// The node has a vm of the same anti-affinity group.
    AntiAffinity {
        /// The group.
        group: String,
        /// The vm on the node.
        vm: VmName,
    },
    /// A vm on the node publishes the same port of the host.
    PortTaken {
        /// The port.
        port: PublishedPort,
        /// The vm that publishes it.
        vm: VmName,
    },
    /// The node does not hold the image and fetches none from other nodes.
    SharesNoImages,
    /// The node does not hold the image, and no holder can provide it.
    ImageNowhere,
    /// The node has too little of a resource left.
    TooLittle {
        /// The resource.
        resource: Resource,
        /// Amount that the vm needs.
        needs: u64,
        /// Amount that is left.
        free: u64,
        /// Total amount that the node offers.
        offered: u64,
    },
}

impl From<Unfit> for RefusalReason {
    fn from(unfit: Unfit) -> Self {
        match unfit {
            Unfit::Unreported => lacks(HOST_LABEL, &UNREPORTED),
            Unfit::CpuModel(model) => lacks(CPU_LABEL, &model),
            Unfit::Package(package) => lacks(PACKAGE_LABEL, &package),
            Unfit::Feature(text) => lacks(HOST_LABEL, &text),
            Unfit::Network(network) => lacks(NETWORK_LABEL, &network),
            Unfit::Pool(text) => lacks(BUSY_LABEL, &text),
        }
    }
}

impl RefusalReason {
    pub(super) fn cordoned() -> Self {
        lacks(CORDON_LABEL, &"off")
    }

    /// Returns the refusal for a device that another VM has. The text does not name that VM, which may be in another
    /// project.
    pub(super) fn device_taken(name: &DeviceName) -> Self {
        lacks(
            BUSY_LABEL,
            &format!("has given device {name} to another VM"),
        )
    }

    pub(super) fn port_of_other_project(port: &PublishedPort) -> Self {
        lacks(PORT_LABEL, port)
    }

    /// Returns true if the refusal ends by itself within seconds.
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::LabelMissing { key, wanted, .. } if key == HOST_LABEL && wanted == UNREPORTED)
    }

    /// Returns true if only a change of the VM or of the node ends the refusal.
    pub fn is_lasting(&self) -> bool {
        match self {
            Self::PinnedElsewhere { .. } | Self::PortTaken { .. } => true,
            Self::LabelMissing { key, .. } if key == PORT_LABEL => true,
            Self::TooLittle { needs, offered, .. } => needs > offered,
            _ => self.lacks_hardware(),
        }
    }

    /// Returns true if the node's host cannot give the VM its virtual hardware.
    pub fn lacks_hardware(&self) -> bool {
        let is_about_host =
            matches!(self, Self::LabelMissing { key, .. } if key == HOST_LABEL || key == CPU_LABEL);
        is_about_host && !self.is_passing()
    }

    /// Returns the kind of the refusal, in words that are the same for every node that refuses a vm for this reason.
    pub fn kind(&self) -> String {
        match self {
            Self::LabelMissing { key, .. }
                if [
                    NETWORK_LABEL,
                    CPU_LABEL,
                    PACKAGE_LABEL,
                    HOST_LABEL,
                    CORDON_LABEL,
                    PORT_LABEL,
                    BUSY_LABEL,
                ]
                .contains(&key.as_str()) =>
            {
                self.to_string()
            }
            Self::LabelMissing { key, wanted, .. } => format!("label {key}={wanted} required"),
            Self::AntiAffinity { group, .. } => {
                format!("runs a vm of the same anti-affinity group {group}")
            }
            Self::PortTaken { port, .. } => format!("published port {port} is taken"),
            Self::TooLittle {
                resource,
                needs,
                offered,
                ..
            } => {
                let unit = resource.unit();
                // A node that is too small even when empty is a different case from a node that is full.
                let problem = if offered < needs {
                    "offers less"
                } else {
                    "has less left"
                };
                format!("needs {needs} {unit}, {problem}")
            }
            Self::Deleting
            | Self::PinnedElsewhere { .. }
            | Self::NotReachable
            | Self::SharesNoImages
            | Self::ImageNowhere => self.to_string(),
        }
    }
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deleting => f.write_str("the vm is being deleted"),
            Self::PinnedElsewhere { node } => write!(f, "pinned to node {node}"),
            Self::NotReachable => f.write_str("not reachable"),
            Self::LabelMissing { key, wanted, .. } if key == NETWORK_LABEL => {
                match wanted.parse() {
                    Ok(Network::Private) => {
                        f.write_str("has no router for the rules and ports (see `blixard doctor`)")
                    }
                    _ => write!(
                        f,
                        "has no usable bridge for network {wanted} (see `blixard doctor`)"
                    ),
                }
            }
            Self::LabelMissing { key, wanted, .. } if key == CPU_LABEL => {
                write!(f, "cannot run the CPU model {wanted}")
            }
            Self::LabelMissing { key, wanted, .. } if key == PACKAGE_LABEL => {
                write!(f, "lacks the package {wanted}")
            }
            Self::LabelMissing { key, wanted, .. } if key == PORT_LABEL => {
                write!(f, "published port {wanted} is taken in another project")
            }
            Self::LabelMissing { key, wanted, .. } if key == HOST_LABEL || key == BUSY_LABEL => {
                f.write_str(wanted)
            }
            Self::LabelMissing { key, .. } if key == CORDON_LABEL => f.write_str("is cordoned"),
            Self::LabelMissing {
                key,
                wanted,
                found: Some(found),
            } => {
                write!(f, "label {key}={wanted} required, node has {key}={found}")
            }
            Self::LabelMissing {
                key,
                wanted,
                found: None,
            } => {
                write!(f, "label {key}={wanted} required, node has no label {key}")
            }
            Self::AntiAffinity { group, vm } => {
                write!(f, "runs {vm} of the same anti-affinity group {group}")
            }
            Self::PortTaken { port, vm } => write!(f, "published port {port} is taken by {vm}"),
            Self::SharesNoImages => {
                f.write_str("would have to fetch the image but shares no images")
            }
            Self::ImageNowhere => f.write_str(
                "would have to fetch the image, and no reachable node that shares images holds it",
            ),
            Self::TooLittle {
                resource,
                needs,
                free,
                offered,
            } => {
                let unit = resource.unit();
                write!(f, "needs {needs} {unit}, {free} free of {offered}")
            }
        }
    }
}

fn lacks(key: &str, wanted: &impl ToString) -> RefusalReason {
    RefusalReason::LabelMissing {
        key: key.to_owned(),
        wanted: wanted.to_string(),
        found: None,
    }
}
