//! Protection of VMs against the loss of their hosts.

use blixard_core::{NodeId, ProtectionGap, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Protection of a VM with `ha`.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProtectionView {
    /// True if it would restart on another node after the loss of its host.
    pub is_protected: bool,
    /// Reason why it would not, with the next step.
    pub gap: Option<ProtectionGap>,
}

/// Consequences of the loss of some nodes at this moment.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WhatIfView {
    /// The nodes.
    pub lost: Vec<NodeId>,
    /// True if a majority of the voters would be left. Otherwise no VM moves, and all protected guests pause.
    pub has_majority: bool,
    /// Their VMs that run: those that fail over in that order, and then the others.
    pub vms: Vec<WhatIfVm>,
}

/// Consequence for one VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WhatIfVm {
    /// Its name.
    pub name: VmName,
    /// Its present node.
    pub node: NodeId,
    /// Its priority.
    pub priority: i8,
    /// Node on which it would restart; `null` if it would stay down.
    pub to: Option<NodeId>,
    /// Time of writes that it would lose there.
    pub loss_ms: Option<u64>,
    /// Upper bound of these writes, if its node knows one.
    pub loss_bytes: Option<u64>,
    /// True if it would keep every write that its guest has flushed, because it has an RPO of zero and is in sync.
    #[serde(default)]
    pub is_in_sync: bool,
    /// Reason why it would stay down.
    pub reason: Option<String>,
}

impl From<Option<ProtectionGap>> for ProtectionView {
    fn from(gap: Option<ProtectionGap>) -> Self {
        Self {
            is_protected: gap.is_none(),
            gap,
        }
    }
}

impl WhatIfView {
    /// Describes a loss.
    pub fn new(lost: Vec<NodeId>, has_majority: bool, vms: Vec<WhatIfVm>) -> Self {
        Self {
            lost,
            has_majority,
            vms,
        }
    }
}

impl WhatIfVm {
    /// Describes a VM with its new node, or the reason why it has none.
    pub fn new(name: VmName, node: NodeId, priority: i8, to: Result<NodeId, String>) -> Self {
        let reason = to.as_ref().err().cloned();
        let to = to.ok();
        Self {
            name,
            node,
            priority,
            to,
            loss_ms: None,
            loss_bytes: None,
            is_in_sync: false,
            reason,
        }
    }
}
