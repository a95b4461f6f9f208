//! Runs simulated clusters from seeds: `cargo xtask sim`.

#![allow(clippy::print_stdout, reason = "a program for a person at a terminal")]

use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use blixard_simulator::{Planted, Report, run};
use parking_lot::Mutex;

/// Number of seeds without a planted bug in a check.
const CHECK_SEEDS: u64 = 200;
/// Interval of the seeds that a check runs twice, to compare the histories.
const CHECK_TWICE_EVERY: u64 = 20;
/// Seeds of `--sample`, a short form of `--check`. The last seed runs twice.
const SAMPLE_SEEDS: Range<u64> = 13..CHECK_TWICE_EVERY + 1;
/// Planted bugs of the sample, which early seeds find: one each in consensus, leases and migrations.
const SAMPLE_PLANTED: [Planted; 3] = [
    Planted::StaleRead,
    Planted::NoTimer,
    Planted::CommitBeforeHold,
];
/// Largest number of seeds until a planted bug must be found. Some bugs need a fault at the right moment.
const PLANTED_SEEDS_MAX: u64 = 80;

fn show(seed: u64, report: &Report) {
    let tally = report.tally;
    println!(
        "seed {seed}: history {:016x}, {} written, {} unknown, {} failed, {} read, {} entries, {} crashes, {} torn, \
         {} cuts, {} pauses, {} joins, {} removals, {} launches, {} releases, {} failovers, {} moves, \
         {} syncs",
        report.history,
        tally.acknowledged,
        tally.unknown,
        tally.failed,
        tally.reads,
        tally.entries,
        tally.crashes,
        tally.torn,
        tally.cuts,
        tally.pauses,
        tally.joins,
        tally.removals,
        tally.launches,
        tally.releases,
        tally.failovers,
        tally.moves,
        tally.syncs
    );
    for violation in report.violations.iter().take(5) {
        println!("    violation: {violation}");
    }
}

/// Calls `work` with each number of a range, on all CPUs, until a call returns false.
fn on_all_cpus(numbers: Range<u64>, work: impl Fn(u64) -> bool + Sync) {
    let next = AtomicU64::new(numbers.start);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= numbers.end || !work(number) {
                        next.store(numbers.end, Ordering::Relaxed);
                        return;
                    }
                }
            });
        }
    });
}

/// Runs seeds without a planted bug. Returns those that broke a guarantee or had two different histories.
fn clean(seeds: Range<u64>, seconds: u64, is_terse: bool) -> Vec<u64> {
    let broken = Mutex::new(Vec::new());
    on_all_cpus(seeds, |seed| {
        let report = run(seed, seconds, None);
        let is_twice = is_terse && seed % CHECK_TWICE_EVERY == 0;
        let is_same = !is_twice || run(seed, seconds, None) == report;
        if !is_terse || !report.violations.is_empty() {
            show(seed, &report);
        }
        if !is_same {
            println!("seed {seed} gave two different histories");
        }
        if !is_same || !report.violations.is_empty() {
            broken.lock().push(seed);
        }
        true
    });
    broken.into_inner()
}

/// Returns the first seed that finds a planted bug, with the violation.
fn find(bug: Planted, seeds: Range<u64>, seconds: u64) -> Option<(u64, String)> {
    let found = Mutex::new(None);
    on_all_cpus(seeds, |seed| {
        if let Some(violation) = run(seed, seconds, Some(bug)).violations.first() {
            found.lock().get_or_insert((seed, violation.clone()));
            return false;
        }
        true
    });
    found.into_inner()
}

fn show_found(bug: Planted, found: Option<(u64, String)>) -> bool {
    match &found {
        Some((seed, what)) => println!("{}: found with seed {seed}: {what}", bug.name()),
        None => println!("{}: NOT FOUND", bug.name()),
    }
    found.is_some()
}

/// Runs seeds, which must keep all guarantees, and then searches for planted bugs.
fn check(seeds: Range<u64>, bugs: &[Planted], seconds: u64) -> bool {
    let begun = Instant::now();
    let broken = clean(seeds.clone(), seconds, true);
    println!(
        "seeds {seeds:?} without a planted bug in {} s; seeds with violations: {broken:?}",
        begun.elapsed().as_secs()
    );
    let is_all_found = find_all(bugs, seconds);
    broken.is_empty() && is_all_found
}

fn find_all(bugs: &[Planted], seconds: u64) -> bool {
    let begun = Instant::now();
    let missed = bugs
        .iter()
        .filter(|bug| !show_found(**bug, find(**bug, 1..PLANTED_SEEDS_MAX + 1, seconds)))
        .count();
    println!(
        "{} planted bugs, {missed} not found, in {} s",
        bugs.len(),
        begun.elapsed().as_secs()
    );
    missed == 0
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().collect();
    let of = |name: &str| {
        let at = arguments.iter().position(|argument| argument == name)?;
        arguments.get(at + 1).cloned()
    };
    let has = |name: &str| arguments.iter().any(|argument| argument == name);
    let number =
        |name: &str, default: u64| of(name).map_or(default, |text| text.parse().expect("a number"));
    if let Ok(filter) = std::env::var("BLIXARD_SIM_TRACE") {
        tracing_subscriber::fmt()
            .without_time()
            .with_ansi(false)
            .with_env_filter(filter)
            .init();
    }
    let seed = number("--seed", 1);
    let seeds = number("--seeds", 1);
    let seconds = number("--seconds", 30);
    let seeds = seed..seed + seeds;
    let passed = match of("--planted") {
        _ if has("--check") => check(seed..seed + CHECK_SEEDS, &Planted::ALL, seconds),
        _ if has("--sample") => check(SAMPLE_SEEDS, &SAMPLE_PLANTED, seconds),
        None => {
            let broken = clean(seeds, seconds, false);
            println!("seeds with violations: {broken:?}");
            broken.is_empty()
        }
        Some(name) => match Planted::ALL.iter().find(|bug| bug.name() == name) {
            Some(bug) => show_found(*bug, find(*bug, seeds, seconds)),
            None => {
                println!("available planted bugs:");
                Planted::ALL
                    .iter()
                    .for_each(|bug| println!("    {}", bug.name()));
                name == "list"
            }
        },
    };
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
