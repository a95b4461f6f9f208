//! The content of the index of VMs. `index.rs` keeps it up to date, and answers queries from it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::cluster::Resources;
use crate::pool::Space;
use crate::vm::VmName;
use crate::{DiskId, NodeId, ProjectName, VmId};

/// Set of VMs that the index lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VmSet {
    /// VMs on a node, or without one.
    On(Option<NodeId>),
    /// VMs of `On` whose anti-affinity group, ports or devices can keep another VM off their node.
    ExclusiveOn(Option<NodeId>),
    /// VMs with `ha` or replicas.
    Replicated,
    /// VMs with a card in a LAN.
    InLan,
    /// VMs with published ports.
    Publishing,
    /// VMs with domains.
    WithDomains,
    /// VMs that run only on a node with a router.
    NeedingRouter,
}

/// Index of a state, if it has one. It is no part of the state's value.
#[derive(Default)]
pub struct VmIndex(pub(crate) Option<Tables>);

#[derive(Default, PartialEq)]
pub(crate) struct Tables {
    /// Name, node and reservation of each VM when it was last indexed. An update removes these old values first.
    pub(crate) entered: BTreeMap<VmId, (VmName, Option<NodeId>, Resources)>,
    pub(crate) by_name: BTreeMap<VmName, VmId>,
    /// VMs by name, for each project that has VMs.
    pub(crate) by_project: BTreeMap<ProjectName, BTreeMap<VmName, VmId>>,
    /// Sets that are not empty.
    pub(crate) sets: BTreeMap<VmSet, BTreeSet<VmId>>,
    /// Sums of processors and memory for the sets [`VmSet::On`]. The limits of VMs keep them far from an overflow.
    pub(crate) reserved: BTreeMap<Option<NodeId>, Resources>,
    /// Nodes that had each volume or replicated disk, or a replica of it, when the disk was last indexed.
    pub(crate) entered_disks: BTreeMap<DiskId, Vec<NodeId>>,
    /// Volumes and replicated disks by node: the inverse of `entered_disks`.
    pub(crate) disks: BTreeMap<NodeId, BTreeSet<DiskId>>,
    /// Space of one copy of each disk when it was last indexed, and the nodes on which the disk reserved that space.
    pub(crate) entered_space: BTreeMap<DiskId, (Space, Vec<NodeId>)>,
    /// Total reserved space of each node. A node with a total of 0 has no entry.
    pub(crate) space: BTreeMap<NodeId, Space>,
}

impl Clone for VmIndex {
    fn clone(&self) -> Self {
        Self(None)
    }
}

impl PartialEq for VmIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for VmIndex {}

impl fmt::Debug for VmIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VmIndex")
    }
}
