//! Reasons to refuse a command about backups and their targets.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::limits::BYTES_PER_S_MIN;
use crate::vm::VmName;
use crate::{ErrorCode, PolicyName, TargetName, VolumeName};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BackupRefusal {
    VolumeIsElsewhere {
        volume: VolumeName,
        vm: VmName,
    },
    NameTaken {
        target: TargetName,
    },
    NameTakenByLocation {
        target: TargetName,
    },
    TargetIsNotEncrypted {
        target: TargetName,
    },
    TargetHasAnotherKey {
        target: TargetName,
    },
    InUseByPolicy {
        target: TargetName,
        policy: PolicyName,
    },
    InUse {
        target: TargetName,
        vms: String,
    },
    InUseByRestore {
        target: TargetName,
    },
    RateTooLow,
}

impl BackupRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::VolumeIsElsewhere { volume, vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("volume {volume} is not on the host of VM {vm} yet"),
            )
            .then(format!("see `blixard volume show {volume}`")),
            Self::NameTaken { target } => Explanation::new(
                ErrorCode::NameTaken,
                format!("a target named {target} exists with another location or key"),
            )
            .then("choose another name, or remove it first"),
            Self::NameTakenByLocation { target } => Explanation::new(
                ErrorCode::NameTaken,
                format!("a target named {target} exists with another location"),
            )
            .then("choose another name"),
            Self::TargetIsNotEncrypted { target } => Explanation::new(
                ErrorCode::Conflict,
                format!("target {target} is not encrypted"),
            )
            .then("add --no-encryption, or choose another name and location"),
            Self::TargetHasAnotherKey { target } => Explanation::new(
                ErrorCode::Conflict,
                format!("target {target} has another key"),
            )
            .then(format!(
                "`blixard backup target export-key {target}` writes it to a file"
            )),
            Self::InUseByPolicy { target, policy } => Explanation::new(
                ErrorCode::InUse,
                format!("target {target} gets the backups of policy {policy}"),
            )
            .then(format!(
                "run `blixard policy set {policy} --unset backup`, or delete it"
            )),
            Self::InUse { target, vms } => Explanation::new(
                ErrorCode::InUse,
                format!("target {target} gets the backups of {vms}"),
            )
            .then("run `blixard vm set NAME --unset backup`"),
            Self::InUseByRestore { target } => Explanation::new(
                ErrorCode::InUse,
                format!("a restore reads from target {target}"),
            )
            .then("wait until it has ended"),
            Self::RateTooLow => Explanation::invalid(format!(
                "the limit of a target is at least {BYTES_PER_S_MIN} bytes per second"
            ))
            .then("choose a higher rate, or remove the limit"),
        }
    }
}
