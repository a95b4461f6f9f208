//! Reasons to refuse a command about replicas.

use serde::{Deserialize, Serialize};

use crate::disk::GroupName;
use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{DiskId, ErrorCode, NodeId, PointId, text};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReplicaRefusal {
    NoReplica { node: NodeId, group: GroupName },
    ReplicaIsUnusable { node: NodeId, obstacle: String },
    NodeChanged { group: GroupName },
    TooFewWouldRemain { group: GroupName },
    NoSuchOrder { node: NodeId, disk: DiskId },
    NoLongerOfUse { node: NodeId, disk: DiskId },
    DiskIsElsewhere { group: GroupName, node: NodeId },
    NodeIsFenced { node: NodeId },
    NoWholeReplica { node: NodeId, group: GroupName },
    NoSuchPromotion { promotion: PointId },
    NoSuchSalvage { failover: PointId },
    SnapshotLimitReached { vm: VmName, node: NodeId },
    PromotionIdTaken { id: PointId },
}

impl ReplicaRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NoReplica { node, group } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} has no replica of {group}", node),
            )
            .with_hint("choose another copy"),
            Self::ReplicaIsUnusable { node, obstacle } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} cannot use its replica: {obstacle}", node),
            )
            .with_hint("`blixard pool list` shows the condition of each pool"),
            Self::NodeChanged { group } => Explanation::new(
                ErrorCode::Conflict,
                format!("{group} has moved to another host"),
            ),
            Self::TooFewWouldRemain { group } => Explanation::new(
                ErrorCode::Conflict,
                format!("{group} would have too few replicas in sync"),
            ),
            Self::NoSuchOrder { node, disk } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} has no such order for disk {disk}", node),
            ),
            Self::NoLongerOfUse { node, disk } => Explanation::new(
                ErrorCode::Conflict,
                text!(
                    "{node} has no replica of disk {disk} that is still of use",
                    node
                ),
            ),
            Self::DiskIsElsewhere { group, node } => {
                Explanation::new(ErrorCode::Conflict, text!("{group} is not on {node}", node))
            }
            Self::NodeIsFenced { node } => {
                Explanation::new(ErrorCode::Conflict, text!("{node} is fenced", node))
                    .with_hint("choose a host that answers")
            }
            Self::NoWholeReplica { node, group } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} has no replica of {group} that is in sync", node),
            )
            .with_hint("choose a host whose replica is in sync"),
            Self::NoSuchPromotion { promotion } => Explanation::new(
                ErrorCode::Conflict,
                format!("no disk waits for the promotion {promotion}"),
            ),
            Self::NoSuchSalvage { failover } => Explanation::new(
                ErrorCode::Conflict,
                format!("this node has no such work for the failover {failover}"),
            ),
            Self::SnapshotLimitReached { vm, node } => Explanation::new(
                ErrorCode::LimitReached,
                text!(
                    "VM {vm} has too many snapshots for its last writes on {node}",
                    node
                ),
            )
            .then("delete one"),
            Self::PromotionIdTaken { id } => {
                Explanation::malformed(format!("a promotion with the id {id} exists already"))
            }
        }
    }
}
