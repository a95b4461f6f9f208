//! Fit of a VM on a node: whether the node can carry the VM, and how well.
//!
//! The scheduler uses it to decide, apply uses it to check a decision before it takes effect, and `vm explain` shows it
//! to users. All three get the same answer from the same code.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::load::{Demand, Load};
use super::pools::volumes_space_for;
use super::refusal::{RefusalReason, Resource};
use crate::cluster::{Node, Resources};
use crate::host::Unfit;
use crate::pool::Space;
use crate::state::VmSet;
use crate::vm::{Network, Record, Strategy, Vm, VmDefinition};
use crate::{ImageId, NodeId, Rejection, State};

/// One whole, for shares in millionths.
pub(super) const WHOLE_PPM: u64 = 1_000_000;

/// Advantage of a node that already holds the image: as much as a quarter of a node, in millionths. The scheduler
/// chooses a node that has to fetch the image only when the holder would end up more than that much fuller (spread) or
/// emptier (pack). A fetch happens once, while an unbalanced cluster stays unbalanced.
const HELD_IMAGE_WORTH_PPM: u64 = 250_000;

/// Quality of the fit, for a node that can carry a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fit {
    /// Share of the node that would be reserved with the VM on it, in millionths. It is that of the scarcest resource.
    pub fullness_ppm: u64,
    /// True if the node already holds the image.
    pub holds_image: bool,
}

impl Fit {
    /// Returns the cost of this choice. The scheduler prefers the lowest cost.
    pub(crate) fn cost(&self, strategy: Strategy) -> u64 {
        let balance = match strategy {
            Strategy::Spread => self.fullness_ppm,
            Strategy::Pack => WHOLE_PPM.saturating_sub(self.fullness_ppm),
        };
        balance.saturating_add(if self.holds_image {
            0
        } else {
            HELD_IMAGE_WORTH_PPM
        })
    }
}

impl fmt::Display for Fit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let image = if self.holds_image {
            "holds the image"
        } else {
            "would fetch the image"
        };
        write!(
            f,
            "{image}, would be {} % full",
            self.fullness_ppm / (WHOLE_PPM / 100)
        )
    }
}

impl State {
    /// Returns the resources reserved on a node by its VMs, volumes and replicas, and by the VMs that migrate there.
    /// `disk_mib` counts only the data directory, not the named pools.
    pub fn used_on(&self, node: NodeId) -> Resources {
        let arriving = self.vms_moving_to(node).map(Vm::reserved_for_guest);
        let disks = Resources {
            disk_mib: self.space_on(node).default_mib,
            ..Resources::default()
        };
        arriving.fold(self.reserved_on(node).plus(disks), Resources::plus)
    }

    /// Checks that the pools of a node have this much space left.
    pub(crate) fn check_space(&self, node: NodeId, needs: &Space) -> Result<(), Rejection> {
        let Some(member) = self.nodes.get(&node) else {
            return Ok(());
        };
        let checked = self.check_pools(member, &self.space_on(node), needs);
        checked.map_err(|reason| Rejection::DoesNotFit {
            node,
            reason: reason.to_string(),
        })
    }

