//! Random sequences of commands and lost hosts. Afterwards, the commands that the status names must bring each VM back.
//!
//! Most of the time goes into waits for lost hosts. So each cluster has several VMs, which share its faults, and each of
//! which gets its own commands. A cluster that fails prints the seed that repeats it.

use std::sync::Mutex;
use std::thread;

use super::bench::Bench;
use super::sequence::{RECOVERY_TIMEOUT, Sequence};
use crate::program::eventually_within;
use crate::random::{Random, number_in};

const STEPS: usize = 10;
/// VMs of the one cluster in the gate, and of each cluster of a deep run, which has one cluster for each round.
const VMS_IN_GATE: usize = 2;
const VMS_PER_ROUND: usize = 5;
/// With more clusters, their guests can keep a node on two slow processors from answering in time.
const CLUSTERS_AT_ONCE: usize = 2;

/// Runs work for all VMs at once.
fn for_each(sequences: &mut [Sequence], work: impl Fn(&mut Sequence) + Sync) {
    thread::scope(|scope| {
        for sequence in sequences {
            scope.spawn(|| work(sequence));
        }
    });
}

/// Kills or starts hosts. Returns the host that is dead afterwards, and a description.
fn change_hosts(
    bench: &mut Bench,
    dead: Option<usize>,
    random: &mut Random,
) -> (Option<usize>, String) {
    let Some(dead) = dead else {
        let host = 1 + random.below(2) as usize;
        bench.kill_host(host);
        return (Some(host), format!("host {host} dies"));
    };
    if random.below(2) == 0 {
        bench.start_host(dead);
        return (None, format!("host {dead} returns"));
    }
    let other = 3 - dead;
    bench.kill_host(other);
    bench.start_host(dead);
    (
        Some(other),
        format!("host {other} dies too, and host {dead} returns"),
    )
}

fn run_cluster(seed: u64, vms: usize) {
    let mut random = Random::new(seed);
    let mut bench = Bench::start();
    let new = |number| Sequence::new(format!("db{seed}-{number}"), random.below(u64::MAX));
    let mut sequences: Vec<Sequence> = (0..vms).map(new).collect();
    for_each(&mut sequences, |it| it.create(&bench));

    let mut dead = None;
    for step in 0..STEPS {
        if random.below(3) > 0 {
            for_each(&mut sequences, |it| it.take_step(&bench, dead));
            continue;
        }
        let fault;
        (dead, fault) = change_hosts(&mut bench, dead, &mut random);
        let note = format!("step {step}: {fault}");
        sequences.iter_mut().for_each(|it| it.note(&note));
    }

    let removed = dead.filter(|_| random.below(4) == 0);
    if let Some(host) = removed {
        let line = format!("cluster remove {host} --force");
        eventually_within(RECOVERY_TIMEOUT, "the removal", || {
            matches!(bench.run(&line).code, 0 | 5).then_some(())
        });
        sequences.iter_mut().for_each(|it| it.note(&line));
    }
    for_each(&mut sequences, |it| it.recover(&bench, dead));

    // A removed host has taken its snapshots with it.
    if removed.is_none() {
        if let Some(host) = dead {
            bench.start_host(host);
        }
        for_each(&mut sequences, |it| it.await_snapshots(&bench));
    }
}

#[test]
fn a_vm_comes_back_after_random_commands_and_lost_hosts() {
    let first = number_in("BLIXARD_E2E_SEED").unwrap_or(1);
    let Some(rounds) = number_in("BLIXARD_E2E_ROUNDS") else {
        return run_cluster(first, VMS_IN_GATE);
    };

    let seeds = Mutex::new(first..first + rounds);
    let next_seed = || seeds.lock().unwrap().next();
    let failed = Mutex::new(Vec::new());
    let run_clusters = || {
        while let Some(seed) = next_seed() {
            match std::panic::catch_unwind(|| run_cluster(seed, VMS_PER_ROUND)) {
                Ok(()) => println!("the cluster with the seed {seed} has passed"),
                Err(_) => failed.lock().unwrap().push(seed),
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..CLUSTERS_AT_ONCE {
            scope.spawn(run_clusters);
        }
    });

    let failed = failed.into_inner().unwrap();
    assert!(
        failed.is_empty(),
        "repeat these with BLIXARD_E2E_SEED and BLIXARD_E2E_ROUNDS=1: {failed:?}"
    );
}
