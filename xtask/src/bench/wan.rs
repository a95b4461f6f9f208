//! Measures writes through the leader of a cluster whose hosts are far apart, compared with etcd.
//!
//! Each of the three nodes has its own simulated host. The members of etcd use the same hosts after them. A write is
//! committed when a majority has it, which takes at least one round trip. Blixard runs with its default settings at any
//! distance; etcd is tuned as its documentation recommends (`etcd.rs`).

use super::Request;
use super::etcd::{self, DistantHosts, Etcd};
use super::load::{self, Speed};
use super::samples::{Goal, Results, Samples};
use crate::cluster::{self, Cluster, JoinMode};
use anyhow::{Context, Result};
use blixard_lab::{Family, Host, Lab, Link};
use std::sync::Arc;
use std::time::Duration;

/// Round trip times between any two hosts, in milliseconds.
const ROUND_TRIPS_MS: [u32; 4] = [0, 50, 150, 300];
/// Numbers of concurrent clients.
const CLIENTS: [usize; 2] = [1, 64];
/// Duration of each load, in seconds.
const SECONDS: f64 = 5.0;
/// Longest allowed median time of a single client's writes, in round trips.
const GOAL_ROUND_TRIPS: f64 = 1.2;
const PORT: u16 = 7001;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut results = Results::default();
    for round_trip_ms in ROUND_TRIPS_MS {
        let [mut ours, mut theirs] = ["blixard", "etcd"].map(|system| {
            CLIENTS.map(|clients| {
                let what = |value: &str| {
                    format!("{round_trip_ms} ms apart, {clients} x write: {system}, {value}")
                };
                [("writes", "/s"), ("p50", "ms"), ("p99", "ms")]
                    .map(|(value, unit)| Samples::of(&what(value), unit))
            })
        });
        for run in 1..=request.runs {
            measure(request, round_trip_ms, &mut ours, &mut theirs)?;
            let samples = ours.iter().chain(&theirs).flatten().collect::<Vec<_>>();
            println!("bench: run {run}: {}", Samples::newest_values(&samples));
        }
        let round_trips = ours[0][1]
            .median()
            .filter(|_| round_trip_ms > 0)
            .map(|ms| ms / f64::from(round_trip_ms));
        let what = format!("{round_trip_ms} ms apart: p50 of one client, in round trips");
        results
            .goals
            .extend(Goal::at_most(&what, round_trips, GOAL_ROUND_TRIPS));
        results.all.extend(
            ours.into_iter()
                .zip(theirs)
                .flat_map(|(ours, theirs)| ours.into_iter().chain(theirs)),
        );
    }
    Ok(results)
}

/// Samples for each number of clients.
type Rows = [[Samples; 3]; CLIENTS.len()];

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
        for (clients, row) in CLIENTS.into_iter().zip(rows) {
            request.interrupt.check()?;
            let load = || request.driver.load(target, "write", clients, SECONDS);
            let Speed {
                per_second,
                p50_ms,
                p99_ms,
            } = lab.on(host, load)??;
            row.iter_mut()
                .zip([per_second, p50_ms, p99_ms])
                .for_each(|(samples, value)| samples.add(value));
        }
        anyhow::Ok(())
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
