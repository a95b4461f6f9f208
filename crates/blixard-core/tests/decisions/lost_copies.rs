//! A model of what users may expect of the copies of their disks, checked against random sequences.
//!
//! A sequence mixes all commands that touch a VM, volume, snapshot, replica, suspended guest or node with hosts that die,
//! return, fill up and are removed, with pools that fail or go back, wrong clocks and late reports. The product's own
//! functions take each decision. The model keeps the files of the hosts with their stamps. Its oracle knows the true
//! content of each file, and never reads a stamp.
//!
//! ```text
//! steps.rs       the steps of a sequence, and the commands of users
//! sequences.rs   the random sequences
//! hosts.rs       the guests of hosts, and the work of agents and of the leader
//! clocks.rs      the true time, the time of day and the boots of hosts
//! files.rs       the folders of disks and replicas, and the trash
//! stamps.rs      the stamps of own disks, and their reports
//! replicas.rs    the updates of replicas
//! streams.rs     the streams of VMs with an RPO of zero
//! disk_steps.rs  the work of nodes on volumes, promotions, moves and old disks
//! jobs.rs        snapshots, backups with their retention, and restores
//! snapshots.rs   schedules and readers of snapshots
//! pools.rs       the pool of each host, its failures, and the moves of files into and out of it
//! recovery.rs    `blixard vm recover`
//! oracle.rs      the expectations
//! advice.rs      the end of each sequence, which follows the product's advice
//! found.rs       fixed sequences that long runs have found; found_with_*.rs have those with pools
//! known.rs       fixed sequences on which release 0.4.0 loses data, and the search for them without stamps
//! ```
//!
//! `BLIXARD_SEED=n` runs one seed alone. A failure prints the shortest sequence that was found for each finding, and for
//! one seed also each command of that sequence.
#![allow(clippy::print_stdout, reason = "the trace of one seed is for people")]

mod advice;
mod clocks;
mod disk_steps;
mod files;
mod found;
mod found_with_old_pools;
mod found_with_pools;
mod hosts;
mod jobs;
mod known;
mod oracle;
mod pools;
mod recovery;
mod replicas;
mod sequences;
mod snapshots;
mod stamps;
mod steps;
mod streams;

use std::collections::BTreeMap;

use blixard_core::stamp::StampReport;
use blixard_core::{Actor, Change, Command, FeatureLevel, NodeId, Outcome, PointId, State};

use crate::containers::container;
use crate::disks::raise_to;
use crate::generator::{by_node, by_user, cluster, vm_id};
use crate::points::add_nas;
use crate::rng::Rng;
use crate::storage::disk;
use hosts::Host;
use jobs::Backup;
use oracle::{Finding, Oracle};
use steps::Step;

/// Seeds of the gate, and those of each round of a deep run.
const SEEDS: u64 = 400;
const SEEDS_PER_ROUND: u64 = 500;
const NODES: u8 = 3;
const STEPS: usize = 24;

struct World {
    state: State,
    hosts: BTreeMap<NodeId, Host>,
    /// The node that each number of a step means.
    slots: [NodeId; NODES as usize],
    /// The backups on the target.
    backups: BTreeMap<PointId, Backup>,
    /// The disks in the pools of removed hosts, as those pools describe them.
    orphans: Vec<pools::Orphan>,
    oracle: Oracle,
    /// The true time. Each write has its own, which also names the content that it leaves.
    now_ms: u64,
    /// Number of accepted commands and other progress. Work has settled when it stands still.
    changes: u64,
    /// True if the dead hosts have been silent for so long that their replicas are replaced, and VMs leave failed
    /// pools.
    has_long_silence: bool,
    has_had_wrong_clock: bool,
    cancels_too_late: bool,
    /// True time at which the leader has learned of each fence.
    fences: BTreeMap<NodeId, u64>,
    late_reports: Vec<(NodeId, StampReport)>,
    /// True if the nodes work as those of release 0.4.0: they have no stamps, take ages from the time of day, and take a
    /// replica that they cannot read for absent.
    is_release_4: bool,
    /// True if each step and command is printed.
    is_traced: bool,
}

impl World {
    fn new() -> Self {
        Self::at_level(FeatureLevel::LATEST)
    }

    fn at_level(level: FeatureLevel) -> Self {
        let mut state = cluster(NODES);
        raise_to(&mut state, level);
        state.apply(&by_user(0, add_nas())).unwrap();
        for change in [1, 2].map(container).map(Change::AddImage) {
            state.apply(&by_node(1, change)).unwrap();
        }
        state.build_index();
        let hosts = state.nodes.keys().map(|id| (*id, Host::default()));
        Self {
            hosts: hosts.collect(),
            slots: [1, 2, 3].map(NodeId),
            backups: BTreeMap::new(),
            orphans: Vec::new(),
            state,
            oracle: Oracle::default(),
            // A clock may be weeks behind.
            now_ms: 10 * clocks::WEEK_MS,
            changes: 0,
            has_long_silence: false,
            has_had_wrong_clock: false,
            cancels_too_late: false,
            fences: BTreeMap::new(),
            late_reports: Vec::new(),
            is_release_4: false,
            is_traced: false,
        }
    }

