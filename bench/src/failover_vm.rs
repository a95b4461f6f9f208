//! Measures the time from the death of a host to the restart of its protected VMs. No peer does that from local disks.
//!
//! A guest's own boot does not count, so the time ends when its hypervisor runs. Each run has a new cluster.

use super::Request;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result, ensure};
use blixard_lab::{Family, KillOnDrop, Lab, Link};
use serde_json::Value;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::guest;

const ROUND_TRIPS_MS: [u64; 2] = [0, 150];
/// Number of VMs on the lost host with the fake driver.
const MANY: usize = 100;
const GOAL_S: f64 = 6.0;
const GOAL_MANY_S: f64 = 1.0;
/// Time in which the lease gets the length for the distance between the voters.
const SETTLE: Duration = Duration::from_secs(5);
const PORT: u16 = 7001;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut one = ROUND_TRIPS_MS.map(|ms| {
        Samples::of(
            &format!("from the kill to the guest's start, {ms} ms apart"),
            "s",
        )
    });
    let mut many = Samples::of(
        &format!("from the fence to the placement of {MANY} VMs"),
        "s",
    );
    for run in 1..=request.runs {
        for (samples, round_trip_ms) in one.iter_mut().zip(ROUND_TRIPS_MS) {
            samples.add(one_guest_s(request, round_trip_ms)?);
        }
        many.add(many_vms_s(request)?);
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[&one[0], &one[1], &many])
        );
    }
    let goals = [
        Goal::at_most("failover of a guest, median", one[0].median(), GOAL_S),
        Goal::at_most("placement of many VMs, median", many.median(), GOAL_MANY_S),
    ];
    Ok(Results {
        all: one.into_iter().chain([many]).collect(),
        goals: goals.into_iter().flatten().collect(),
    })
}

/// Starts three nodes, and creates protected VMs on the last one.
pub(super) fn start_with_vms(cluster: &mut Cluster, count: usize) -> Result<()> {
    cluster.set("BLIXARD_CAPACITY_VCPUS", "100");
    cluster.set("BLIXARD_CAPACITY_MEMORY_MIB", "20000");
    for node in 1..=3 {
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
    cluster.import_guest(1, "tiny", guest::INITRD)?;
    let size = [
        "--image", "tiny", "--memory", "128M", "--disk", "16M", "--node", "3", "--ha",
    ];
    cluster.ask(
        1,
        &[
            &["vm", "create", "vm", "--count", &count.to_string()],
            &size[..],
        ]
        .concat(),
    )?;
    for name in cluster.ask(1, &["vm", "list", "-o", "name"])?.lines() {
        cluster.ask(1, &["vm", "set", name, "--unset", "node"])?;
    }
    cluster.wait_for_protection(1, count).map(drop)
}

/// Kills the last node. Returns the time of that, and the VMs once all run elsewhere.
fn lose_host(cluster: &mut Cluster) -> Result<(f64, Vec<Value>)> {
    let killed_s = UNIX_EPOCH.elapsed()?.as_secs_f64();
    cluster.kill_host(3)?;
    let vms = cluster.wait_for("the failover", |cluster| {
        std::thread::sleep(Duration::from_secs(1));
        let vms = cluster::array(&cluster.ask_json(1, &["vm", "list"])?, "")?.clone();
        ensure!(
            vms.iter()
                .all(|vm| vm["node"] != 3 && vm["phase"] == "running"),
            "not all VMs run"
        );
        Ok(vms)
    })?;
    Ok((killed_s, vms))
}

fn one_guest_s(request: &Request, round_trip_ms: u64) -> Result<f64> {
    let mut lab = Lab::new()?;
    let internet = lab.segment(Family::V4)?;
    // A round trip to another host passes four links.
    let link = Link {
        delay: Duration::from_millis(round_trip_ms) / 4,
        ..Link::default()
    };
    let hosts = (1..=3)
        .map(|node| Ok((node, lab.host(internet, link)?)))
        .collect::<Result<Vec<_>>>()?;
    let lab = Arc::new(lab);
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    hosts
        .into_iter()
        .try_for_each(|(node, host)| cluster.assign_host(node, &lab, host, PORT))?;
    start_with_vms(&mut cluster, 1)?;
    request.interrupt.wait(SETTLE)?;

    let (killed_s, vms) = lose_host(&mut cluster)?;
    let started_s = cluster::unsigned(&vms[0], "/since")? as f64 / 1000.0;
    let name = cluster::text(&vms[0], "/name")?;
    cluster.wait_for("the guest's boot", |cluster| {
        ensure!(
            cluster
                .ask(1, &["vm", "logs", name])?
                .contains(guest::READY),
            "the guest is not ready"
        );
        Ok(())
    })?;
    cluster.ask(1, &["vm", "delete", name])?;
    cluster.shut_down().map(|()| started_s - killed_s)
}

fn many_vms_s(request: &Request) -> Result<f64> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    start_with_vms(&mut cluster, MANY)?;
    cluster.kill_host(3)?;

    // The time of an event is that of its decision. So the end is the time at which a follower of the events has all.
    let mut follow = cluster.command_to(1, &["events", "--follow"]);
    let mut follower = KillOnDrop(follow.stdout(std::process::Stdio::piped()).spawn()?);
    let lines = std::io::BufRead::lines(std::io::BufReader::new(
        follower.0.stdout.take().context("read the events")?,
    ));
    let mut lines = lines.map_while(Result::ok);
    lines
        .find(|line| line.contains("node 3 is fenced"))
        .context("the events have ended")?;
    let fenced = std::time::Instant::now();
    lines
        .filter(|line| line.contains("restarts on node"))
        .nth(MANY - 1)
        .context("the events have ended")?;
    let took_s = fenced.elapsed().as_secs_f64();
    drop(follower);
    cluster.shut_down().map(|()| took_s)
}
