//! Decisions about leases and protected VMs.
//!
//! ```text
//! grantor.rs    the leader's decisions: grants, fences, lengths
//! enforcer.rs   a guard's decisions: pause, resume, the kernel timer
//! eviction.rs   which VMs leave a pool that has failed
//! plan.rs       which VMs get protection, and where those of a fenced node go
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::record::{Availability, AvailabilityChange, Protection};
use crate::disk::Promotion;
use crate::failover::Move;
use crate::vm::{Placement, Vm};
use crate::{NodeId, PointId, State, UnixMs, VmId};

/// Order of a node to the guard of a running guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum GuardOrder {
    /// Enforce the protection with this number.
    Enforce(Placement, u64),
    /// End all protections up to this number. A protection that came and went unseen has raised it.
    Release(u64),
}

impl AvailabilityChange {
    /// Returns the command that carries out a planned move, or records why there is none.
    pub fn of_move(planned: Move, now: UnixMs) -> Self {
        let facts = format!("{} {} {}", planned.vm, planned.from.epoch, now.0);
        let mut promotion = PointId([0; 8]);
        blake3::Hasher::new()
            .update(facts.as_bytes())
            .finalize_xof()
            .fill(&mut promotion.0);
        match planned.to {
            Ok(node) => Self::MoveVm {
                vm: planned.vm,
                epoch: planned.from.epoch,
                to: Promotion::new(promotion, node),
                point_at: planned.copy.map(|copy| copy.point_at),
            },
            Err(reason) => Self::Strand {
                vm: planned.vm,
                reason,
            },
        }
    }
}

impl State {
    /// Returns the VMs with a protection, each with its placement.
    pub fn protected_vms(&self) -> impl Iterator<Item = (&Vm, Placement, &Protection)> {
        self.availability
            .protections
            .iter()
            .filter_map(|(id, protection)| {
                let vm = self.vms.get(id)?;
                Some((vm, vm.placement?, protection))
            })
    }

    /// Returns true if a node is fenced.
    pub fn is_fenced(&self, node: NodeId) -> bool {
        self.availability
            .leases
            .get(&node)
            .is_some_and(|lease| lease.fenced_at.is_some())
    }

    /// Returns the fenced nodes.
    pub fn fenced_nodes(&self) -> BTreeSet<NodeId> {
        self.availability
            .leases
            .keys()
            .copied()
            .filter(|node| self.is_fenced(*node))
            .collect()
    }

    /// Returns true if a node has to ask for its lease: for its guests, or to show that it is back.
    pub fn needs_lease(&self, node: NodeId) -> bool {
        self.is_fenced(node)
            || !self.availability.protections.is_empty()
                && self
                    .vms_on(node)
                    .chain(self.vms_moving_to(node))
                    .any(|vm| self.availability.protections.contains_key(&vm.id))
    }

    /// Returns the orders that the guards of a node have to get once.
    pub fn guard_orders(&self, node: NodeId) -> BTreeMap<VmId, GuardOrder> {
        let Availability {
            leases,
            protections,
            last_number,
            ..
        } = &self.availability;
        let order = |vm: &Vm| match protections.get(&vm.id) {
            Some(protection) if protection.is_enforced => None,
            Some(protection) => {
                Some((vm.id, GuardOrder::Enforce(vm.placement?, protection.number)))
            }
            None => Some((vm.id, GuardOrder::Release(*last_number))),
        };
        self.vms_on(node)
            .take_while(|_| leases.contains_key(&node))
            .filter(|vm| vm.should_run())
            .filter_map(order)
            .collect()
    }

    /// Returns the VMs that a grant under this lease epoch covers, or none if this state has another lease epoch.
    ///
    /// A running VM leaves a node only after a fence, which ends the lease epoch. A move and an eviction stop the
    /// guest first. A grant also covers the next placement of a VM that moves here, so that its guest need not wait for one.
    /// The guard holds that guest until the move is committed.
    pub fn covered_vms(&self, node: NodeId, epoch: u64) -> Option<BTreeMap<VmId, u64>> {
        self.availability
            .leases
            .get(&node)
            .filter(|lease| lease.epoch == epoch)?;
        let arriving = self.vms_moving_to(node).map(|vm| (vm.id, vm.epoch + 1));
        Some(
            self.vms_on(node)
                .map(|vm| (vm.id, vm.epoch))
                .chain(arriving)
                .collect(),
        )
    }
}
