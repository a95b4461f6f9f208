//! An index of the VMs, volumes and replicas, so that frequent commands and loops do not look at all of them.
//!
//! The fields of [`State`] are public, and a program that changes them cannot update an index. So a state has one only
//! after [`State::build_index`], and a clone has none. Each query gives the same result with and without it.

use std::collections::BTreeSet;

use super::State;
use super::index_tables::{Tables, VmIndex, VmSet};
use crate::cluster::Resources;
use crate::disk::Volume;
use crate::pool::Space;
use crate::vm::{Vm, VmDefinition, VmName};
use crate::{DiskId, NodeId, VmId};

fn node_of(vm: &Vm) -> Option<NodeId> {
    vm.placement.map(|placement| placement.node)
}

impl VmSet {
    /// Returns the sets to which a VM with this node may belong.
    fn all(node: Option<NodeId>) -> [Self; 7] {
        [
            Self::On(node),
            Self::ExclusiveOn(node),
            Self::Replicated,
            Self::InLan,
            Self::Publishing,
            Self::WithDomains,
            Self::NeedingRouter,
        ]
    }

    fn contains(self, state: &State, vm: &Vm) -> bool {
        match self {
            Self::On(node) => node_of(vm) == node,
            Self::ExclusiveOn(node) => node_of(vm) == node && state.definition(vm).is_exclusive(),
            Self::Replicated => state.replicas_wanted(vm) > 0,
            Self::InLan => state.definition(vm).lan_cards().next().is_some(),
            Self::Publishing => !state.definition(vm).card().publish.is_empty(),
            Self::WithDomains => !state.definition(vm).card().domains.is_empty(),
            Self::NeedingRouter => state.definition(vm).card().needs_router(),
        }
    }
}

impl VmDefinition {
    /// Returns true if the VM's anti-affinity group, ports or devices can keep another VM off its node.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.placement.anti_affinity.is_some()
            || self.ports().next().is_some()
            || !self.hardware.devices.is_empty()
    }
}

impl Tables {
    fn of(state: &State) -> Self {
        let mut tables = Self::default();
        for vm in state.vms.values() {
            tables.add(state, vm);
        }
        for disk in state.all_disks() {
            tables.update_disk(state, disk);
        }
        tables
    }

    fn update_disk(&mut self, state: &State, disk: DiskId) {
        for node in self.entered_disks.remove(&disk).unwrap_or_default() {
            if let Some(disks) = self.disks.get_mut(&node)
                && disks.remove(&disk)
                && disks.is_empty()
            {
                self.disks.remove(&node);
            }
        }
        for node in state.nodes_of_disk(disk) {
            self.entered_disks.entry(disk).or_default().push(node);
            self.disks.entry(node).or_default().insert(disk);
        }
        self.update_space(state, disk);
    }

    fn update_space(&mut self, state: &State, disk: DiskId) {
        let (space, nodes) = self.entered_space.remove(&disk).unwrap_or_default();
        for node in nodes {
            let sum = self.space.entry(node).or_default();
            sum.remove_all(&space);
            if sum.total_mib() == 0 {
                self.space.remove(&node);
            }
        }

        let space = state.space_of_disk(disk);
        let nodes = Vec::from_iter(state.nodes_reserving(disk));
        if space.total_mib() == 0 || nodes.is_empty() {
            return;
        }
        for node in &nodes {
            self.space.entry(*node).or_default().add_all(&space);
        }
        self.entered_space.insert(disk, (space, nodes));
    }

    fn add(&mut self, state: &State, vm: &Vm) {
        let node = node_of(vm);
        self.entered
            .insert(vm.id, (vm.name.clone(), node, vm.reserved_for_guest()));
        self.by_name.insert(vm.name.clone(), vm.id);
        let of_project = self.by_project.entry(vm.name.project_name()).or_default();
        of_project.insert(vm.name.clone(), vm.id);
        for set in VmSet::all(node)
            .into_iter()
            .filter(|set| set.contains(state, vm))
        {
            self.sets.entry(set).or_default().insert(vm.id);
        }
        let sum = self.reserved.entry(node).or_default();
        *sum = sum.plus(vm.reserved_for_guest());
    }

    fn remove(&mut self, id: VmId) {
        let Some((name, node, reserved)) = self.entered.remove(&id) else {
            return;
        };
        self.by_name.remove(&name);
        if let Some(of_project) = self.by_project.get_mut(name.project()) {
            of_project.remove(&name);
            if of_project.is_empty() {
                self.by_project.remove(name.project());
            }
        }
        for set in VmSet::all(node) {
            if self
                .sets
                .get_mut(&set)
                .is_some_and(|ids| ids.remove(&id) && ids.is_empty())
            {
                self.sets.remove(&set);
            }
        }
        self.reserved
            .entry(node)
            .and_modify(|sum| *sum = sum.minus(reserved));
        if !self.sets.contains_key(&VmSet::On(node)) {
            self.reserved.remove(&node);
        }
    }
}

