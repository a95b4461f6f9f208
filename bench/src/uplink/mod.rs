//! Measures writes, elections and leases while bulk traffic fills the uplinks of three homes.

mod site;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;

use super::Request;
use super::latency::Latency;
use super::load;
use super::samples::{Goal, Results, Samples};
use site::{Site, UPLINK_MBIT};

const WRITE_EVERY_MS: u64 = 300;
const QUIET_TIME: Duration = Duration::from_secs(10);
/// Time without writes after traffic has begun that does not yield.
const SILENT_TIME: Duration = Duration::from_secs(15);
/// Interval at which the guards are checked for a pause.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Most that the 99th percentile of the writes may exceed their median on the quiet link.
const GOAL_ADDED_MS: f64 = 100.0;
/// Least rate of the traffic, as a share of one uplink.
const GOAL_SHARE: f64 = 0.8;

/// Cases of the `uplink` benchmark.
#[derive(Debug, clap::Args)]
pub(super) struct UplinkCases {
    /// Kinds of traffic to measure, only for `uplink`; without it, each kind.
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    traffic: Vec<Traffic>,
    /// Round trips between the hosts in ms, only for `uplink`.
    #[arg(long, value_name = "MS", value_delimiter = ',', default_values_t = [1, 50], value_parser = clap::value_parser!(u64).range(1..=500))]
    round_trip_ms: Vec<u64>,
}

/// Traffic that fills the uplink of the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Traffic {
    /// An image goes to both other hosts, which pass its pieces on.
    Image,
    /// A guest has written data that its replica lacks.
    Replica,
    /// A running guest moves to a host that lacks its disk.
    Move,
    /// A backup goes to an S3 server.
    Backup,
    /// A guest sends to a server outside.
    Guest,
    /// Image, replica, backup and guest at once.
    All,
    /// Another program of the host sends with TCP.
    Foreign,
}

impl Traffic {
    /// Returns true for traffic that slows down when it sees a queue.
    fn yields(self) -> bool {
        matches!(
            self,
            Self::Image | Self::Replica | Self::Move | Self::Backup
        )
    }

    /// Returns the single kinds of which this consists.
    fn parts(self) -> Vec<Self> {
        match self {
            // A VM cannot move during its backup.
            Self::All => vec![Self::Image, Self::Replica, Self::Backup, Self::Guest],
            single => vec![single],
        }
    }
}

/// Result of one run of one case.
struct Measured {
    quiet: Latency,
    busy: Latency,
    elections: f64,
    paused: Duration,
    delivered_mbit: f64,
}

pub(super) fn run(request: &Request) -> Result<Results> {
    let cases = request.uplink;
    let kinds = match cases.traffic.as_slice() {
        [] => Traffic::value_variants(),
        chosen => chosen,
    };
    let mut results = Results::default();
    for &round_trip_ms in &cases.round_trip_ms {
        for &traffic in kinds {
            let mut runs = Vec::new();
            for _ in 0..request.runs {
                runs.push(measure(request, traffic, round_trip_ms)?);
            }
            let case = format!("{traffic:?}, {round_trip_ms} ms").to_lowercase();
            summarise(&case, traffic, &runs, &mut results);
        }
    }
    Ok(results)
}

fn measure(request: &Request, traffic: Traffic, round_trip_ms: u64) -> Result<Measured> {
    let seconds = u32::try_from(request.paced_time.as_secs())?;
    let round_trip = Duration::from_millis(round_trip_ms);
    let mut site = Site::new(request, round_trip, &traffic.parts(), seconds)?;
    let write = |site: &Site, time| {
        let target = load::blixard(&site.cluster, &[1]);
        site.on_leader(|| request.driver.paced(&target, WRITE_EVERY_MS, time))
    };
    let quiet = write(&site, QUIET_TIME)?;

    let term = site.term()?;
    let bytes_before = site.delivered_bytes(traffic)?;
    let begun = Instant::now();
    for part in traffic.parts() {
        site.begin(part)?;
    }
    let is_done = AtomicBool::new(false);
    // Followers take each write for a heartbeat, so an idle cluster loses its leader sooner.
    let silent_time = SILENT_TIME * u32::from(!traffic.yields());
    let (busy, paused) = std::thread::scope(|scope| {
        let watching = scope.spawn(|| time_paused(&site, &is_done));
        let waited = request.interrupt.wait(silent_time);
        let busy =
            waited.and_then(|()| write(&site, request.paced_time.saturating_sub(silent_time)));
        is_done.store(true, Ordering::Relaxed);
        (busy, watching.join().expect("the thread does not panic"))
    });
    let bits = (site.delivered_bytes(traffic)? - bytes_before) as f64 * 8.0;

    Ok(Measured {
        quiet,
        busy: busy?,
        paused,
        delivered_mbit: bits / 1e6 / begun.elapsed().as_secs_f64(),
        elections: (site.term()? - term) as f64,
    })
}

/// Returns the time for which a protected guest was paused, until the flag is set.
fn time_paused(site: &Site, is_done: &AtomicBool) -> Duration {
    let mut paused = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed) {
        std::thread::sleep(LOOK_EVERY);
        if site.has_paused_guest() {
            paused += LOOK_EVERY;
        }
    }
    paused
}

fn summarise(case: &str, traffic: Traffic, runs: &[Measured], results: &mut Results) {
    let named = |what: &str| format!("{case}: {what}");
    let samples = |what: &str, unit, value: fn(&Measured) -> f64| {
        let mut samples = Samples::of(&named(what), unit);
        runs.iter().for_each(|run| samples.add(value(run)));
        samples
    };
    let quiet = samples("write on the quiet link, p50", "ms", |run| run.quiet.p50_ms);
    let median = samples("write, p50", "ms", |run| run.busy.p50_ms);
    let tail = samples("write, p99", "ms", |run| run.busy.p99_ms);
    let longest = samples("write, longest", "ms", |run| run.busy.max_ms);
    let failures = samples("failed writes", "", |run| run.busy.failures);
    let elections = samples("elections", "", |run| run.elections);
    let paused = samples("paused guests", "s", |run| run.paused.as_secs_f64());
    let received = match traffic {
        Traffic::Backup => "received by the S3 server",
        _ => "received by the other hosts",
    };
    let rate = samples(received, "Mbit/s", |run| run.delivered_mbit);

    for never in [("elections", &elections), ("paused guests", &paused)] {
        let goal = Goal::at_most(&named(never.0), never.1.max(), 0.0);
        results.goals.extend(goal);
    }
    if traffic.yields() {
        let added_ms = tail.max().zip(quiet.median()).map(|(a, b)| a - b);
        let what = named("p99 above the quiet link, in ms");
        let goal = Goal::at_most(&what, added_ms, GOAL_ADDED_MS);
        results.goals.extend(goal);
    }
    let share = rate.median().map(|mbit| mbit / f64::from(UPLINK_MBIT));
    let goal = Goal::at_least(&named("rate over that of one uplink"), share, GOAL_SHARE);
    results.goals.extend(goal);

    let all = [
        quiet, median, tail, longest, failures, elections, paused, rate,
    ];
    println!("bench: {}", Samples::newest_values(&all.each_ref()));
    results.all.extend(all);
}
