//! Commands for volumes, replicas and failovers.

use blixard_core::{Consistency, DiskId, DiskStep, Failover, Point, Promotion, StorageReport};

use super::*;
use crate::storage::{define, disk};

pub(super) fn change() -> impl Strategy<Value = Change> {
    let volume = || (1_u8..3).prop_map(disk);
    let promotion =
        (0_u8..12, node_id()).prop_map(|(id, node)| Promotion::new(crate::points::id(id), node));
    prop_oneof![
        2 => (1_u8..3, amount(), 0_u8..2).prop_map(|(number, mib, replicas)| define(number, mib, replicas)),
        1 => volume().prop_map(Change::DeleteVolume),
        3 => (volume(), btree_set(node_id(), 1..3)).prop_map(|(group, nodes)| Change::SetReplicas { group, nodes }),
        3 => (volume(), promotion).prop_map(|(group, to)| Change::FailOver(Failover::new(group, None, to, UnixMs(1)))),
        4 => (volume(), node_id())
            .prop_map(|(volume, node)| Change::ReportStorage { node, report: StorageReport::VolumeMade(volume) }),
    ]
}

/// Adapts a change to the disks and replicas of the state.
pub(super) fn adapt(change: &mut Change, by: &mut Actor, state: &State) {
    let disks = state
        .vms
        .keys()
        .map(|vm| DiskId::of_vm(*vm))
        .chain(state.storage.volumes.keys().copied());
    let mut groups = disks.filter_map(|disk| state.disk_group(disk));
    match change {
        Change::SetReplicas { group, nodes } => {
            let Some(found) = groups.next() else { return };
            let members = nodes.iter().map(|node| nearest(&state.nodes, *node));
            *group = found.id;
            *nodes = members.filter(|node| Some(*node) != found.node).collect();
            *by = Actor::Node(nearest(&state.nodes, NodeId(1)));
        }
        Change::FailOver(failover) => {
            for group in groups {
                if let Some((node, _)) = state
                    .replicas_of(&group)
                    .into_iter()
                    .find(|(_, it)| it.is_whole())
                {
                    failover.group = group.id;
                    failover.from = group.node;
                    failover.to.node = node;
                }
            }
        }
        Change::ReportStorage { node, report } => {
            let disk_steps = state
                .nodes
                .keys()
                .flat_map(|node| state.disk_steps(*node).into_iter().map(|it| (*node, it)));
            let reports: Vec<_> = disk_steps
                .filter_map(|(node, disk_step)| Some((node, result(disk_step, node, state)?)))
                .collect();
            if !reports.is_empty() {
                (*node, *report) = reports[node.0 as usize % reports.len()].clone();
            }
            *by = Actor::Node(*node);
        }
        _ => {}
    }
}

/// Returns what a node reports when it has carried out a step.
fn result(disk_step: DiskStep, node: NodeId, state: &State) -> Option<StorageReport> {
    Some(match disk_step {
        DiskStep::Create(volume) => StorageReport::VolumeMade(volume),
        DiskStep::Release(volume, vm) => StorageReport::VolumeReleased(volume, vm),
        DiskStep::Delete(disk) => StorageReport::Deleted(disk, state.replica(disk, node)?),
        DiskStep::Replicate(group) => {
            let disks = state
                .disk_group(group)?
                .disks
                .iter()
                .map(|disk| disk.id)
                .collect();
            StorageReport::Copied {
                disks,
                is_whole: true,
            }
        }
        DiskStep::Promote(group) => {
            let id = state.promotion_of(&state.disk_group(group)?)?.id;
            StorageReport::Promoted {
                id,
                snapshots: Vec::new(),
                login: None,
            }
        }
        DiskStep::Salvage(id) => {
            StorageReport::Salvaged(id, Some(Point::new(id, UnixMs(2), Consistency::Crash)))
        }
        DiskStep::Collect(id) => StorageReport::Collected(id),
        _ => return None,
    })
}