impl State {
    /// Builds an index that makes queries fast. From then on, only [`State::apply`] may change this state.
    pub fn build_index(&mut self) {
        self.index = VmIndex(Some(Tables::of(self)));
    }

    /// Updates the index after a VM was added or removed, or has got another node, size or definition.
    pub(crate) fn reindex(&mut self, id: VmId) {
        let Some(mut tables) = self.index.0.take() else {
            return;
        };
        tables.remove(id);
        if let Some(vm) = self.vms.get(&id) {
            tables.add(self, vm);
        }
        tables.update_disk(self, DiskId::of_vm(id));
        self.index.0 = Some(tables);
    }

    /// Updates the index after a change of a volume's node, size or pool, or of the replicas or the promotion of a disk.
    pub(crate) fn reindex_disk(&mut self, disk: DiskId) {
        let Some(mut tables) = self.index.0.take() else {
            return;
        };
        tables.update_disk(self, disk);
        self.index.0 = Some(tables);
    }

    /// Returns all volumes, and all other disks with replicas.
    fn stored_disks(&self) -> impl Iterator<Item = DiskId> {
        let volumes = &self.storage.volumes;
        let replicas = &self.storage.replicas;
        volumes
            .keys()
            .chain(replicas.keys().filter(|disk| !volumes.contains_key(disk)))
            .copied()
    }

    /// Returns the `stored_disks`, and the own disks of the VMs without replicas.
    fn all_disks(&self) -> impl Iterator<Item = DiskId> {
        let own = self.vms.keys().map(|vm| DiskId::of_vm(*vm));
        self.stored_disks()
            .chain(own.filter(|disk| !self.storage.replicas.contains_key(disk)))
    }

    /// Returns the nodes that have a volume or replicated disk, or a replica of it.
    fn nodes_of_disk(&self, disk: DiskId) -> impl Iterator<Item = NodeId> {
        let replicas = self.storage.replicas.get(&disk);
        let is_stored = replicas.is_some() || self.storage.volumes.contains_key(&disk);
        let own = if is_stored {
            self.node_of_disk(disk)
        } else {
            None
        };
        own.into_iter()
            .chain(replicas.into_iter().flatten().map(|(node, _)| *node))
    }

    /// Returns the space of one copy of a disk.
    fn space_of_disk(&self, disk: DiskId) -> Space {
        match (self.storage.volumes.get(&disk), self.vm_with_disk(disk)) {
            (Some(volume), _) => Space::of_volume(&volume.definition),
            (None, Some(vm)) => Space::of_vm(&self.definition(vm)),
            (None, None) => Space::default(),
        }
    }

    /// Returns the node of each copy for which a disk reserves space.
    fn nodes_reserving(&self, disk: DiskId) -> impl Iterator<Item = NodeId> {
        // A replica that is being promoted is left out, because its node already counts as the node of the disk.
        let promoter = self
            .storage
            .promotions
            .get(&disk)
            .map(|promotion| promotion.node);
        let replicas = self.storage.replicas.get(&disk).into_iter().flatten();
        let reserving =
            replicas.filter(move |(node, replica)| replica.is_wanted() && Some(**node) != promoter);
        self.node_of_disk(disk)
            .into_iter()
            .chain(reserving.map(|(node, _)| *node))
    }

    /// Returns the volumes and replicated disks that a node has, or has a replica of.
    pub(crate) fn disks_on(&self, node: NodeId) -> BTreeSet<DiskId> {
        match &self.index.0 {
            Some(tables) => tables.disks.get(&node).cloned().unwrap_or_default(),
            None => self
                .stored_disks()
                .filter(|disk| self.nodes_of_disk(*disk).any(|on| on == node))
                .collect(),
        }
    }

    /// Returns the space that disks, volumes and replicas reserve on a node.
    pub(crate) fn space_on(&self, node: NodeId) -> Space {
        if let Some(tables) = &self.index.0 {
            return tables.space.get(&node).cloned().unwrap_or_default();
        }
        let mut sum = Space::default();
        for disk in self.all_disks() {
            for _ in self.nodes_reserving(disk).filter(|on| *on == node) {
                sum.add_all(&self.space_of_disk(disk));
            }
        }
        sum
    }

