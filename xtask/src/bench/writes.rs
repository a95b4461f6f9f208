//! Measures committed writes and linearizable reads per second, through the public API of the leader, compared with
//! etcd.
//!
//! All three nodes run on this machine in their own processes, with fsync. Blixard and etcd are measured in turns, with
//! the same number of clients, so that other load on the machine affects both.

use super::Request;
use super::etcd::{self, Etcd};
use super::load::{self, Speed};
use super::samples::{Goal, Results, Samples};
use crate::cluster::{self, Cluster, JoinMode};
use anyhow::{Context, Result};

/// Loads by operation and number of clients.
const LOADS: &[(&str, usize)] = &[
    ("write", 1),
    ("write", 16),
    ("write", 64),
    ("write", 256),
    ("read", 1),
    ("read", 64),
];
/// Lowest allowed speed for some loads, as a multiple of etcd's speed.
const GOALS: &[(&str, usize, f64)] = &[
    ("write", 1, 1.2),
    ("write", 64, 2.0),
    ("write", 256, 2.0),
    ("read", 64, 1.5),
];
/// Duration of each load, in seconds.
const SECONDS: f64 = 3.0;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut results = Results::default();
    let mut ours = Rows::new("blixard");
    let mut theirs = Rows::new("etcd");
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.start(2, &JoinMode::Peer(1))?;
    cluster.start(3, &JoinMode::Peer(1))?;
    cluster.wait_for_voters(1, 3, 3)?;
    let etcd = etcd::version()
        .map(|_| Etcd::start(&mut cluster, "etcd"))
        .transpose()?;
    for run in 1..=request.runs {
        for (row, &(operation, clients)) in LOADS.iter().enumerate() {
            request.interrupt.check()?;
            let blixard = {
                let leader =
                    cluster::unsigned(&cluster.ask_json(1, &["cluster", "status"])?, "/leader")?;
                let target = load::blixard(&cluster, &[leader]);
                request
                    .driver
                    .load(&target, operation, clients, SECONDS)
                    .context("put load on blixard")?
            };
            ours.add(row, blixard);
            print!(
                "bench: run {run}: {clients} x {operation}: blixard {}",
                formatted(blixard)
            );
            if let Some(etcd) = &etcd {
                let target = load::etcd(etcd, &[etcd.leader()?]);
                let etcd = request
                    .driver
                    .load(&target, operation, clients, SECONDS)
                    .context("put load on etcd")?;
                theirs.add(row, etcd);
                print!(", etcd {}", formatted(etcd));
            }
            println!();
        }
    }
    drop(etcd);
    cluster.shut_down()?;
    for &(operation, clients, times) in GOALS {
        let row = LOADS
            .iter()
            .position(|load| *load == (operation, clients))
            .expect("goals are set on loads");
        let text = format!("{operation}s/s of {clients} clients, as a multiple of etcd");
        results.goals.extend(Goal::at_least(
            &text,
            ours.0[row][0].ratio(&theirs.0[row][0]),
            times,
        ));
    }
    let rows = ours.0.into_iter().zip(theirs.0);
    results
        .all
        .extend(rows.flat_map(|(ours, theirs)| ours.into_iter().chain(theirs)));
    Ok(results)
}

fn formatted(speed: Speed) -> String {
    format!(
        "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms",
        speed.per_second, speed.p50_ms, speed.p99_ms
    )
}

/// Samples of each load: requests per second, median and 99th percentile.
struct Rows(Vec<[Samples; 3]>);

impl Rows {
    fn new(system: &str) -> Self {
        let row = |&(operation, clients): &(&str, usize)| {
            let of = |what: &str, unit| {
                Samples::of(
                    &format!("{operation}, {clients} clients: {system} {what}"),
                    unit,
                )
            };
            [of("", "/s"), of("p50", "ms"), of("p99", "ms")]
        };
        Self(LOADS.iter().map(row).collect())
    }

    fn add(&mut self, row: usize, speed: Speed) {
        let [per_second, p50, p99] = &mut self.0[row];
        per_second.add(speed.per_second);
        p50.add(speed.p50_ms);
        p99.add(speed.p99_ms);
    }
}
