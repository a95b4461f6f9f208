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
        }
    }
}
