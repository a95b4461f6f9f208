//! Runs simulated clusters from seeds: `cargo xtask sim`.

#![allow(clippy::print_stdout, reason = "a program for a person at a terminal")]

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_simulator::{Planted, Report, run};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::{TimeVal, TimeValLike};

/// Number of seeds without a planted bug in a check.
const CHECK_SEEDS: u64 = 200;
/// Interval of the seeds that a check runs twice, to compare the histories.
const CHECK_TWICE_EVERY: u64 = 20;
/// Processor time for the seeds of a sample that have no planted bug. Each sample has its own range of `SAMPLE_SEEDS`.
const SAMPLE_TIME: Duration = Duration::from_secs(240);
const SAMPLE_SEEDS: u64 = 10_000;
/// Number of planted bugs in a sample.
const SAMPLE_PLANTED: usize = 2;
/// Largest number of seeds until a planted bug must be found. Some bugs need a fault at the right moment.
const PLANTED_SEEDS_MAX: u64 = 80;

fn show(seed: u64, report: &Report) {
    let tally = report.tally;
    println!(
        "seed {seed}: history {:016x}, {} written, {} unknown, {} failed, {} read, {} entries, {} crashes, {} torn, \
         {} cuts, {} pauses, {} joins, {} removals, {} launches, {} releases, {} failovers, {} moves",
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
        tally.moves
    );
    for violation in report.violations.iter().take(5) {
        println!("    violation: {violation}");
    }
}

/// Calls `work` with each number of a range, on all processors, until a call returns false.
fn on_all_processors(numbers: std::ops::Range<u64>, work: impl Fn(u64) -> bool + Sync) {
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

/// Returns the processor time that this program has used.
fn processor_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("a process can read its own usage");
    let seconds = |time: TimeVal| {
        Duration::from_micros(u64::try_from(time.num_microseconds()).unwrap_or_default())
    };
    seconds(usage.user_time()) + seconds(usage.system_time())
}

/// Runs seeds without a planted bug. Returns those that broke a guarantee or had two different histories.
fn clean(seeds: std::ops::Range<u64>, seconds: u64, is_terse: bool, time: Duration) -> Vec<u64> {
    let broken = Mutex::new(Vec::new());
    on_all_processors(seeds, |seed| {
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
            broken.lock().expect("no holder panics").push(seed);
        }
        processor_time() < time
    });
    broken.into_inner().expect("no holder panics")
}

/// Returns the first seed that finds a planted bug, with the violation.
fn find(bug: Planted, seeds: std::ops::Range<u64>, seconds: u64) -> Option<(u64, String)> {
    let found = Mutex::new(None);
    on_all_processors(seeds, |seed| {
        if let Some(violation) = run(seed, seconds, Some(bug)).violations.first() {
            found
                .lock()
                .expect("no holder panics")
                .get_or_insert((seed, violation.clone()));
            return false;
        }
        true
    });
    found.into_inner().expect("no holder panics")
}

fn show_found(bug: Planted, found: Option<(u64, String)>) -> bool {
    match &found {
        Some((seed, what)) => println!("{}: found with seed {seed}: {what}", bug.name()),
        None => println!("{}: NOT FOUND", bug.name()),
    }
    found.is_some()
}

fn check(seconds: u64) -> bool {
    let begun = Instant::now();
    let broken = clean(1..CHECK_SEEDS + 1, seconds, true, Duration::MAX);
    println!(
        "{CHECK_SEEDS} seeds without a planted bug in {} s; seeds with violations: {broken:?}",
        begun.elapsed().as_secs()
    );
    let is_all_found = find_all(&Planted::ALL, seconds);
    broken.is_empty() && is_all_found
}

/// Runs the part of a check that `number` selects.
fn sample(number: u64, seconds: u64) -> bool {
    let first = number * SAMPLE_SEEDS;
    let broken = clean(first..first + SAMPLE_SEEDS, seconds, true, SAMPLE_TIME);
    println!(
        "seeds without a planted bug, from {first} on, for {} s of processor time; seeds with violations: {broken:?}",
        SAMPLE_TIME.as_secs()
    );
    let begin = usize::try_from(number).expect("a number of commits") * SAMPLE_PLANTED;
    let chosen = std::array::from_fn::<_, SAMPLE_PLANTED, _>(|next| {
        Planted::ALL[(begin + next) % Planted::ALL.len()]
    });
    let is_all_found = find_all(&chosen, seconds);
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
    let number =
        |name: &str, default: u64| of(name).map_or(default, |text| text.parse().expect("a number"));
    if let Ok(filter) = std::env::var("BLIXARD_SIM_TRACE") {
        tracing_subscriber::fmt()
            .without_time()
            .with_ansi(false)
            .with_env_filter(filter)
            .init();
    }
    let (seed, seeds, seconds) = (
        number("--seed", 1),
        number("--seeds", 1),
        number("--seconds", 30),
    );
    let seeds = seed..seed + seeds;
    let passed = match of("--planted") {
        _ if arguments.iter().any(|argument| argument == "--check") => check(seconds),
        _ if of("--sample").is_some() => sample(number("--sample", 0), seconds),
        None => {
            let broken = clean(seeds, seconds, false, Duration::MAX);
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