    /// Returns the load of each node, without the VM `excluded`.
    pub(crate) fn loads(&self, excluded: Option<&Vm>) -> BTreeMap<NodeId, Load<'_>> {
        let mut loads: BTreeMap<_, _> = self
            .nodes
            .keys()
            .map(|id| (*id, load_of_vms(self, *id)))
            .collect();
        if let Some(vm) = excluded.and_then(|excluded| self.vms.get(&excluded.id))
            && let Some(load) = vm
                .placement
                .and_then(|placement| loads.get_mut(&placement.node))
        {
            load.remove(vm);
            load.space.remove_all(&Space::of_vm(&self.definition(vm)));
        }
        for (id, migration) in self.moves.arrivals() {
            if let Some(vm) = self.vms.get(&id)
                && let Some(load) = loads.get_mut(&migration.to)
            {
                load.add_guest(self, vm);
            }
        }
        loads
    }

    pub(crate) fn load_of(&self, node: NodeId) -> Load<'_> {
        let mut load = load_of_vms(self, node);
        for arriving in self.vms_moving_to(node) {
            load.add_guest(self, arriving);
        }
        load
    }

    /// Checks that a node can run the VM of a lost node on top of a load, within the VM's placement rules. A replica has
    /// reserved the disk space.
    pub(crate) fn can_restart(
        &self,
        node: &Node,
        vm: &Vm,
        load: &Load<'_>,
        is_reachable: impl Fn(&NodeId) -> bool,
    ) -> Result<Fit, RefusalReason> {
        let definition = self.definition(vm);
        check_node(&definition, node)?;
        self.check_host(node.id, vm, &definition)?;
        for other in load.vms.iter().filter(|other| other.name != vm.name) {
            check_group(&definition, other)?;
            check_claims(&definition, other)?;
        }
        let holds_image = self.image_for(node, vm, is_reachable)?;
        check_resources(
            node.capacity.allocatable(),
            load.used,
            vm.reserved_for_guest(),
        )?;
        Ok(Fit {
            fullness_ppm: load.fullness_ppm(self, node, vm, &definition),
            holds_image,
        })
    }

    /// Returns true if the node holds the VM's images, and false if it can fetch them. Refuses a node that can do
    /// neither.
    pub(crate) fn image_for(
        &self,
        node: &Node,
        vm: &Vm,
        is_reachable: impl Fn(&NodeId) -> bool,
    ) -> Result<bool, RefusalReason> {
        holds_images(self, node, self.images_of(vm), is_reachable)
    }
}

/// Checks that a node with a replica of a VM can run it. The replica has reserved the disk space, and an operator's
/// failover overrides the placement rules.
pub(crate) fn can_take_over_as(
    state: &State,
    node: &Node,
    vm: &Vm,
    definition: &VmDefinition,
) -> Result<(), RefusalReason> {
    state.check_host(node.id, vm, definition)?;
    for other in neighbours(state, node, vm) {
        check_claims(definition, &other)?;
    }
    check_resources(
        node.capacity.allocatable(),
        state.used_on(node.id),
        vm.reserved_for_guest(),
    )
}

/// Checks that a node can carry a VM that is not placed. Uses only the replicated state, so reachability is not
/// checked.
pub(crate) fn can_carry(state: &State, node: &Node, vm: &Vm) -> Result<Fit, RefusalReason> {
    fit(
        state,
        node,
        &demand_of(state, vm),
        &state.load_of(node.id),
        None,
    )
}

pub(super) fn demand_of<'a>(state: &'a State, vm: &'a Vm) -> Demand<'a> {
    Demand {
        vm,
        definition: state.definition(vm),
        images: state.images_of(vm).collect(),
    }
}

fn load_of_vms(state: &State, node: NodeId) -> Load<'_> {
    let vms = state
        .vms_in(VmSet::ExclusiveOn(Some(node)))
        .map(|vm| state.definition(vm))
        .collect();
    Load {
        used: state.reserved_on(node),
        space: state.space_on(node),
        vms,
    }
}

/// Checks that a VM can migrate to a node with this load.
pub(crate) fn can_migrate(
    state: &State,
    node: &Node,
    vm: &Vm,
    load: &Load<'_>,
    open: &BTreeSet<NodeId>,
) -> Result<Fit, RefusalReason> {
    let fit = state.can_restart(node, vm, load, |node| open.contains(node))?;
    check_no_cordon(state, node.id)?;
    state
        .check_pools(node, &load.space, &state.space_to_copy(vm, node.id))
        .map(|()| fit)
}

fn check_no_cordon(state: &State, node: NodeId) -> Result<(), RefusalReason> {
    if state.moves.cordons.contains_key(&node) {
        Err(RefusalReason::cordoned())
    } else {
        Ok(())
    }
}

