//! Measures the time from kill -9 of the leader to the next committed write, compared with etcd.
//!
//! Writes start every few milliseconds through the two remaining members. The time ends with the answer to the first
//! write that started after the kill. Before the next run, the killed member is restarted and the cluster is complete
//! again.

use super::etcd::{self, Etcd, MEMBERS};
use super::samples::{Goal, Results, Samples};
use super::{Request, load};
use anyhow::{Context, Result};
use std::time::Duration;
use xtask::cluster::{self, Cluster, JoinMode};

/// Longest allowed time in milliseconds, with the default settings, which are meant for a LAN.
const GOAL_MS: f64 = 600.0;
/// Idle time before each run, in which the leader begins to send fewer heartbeats.
const REST: Duration = Duration::from_secs(5);

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut ours = Samples::of("blixard: from the leader's kill to the next write", "ms");
    let mut theirs = Samples::of("etcd: from the leader's kill to the next write", "ms");
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.start(2, &JoinMode::Peer(1))?;
    cluster.start(3, &JoinMode::Peer(1))?;
    let mut etcd = etcd::version()
        .map(|_| Etcd::start(&mut cluster, "etcd"))
        .transpose()?;
    let mut asked = 1;
    for run in 1..=request.runs {
        let view = cluster.wait_for_voters(asked, 3, 3)?;
        let leader = cluster::unsigned(&view, "/leader")?;
        let remaining: Vec<u64> = cluster
            .ids()
            .into_iter()
            .filter(|node| *node != leader)
            .collect();
        request.interrupt.wait(REST)?;
        let ms = request
            .driver
            .failover(&load::blixard(&cluster, &remaining), cluster.pid(leader)?);
        ours.add(ms.context("kill the leader of blixard")?);
        cluster.kill(leader)?;
        cluster.restart(leader)?;
        asked = remaining[0];
        if let Some(etcd) = &mut etcd {
            let leader = etcd.leader()?;
            let remaining: Vec<usize> = (0..MEMBERS).filter(|member| *member != leader).collect();
            let ms = request
                .driver
                .failover(&load::etcd(etcd, &remaining), etcd.pid(leader)?);
            theirs.add(ms.context("kill the leader of etcd")?);
            etcd.record_kill(leader)?;
            etcd.restart(leader)?;
        }
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[&ours, &theirs])
        );
    }
    drop(etcd);
    cluster.wait_for_voters(asked, 3, 3)?;
    cluster.shut_down()?;
    let goals = Goal::at_most("failover, median", ours.median(), GOAL_MS)
        .into_iter()
        .collect();
    Ok(Results {
        all: vec![ours, theirs],
        goals,
    })
}
