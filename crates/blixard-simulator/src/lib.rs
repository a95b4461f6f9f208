//! The simulator: runs whole clusters on one thread, from a seed.
//!
//! It runs all of `blixard_consensus` (log, state machine, server, forwarding, streams and their frames, leader) and
//! `blixard_core`, and openraft itself. They run on a virtual clock, on disks that lose unflushed
//! writes, and on a network that delays and cuts traffic. Hosts crash, lose power and pause; their clocks run fast or
//! slow and show the wrong time. Nodes join, leave and are removed, and leadership is transferred. Meanwhile clients
//! write and read through any node. An oracle that shares no code with the product compares the answers they got with
//! the state of the cluster. At the end all faults are lifted; the cluster must work again and all members must agree
//! on one state.
//!
//! Every third seed runs the scenario of `failover/` instead, with protected VMs, their guards, replicas,
//! streams and migrations. With every second seed, a cluster of four hosts counts as large, and its members pass the log on.
//!
//! It does not run iroh, the blob store, hypervisors, the admission of joining nodes, the control API or the agent's
//! own loop: those depend on sockets, threads and files. `node.rs` and `agent.rs` hold small stand-ins for admission
//! and for the agent's loop.
//!
//! The same seed gives the same run, to the last event. The simulated code has no access to threads, the machine's
//! clock, the iteration order of hash tables, or any randomness but the seed's.

mod agent;
mod chaos;
mod clients;
mod disk;
mod executor;
mod failover;
mod feed;
mod fleet;
mod guards;
mod member;
mod network;
mod node;
mod oracle;
mod planted;
mod process;
mod rng;
mod runtime;
mod watch;
mod world;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clients::{invalid_placements, operator, registers, vms};
use network::NetworkConditions;
use node::StartMode;
pub use oracle::Tally;
pub use planted::Planted;
use world::{World, within};

/// Number of hosts. Only some of them have a node at any moment.
const HOSTS: u64 = 6;
/// Time within which a cluster must work again after all faults are lifted, in seconds of virtual time. Recovering a
/// paused voter, sending a snapshot over a slow network and changing the voters take a few seconds each.
const RECOVERY_S: u64 = 120;

/// Result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Hash of all events and their times.
    pub history: u64,
    /// Counts of the events of the run.
    pub tally: Tally,
    /// Broken guarantees, one message each.
    pub violations: Vec<String>,
}

/// Runs one cluster with faults for `seconds` of virtual time, then without faults until it has recovered.
pub fn run(seed: u64, seconds: u64, planted: Option<Planted>) -> Report {
    executor::run(seed, simulate(seed, seconds, planted))
}

async fn simulate(seed: u64, seconds: u64, planted: Option<Planted>) -> Report {
    let has_failover = planted.map_or(seed.is_multiple_of(3), Planted::concerns_failover);
    let world = World::new(
        seed,
        HOSTS,
        planted,
        has_failover.then_some(failover::HOOKS),
    );
    world.with_host(1, |host| host.guests.hold(node::image().id));
    node::start(&world, 1, StartMode::Create);
    let sizes = if world.has_feed {
        [5, 6, 6, 6]
    } else {
        [3, 3, 4, 5]
    };
    let first = *world.rng.pick(&sizes).expect("the list has members");
    for number in 2..=first {
        node::start(&world, number, StartMode::Join);
    }
    let members_min = usize::from(world.rng.percent(70)) + 2;
    // A cluster that is still being created has no data to lose, so the faults begin after 2 s.
    executor::sleep(Duration::from_secs(2)).await;
    if has_failover {
        // One fault of this scenario takes several seconds.
        failover::run(&world, Duration::from_secs(2 * seconds)).await;
        recover(&world).await;
        failover::settle(&world).await;
    } else {
        run_clients(&world, members_min, seconds).await;
        recover(&world).await;
        feed::check(&world).await;
    }
    for number in world.numbers() {
        if let Some(running) = world.with_host(number, |host| host.running.take()) {
            node::gather_panics(&world, number, &running.process);
            running.process.end();
        }
    }
    let syncs = world.with_fleet(|fleet| fleet.flushes.syncs);
    world.with_oracle(|oracle| Report {
        history: oracle.history(),
        tally: Tally {
            syncs,
            ..oracle.tally
        },
        violations: std::mem::take(&mut oracle.violations),
    })
}