/// Returns the first placement rule of a VM that its own node breaks with this load.
pub(crate) fn breaks_rules_beside(
    state: &State,
    node: &Node,
    vm: &Vm,
    load: &Load<'_>,
) -> Option<RefusalReason> {
    let definition = state.definition(vm);
    if let Err(reason) = check_node(&definition, node) {
        return Some(reason);
    }
    let mut others = load.vms.iter().filter(|other| other.name != vm.name);
    others.find_map(|other| check_group(&definition, other).err())
}

/// Checks that the node of a VM can carry it after a change. Only additional resources count, so that a VM on a node
/// that has shrunk can still be changed.
pub(crate) fn can_grow(
    state: &State,
    node: &Node,
    before: &Vm,
    after: &Record,
) -> Result<(), RefusalReason> {
    for other in neighbours(state, node, before) {
        check_claims(&after.definition, &other)?;
    }

    let present = state.definition(before);
    for (name, _) in after.definition.lan_cards() {
        let is_added = present.lan_cards().all(|(own, _)| own != name);
        let network = Network::Lan(name.clone());
        if is_added && !state.lans.is_offered(node.id, &network) {
            return Err(Unfit::Network(network).into());
        }
    }

    // Only newly missing hardware is refused. Hardware that the VM already lacks on this host must not block an
    // unrelated change.
    let tolerated = state.missing_hardware(node.id, before, &present);
    let missing = state.missing_hardware(node.id, &after.vm, &after.definition);
    if let Some(unfit) = missing.into_iter().find(|unfit| !tolerated.contains(unfit)) {
        return Err(unfit.into());
    }

    let more = after
        .vm
        .reserved_for_guest()
        .minus(before.reserved_for_guest());
    check_resources(node.capacity.allocatable(), state.used_on(node.id), more)?;
    let more = Space::of_vm(&after.definition).beyond(&Space::of_vm(&present));
    state.check_pools(node, &state.space_on(node.id), &more)
}

/// Returns the first placement rule of a definition that the VM's own node does not meet.
pub(crate) fn breaks_rules(
    state: &State,
    node: &Node,
    vm: &Vm,
    definition: &VmDefinition,
) -> Option<RefusalReason> {
    if let Err(reason) = check_node(definition, node) {
        return Some(reason);
    }
    neighbours(state, node, vm).find_map(|other| check_group(definition, &other).err())
}

/// Returns the definitions of the other VMs on a node that may collide with a VM.
fn neighbours<'a>(
    state: &'a State,
    node: &Node,
    vm: &Vm,
) -> impl Iterator<Item = Cow<'a, VmDefinition>> {
    state
        .vms_in(VmSet::ExclusiveOn(Some(node.id)))
        .chain(state.vms_moving_to(node.id))
        .filter(|other| other.id != vm.id)
        .map(|other| state.definition(other))
}

/// Checks that a node can carry a VM on top of a load, and returns the first reason against it. Reasons that users
/// cannot change on this node are checked first, those that may change by themselves last.
pub(super) fn fit(
    state: &State,
    node: &Node,
    demand: &Demand<'_>,
    load: &Load<'_>,
    reachable: Option<&BTreeSet<NodeId>>,
) -> Result<Fit, RefusalReason> {
    let is_reachable = |id: &NodeId| reachable.is_none_or(|reachable| reachable.contains(id));
    let Demand {
        vm,
        definition,
        images,
    } = demand;
    if vm.desired.deleting {
        return Err(RefusalReason::Deleting);
    }
    check_node(definition, node)?;
    if !is_reachable(&node.id) {
        return Err(RefusalReason::NotReachable);
    }
    check_no_cordon(state, node.id)?;
    state.check_host(node.id, vm, definition)?;
    if definition.is_exclusive() {
        for other in &load.vms {
            check_group(definition, other)?;
            check_claims(definition, other)?;
        }
    }

    let holds_image = holds_images(state, node, images.iter().copied(), is_reachable)?;
    check_resources(
        node.capacity.allocatable(),
        load.used,
        vm.reserved_for_guest(),
    )?;
    let mut needs = volumes_space_for(state, vm, node.id);
    needs.add(&definition.pool, definition.disk_mib());
    state.check_pools(node, &load.space, &needs)?;
    Ok(Fit {
        fullness_ppm: load.fullness_ppm(state, node, vm, definition),
        holds_image,
    })
}

