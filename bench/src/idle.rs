//! Measures memory, processor time and traffic of idle nodes, in a cluster of three compared with etcd, or in a
//! larger one.

use super::Request;
use super::etcd::{self, Etcd, MEMBERS};
use super::samples::{Goal, Results, Samples};
use super::scale;
use super::usage::Usage;
use anyhow::{Context, Result};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use xtask::cluster::Cluster;

/// Wait after the start, until the work of starting up is done.
const SETTLE: Duration = Duration::from_secs(10);
/// Duration of the measurement.
const WATCH: Duration = Duration::from_secs(15);
/// Highest allowed memory of a node, in MiB.
const GOAL_MIB: f64 = 64.0;
/// Highest allowed processor time of the leader and of another node, as percentages of one processor.
const GOAL_PERCENTS: (f64, f64) = (1.0, 0.5);
/// Highest allowed processor time that the protection of VMs adds to a node.
const GOAL_PROTECTION_PERCENT: f64 = 0.3;

pub(super) fn run(request: &Request) -> Result<Results> {
    let series = |system: &str| {
        let of = |what: &str, unit| Samples::of(&format!("{system}: {what} of an idle node"), unit);
        [of("memory", "MiB"), of("processor time", "%")]
    };
    let mut ours = series("blixard");
    let mut theirs = series("etcd");
    let size = request.idle_nodes;
    let mut sent = Samples::of("blixard: traffic sent by an idle node", "B/s");
    let mut protection = Samples::of(
        "blixard: more processor time of the busiest node with protected VMs",
        "%",
    );
    for run in 1..=request.runs {
        protection.add(protection_percent(request)?);
        let mut cluster = Cluster::new(request.binary, request.interrupt)?;
        cluster.set("BLIXARD_HYPERVISOR", "fake");
        scale::form(&mut cluster, size)?;
        cluster.wait_for_voters(1, 3, 3)?;
        // etcd runs with three members, so it is only comparable with a cluster of three nodes.
        let etcd = etcd::version()
            .filter(|_| size == 3)
            .map(|_| Etcd::start(&mut cluster, "etcd"))
            .transpose()?;
        if let Some(etcd) = &etcd {
            etcd.leader()?;
        }
        let pids = (1..=size)
            .map(|node| cluster.pid(node))
            .collect::<Result<Vec<_>>>()?;
        let etcd_pids = etcd
            .iter()
            .flat_map(|etcd| (0..MEMBERS).map(|member| etcd.pid(member)));
        let etcd_pids = etcd_pids.collect::<Result<Vec<_>>>()?;
        request.interrupt.wait(SETTLE)?;
        let sent_before = sent_bytes(&cluster, size)?;
        let begun = Instant::now();
        let before = [usages(&pids)?, usages(&etcd_pids)?];
        request.interrupt.wait(WATCH)?;
        let after = [usages(&pids)?, usages(&etcd_pids)?];
        let seconds = begun.elapsed().as_secs_f64();
        for (before, after) in sent_before.iter().zip(sent_bytes(&cluster, size)?) {
            sent.add((after - before) / seconds);
        }
        for (samples, (before, after)) in [&mut ours, &mut theirs]
            .into_iter()
            .zip(before.iter().zip(&after))
        {
            for (before, after) in before.iter().zip(after) {
                samples[0].add(after.memory_mib);
                samples[1].add(after.cpu_percent_since(before));
            }
        }
        drop(etcd);
        cluster.shut_down()?;
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[
                &ours[0],
                &ours[1],
                &sent,
                &protection,
                &theirs[0],
                &theirs[1]
            ])
        );
    }
    let goals = Goal::at_most("memory of an idle node, largest", ours[0].max(), GOAL_MIB)
        .into_iter()
        .chain(Goal::at_most(
            "processor time of an idle node, largest",
            ours[1].max(),
            GOAL_PERCENTS.0,
        ))
        .chain(Goal::at_most(
            "processor time of an idle node, median",
            ours[1].median(),
            GOAL_PERCENTS.1,
        ))
        .chain(Goal::at_most(
            "more processor time with protected VMs, median",
            protection.median(),
            GOAL_PROTECTION_PERCENT,
        ))
        .collect();
    Ok(Results {
        all: ours
            .into_iter()
            .chain([sent, protection])
            .chain(theirs)
            .collect(),
        goals,
    })
}

/// Compares the nodes of three VMs with replicas, first with `--ha` and then without it. Returns the largest difference.
fn protection_percent(request: &Request) -> Result<f64> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    super::failover_vm::start_with_vms(&mut cluster, 3)?;
    let pids = (1..=3)
        .map(|node| cluster.pid(node))
        .collect::<Result<Vec<_>>>()?;
    let percents = |settle: Duration| {
        request.interrupt.wait(settle)?;
        let before = usages(&pids)?;
        request.interrupt.wait(WATCH * 2)?;
        anyhow::Ok(Vec::from_iter(
            usages(&pids)?
                .iter()
                .zip(&before)
                .map(|(it, before)| it.cpu_percent_since(before)),
        ))
    };
    let with = percents(SETTLE)?;
    for name in cluster.ask(1, &["vm", "list", "-o", "name"])?.lines() {
        cluster.ask(1, &["vm", "set", name, "--ha=off", "--replicas", "1"])?;
    }
    // A node renews its lease for half a minute after its last protection has ended.
    let without = percents(SETTLE * 3 + Duration::from_secs(1))?;
    cluster.shut_down()?;
    Ok(with
        .iter()
        .zip(without)
        .map(|(with, without)| with - without)
        .fold(f64::MIN, f64::max))
}

pub(super) fn usages(pids: &[u32]) -> Result<Vec<Usage>> {
    pids.iter().map(|pid| Usage::of(*pid)).collect()
}

/// Returns the metrics of a node.
pub(super) fn metrics(cluster: &Cluster, node: u64) -> Result<String> {
    let mut stream =
        TcpStream::connect(cluster.http_address(node)?).context("connect to a node's HTTP port")?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// Returns the bytes that each node has sent to others since its start, from the node's own metrics.
fn sent_bytes(cluster: &Cluster, size: u64) -> Result<Vec<f64>> {
    let of = |node| {
        let answer = metrics(cluster, node)?;
        let counted = answer
            .lines()
            .filter(|line| line.starts_with("blixard_transport_sent_bytes_total{"));
        let numbers =
            counted.map(|line| line.rsplit(' ').next().unwrap_or_default().parse::<f64>());
        let numbers = numbers
            .collect::<Result<Vec<_>, _>>()
            .context("read a node's metrics")?;
        Ok(numbers.into_iter().sum())
    };
    (1..=size).map(of).collect()
}
