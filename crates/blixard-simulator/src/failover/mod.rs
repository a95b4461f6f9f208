//! The scenario with protected VMs. It runs the product's code for leases, fences, failovers, replicas, migrations
//! and the decisions of guards.
//!
//! ```text
//! mod.rs        creates the VMs, changes them, and checks that they run once the faults have ended
//! holder.rs     the node's side of the lease, and its requests to guards
//! worker.rs     the product's runner, and the requests between nodes
//! replicas.rs   the product's steps of replicas, on disks whose content is only a mark
//! migrations.rs the product's steps of migrations, on guests whose memory is a count of steps
//! streams.rs    the product's steps and guards for an RPO of zero, on the node of the VM
//! follower.rs   the replica of such a VM
//! faults.rs     random faults, and faults at the moment of a fence
//! ```
//!
//! `guards.rs` of the crate runs the guests, and `fleet/oracle.rs` and `fleet/flushes.rs` judge them.

mod faults;
mod follower;
mod holder;
mod migrations;
mod replicas;
mod streams;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use blixard_consensus::lease;
use blixard_core::{
    Change, DefineVm, Mebibytes, RestartPolicy, Rpo, State, Vm, VmDefinition, VmId,
};

use super::clients::{any_node, client_command, known_definition, write};
use super::guards;
use super::member::Raft;
use super::node::{OUTSIDE, image};
use super::runtime;
use super::world::{FailoverHooks, World};
use crate::executor;

pub(crate) const HOOKS: FailoverHooks = FailoverHooks {
    start_tasks,
    on_append: faults::on_append,
};
/// Number of VMs. The last one has no `ha`.
const VMS: u8 = 6;
/// Time in which all VMs have to be protected, in seconds: at the beginning, and after the faults. A fence may wait a
/// minute after the loss of the majority.
const SETTLE_S: u64 = 150;

fn vm_id(number: u8) -> VmId {
    VmId([number; 16])
}

/// Starts the tasks of a node. The caller is a task of its process.
fn start_tasks(world: &Arc<World>, raft: &Raft, number: u64) {
    let host = holder::Host::new(world.clone(), raft.clone(), number);
    let ask = {
        let world = world.clone();
        move |node, vm| replicas::copy_age(world.clone(), number, node, vm)
    };
    drop(runtime::spawn(lease::hold(raft.clone(), host)));
    drop(runtime::spawn(lease::fence_nodes(raft.clone())));
    drop(runtime::spawn(lease::fail_over_vms(raft.clone(), ask)));
    drop(runtime::spawn(holder::instruct_guards(
        world.clone(),
        raft.clone(),
        number,
    )));
    drop(runtime::spawn(holder::fence_at_once(
        world.clone(),
        raft.clone(),
        number,
    )));
    drop(runtime::spawn(worker::run(
        world.clone(),
        raft.clone(),
        number,
    )));
}

/// Creates the VMs, and then injects faults for this time.
pub(crate) async fn run(world: &Arc<World>, time: Duration) {
    drop(executor::spawn(guards::run(world.clone())));
    for number in 1..=VMS {
        if is_lossless(world, number) {
            world.with_fleet(|fleet| fleet.lossless.insert(vm_id(number)));
        }
        while known_definition(world, vm_id(number)).is_none() {
            let mut create = DefineVm::create(vm_id(number), definition(world, number));
            create.start = true;
            drop(
                write(
                    world,
                    OUTSIDE,
                    1,
                    client_command(world, Change::DefineVm(Box::new(create))),
                )
                .await,
            );
            executor::sleep(Duration::from_millis(100)).await;
        }
    }
    settle(world).await;

    let is_gentle = world.planted.is_none() && world.rng.percent(20);
    world.with_fleet(|fleet| fleet.is_gentle = is_gentle);
    let mut tasks = vec![
        executor::spawn(faults::run(world.clone())),
        executor::spawn(change_vms(world.clone())),
    ];
    if migrations::are_wanted(world) {
        tasks.push(executor::spawn(migrations::request(world.clone(), VMS)));
    }
    executor::sleep(time).await;
    world.end_faults();
    for task in tasks {
        if let Err(error) = task.await {
            world.with_oracle(|oracle| {
                oracle.violation(format!("the simulator itself failed: {error}"))
            });
        }
    }
}