fn holds_images(
    state: &State,
    node: &Node,
    mut images: impl Iterator<Item = ImageId>,
    is_reachable: impl Fn(&NodeId) -> bool,
) -> Result<bool, RefusalReason> {
    images.try_fold(true, |holds, image| {
        Ok(holds_image(state, node, image, &is_reachable)? && holds)
    })
}

fn holds_image(
    state: &State,
    node: &Node,
    image: ImageId,
    is_reachable: impl Fn(&NodeId) -> bool,
) -> Result<bool, RefusalReason> {
    let image = state
        .images
        .get(&image)
        .ok_or(RefusalReason::ImageNowhere)?;
    if image.holders.contains(&node.id) {
        return Ok(true);
    }
    if !node.shares_images {
        return Err(RefusalReason::SharesNoImages);
    }
    let can_fetch = image.holders.iter().any(|id| {
        is_reachable(id)
            && state
                .nodes
                .get(id)
                .is_some_and(|holder| holder.shares_images)
    });
    if can_fetch {
        Ok(false)
    } else {
        Err(RefusalReason::ImageNowhere)
    }
}

fn check_node(vm: &VmDefinition, node: &Node) -> Result<(), RefusalReason> {
    if let Some(pinned) = vm.placement.node.filter(|pinned| *pinned != node.id) {
        return Err(RefusalReason::PinnedElsewhere { node: pinned });
    }
    check_labels(vm, node)
}

pub(crate) fn check_labels(vm: &VmDefinition, node: &Node) -> Result<(), RefusalReason> {
    match vm
        .placement
        .require
        .iter()
        .find(|(key, wanted)| node.labels.get(*key) != Some(*wanted))
    {
        Some((key, wanted)) => {
            let found = node.labels.get(key).cloned();
            Err(RefusalReason::LabelMissing {
                key: key.clone(),
                wanted: wanted.clone(),
                found,
            })
        }
        None => Ok(()),
    }
}

fn check_group(vm: &VmDefinition, other: &VmDefinition) -> Result<(), RefusalReason> {
    match &vm.placement.anti_affinity {
        Some(group)
            if other.placement.anti_affinity.as_ref() == Some(group)
                && other.name.project() == vm.name.project() =>
        {
            Err(RefusalReason::AntiAffinity {
                group: group.clone(),
                vm: other.name.clone(),
            })
        }
        _ => Ok(()),
    }
}

/// Checks that two VMs need no device or port of their host at the same time.
fn check_claims(vm: &VmDefinition, other: &VmDefinition) -> Result<(), RefusalReason> {
    if let Some(name) = vm
        .hardware
        .devices
        .intersection(&other.hardware.devices)
        .next()
    {
        return Err(RefusalReason::device_taken(name));
    }
    match vm
        .ports()
        .find(|port| other.ports().any(|taken| taken.collides_with(port)))
    {
        Some(port) if other.name.project() != vm.name.project() => {
            Err(RefusalReason::port_of_other_project(port))
        }
        Some(port) => Err(RefusalReason::PortTaken {
            port: *port,
            vm: other.name.clone(),
        }),
        None => Ok(()),
    }
}

/// Checks the processors and the memory.
fn check_resources(
    offered: Resources,
    used: Resources,
    needs: Resources,
) -> Result<(), RefusalReason> {
    let free = offered.minus(used);
    for (resource, needs, free, offered) in [
        (Resource::Vcpus, needs.vcpus, free.vcpus, offered.vcpus),
        (
            Resource::Memory,
            needs.memory_mib,
            free.memory_mib,
            offered.memory_mib,
        ),
    ] {
        // A VM that needs none of a resource fits on any node, even where more is reserved than the node now offers.
        if needs > free {
            return Err(RefusalReason::TooLittle {
                resource,
                needs,
                free,
                offered,
            });
        }
    }
    Ok(())
}
