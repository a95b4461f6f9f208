//! Pools: where disks and their replicas may go, and what a failed pool changes.

use blixard_core::{
    Change, DiskId, DiskLocation, NodeId, Original, Pool, PoolChange, PoolDefinition, PoolId,
    PoolName, PoolStatus,
};
use proptest::prelude::*;

use crate::generator::vm_id;
use crate::policies::Bench;

const OWN: NodeId = NodeId(1);

pub(crate) fn fast() -> PoolName {
    "fast".parse().unwrap()
}

fn pool_id(node: NodeId) -> PoolId {
    PoolId([node.0 as u8; 8])
}

pub(crate) fn status(size_mib: u64, has_failed: bool) -> PoolStatus {
    let mut status = PoolStatus::default();
    status.size_mib = size_mib;
    status.free_mib = size_mib;
    status.problem = has_failed.then(|| "it is not mounted".to_owned());
    status
}

/// Adds the pool `fast` to a node.
pub(crate) fn add(node: NodeId, size_mib: u64) -> Change {
    let definition = PoolDefinition::new(fast(), node, "/mnt/fast");
    let mut pool = Pool::new(pool_id(node), definition);
    pool.status = status(size_mib, false);
    Change::Pool(PoolChange::Add(Box::new(pool)))
}

pub(crate) fn remove(node: NodeId, force: bool) -> Change {
    let name = fast();
    Change::Pool(PoolChange::Remove { node, name, force })
}

pub(crate) fn report(node: NodeId, status: PoolStatus) -> Change {
    Change::Pool(PoolChange::Report(node, pool_id(node), status))
}

pub(crate) fn locate(node: NodeId, disk: DiskId, pool: PoolName) -> Change {
    let disks = [(disk, Some(DiskLocation::new(Some(pool))))];
    Change::Pool(PoolChange::Locate(node, disks.into()))
}

pub(crate) fn any_change() -> impl Strategy<Value = Change> {
    let node = || (1_u64..4).prop_map(NodeId);
    prop_oneof![
        4 => node().prop_map(|node| add(node, 5_000)),
        1 => (node(), any::<bool>()).prop_map(|(node, force)| remove(node, force)),
        1 => (node(), any::<bool>()).prop_map(|(node, has_failed)| report(node, status(5_000, has_failed))),
        2 => (node(), 0_u8..4).prop_map(|(node, vm)| locate(node, DiskId::of_vm(vm_id(vm)), fast())),
    ]
}

fn disk() -> DiskId {
    DiskId::of_vm(vm_id(1))
}

/// Returns the cluster in which the disk of `db` has arrived in the pool.
fn moved() -> Bench {
    let mut bench = Bench::new();
    bench.ask(add(OWN, 2_000)).unwrap();
    bench.edit(|definition| definition.pool = fast()).unwrap();
    bench.report(locate(OWN, disk(), fast()));
    bench
}

#[track_caller]
fn check_refused(outcome: blixard_core::Outcome, expected: &str) {
    let text = outcome.unwrap_err().to_string();
    assert!(text.contains(expected), "{text}");
}

#[test]
fn a_disk_moves_only_to_a_pool_of_its_host_that_has_room() {
    let mut bench = Bench::new();
    check_refused(
        bench.edit(|definition| definition.pool = fast()),
        "no host has a pool",
    );
    bench.ask(add(NodeId(2), 2_000)).unwrap();
    check_refused(
        bench.edit(|definition| definition.pool = fast()),
        "has no pool fast",
    );
    bench.ask(add(OWN, 1_000)).unwrap();
    check_refused(
        bench.edit(|definition| definition.pool = fast()),
        "needs 1024 MiB in pool fast, 1000 free",
    );

    bench.report(report(OWN, status(2_000, false)));
    bench.edit(|definition| definition.pool = fast()).unwrap();
    assert_eq!(bench.state.reserved_in(OWN, &fast()), 1024);
    assert_eq!(bench.state.reserved_in(OWN, &PoolName::default()), 0);
    assert_eq!(bench.state.relocation_of(disk(), OWN).unwrap().to, fast());

    bench.report(locate(OWN, disk(), fast()));
    assert_eq!(bench.state.relocation_of(disk(), OWN), None);
    check_refused(
        bench.edit(|definition| definition.disks[0].size.0 = 3_000),
        "in pool fast",
    );
}

#[test]
fn replicas_go_only_to_hosts_with_the_pool() {
    let mut bench = moved();
    bench.ask(add(NodeId(3), 2_000)).unwrap();
    bench.edit(|definition| definition.replicas = 2).unwrap();

    let all = bench.state.nodes.keys().copied().collect();
    let planned = bench.state.plan_replicas(&all, &all);
    assert_eq!(Vec::from_iter(planned), [(disk(), [NodeId(3)].into())]);
}

#[test]
fn a_disk_in_a_failed_pool_needs_its_copies() {
    let mut bench = moved();
    assert!(!bench.state.needs_its_copies(disk()));

    bench.report(report(OWN, status(2_000, true)));
    assert_eq!(
        bench.state.original_of(disk()),
        Original::Missing(Some(OWN))
    );
    assert!(bench.state.needs_its_copies(disk()));

    bench.report(report(OWN, status(2_000, false)));
    assert_eq!(bench.state.original_of(disk()), Original::On(OWN));
}

#[test]
fn a_pool_with_a_disk_is_removed_only_by_force() {
    let mut bench = moved();
    check_refused(bench.ask(remove(OWN, false)), "VM db");

    // The disk has yet to leave the pool.
    bench
        .edit(|definition| definition.pool = PoolName::default())
        .unwrap();
    check_refused(bench.ask(remove(OWN, false)), "VM db");
    bench.report(locate(OWN, disk(), PoolName::default()));
    bench.ask(remove(OWN, false)).unwrap();
    assert_eq!(bench.state.pools, Default::default());

    let mut bench = moved();
    bench.report(report(OWN, status(2_000, true)));
    bench.ask(remove(OWN, true)).unwrap();
    assert!(bench.state.needs_its_copies(disk()));
}
