//! Reasons to refuse a command about recoveries, stamps and last copies.

use serde::{Deserialize, Serialize};

use crate::disk::GroupName;
use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{DiskId, ErrorCode, NodeId, text};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CopiesRefusal {
    DiskIsElsewhere {
        disk: DiskId,
        node: NodeId,
    },
    OutdatedStamp {
        disk: DiskId,
    },
    LastCopies {
        node: NodeId,
        kind: String,
        owners: String,
        command: String,
    },
    OriginalIsUnread {
        node: NodeId,
        group: GroupName,
    },
    UncollectedSnapshots {
        node: NodeId,
        vms: String,
    },
    PoolIsUnusable {
        node: NodeId,
        obstacle: String,
    },
    DiskIsMissing {
        node: NodeId,
        vm: VmName,
    },
    NoOwnDisk {
        vm: VmName,
    },
    CopyLacksDisk {
        group: GroupName,
    },
    CannotStart {
        vm: VmName,
        advice: String,
    },
    VolumesChanged {
        vm: VmName,
    },
    CopyIsMissing {
        node: NodeId,
        vm: VmName,
    },
    FilesAreMoving {
        node: NodeId,
    },
    ReplicaHasSnapshots {
        node: NodeId,
        vm: VmName,
    },
}

impl CopiesRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::DiskIsElsewhere { disk, node } => Explanation::new(
                ErrorCode::Conflict,
                text!("disk {disk} is not available on {node}", node),
            ),
            Self::OutdatedStamp { disk } => Explanation::new(
                ErrorCode::Conflict,
                format!("disk {disk} has had a later stamp"),
            ),
            Self::LastCopies {
                node,
                kind,
                owners,
                command,
            } => Explanation::new(
                ErrorCode::InUse,
                text!("{node} has {kind} of {owners}", node),
            )
            .then(format!("run {command} first, or add --force")),
            Self::OriginalIsUnread { node, group } => Explanation::new(
                ErrorCode::InUse,
                text!(
                    "{node} has a copy of {group}, whose own host has not yet checked the \
                     disk",
                    node
                ),
            )
            .then("try again in a moment, or add --force"),
            Self::UncollectedSnapshots { node, vms } => Explanation::new(
                ErrorCode::InUse,
                text!("{node} has snapshots or last writes of the VMs {vms}", node),
            )
            .then("wait until they are collected, or add --force"),
            Self::PoolIsUnusable { node, obstacle } => {
                Explanation::new(ErrorCode::Conflict, text!("on {node}, {obstacle}", node))
                    .with_hint("`blixard pool list` shows the condition of each pool")
            }
            Self::DiskIsMissing { node, vm } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} does not have the disk of VM {vm}", node),
            )
            .with_hint(format!(
                "`blixard vm recover {vm} --dry-run` lists the copies"
            )),
            Self::NoOwnDisk { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} has no disk of its own yet"),
            )
            .then("detach the volume, and run `blixard trash restore`"),
            Self::CopyLacksDisk { group } => Explanation::new(
                ErrorCode::Conflict,
                format!("that copy has no disk of {group}"),
            )
            .with_hint("choose another copy"),
            Self::CannotStart { vm, advice } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} cannot start: {advice}"),
            ),
            Self::VolumesChanged { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("the volumes of VM {vm} have changed"),
            )
            .with_hint("repeat the command"),
            Self::CopyIsMissing { node, vm } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} does not have that copy of VM {vm}", node),
            )
            .with_hint(format!(
                "`blixard vm recover {vm} --dry-run` lists the copies"
            )),
            Self::FilesAreMoving { node } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} is still moving files of this disk", node),
            )
            .then("try again in a moment"),
            Self::ReplicaHasSnapshots { node, vm } => Explanation::new(
                ErrorCode::Conflict,
                text!(
                    "the replica on {node} has snapshots that VM {vm} has yet to get \
                     back",
                    node
                ),
            )
            .then(text!(
                "wait, or run `blixard vm failover {vm} --to {node:#}` first",
                node
            )),
        }
    }
}
