//! Reasons to refuse a command about replicas.

use serde::{Deserialize, Serialize};

use crate::disk::GroupName;
use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{DiskId, ErrorCode, NodeId, PointId};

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
}

impl ReplicaRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NoReplica { node, group } => Explanation::new(
                ErrorCode::Conflict,
                format!("node {node} has no replica of {group}"),
            )
            .with_hint("choose another copy"),
            Self::ReplicaIsUnusable { node, obstacle } => Explanation::new(
                ErrorCode::Conflict,
                format!("node {node} cannot use its replica: {obstacle}"),
            )
            .with_hint("`blixard pool list` shows the condition of each pool"),
            Self::NodeChanged { group } => {
                Explanation::new(ErrorCode::Conflict, format!("{group} has changed its node"))
            }
            Self::TooFewWouldRemain { group } => Explanation::new(
                ErrorCode::Conflict,
                format!("too few whole replicas of {group} would remain"),
            ),
            Self::NoSuchOrder { node, disk } => Explanation::new(
                ErrorCode::Conflict,
                format!("node {node} has no such order for disk {disk}"),
            ),
            Self::NoLongerOfUse { node, disk } => Explanation::new(
                ErrorCode::Conflict,
                format!("node {node} has no replica of disk {disk} that is still of use"),
            ),
            Self::DiskIsElsewhere { group, node } => Explanation::new(
                ErrorCode::Conflict,
                format!("{group} is not on node {node}"),
            ),
            Self::NodeIsFenced { node } => {
                Explanation::new(ErrorCode::Conflict, format!("node {node} is fenced"))
                    .with_hint("choose a host that answers")
            }
            Self::NoWholeReplica { node, group } => Explanation::new(
                ErrorCode::Conflict,
                format!("node {node} has no whole replica of {group}"),
            )
            .with_hint("choose a host with a whole replica"),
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
                format!("VM {vm} has too many snapshots for its last writes on node {node}"),
            )
            .then("delete one"),
        }
    }
}
