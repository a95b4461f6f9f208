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
    /// Those of them that can keep another VM from their node.
    ExclusiveOn(Option<NodeId>),
    /// VMs with `ha` or replicas.
    Replicated,
    /// VMs with a card in a LAN.
    InLan,
    /// VMs with published ports.
    Publishing,
    /// VMs that run only on a node with a router.
    NeedingRouter,
}

/// Index of a state, if it has one. It is no part of the state's value.
#[derive(Default)]
pub struct VmIndex(pub(crate) Option<Tables>);

#[derive(Default, PartialEq)]
pub(crate) struct Tables {
    /// Values with which each VM was entered.
    pub(crate) entered: BTreeMap<VmId, (VmName, Option<NodeId>, Resources)>,
    pub(crate) by_name: BTreeMap<VmName, VmId>,
    /// The same for each project that has VMs.
    pub(crate) by_project: BTreeMap<ProjectName, BTreeMap<VmName, VmId>>,
    /// Sets that are not empty.
    pub(crate) sets: BTreeMap<VmSet, BTreeSet<VmId>>,
    /// Sums of processors and memory for the sets [`VmSet::On`]. The limits of VMs keep them far from an overflow.
    pub(crate) reserved: BTreeMap<Option<NodeId>, Resources>,
    /// Nodes with which each volume or replicated disk was entered.
    pub(crate) entered_disks: BTreeMap<DiskId, Vec<NodeId>>,
    /// Those disks by node.
    pub(crate) disks: BTreeMap<NodeId, BTreeSet<DiskId>>,
    /// Space with which each disk was entered, and the nodes on which it reserves that.
    pub(crate) entered_space: BTreeMap<DiskId, (Space, Vec<NodeId>)>,
    /// Sums of that space, unless they are 0.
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
