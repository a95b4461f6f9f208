//! Request for the consequences of the loss of nodes. It uses the leader's planner, and changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use blixard_api::{Fault, ReplicaView, WhatIfView, WhatIfVm};
use blixard_core::{CopyAge, DiskId, NodeId, UnixMs, Vm, VmId};
use blixard_runtime::clock;
use futures::StreamExt;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::faults::FailoverFault;
use crate::api::handlers::replica::replicas;
use crate::api::messages::access::Access;
use crate::api::messages::request::{Freshness, Query};
use crate::api::messages::response::Json;
use crate::api::state::Server;

/// Maximum number of VMs whose replicas are queried concurrently.
const AT_ONCE_MAX: usize = 32;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Loss {
    /// Numbers of nodes and names of zones, separated by commas.
    lose: String,
}

/// Returns the node with this number, or the nodes of the zone with this name.
fn nodes_named(state: &blixard_core::State, name: &str) -> Result<BTreeSet<NodeId>, Fault> {
    if let Ok(node) = name.parse()
        && state.nodes.contains_key(&node)
    {
        return Ok([node].into());
    }
    for zone in state.zones(&BTreeSet::new(), &BTreeSet::new()) {
        if zone.name == Some(name) {
            return Ok(zone.nodes);
        }
    }
    let name = name.to_owned();
    Err(FailoverFault::NodeOrZoneNotFound { name }.into())
}

pub(crate) async fn show(
    State(server): State<Server>,
    access: Access,
    Query(loss): Query<Loss>,
) -> Result<Json<WhatIfView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let seen = server.group_status().await;
    let raft = &server.inner.raft;
    let (lost, movable) = raft.read(|state| {
        let mut lost = BTreeSet::new();
        for name in loss.lose.split(',') {
            lost.extend(nodes_named(state, name.trim())?);
        }
        let movable: Vec<VmId> = state
            .movable_vms(&lost)
            .into_iter()
            .map(|vm| vm.id)
            .collect();
        Ok::<_, Fault>((lost, movable))
    })?;
    let asked = futures::stream::iter(movable).map(|vm| {
        let server = server.clone();
        async move { (vm, replicas(&server, DiskId::of_vm(vm)).await) }
    });
    let copies: BTreeMap<VmId, Vec<ReplicaView>> =
        asked.buffer_unordered(AT_ONCE_MAX).collect().await;

    let left = seen
        .group
        .voters
        .iter()
        .filter(|voter| seen.reachable.contains(voter) && !lost.contains(voter));
    let has_majority = left.count() * 2 > seen.group.voters.len();
    let vms = raft.read(|state| {
        let failovers = if has_majority {
            state.plan_moves(&lost, &seen.reachable, clock::now(), |vm, node| {
                let mut copy = CopyAge::new(UnixMs(0), replica_on(&copies, vm, node)?.age_ms?);
                copy.stream = state.sync_of(vm).map(|record| record.stream);
                Some(copy)
            })
        } else {
            Vec::new()
        };

        let mut rows = Vec::new();
        for failover in &failovers {
            let Some(vm) = state.vms.get(&failover.vm) else {
                continue;
            };
            let Some(mut row) = row_of(state, &access, vm, failover.to.clone()) else {
                continue;
            };
            if let Some(to) = row.to {
                row.loss_ms = Some(failover.copy.map_or(0, |copy| copy.age_ms));
                row.is_in_sync = failover.is_in_sync;
                row.loss_bytes =
                    replica_on(&copies, vm.id, to).and_then(|replica| replica.bytes_at_risk);
            }
            rows.push(row);
        }

        // All other running VMs of the lost nodes stay down.
        let planned: BTreeSet<VmId> = failovers.iter().map(|failover| failover.vm).collect();
        let mut gaps =
            state.protection_gaps(|vm| vm.placement.is_some_and(|at| lost.contains(&at.node)));
        for vm in lost.iter().flat_map(|node| state.vms_on(*node)) {
            if !vm.should_run() || planned.contains(&vm.id) {
                continue;
            }
            // `gaps` has an entry only for a VM with HA. The entry is `None` if the VM is protected.
            let reason = match gaps.remove(&vm.id) {
                None => "it has no --ha".to_owned(),
                Some(Some(gap)) if has_majority => gap.reason,
                Some(_) => "no majority is left".to_owned(),
            };
            rows.extend(row_of(state, &access, vm, Err(reason)));
        }
        rows
    });
    Ok(Json(WhatIfView::new(
        lost.into_iter().collect(),
        has_majority,
        vms,
    )))
}

fn replica_on(
    replicas: &BTreeMap<VmId, Vec<ReplicaView>>,
    vm: VmId,
    node: NodeId,
) -> Option<&ReplicaView> {
    replicas
        .get(&vm)?
        .iter()
        .find(|replica| replica.node == node)
}

/// Returns the row of a VM that the caller sees. `to` is its next node, or the reason why it has none.
fn row_of(
    state: &blixard_core::State,
    access: &Access,
    vm: &Vm,
    to: Result<NodeId, String>,
) -> Option<WhatIfVm> {
    if !access.lists(vm.name.project()) {
        return None;
    }
    let priority = state.definition(vm).priority;
    Some(WhatIfVm::new(
        vm.name.clone(),
        vm.placement?.node,
        priority,
        to,
    ))
}