/// Runs clients, an operator and faults for this time.
async fn run_clients(world: &Arc<World>, members_min: usize, seconds: u64) {
    let users = (1..=4).map(|client| executor::spawn(registers(world.clone(), client)));
    let mut tasks: Vec<_> = users.collect();
    tasks.push(executor::spawn(vms(world.clone())));
    tasks.push(executor::spawn(invalid_placements(world.clone())));
    tasks.push(executor::spawn(operator(world.clone(), members_min)));
    tasks.push(executor::spawn(chaos::run(world.clone())));
    executor::sleep(Duration::from_secs(seconds)).await;
    world.end_faults();
    for task in tasks {
        if let Err(error) = task.await {
            world.with_oracle(|oracle| {
                oracle.violation(format!("the simulator itself failed: {error}"))
            });
        }
    }
}

/// Lifts all faults, then checks that the cluster accepts writes again and that all members have the same state.
async fn recover(world: &Arc<World>) {
    world.network.heal();
    world.network.set_conditions(NetworkConditions::FAIR);
    let mut last = String::from("the cluster was not checked");
    for second in 0..RECOVERY_S {
        for number in world.numbers() {
            chaos::restart(world, number);
            if let Some((_, process)) = world.raft_of(number) {
                process.resume();
            }
        }
        stop_removed_nodes(world);
        executor::sleep(Duration::from_secs(1)).await;
        match check_recovered(world).await {
            Ok(()) => {
                world.with_oracle(|oracle| oracle.note(&format!("recovered after {second} s")));
                return;
            }
            Err(why) => last = why,
        }
    }
    world.with_oracle(|oracle| {
        oracle.violation(format!("after {RECOVERY_S} s without faults: {last}"))
    });
}

/// Ends the process of a node that was removed although the operator never received the answer. The product does the
/// same.
fn stop_removed_nodes(world: &Arc<World>) {
    let numbers = world.numbers();
    let running: Vec<_> = numbers
        .iter()
        .filter_map(|number| Some(world.raft_of(*number)?.0))
        .collect();
    for number in numbers {
        let key = world.with_host(number, |host| host.key);
        if running
            .iter()
            .any(|raft| raft.read(|state| state.removed.contains(&key)))
        {
            let is_counted = running.iter().any(|raft| raft.members().contains(&key));
            world.with_host(number, |host| host.is_member = false);
            if !is_counted {
                node::crash(world, number, false);
            }
        }
    }
}

/// Returns `Ok` when the cluster works and all members have the same state, otherwise the reason.
async fn check_recovered(world: &Arc<World>) -> Result<(), String> {
    let numbers = world.numbers();
    let members: Vec<u64> = numbers
        .into_iter()
        .filter(|number| world.with_host(*number, |host| host.is_member))
        .collect();
    let mut digests = BTreeSet::new();
    for number in &members {
        let current = world.ask(node::OUTSIDE, *number, |raft| async move {
            raft.barrier().await.is_ok()
        });
        if within(Duration::from_secs(5), current).await != Ok(true) {
            return Err(format!("node {number} does not catch up"));
        }
    }
    for number in &members {
        let Some((raft, _)) = world.raft_of(*number) else {
            return Err(format!("node {number} is not running"));
        };
        digests.insert(raft.read_with_index(|state, index| (index, state.digest())));
        let view = raft.view();
        let voters = view.voters.len();
        let unknown: Vec<_> = raft.read(|state| {
            let counted = view.voters.union(&view.learners);
            counted
                .filter(|node| !state.nodes.contains_key(node))
                .copied()
                .collect()
        });
        if !unknown.is_empty() || raft.is_joint() {
            return Err(format!(
                "node {number} still counts {unknown:?} in its group of {voters} voters"
            ));
        }
    }
    if digests.len() != 1 {
        return Err(format!(
            "{} members have {} different states",
            members.len(),
            digests.len()
        ));
    }
    if let Some((raft, _)) = members.first().and_then(|number| world.raft_of(*number)) {
        let few = raft.read(|state| {
            let due = usize::from(state.settings.copies).min(state.nodes.len());
            // An image without any holder left cannot be copied again.
            let has_too_few =
                |image: &&blixard_core::Image| (1..due).contains(&image.holders.len());
            state
                .images
                .values()
                .find(has_too_few)
                .map(|image| image.holders.len())
        });
        if let Some(few) = few {
            return Err(format!("an image has {few} copies, fewer than configured"));
        }
    }
    for number in members {
        if let Some((raft, _)) = world.raft_of(number) {
            raft.read(|state| world.with_oracle(|oracle| oracle.settled(number, state)));
        }
    }
    Ok(())
}
