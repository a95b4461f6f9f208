//! Measures writes through the leader of a cluster whose hosts are far apart, compared with etcd.
//!
//! Each of the three nodes has its own simulated host. The members of etcd use the same hosts after them. A write is
//! committed when a majority has it, which takes at least one round trip. Blixard runs with its default settings at any
//! distance; etcd is tuned as its documentation recommends (`etcd.rs`).

use super::Request;
use super::etcd::{self, DistantHosts, Etcd};
use super::latency::LatencyRows;
use super::load;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result};
use blixard_lab::{Family, Host, Lab, Link};
use std::sync::Arc;
use std::time::Duration;
use xtask::cluster::{self, Cluster, JoinMode};

/// Round trip times between any two hosts, in milliseconds.
const ROUND_TRIPS_MS: [u32; 4] = [0, 50, 150, 300];
/// Number of clients for the rate of writes, and the duration of that load in seconds.
const CLIENTS: usize = 64;
const SECONDS: f64 = 5.0;
/// Interval of the writes whose times are measured.
const PACED_INTERVAL_MS: u64 = 50;
/// Longest allowed median time of these writes, in round trips.
const GOAL_ROUND_TRIPS: f64 = 1.2;
const PORT: u16 = 7001;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut results = Results::default();
    for round_trip_ms in ROUND_TRIPS_MS {
        let [mut ours, mut theirs] = ["blixard", "etcd"].map(|system| {
            let what = format!("{round_trip_ms} ms apart: {system}");
            Rows {
                rate: Samples::of(&format!("{what}, writes of {CLIENTS} clients"), "/s"),
                times: LatencyRows::of(&format!("{what}, a write at a fixed rate")),
            }
        });
        for run in 1..=request.runs {
            measure(request, round_trip_ms, &mut ours, &mut theirs)?;
            let samples = [&ours.rate, &ours.times.p50, &theirs.rate, &theirs.times.p50];
            println!("bench: run {run}: {}", Samples::newest_values(&samples));
        }
        let round_trips = ours
            .times
            .p50
            .median()
            .filter(|_| round_trip_ms > 0)
            .map(|ms| ms / f64::from(round_trip_ms));
        let what = format!("{round_trip_ms} ms apart: p50 of a write, in round trips");
        results
            .goals
            .extend(Goal::at_most(&what, round_trips, GOAL_ROUND_TRIPS));
        for Rows { rate, times } in [ours, theirs] {
            results.all.push(rate);
            results.all.extend(times.into_rows());
        }
    }
    Ok(results)
}

/// Samples of one system at one distance.
struct Rows {
    rate: Samples,
    times: LatencyRows,
}

fn measure(
    request: &Request,
    round_trip_ms: u32,
    ours: &mut Rows,
    theirs: &mut Rows,
) -> Result<()> {
    let round_trip = Duration::from_millis(round_trip_ms.into());
    let mut lab = Lab::new()?;
    let internet = lab.segment(Family::V4)?;
    // A round trip to another host passes four links.
    let link = Link {
        delay: round_trip / 4,
        ..Link::default()
    };
    let hosts: Vec<Host> = (0..etcd::MEMBERS)
        .map(|_| lab.host(internet, link))
        .collect::<Result<_>>()?;
    let lab = Arc::new(lab);
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    for (node, host) in (1..).zip(&hosts) {
        cluster.assign_host(node, &lab, *host, PORT)?;
        cluster.start(
            node,
            &if node == 1 {
                JoinMode::NewCluster
            } else {
                JoinMode::Peer(1)
            },
        )?;
    }
    cluster.wait_for_voters(1, 3, 3)?;
    let write = |rows: &mut Rows, host: Host, target: &serde_json::Value| {
        request.interrupt.check()?;
        let load = || request.driver.load(target, "write", CLIENTS, SECONDS);
        rows.rate.add(lab.on(host, load)??);
        let paced = || {
            request
                .driver
                .paced(target, PACED_INTERVAL_MS, request.paced_time)
        };
        rows.times.add(lab.on(host, paced)??)
    };
    let leader = cluster::unsigned(&cluster.ask_json(1, &["cluster", "status"])?, "/leader")?;
    let host = hosts[usize::try_from(leader - 1)?];
    write(ours, host, &load::blixard(&cluster, &[leader])).context("put load on blixard")?;
    if etcd::version().is_some() {
        let distant = DistantHosts {
            lab: lab.clone(),
            hosts: hosts.clone(),
            round_trip,
        };
        let etcd = Etcd::start_on(&mut cluster, "etcd", Some(distant))?;
        let leader = lab.on(hosts[0], || etcd.leader())??;
        write(theirs, hosts[leader], &load::etcd(&etcd, &[leader])).context("put load on etcd")?;
    }
    cluster.shut_down()
}