    /// Returns the number of VMs and disks that the plans for replicas and protections look at.
    pub fn count_replicated(&self) -> usize {
        let vms = match &self.index.0 {
            Some(tables) => tables.sets.get(&VmSet::Replicated).map_or(0, BTreeSet::len),
            None => self.vms_in(VmSet::Replicated).count(),
        };
        vms.max(self.storage.replicas.len()) + self.storage.volumes.len()
    }

    pub(super) fn check_index(&self) -> Result<(), String> {
        let is_current = self
            .index
            .0
            .as_ref()
            .is_none_or(|tables| *tables == Tables::of(self));
        if is_current {
            Ok(())
        } else {
            Err("the index of the VMs is out of date".into())
        }
    }

    /// Returns the VMs of a set, in the order of their ids.
    pub(crate) fn vms_in(&self, set: VmSet) -> impl Iterator<Item = &Vm> {
        let listed = self
            .index
            .0
            .as_ref()
            .and_then(|tables| tables.sets.get(&set))
            .into_iter()
            .flatten();
        let searched = self
            .index
            .0
            .is_none()
            .then(|| self.vms.values())
            .into_iter()
            .flatten();
        listed
            .filter_map(|id| self.vms.get(id))
            .chain(searched.filter(move |vm| set.contains(self, vm)))
    }

    /// Returns the VMs placed on a node.
    pub fn vms_on(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.vms_in(VmSet::On(Some(node)))
    }

    /// Returns the number of VMs on a node.
    pub fn count_vms_on(&self, node: NodeId) -> usize {
        match &self.index.0 {
            Some(tables) => tables
                .sets
                .get(&VmSet::On(Some(node)))
                .map_or(0, BTreeSet::len),
            None => self.vms_on(node).count(),
        }
    }

    /// Returns the processors and the memory that the VMs on a node reserve.
    pub(crate) fn reserved_on(&self, node: NodeId) -> Resources {
        match &self.index.0 {
            Some(tables) => tables
                .reserved
                .get(&Some(node))
                .copied()
                .unwrap_or_default(),
            None => self
                .vms_on(node)
                .map(Vm::reserved_for_guest)
                .fold(Resources::default(), Resources::plus),
        }
    }

    /// Returns the VM with this name.
    pub fn vm_named(&self, name: &VmName) -> Option<&Vm> {
        match &self.index.0 {
            Some(tables) => self.vms.get(tables.by_name.get(name)?),
            None => self.vms.values().find(|vm| vm.name == *name),
        }
    }

    /// Returns the VMs whose names follow `after`, in the order of their names.
    pub fn vms_by_name(&self, after: Option<&VmName>) -> impl Iterator<Item = &Vm> {
        self.sorted_vms(None, after)
    }

    /// Returns the VMs of one project whose names follow `after`, in the order of their names.
    pub fn vms_of_project<'a>(
        &'a self,
        project: &str,
        after: Option<&VmName>,
    ) -> impl Iterator<Item = &'a Vm> + use<'a> {
        self.sorted_vms(Some(project), after)
    }

    fn sorted_vms<'a>(
        &'a self,
        project: Option<&str>,
        after: Option<&VmName>,
    ) -> impl Iterator<Item = &'a Vm> + use<'a> {
        use std::ops::Bound::{Excluded, Unbounded};

        let mut searched = Vec::new();
        let table = match (&self.index.0, project) {
            (Some(tables), None) => Some(&tables.by_name),
            (Some(tables), Some(project)) => tables.by_project.get(project),
            (None, _) => {
                searched.extend(self.vms.values().filter(|vm| {
                    Some(&vm.name) > after
                        && project.is_none_or(|project| vm.name.project() == project)
                }));
                searched.sort_by_key(|vm| &vm.name);
                None
            }
        };
        let names = (after.cloned().map_or(Unbounded, Excluded), Unbounded);
        let listed = table.map(|table| table.range(names)).into_iter().flatten();
        listed
            .filter_map(|(_, id)| self.vms.get(id))
            .chain(searched)
    }

    /// Returns true if any VM of the cluster needs a node with a router.
    pub fn needs_routers(&self) -> bool {
        self.vms_in(VmSet::NeedingRouter).next().is_some()
    }

    /// Returns the volumes that a VM lists, and those that its guest may still use.
    pub fn volumes_of(&self, vm: VmId) -> impl Iterator<Item = (DiskId, &Volume)> {
        self.storage
            .by_vm
            .get(&vm)
            .into_iter()
            .flatten()
            .filter_map(|id| Some((*id, self.storage.volumes.get(id)?)))
    }
}