    fn tick(&mut self) -> u64 {
        self.now_ms += 1;
        self.now_ms
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.tick();
        let proposer = match command.by {
            Actor::Node(node) if self.hosts.contains_key(&node) => node,
            _ => self.leader(),
        };
        let command = Command {
            at: self.time_on(proposer),
            ..command
        };
        let outcome = self.state.apply(&command);
        self.changes += u64::from(outcome.is_ok());
        if self.is_traced {
            let change = format!("{:?}", command.change);
            println!(
                "      {proposer}: {change:.200} -> {:?}",
                outcome.as_ref().err()
            );
        }
        outcome
    }

    fn ask(&mut self, change: Change) -> bool {
        self.apply(by_user(0, change)).is_ok()
    }

    fn propose(&mut self, node: NodeId, change: Change) -> bool {
        self.apply(by_node(node.0, change)).is_ok()
    }

    /// Takes steps until one breaks an expectation. Returns that finding.
    fn take_all(&mut self, steps: &[Step]) -> Option<Finding> {
        for step in steps {
            if self.is_traced {
                println!("    {step:?}");
            }
            self.take(*step);
            self.check_claims();
            if let Err(broken) = self.state.check() {
                self.oracle.report("a broken state", broken);
            }
            if self.oracle.finding.is_some() {
                break;
            }
        }
        self.oracle.finding.take()
    }
}

/// Runs a sequence, and returns the first expectation that it breaks.
fn run(steps: &[Step]) -> Option<Finding> {
    let finding = std::panic::catch_unwind(|| run_traced(steps, false));
    finding.unwrap_or(Some(Finding {
        kind: "a panic",
        detail: "see above".to_owned(),
    }))
}

fn run_traced(steps: &[Step], is_traced: bool) -> Option<Finding> {
    let mut world = if steps.iter().any(|step| matches!(step, Step::Upgrade)) {
        World::at_level(FeatureLevel::FOURTH)
    } else {
        World::new()
    };
    world.is_traced = is_traced;
    if let Some(finding) = world.take_all(steps) {
        return Some(finding);
    }
    if is_traced {
        println!("    the user follows the advice");
    }
    world.check_recovery();
    world.oracle.finding
}

/// Leaves out each step that a finding of this kind does not need.
fn shrink(mut steps: Vec<Step>, kind: &str) -> Vec<Step> {
    loop {
        let length = steps.len();
        for position in (0..length).rev() {
            let mut shorter = steps.clone();
            shorter.remove(position);
            if run(&shorter).is_some_and(|finding| finding.kind == kind) {
                steps = shorter;
            }
        }
        if steps.len() == length {
            return steps;
        }
    }
}

fn number_in(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap())
}

#[test]
fn no_sequence_of_commands_and_faults_loses_a_copy() {
    check_sequences(Step::sequence);
}

#[test]
fn no_sequence_with_the_update_of_a_container_loses_a_copy() {
    check_sequences(Step::sequence_with_update);
}

#[test]
fn no_sequence_with_failing_pools_loses_a_copy() {
    check_sequences(Step::sequence_with_pools);
}

#[test]
fn no_sequence_with_old_pools_and_wrong_clocks_loses_a_copy() {
    check_sequences(Step::sequence_with_old_copies);
}

#[test]
fn no_sequence_with_an_rpo_of_zero_loses_a_copy() {
    check_sequences(Step::sequence_with_stream);
}

#[test]
fn the_successor_of_a_container_writes_on_to_its_volume() {
    use Step::{Attach, CreateContainer, DefineVolume, Settle, Start, Stop, UpdateWithNewId};
    let mut world = World::new();
    for step in [
        CreateContainer(2),
        DefineVolume(0),
        Attach(2),
        Settle,
        Stop(2),
        Settle,
    ] {
        world.take(step);
    }
    let before = world.oracle.newest(disk(1)).unwrap();

    for step in [UpdateWithNewId, Settle, Start(1), Settle] {
        world.take(step);
    }
    assert_eq!(world.state.vms[&vm_id(1)].image(), container(2).id);
    assert!(world.oracle.newest(disk(1)).unwrap() > before);
    assert!(world.oracle.is_on_present_branch(disk(1), before));
}

fn check_sequences(sequence: fn(&mut Rng, usize) -> Vec<Step>) {
    let only_seed = number_in("BLIXARD_SEED");
    let seeds = match (only_seed, number_in("BLIXARD_E2E_ROUNDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, Some(rounds)) => {
            let first = number_in("BLIXARD_E2E_SEED").unwrap_or(0);
            first..first + rounds * SEEDS_PER_ROUND
        }
        (None, None) => 0..SEEDS,
    };

    let mut failures: BTreeMap<&str, Vec<(u64, Vec<Step>)>> = BTreeMap::new();
    for seed in seeds {
        let steps = sequence(&mut Rng::new(seed), STEPS);
        if let Some(finding) = run(&steps) {
            failures
                .entry(finding.kind)
                .or_default()
                .push((seed, steps));
        }
    }

    let mut report = String::new();
    for (kind, sequences) in &failures {
        report += &format!("{kind}, in {} sequences\n", sequences.len());
        for (seed, steps) in sequences.iter().take(3) {
            let steps = shrink(steps.clone(), kind);
            if only_seed.is_some() {
                run_traced(&steps, true);
            }
            let detail = run(&steps).unwrap().detail;
            report += &format!("  seed {seed}: {detail}\n    {steps:?}\n");
        }
    }
    assert!(failures.is_empty(), "{report}");
}
