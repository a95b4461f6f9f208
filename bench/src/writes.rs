//! Measures committed writes and linearizable reads per second, through the public API of the leader, compared with
//! etcd.
//!
//! All three nodes run on this machine in their own processes, with fsync. Blixard and etcd are measured in turns, with
//! the same number of clients, so that other load on the machine affects both. The times of writes are then measured
//! once, at a fixed rate: a client that waits for each answer sends nothing during a stall, and so hides it.

use super::Request;
use super::etcd::{self, Etcd};
use super::latency::LatencyRows;
use super::load;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result};
use xtask::cluster::{self, Cluster, JoinMode};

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
/// Interval of the writes whose times are measured.
const PACED_INTERVAL_MS: u64 = 5;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut results = Results::default();
    let systems = ["blixard", "etcd"];
    let mut rates = Vec::from_iter(LOADS.iter().map(|(operation, clients)| {
        systems
            .map(|system| Samples::of(&format!("{operation}, {clients} clients: {system}"), "/s"))
    }));
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.start(2, &JoinMode::Peer(1))?;
    cluster.start(3, &JoinMode::Peer(1))?;
    cluster.wait_for_voters(1, 3, 3)?;
    let etcd = etcd::version()
        .map(|_| Etcd::start(&mut cluster, "etcd"))
        .transpose()?;
    let leaders = || {
        let leader = cluster::unsigned(&cluster.ask_json(1, &["cluster", "status"])?, "/leader")?;
        let mut targets = vec![load::blixard(&cluster, &[leader])];
        if let Some(etcd) = &etcd {
            targets.push(load::etcd(etcd, &[etcd.leader()?]));
        }
        anyhow::Ok(targets)
    };

    for run in 1..=request.runs {
        for (rows, &(operation, clients)) in rates.iter_mut().zip(LOADS) {
            request.interrupt.check()?;
            for ((row, target), system) in rows.iter_mut().zip(leaders()?).zip(systems) {
                let rate = request.driver.load(&target, operation, clients, SECONDS);
                row.add(rate.with_context(|| format!("put load on {system}"))?);
            }
            println!(
                "bench: run {run}: {}",
                Samples::newest_values(&rows.each_ref())
            );
        }
    }
    let mut times =
        systems.map(|system| LatencyRows::of(&format!("a write at a fixed rate: {system}")));
    for (rows, target) in times.iter_mut().zip(leaders()?) {
        request.interrupt.check()?;
        rows.add(
            request
                .driver
                .paced(&target, PACED_INTERVAL_MS, request.paced_time)?,
        )?;
    }

    drop(etcd);
    cluster.shut_down()?;
    for &(operation, clients, multiple) in GOALS {
        let row = LOADS.iter().position(|load| *load == (operation, clients));
        let [ours, theirs] = &rates[row.expect("goals are set on loads")];
        let text = format!("{operation}s/s of {clients} clients, as a multiple of etcd");
        results
            .goals
            .extend(Goal::at_least(&text, ours.ratio(theirs), multiple));
    }
    results.all.extend(rates.into_iter().flatten());
    results
        .all
        .extend(times.into_iter().flat_map(LatencyRows::into_rows));
    Ok(results)
}
