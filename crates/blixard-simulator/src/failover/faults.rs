//! Faults for protected VMs. Most last about as long as a lease, because mistakes show at its end.

use std::sync::Arc;
use std::time::Duration;

use blixard_core::{AvailabilityChange, Change, Command};

use super::holder::LONG_LEASE_MS;
use crate::chaos::{cut, isolate, restart, transfer_leadership_to};
use crate::executor;
use crate::fleet::{HostState, true_ms};
use crate::guards;
use crate::network::NetworkConditions;
use crate::node::{self, propose_once};
use crate::planted::Planted;
use crate::runtime;
use crate::world::World;

async fn wait(world: &World, from_ms: u64, to_ms: u64) {
    executor::sleep(world.rng.millis(from_ms, to_ms)).await;
}

fn stall_disk(world: &World, number: u64, time: Duration) {
    world.with_host(number, |host| host.hardware.disk.stall(time));
}

fn set(world: &World, number: u64, change: impl FnOnce(&mut HostState)) {
    world.with_fleet(|fleet| change(fleet.host(number)));
}

/// Injects one fault after the other until the faults end.
pub(super) async fn run(world: Arc<World>) {
    let is_gentle = world.with_fleet(|fleet| fleet.is_gentle);
    while !world.faults_ended() {
        let members: Vec<u64> = world
            .numbers()
            .into_iter()
            .filter(|number| world.with_host(*number, |host| host.is_member))
            .collect();
        let number = *world.rng.pick(&members).expect("a cluster has members");
        if is_gentle || world.rng.percent(15) {
            gentle(&world, number).await;
            wait(&world, 2_000, 3_000).await;
            continue;
        }

        let second = world
            .rng
            .pick(&members)
            .copied()
            .filter(|other| *other != number && world.rng.percent(15));
        futures::future::join_all(
            second
                .into_iter()
                .chain([number])
                .map(|number| harsh(&world, number)),
        )
        .await;
        if world.rng.percent(30) {
            stall_disk(&world, number, world.rng.millis(1_000, 4_000));
        }
        world.network.heal();
        world.network.set_conditions(NetworkConditions::FAIR);
        wait(&world, 100, 4_000).await;
    }
}

/// A fault that must pause no guest.
async fn gentle(world: &Arc<World>, number: u64) {
    world.with_oracle(|oracle| oracle.note(&format!("a gentle fault on host {number}")));
    match world.rng.between(0, 4) {
        0 => transfer_leadership_to(world, number).await,
        1 => {
            let time = world.rng.millis(500, 8_000);
            stall_disk(world, number, time);
            executor::sleep(time).await;
        }
        2 => pause(world, number, world.rng.millis(100, 1_200)).await,
        kind => {
            let is_planned = kind == 3;
            set(world, number, |host| host.is_stopping = is_planned);
            wait(world, 1_500, 1_600).await;
            node::crash(world, number, false);
            set(world, number, |host| host.is_stopping = false);
            wait(world, 10, if is_planned { LONG_LEASE_MS / 2 } else { 300 }).await;
            restart(world, number);
        }
    }
}

async fn pause(world: &World, number: u64, time: Duration) {
    let Some((_, process)) = world.raft_of(number) else {
        return;
    };
    process.pause();
    world.network.stop_answering(&process);
    world.with_oracle(|oracle| oracle.tally.pauses += 1);
    executor::sleep(time).await;
    process.resume();
}

/// Injects a fault that lasts some seconds, so that the host may lose its lease.
async fn harsh(world: &Arc<World>, number: u64) {
    let kind = world.rng.between(0, 11);
    let time_ms = world.rng.between(2_500, 9_000);
    let time = Duration::from_millis(time_ms);
    let until_ms = true_ms() + time_ms;
    world.with_oracle(|oracle| {
        oracle.note(&format!("fault {kind} on host {number} for {time_ms} ms"))
    });
    if world.rng.percent(20) {
        world.network.set_conditions(NetworkConditions {
            loss_percent: 5,
            detour_percent: 5,
            micros_max: 40_000,
        });
    }
    let others = world.numbers().into_iter().filter(|other| *other != number);
    match kind {
        // The host cannot send (0), or cannot receive (1).
        0 => others.for_each(|other| cut(world, number, other)),
        1 => others.for_each(|other| cut(world, other, number)),
        2 => return pause(world, number, time).await,
        // The whole host is suspended, with its guests and guards.
        3 => {
            set(world, number, |host| host.suspended_until_ms = until_ms);
            return pause(world, number, time).await;
        }
        4 | 5 => node::crash(world, number, kind == 5),
        // A copy of the data directory starts in place of the host, whose protected guests go on unseen.
        6 => {
            node::crash(world, number, false);
            guards::leave_original(world, number);
            restart(world, number);
        }
        7 => set(world, number, |host| {
            host.stall_after_grant = Some(time / 2)
        }),
        _ => {
            set(world, number, |host| match kind {
                8 => host.guards_stopped_until_ms = until_ms,
                9 => host.full_until_ms = until_ms,
                _ => {}
            });
            isolate(world, number);
        }
    }
    executor::sleep(time).await;
    set(world, number, |host| host.stall_after_grant = None);
    restart(world, number);
}

/// Disturbs a leader at the moment when it appends a fence to its log. The network heals, so that the fenced node can
/// ask for its lease again. Then either all disks stall, which delays the entry, or the leader is isolated, which may
/// lose the entry. The caller is a task of the appending process.
pub(super) fn on_append(world: &Arc<World>, number: u64, command: Command) {
    let Change::Availability(AvailabilityChange::SetHolder {
        holder: None, node, ..
    }) = command.change
    else {
        return;
    };
    let Some((raft, _)) = world
        .raft_of(number)
        .filter(|(raft, _)| raft.view().is_leader())
    else {
        return;
    };
    world.with_oracle(|oracle| oracle.note(&format!("node {number} fences node {node}")));
    if world.faults_ended() || world.rng.percent(60) {
        return;
    }
    world.network.heal();
    if world.rng.percent(50) {
        for other in world.numbers() {
            stall_disk(world, other, world.rng.millis(1_000, 3_000));
        }
        return;
    }

    isolate(world, number);
    if world.is_planted(Planted::ForwardedFence) {
        drop(runtime::spawn(async move {
            while !propose_once(&raft, command.change.clone()).await {}
        }));
    }
}
