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

/// VMs whose replicas are asked for at once.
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
        let named = loss
            .lose
            .split(',')
            .map(|name| nodes_named(state, name.trim()));
        let lost: BTreeSet<NodeId> = named
            .collect::<Result<Vec<_>, _>>()?
            .into_iter()
            .flatten()
            .collect();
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
    let copy = |vm: VmId, node: NodeId| copies.get(&vm)?.iter().find(|copy| copy.node == node);

    let left = seen
        .group
        .voters
        .iter()
        .filter(|voter| seen.reachable.contains(voter) && !lost.contains(voter));
    let has_majority = left.count() * 2 > seen.group.voters.len();
    let vms = raft.read(|state| {
        let row = |vm: &Vm, to| {
            if !access.lists(vm.name.project()) {
                return None;
            }
            Some(WhatIfVm::new(
                vm.name.clone(),
                vm.placement?.node,
                state.definition(vm).priority,
                to,
            ))
        };
        let age = |vm, node| Some(CopyAge::new(UnixMs(0), copy(vm, node)?.age_ms?));
        let moves = if has_majority {
            state.plan_moves(&lost, &seen.reachable, clock::now(), age)
        } else {
            Vec::new()
        };
        let planned = moves.iter().filter_map(|planned| {
            let mut row = row(state.vms.get(&planned.vm)?, planned.to.clone())?;
            row.loss_ms = row.to.map(|_| planned.copy.map_or(0, |copy| copy.age_ms));
            row.loss_bytes = row.to.and_then(|to| copy(planned.vm, to)?.bytes_at_risk);
            Some(row)
        });

        let planned_vms: BTreeSet<VmId> = moves.iter().map(|planned| planned.vm).collect();
        let mut gaps =
            state.protection_gaps(|vm| vm.placement.is_some_and(|at| lost.contains(&at.node)));
        let others = lost.iter().flat_map(|node| state.vms_on(*node));
        let others = others
            .filter(|vm| vm.should_run() && !planned_vms.contains(&vm.id))
            .filter_map(|vm| {
                let reason = match gaps.remove(&vm.id) {
                    None => "it has no --ha".to_owned(),
                    Some(gap) => gap
                        .filter(|_| has_majority)
                        .map_or("no majority is left".to_owned(), |gap| gap.reason),
                };
                row(vm, Err(reason))
            });
        planned.chain(others).collect()
    });
    Ok(Json(WhatIfView::new(
        lost.into_iter().collect(),
        has_majority,
        vms,
    )))
}
