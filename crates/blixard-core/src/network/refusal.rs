//! Reasons to refuse a command about networks.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::{ErrorCode, LanName};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NetworkRefusal {
    SubnetInUse {
        vms: String,
    },
    InUse {
        lan: LanName,
        verb: String,
        vms: String,
    },
    NotFound {
        lan: LanName,
    },
    NameIsBuiltIn {
        network: String,
    },
    InvalidBridgeName {
        max: usize,
    },
    VlanOutOfRange {
        vlan: u16,
    },
    OnlyClientsConnect,
    ClientLimitReached,
    AddressTaken {
        other: String,
        address: String,
        network: String,
    },
    PortTaken {
        port: String,
        taken: String,
        other: String,
    },
    GuestLimitReached,
}

impl NetworkRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::SubnetInUse { vms } => Explanation::new(
                ErrorCode::InUse,
                "the subnet cannot change while guests have addresses in it",
            )
            .then(format!("first `blixard vm stop` for {vms}")),
            Self::InUse { lan, verb, vms } => Explanation::new(
                ErrorCode::InUse,
                format!("network {lan} cannot {verb} while VMs have a card in it"),
            )
            .then(format!("first `blixard vm set --net private` for {vms}")),
            Self::NotFound { lan } => {
                Explanation::new(ErrorCode::NotFound, format!("there is no network {lan}"))
                    .then("see `blixard net list` and `blixard net create`")
            }
            Self::NameIsBuiltIn { network } => {
                Explanation::invalid(format!("the network {network} is built in"))
                    .then("choose another name")
            }
            Self::InvalidBridgeName { max } => Explanation::invalid(format!(
                "the name of a bridge has 1 to {max} of letters, digits, `.`, `_` and `-`"
            ))
            .then("see `ip link show type bridge` on a host"),
            Self::VlanOutOfRange { vlan } => {
                Explanation::invalid(format!("VLAN {vlan} is not possible"))
                    .then("choose 1 to 4094")
            }
            Self::OnlyClientsConnect => Explanation::not_allowed("only a client connects")
                .with_hint("run `blixard net connect` as a user"),
            Self::ClientLimitReached => {
                Explanation::invalid("the private network has no free address")
                    .with_code(ErrorCode::LimitReached)
                    .then("delete VMs")
            }
            Self::AddressTaken {
                other,
                address,
                network,
            } => Explanation::invalid(format!("{other} has {address} in network {network}"))
                .then("choose another address"),
            Self::PortTaken { port, taken, other } => Explanation::invalid(format!(
                "the published port {port} may meet {taken} of {other} on one host"
            ))
            .with_code(ErrorCode::PortTaken)
            .then("choose another port, or name different hosts for both"),
            Self::GuestLimitReached => {
                Explanation::invalid("the private network has no free address")
                    .with_code(ErrorCode::LimitReached)
                    .then("delete VMs, or use --net user")
            }
        }
    }
}
