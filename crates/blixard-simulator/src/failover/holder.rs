//! A node's side of its lease, with the bugs that can be planted around the product's code.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_consensus::lease::{self, LeaseHost};
use blixard_core::{
    AvailabilityChange, Change, GuardRequest, HolderId, Lease, LeaseRequest, Permit,
};
use futures::future::BoxFuture;

use crate::guards;
use crate::member::{Raft, is_elected};
use crate::node::propose_once;
use crate::planted::Planted;
use crate::runtime;
use crate::world::{World, id, within};

/// Length of the lease of a node that stops. The product's is longer, which would only slow a run down.
pub(super) const LONG_LEASE_MS: u64 = 15_000;
const POLL_EVERY: Duration = Duration::from_millis(200);

pub(super) struct Host {
    world: Arc<World>,
    raft: Raft,
    number: u64,
    holder: HolderId,
}

impl Host {
    pub(super) fn new(world: Arc<World>, raft: Raft, number: u64) -> Self {
        let random = HolderId(u128::from(world.rng.between(0, u64::MAX - 1)).to_be_bytes());
        let holder = world.with_fleet(|fleet| {
            fleet
                .host(number)
                .permit
                .as_ref()
                .map_or(random, |permit| permit.holder)
        });
        Self {
            world,
            raft,
            number,
            holder,
        }
    }

    /// Reads this node's lease from the state of a leader that it reaches.
    async fn lease_at_leader(&self) -> Option<Lease> {
        let leads = |number: &u64| {
            self.world
                .raft_of(*number)
                .is_some_and(|(raft, _)| is_elected(&raft))
        };
        let leader = self.world.numbers().into_iter().find(leads)?;
        let node = id(self.number);
        let read = move |raft: Raft| async move {
            raft.read(|state| state.availability.leases.get(&node).copied())
        };
        within(POLL_EVERY, self.world.ask(self.number, leader, read))
            .await
            .ok()?
    }

    /// Asks the leader for the lease, and returns the granted length in milliseconds. A planted bug of the leader is
    /// imitated here, by a changed request or a forged grant.
    async fn request(&self, mut wanted: LeaseRequest) -> Option<u64> {
        match self.world.planted {
            Some(Planted::HolderIgnored) => {
                wanted.holder = self
                    .lease_at_leader()
                    .await?
                    .holder
                    .unwrap_or(wanted.holder);
            }
            Some(Planted::LeaseEpochIgnored) => wanted.epoch = self.lease_at_leader().await?.epoch,
            _ => {}
        }
        let granted = lease::request(&self.raft, wanted).await;
        if granted.is_none() && self.world.is_planted(Planted::GrantsDuringFence) {
            let lease = self.lease_at_leader().await?;
            return (lease.epoch == wanted.epoch && lease.holder == Some(wanted.holder))
                .then_some(lease.length_ms);
        }
        granted
    }
}

impl LeaseHost for Host {
    fn holder(&self) -> HolderId {
        self.holder
    }

    fn now_ms(&self) -> u64 {
        self.world
            .with_host(self.number, |host| host.hardware.boot_ms())
    }

    fn renew(&self, mut wanted: LeaseRequest) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async move {
            if self
                .world
                .with_fleet(|fleet| fleet.host(self.number).is_stopping)
            {
                wanted.length_ms = LONG_LEASE_MS;
            }
            let asked_ms = self.now_ms();
            let length_ms = self.request(wanted).await?;
            if let Some(time) = self
                .world
                .with_fleet(|fleet| fleet.host(self.number).stall_after_grant.take())
            {
                crate::chaos::isolate(&self.world, self.number);
                runtime::sleep(time).await;
            }
            Some(match self.world.planted {
                Some(Planted::LeaseFromAnswer) => length_ms + self.now_ms() - asked_ms,
                // Stretches the lease to the time that the leader waits before a fence, so that no margin is left.
                Some(Planted::NoClockMargin) => length_ms + length_ms / 4 + 200,
                _ => length_ms,
            })
        })
    }

    fn publish(&self, permit: &Permit) {
        self.world
            .with_fleet(|fleet| fleet.host(self.number).permit = Some(permit.clone()));
    }
}

/// Gives the guards the requests that the product decides on. Never returns.
pub(super) async fn instruct_guards(world: Arc<World>, raft: Raft, number: u64) {
    while raft.barrier().await.is_err() {}
    // Requests that the guards have carried out. `Enforce` is never listed: it is repeated until the state has its
    // confirmation.
    let mut done = BTreeMap::new();
    loop {
        let requests = raft.read(|state| state.guard_orders(id(number)));
        done.retain(|vm, request| requests.get(vm) == Some(request));
        for (vm, request) in requests {
            // The delay lets a request be outdated when it arrives.
            runtime::sleep(world.rng.millis(0, 20)).await;
            if done.contains_key(&vm) || !guards::give(&world, number, vm, request) {
                continue;
            }
            if let GuardRequest::Enforce(at, protection) = request {
                let change = AvailabilityChange::Enforced {
                    vm,
                    at,
                    number: protection,
                };
                propose_once(&raft, Change::Availability(change)).await;
            } else {
                done.insert(vm, request);
            }
        }
        runtime::sleep(POLL_EVERY).await;
    }
}

/// The bug of a new leader that does not wait for the grants of earlier ones: it fences the nodes that do not answer.
pub(super) async fn fence_at_once(world: Arc<World>, raft: Raft, number: u64) {
    let mut term = 0;
    while world.is_planted(Planted::NoWaitInNewTerm) {
        runtime::sleep(POLL_EVERY).await;
        let view = raft.view();
        if !view.is_leader() || view.term == term {
            continue;
        }
        term = view.term;
        for (node, lease) in raft.read(|state| state.availability.leases.clone()) {
            if !world.network.deliver(node.0, number).await {
                let epoch = lease.epoch;
                let length_ms = lease.length_ms;
                propose_once(
                    &raft,
                    Change::Availability(AvailabilityChange::SetHolder {
                        node,
                        epoch,
                        holder: None,
                        length_ms,
                    }),
                )
                .await;
            }
        }
    }
}
