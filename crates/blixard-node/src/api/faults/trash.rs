//! Faults of requests about the trash.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{DiskId, EntryId, GroupName, ImageName, NodeId, ProjectName, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TrashFault {
    NotFound {
        name: String,
    },
    NotFoundOnAnsweringNodes {
        name: String,
        silent: NodeId,
    },
    Unreadable {
        node: NodeId,
        reason: String,
    },
    NotEmptied {
        node: NodeId,
        reason: String,
    },
    DiskWithoutRecord {
        node: NodeId,
        entry: EntryId,
        disk: DiskId,
    },
    StillBeingDeleted(GroupName),
    CannotBeRenamed,
    OtherProject(ProjectName),
    NameTaken(GroupName),
    ImageNotFound {
        image: ImageName,
        node: NodeId,
        entry: EntryId,
        disk: DiskId,
    },
    CannotBeRestored {
        reason: String,
    },
}

impl From<TrashFault> for Fault {
    fn from(fault: TrashFault) -> Self {
        match fault {
            TrashFault::NotFound { name } => {
                let problem = format!("the trash has nothing named {name:?}");
                Self::new(FaultKind::NotFound, problem).then("see `blixard trash list`")
            }
            TrashFault::NotFoundOnAnsweringNodes { name, silent } => {
                let problem = text!(
                    "the trash has nothing named {name:?}, but {silent} does not answer",
                    silent
                );
                Self::about_hosts(FaultKind::NotFound, problem).then("see `blixard trash list`")
            }
            TrashFault::Unreadable { node, reason } => {
                let problem = text!("read the trash of {node}: {reason}", node);
                Self::about_hosts(FaultKind::Conflict, problem)
                    .with_hint("see `blixard trash list`")
            }
            TrashFault::NotEmptied { node, reason } => {
                let next_step = "see `blixard trash list`";
                let problem = text!(
                    "{node} has not emptied its trash: {reason}; {next_step}",
                    node
                );
                Self::about_hosts(FaultKind::Conflict, problem).with_hint(next_step)
            }
            TrashFault::DiskWithoutRecord { node, entry, disk } => {
                let problem = "the cluster has no record of this disk";
                let next_step = text!(
                    "import vms/trash/{entry}/{disk}/disk.qcow2 of {node} by hand",
                    node
                );
                Self::new(FaultKind::Conflict, problem).then(next_step)
            }
            TrashFault::StillBeingDeleted(owner) => {
                let problem = format!("{owner} is still being deleted");
                Self::new(FaultKind::Conflict, problem).then("try again in a moment")
            }
            TrashFault::CannotBeRenamed => {
                let next_step = "clone this one before its restore";
                let problem = format!(
                    "only a deleted VM or volume, or the replaced disk of a VM, can get another \
                     name; {next_step}"
                );
                Self::new(FaultKind::Conflict, problem).with_hint(next_step)
            }
            TrashFault::OtherProject(project) => {
                let problem = format!("the volume stays in project {project}");
                Self::new(FaultKind::Conflict, problem).then("choose a name without a dot")
            }
            TrashFault::NameTaken(owner) => {
                let problem = format!("another {owner} exists");
                Self::with_code(FaultKind::Conflict, ErrorCode::NameTaken, problem)
                    .then("choose a free name with --name")
            }
            TrashFault::ImageNotFound {
                image,
                node,
                entry,
                disk,
            } => {
                let problem = format!("image {image} was deleted");
                let next_step = text!(
                    "import it again; {node} may have its disk as \
                     vms/trash/{entry}/{disk}.image",
                    node
                );
                Self::with_code(FaultKind::Conflict, ErrorCode::ImageNotFound, problem)
                    .then(next_step)
            }
            TrashFault::CannotBeRestored { reason } => Self::new(FaultKind::Conflict, reason),
        }
    }
}
