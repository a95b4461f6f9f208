//! Faults of requests about backups, their targets and their restore.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{Architecture, ImageName, NodeId, PointId, TargetName, VmName, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BackupFault {
    NotFound {
        target: TargetName,
        backup: PointId,
    },
    NoTarget,
    NoTargetInProject,
    SeveralTargets,
    NotEncrypted(TargetName),
    OfAnotherCluster(PointId),
    TargetFailed {
        target: TargetName,
        node: NodeId,
        reason: String,
    },
    TargetIsSlow {
        target: TargetName,
        node: NodeId,
        seconds: u64,
    },
    RequestLimitReached {
        target: TargetName,
        node: NodeId,
    },
    TakeoverNeedsName,
    NameTaken(VmName),
    FileIsDamaged {
        file: String,
    },
    ImageNotFound,
    VmHasAnotherImage(VmName),
    ProjectHasAnotherImage(ImageName),
    OtherArchitecture {
        image: ImageName,
        of_backup: Architecture,
        of_image: Architecture,
    },
    CannotBeRestored {
        reason: String,
    },
}

impl From<BackupFault> for Fault {
    fn from(fault: BackupFault) -> Self {
        match fault {
            BackupFault::NotFound { target, backup } => {
                let problem = format!("target {target} has no backup {backup}");
                Self::new(FaultKind::NotFound, problem).then("see `blixard backup list`")
            }
            BackupFault::NoTarget => {
                let problem = "the cluster has no target for backups";
                Self::new(FaultKind::Conflict, problem)
                    .then("add one with `blixard backup target add`")
            }
            BackupFault::NoTargetInProject => {
                let problem = "its project has no target for backups";
                Self::new(FaultKind::Conflict, problem)
                    .then("an admin allows one with `blixard project set --target`")
            }
            BackupFault::SeveralTargets => {
                let problem = "the cluster has several targets";
                Self::new(FaultKind::Conflict, problem).then("choose one with --target")
            }
            BackupFault::NotEncrypted(target) => {
                let problem = format!("target {target} is not encrypted, so it has no key");
                Self::new(FaultKind::Conflict, problem)
                    .with_hint("a restore from this target needs no key")
            }
            BackupFault::OfAnotherCluster(backup) => {
                let problem = format!("another cluster has made backup {backup}");
                Self::new(FaultKind::Conflict, problem)
                    .then("delete it there, or add --force if that cluster is gone")
            }
            BackupFault::TargetFailed {
                target,
                node,
                reason,
            } => {
                let problem = text!("target {target} on {node}: {reason}", node);
                let next_step =
                    format!("`blixard backup target show {target}` shows the location to check");
                Self::about_hosts(FaultKind::Conflict, problem).with_hint(next_step)
            }
            BackupFault::TargetIsSlow {
                target,
                node,
                seconds,
            } => {
                let problem = text!(
                    "target {target} has not answered {node} within {seconds} s",
                    node
                );
                Self::about_hosts(FaultKind::Unknown, problem)
            }
            BackupFault::RequestLimitReached { target, node } => {
                let problem = text!(
                    "target {target} on {node}: too many requests wait for targets",
                    node
                );
                Self::from_text(FaultKind::Conflict, ErrorCode::LimitReached, problem)
                    .then("try again later")
            }
            BackupFault::TakeoverNeedsName => {
                let problem = "a restore that takes over creates a new VM";
                Self::new(FaultKind::BadRequest, problem).then("choose its name with --name")
            }
            BackupFault::NameTaken(vm) => {
                let problem = format!("another VM has the name {vm}");
                Self::with_code(FaultKind::Conflict, ErrorCode::NameTaken, problem)
                    .then("choose a free one with --name")
            }
            BackupFault::FileIsDamaged { file } => {
                let problem = format!("the file {file} of the backup has another hash");
                Self::with_code(FaultKind::Conflict, ErrorCode::Damaged, problem)
                    .with_hint("`blixard backup verify` shows which backups are intact")
            }
            BackupFault::ImageNotFound => {
                let problem = "the cluster lacks the image of the backup";
                Self::with_code(FaultKind::Conflict, ErrorCode::ImageNotFound, problem)
                    .then("import it first")
            }
            BackupFault::VmHasAnotherImage(vm) => {
                let problem = format!("VM {vm} has another image than its backup");
                Self::new(FaultKind::Conflict, problem)
                    .then("restore that as a new VM, with --name")
            }
            BackupFault::ProjectHasAnotherImage(image) => {
                let problem = format!("the project's image {image} is not that of the backup");
                Self::new(FaultKind::Conflict, problem)
                    .then("import the image of the backup under another name")
            }
            BackupFault::OtherArchitecture {
                image,
                of_backup,
                of_image,
            } => {
                let problem = format!(
                    "the backup is of a VM for {of_backup}, and the cluster has its image {image} \
                     for {of_image}"
                );
                Self::new(FaultKind::Conflict, problem).then("delete that image first")
            }
            BackupFault::CannotBeRestored { reason } => Self::new(FaultKind::Conflict, reason),
        }
    }
}
