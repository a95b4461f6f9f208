//! Random faults of hosts and of the network.

use std::sync::Arc;
use std::time::Duration;

use super::executor;
use super::member::is_elected;
use super::network::NetworkConditions;
use super::node::{self, StartMode};
use super::world::{World, id};

/// Injects faults until `World::end_faults` is called.
pub(crate) async fn run(world: Arc<World>) {
    while !world.faults_ended() {
        executor::sleep(world.rng.millis(100, 2_500)).await;
        let Some(number) = world.rng.pick(&world.numbers()).copied() else {
            continue;
        };
        match world.rng.between(0, 11) {
            0 | 1 => crash_for_a_while(&world, number),
            // Several hosts lose their power at once.
            2 => {
                for number in world.numbers() {
                    if world.rng.percent(40) {
                        crash_for_a_while(&world, number);
                    }
                }
            }
            3 => pause_for_a_while(&world, number),
            4 => isolate(&world, number),
            5 | 6 => {
                let other = *world.rng.pick(&world.numbers()).unwrap_or(&number);
                cut(&world, number, other);
            }
            7 => {
                let network_conditions = NetworkConditions {
                    loss_percent: world.rng.between(0, 25),
                    detour_percent: world.rng.between(0, 10),
                    micros_max: world.rng.between(200, 30_000),
                };
                world.network.set_conditions(network_conditions);
            }
            8 => transfer_leadership_to(&world, number).await,
            _ => {
                world.with_oracle(|oracle| oracle.note("all network faults end"));
                world.network.heal();
                world.network.set_conditions(NetworkConditions::FAIR);
            }
        }
    }
}

/// Cuts the power of most members at once, as when a rack loses its power.
pub(crate) fn blackout(world: &Arc<World>) {
    for number in world
        .numbers()
        .into_iter()
        .filter(|_| world.rng.percent(80))
    {
        if world.with_host(number, |host| host.running.is_some() && host.is_member) {
            crash_with(world, number, true);
        }
    }
}

fn crash_for_a_while(world: &Arc<World>, number: u64) {
    if world.with_host(number, |host| host.running.is_none() || !host.is_member) {
        return;
    }
    crash_with(world, number, world.rng.percent(60));
}

fn crash_with(world: &Arc<World>, number: u64, power_lost: bool) {
    node::crash(world, number, power_lost);
    let world = world.clone();
    let down = if world.rng.percent(35) {
        world.rng.millis(5, 150)
    } else {
        world.rng.millis(20, 5_000)
    };
    drop(executor::spawn(async move {
        executor::sleep(down).await;
        restart(&world, number);
    }));
}

/// Starts a member whose process does not run.
pub(crate) fn restart(world: &Arc<World>, number: u64) {
    if world.with_host(number, |host| host.running.is_none() && host.is_member) {
        // When host 1 is set up again, its new node joins like any other.
        let is_founder = number == 1 && world.with_host(number, |host| host.setups == 0);
        node::start(
            world,
            number,
            if is_founder {
                StartMode::Create
            } else {
                StartMode::Join
            },
        );
    }
}

fn pause_for_a_while(world: &Arc<World>, number: u64) {
    let Some((_, process)) = world.raft_of(number) else {
        return;
    };
    process.pause();
    world.network.stop_answering(&process);
    world.with_oracle(|oracle| {
        oracle.tally.pauses += 1;
        oracle.note(&format!("node {number} is paused"));
    });
    let time = world.rng.millis(50, 5_000);
    drop(executor::spawn(async move {
        executor::sleep(time).await;
        process.resume();
    }));
}

pub(crate) fn cut(world: &Arc<World>, from: u64, to: u64) {
    world.with_oracle(|oracle| {
        oracle.tally.cuts += 1;
        oracle.note(&format!("cut from {from} to {to}"));
    });
    world.network.cut(from, to);
}

pub(crate) fn isolate(world: &Arc<World>, number: u64) {
    for other in world.numbers().into_iter().filter(|other| *other != number) {
        cut(world, number, other);
        cut(world, other, number);
    }
}

/// Transfers the leadership to a node, as before a planned stop.
pub(crate) async fn transfer_leadership_to(world: &Arc<World>, to: u64) {
    for number in world.numbers() {
        let Some((raft, process)) = world.raft_of(number) else {
            continue;
        };
        if is_elected(&raft) && number != to && raft.view().voters.contains(&id(to)) {
            let handing =
                process.spawn(async move { raft.transfer_leadership(id(to)).await.is_ok() });
            let _ = executor::timeout(Duration::from_secs(1), handing).await;
        }
    }
}