fn definition(world: &World, number: u8) -> VmDefinition {
    let mut definition = VmDefinition::new(
        format!("vm-{number}").parse().expect("a vm name"),
        image().name,
    );
    // The VMs of a lost node do not always fit on the others.
    definition.memory = Mebibytes(world.rng.between(1, 3) * 512);
    definition.set_disk_size(Mebibytes(1024));
    definition.restart = RestartPolicy::Always;
    definition.ha = number < VMS;
    definition.replicas = u8::from(world.rng.percent(40)) + 1;
    definition.priority = (number % 3).cast_signed();
    if is_lossless(world, number) {
        definition.rpo = Rpo::ZERO;
    }
    definition
}

/// Returns true for a VM with an RPO of zero. Such VMs stay down while they are degraded, which would only delay the
/// search for other planted bugs.
fn is_lossless(world: &World, number: u8) -> bool {
    match world.planted {
        // The first VM loses its HA at times.
        Some(bug) => bug.concerns_streams() && (2..VMS).contains(&number),
        None => (2..=3).contains(&number),
    }
}

/// Restarts VMs, and turns the protection of one on and off.
async fn change_vms(world: Arc<World>) {
    while !world.faults_ended() {
        executor::sleep(world.rng.millis(200, 6_000)).await;
        let change = match known_definition(&world, vm_id(1)).filter(|_| world.rng.percent(60)) {
            Some(mut definition) => {
                definition.ha = !definition.ha;
                Change::DefineVm(Box::new(DefineVm::change(vm_id(1), definition)))
            }
            None => Change::RestartVm {
                id: vm_id(2),
                timeout_ms: 1_000,
            },
        };
        drop(
            write(
                &world,
                OUTSIDE,
                any_node(&world),
                client_command(&world, change),
            )
            .await,
        );
    }
}

/// Returns true if a VM executes on its node, and has an enforced protection exactly if it has `ha`. With an RPO of
/// zero, it also has to be in sync.
fn is_settled(world: &World, state: &State, vm: &Vm) -> bool {
    let executes = vm
        .placement
        .is_some_and(|at| guards::executes(world, vm.id, at));
    if state.is_lossless(vm) && state.sync_of(vm.id).is_none() {
        return false;
    }
    let has_ha = state.definition(vm).ha;
    match state.availability.protections.get(&vm.id) {
        Some(protection) => executes && has_ha && protection.is_enforced,
        None => executes && !has_ha,
    }
}

/// Describes the first reason why the cluster has not settled.
fn find_unsettled(world: &World, state: &State) -> Option<String> {
    if let Some(vm) = state.vms.values().find(|vm| !is_settled(world, state, vm)) {
        return Some(format!(
            "{} is not running and protected: {:?}",
            vm.name, vm.observed
        ));
    }
    if !state.moves.active.is_empty() || !state.moves.departures.is_empty() {
        return Some(format!("moves have not ended: {:?}", state.moves));
    }
    let fenced = state.fenced_nodes();
    fenced.first().map(|node| format!("node {node} is fenced"))
}

/// Waits until each VM executes on its node, and each with `ha` is protected.
pub(crate) async fn settle(world: &World) {
    let mut lacking = None;
    for _ in 0..SETTLE_S * 2 {
        executor::sleep(Duration::from_millis(500)).await;
        let Some((raft, _)) = world.raft_of(1) else {
            continue;
        };
        lacking = raft.read(|state| find_unsettled(world, state));
        if lacking.is_none() {
            return;
        }
    }
    world.with_oracle(|oracle| {
        oracle.violation(format!("after {SETTLE_S} s without faults, {lacking:?}"))
    });
}
