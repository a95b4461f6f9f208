//! Random sequences of commands and lost hosts. Afterwards, the commands that the status names must bring the VM back.

use std::time::Duration;

use super::bench::{Bench, FIRST_COUNT};
use crate::program::eventually_within;
use crate::random::{Random, number_in};

const STEPS: usize = 8;
/// Sequences for each round of a deep run.
const SEQUENCES_PER_ROUND: u64 = 5;
/// Time limit for a recovery. After the loss of the majority, a fence waits for a minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// Commands that may be refused at any time, but must never cost the disk.
const COMMANDS: &[&str] = &[
    "vm set db --ha",
    "vm set db --ha=off",
    "vm set db --replicas 1",
    "vm set db --ha=off --replicas 0",
    "vm start db --no-wait",
    "vm stop db --force --no-wait",
    "vm restart db --force --no-wait",
    "vm suspend db --no-wait",
    "vm migrate db --no-wait",
    "vm failover db --yes",
    "vm failover db --yes",
    "trash restore db --yes",
];

struct Sequence<'a> {
    bench: &'a mut Bench,
    dead: Option<usize>,
    /// Snapshots that a command has confirmed.
    snapshots: Vec<String>,
}

impl Sequence<'_> {
    fn take_step(&mut self, random: &mut Random) {
        let kind = random.below(COMMANDS.len() as u64 + 6) as usize;
        match (COMMANDS.get(kind), kind % 3, self.dead) {
            (Some(line), ..) => {
                let code = self.bench.run(line).code;
                println!("{line}: {code}");
                assert!(matches!(code, 0 | 5..=8), "`{line}` has ended with {code}");
            }
            (None, 0, None) => {
                let name = format!("s{}", self.snapshots.len());
                let code = self
                    .bench
                    .run(&format!("vm snapshot create db {name}"))
                    .code;
                println!("snapshot {name}: {code}");
                self.snapshots.extend((code == 0).then_some(name));
            }
            (None, 0 | 1, Some(dead)) => {
                println!("host {dead} returns");
                self.bench.start_host(dead);
                self.dead = None;
            }
            (None, _, Some(dead)) => {
                println!("host {} dies too, and host {dead} returns", 3 - dead);
                self.bench.kill_host(3 - dead);
                self.bench.start_host(dead);
                self.dead = Some(3 - dead);
            }
            (None, _, None) => {
                let host = 1 + random.below(2) as usize;
                println!("host {host} dies");
                self.bench.kill_host(host);
                self.dead = Some(host);
            }
        }
    }

    /// Follows the advice of the status, or else the trash, until the guest runs on a host that is up.
    fn recover(&self) {
        let bench = &*self.bench;
        eventually_within(RECOVERY_TIMEOUT, "a guest from a living copy", || {
            let vm = bench.cluster.vm(3, "db")?;
            if self.dead.is_none_or(|dead| vm["node"] != dead) {
                bench.run("vm start db --no-wait");
                let is_running = vm["phase"] == "running" && vm["live"]["accelerator"].is_string();
                return is_running.then_some(());
            }
            bench.run("vm migrate db --cancel");
            if vm["options"]["recovery"].is_string() {
                bench.run("vm failover db --yes");
            } else if vm["options"]["replicas"][0]["state"] != "whole" {
                bench.run("trash restore db --yes");
            }
            None
        });
        let count = bench.count("db");
        assert!(count >= FIRST_COUNT, "the guest has an empty disk: {count}");
    }
}

#[test]
fn a_vm_comes_back_after_random_commands_and_lost_hosts() {
    let mut random = Random::seeded(1);
    let sequences = number_in("BLIXARD_E2E_ROUNDS").map_or(1, |it| it * SEQUENCES_PER_ROUND);
    let mut bench = Bench::start();
    for number in 0..sequences {
        println!("sequence {number}");
        bench.create("db", ["--ha", "--replicas 1"][random.below(2) as usize]);
        let mut sequence = Sequence {
            bench: &mut bench,
            dead: None,
            snapshots: Vec::new(),
        };
        for _ in 0..STEPS {
            sequence.take_step(&mut random);
        }

        sequence.recover();
        if let Some(dead) = sequence.dead {
            sequence.bench.start_host(dead);
        }
        for name in sequence.snapshots {
            bench.await_output("vm snapshot list db", &format!("\n{name} "));
        }
        bench.ok("vm delete db --purge");
        bench.ok("trash empty");
    }
}
