//! Checks of the disks on a node: those that are missing or lack copies, and files that the cluster has no record of.

use blixard_api::{TrashEntry, TrashReason};
use blixard_core::{GroupName, NodeId, VmId, VmName};

use super::Finding;

/// Differences between a node's files and the records of disks.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disks {
    /// VMs of this node whose disk was made, and is no longer there.
    pub(crate) missing: Vec<(VmName, VmId)>,
    /// Entries of this node's trash that only a user deletes.
    pub(crate) kept_in_trash: Vec<TrashEntry>,
    /// VMs and volumes of any node whose disks are out of reach, with the way to use another copy.
    pub(crate) stranded: Vec<(GroupName, String)>,
    /// VMs and volumes of this node that have neither a backup nor a whole replica.
    pub(crate) single_copies: Vec<GroupName>,
    /// Those for which no node takes a replica.
    pub(crate) few_replicas: Vec<GroupName>,
    /// Their replicas that have fallen behind.
    pub(crate) behind: Vec<(GroupName, NodeId)>,
    /// Findings about the backups of its VMs.
    pub(crate) backups: Vec<Finding>,
    /// Reasons why this node cannot create, detach, promote or delete a disk.
    pub(crate) failed_steps: Vec<String>,
}

impl Disks {
    /// Returns one finding for each problem.
    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        let missing = self.missing.iter().map(|(name, id)| {
            Finding::failure(
                "disks",
                format!("the disk of VM {name} is missing from vms/{id} in the data directory"),
                format!("restore its file disk.qcow2 there, or look for other copies with `blixard vm recover {name} --dry-run`"),
            )
        });
        let steps = self.failed_steps.iter().map(|reason| {
            Finding::failure(
                "disks",
                format!("work on a volume or replica fails: {reason}"),
                "remove the cause; the host tries again",
            )
        });
        let kept = self.kept_in_trash.iter().filter_map(|entry| {
            let id = entry.id;
            let disk = entry.disks.first()?;
            let problem = match entry.reason {
                TrashReason::Forgotten => "belongs to no VM of this host",
                _ => "may be the last copy",
            };
            let take = match disk.name {
                Some(_) => format!("run `blixard trash restore {id}`"),
                None => "copy what you need".to_owned(),
            };
            Some(Finding::warning(
                "disks",
                format!("vms/trash/{id} in the data directory has {disk}, and {problem}"),
                format!("{take}, or delete it with `blixard trash empty {id}`"),
            ))
        });
        let stranded = self.stranded.iter().map(|(name, way)| {
            Finding::warning(
                "disks",
                format!("the disks of {name} are out of reach"),
                way,
            )
        });
        let few = self.few_replicas.iter().map(|name| {
            Finding::warning(
                "replicas",
                format!("{name} has fewer replicas than it should"),
                "a replica needs another host that answers, with disk space and with the labels that the VM requires",
            )
        });
        let behind = self.behind.iter().map(|(name, node)| {
            let kind = if name.vm().is_some() { "vm" } else { "volume" };
            Finding::warning(
                "replicas",
                format!("the replica of {name} on node {node} has fallen behind"),
                format!(
                    "`blixard {kind} status {}` shows its age and the cause",
                    name.as_str()
                ),
            )
        });

        // This is no warning, because many VMs need no copy, and scripts rely on the exit code.
        let names: Vec<String> = self.single_copies.iter().map(ToString::to_string).collect();
        let mut single = None;
        if !names.is_empty() {
            let advice = "`blixard vm set` makes copies with --replicas or --backup";
            let names = names.join(", ");
            let says = format!("only this host has the data of {names}; {advice}");
            single = Some(Finding::ok("backups", says));
        }
        missing
            .chain(steps)
            .chain(stranded)
            .chain(kept)
            .chain(self.backups.iter().cloned())
            .chain(few)
            .chain(behind)
            .chain(single)
    }
}
