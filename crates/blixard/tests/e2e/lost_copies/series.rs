//! Random sequences of commands and faults. Afterwards, the commands that the status names must bring each VM back.
//!
//! Most of the time goes into waits for lost hosts. So each cluster has several VMs, which share its faults, and each of
//! which gets its own commands. A cluster that fails prints the seed that repeats it.

use std::sync::Mutex;
use std::thread;

use super::bench::Bench;
use super::faults::Faults;
use super::sequence::{RECOVERY_TIMEOUT, Sequence};
use crate::program::{Exit, eventually_within};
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

fn run_cluster(seed: u64, vms: usize) {
    let mut random = Random::new(seed);
    let mut bench = Bench::start();
    let new = |number| Sequence::new(format!("db{seed}-{number}"), random.below(u64::MAX));
    let mut sequences: Vec<Sequence> = (0..vms).map(new).collect();
    bench.add_target();
    for_each(&mut sequences, |sequence| sequence.create(&bench));

    let mut faults = Faults::default();
    if seed % 2 == 1 {
        faults.add_pools(&bench);
        for_each(&mut sequences, |sequence| sequence.stop_in_pool(&bench));
        faults.save_pools(&bench);
        for_each(&mut sequences, |sequence| sequence.start(&bench));
    }

    for step in 0..STEPS {
        if random.below(3) > 0 {
            for_each(&mut sequences, |sequence| {
                sequence.take_step(&bench, faults.dead)
            });
            continue;
        }
        let fault = faults.change(&mut bench, &mut random);
        let note = format!("step {step}: {fault}");
        sequences
            .iter_mut()
            .for_each(|sequence| sequence.note(&note));
    }

    // A VM needs a host with its pool. After the return of an old pool, the dead host may have the only copy.
    faults.mount_pool(&bench);
    if faults.has_old_pool
        && let Some(host) = faults.dead.take()
    {
        bench.start_host(host);
    }
    let dead = faults.dead;

    let removed = dead.filter(|_| random.below(4) == 0);
    if let Some(host) = removed {
        let line = format!("cluster remove {host} --force");
        eventually_within(RECOVERY_TIMEOUT, "the removal", || {
            let result = bench.run(&line);
            (result.is_success() || result.has_exit(Exit::NotFound)).then_some(())
        });
        sequences
            .iter_mut()
            .for_each(|sequence| sequence.note(&line));
    }
    for_each(&mut sequences, |sequence| sequence.recover(&bench, dead));

    // A removed host has taken its snapshots with it, and an old pool lacks the later ones.
    if removed.is_none() && !faults.has_old_pool {
        if let Some(host) = dead {
            bench.start_host(host);
        }
        for_each(&mut sequences, |sequence| sequence.await_snapshots(&bench));
    }
}

#[test]
fn a_vm_comes_back_after_random_commands_and_faults() {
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
