//! Measures the time until a guest's first line, and until it is ready, on a node that does not have its image. There
//! are three such cases: the node is the first to read the image while it is fetched, another node has already done so,
//! and the vm waits for the whole image. A node that has the image is measured for comparison. The amount of received
//! data is measured at the same moments.
//!
//! Each node has its own simulated host, with a link of 100 Mbit/s and a delay. The image is the test guest's disk (a
//! boot loader, a kernel and a root file system), followed by random bytes that a boot never reads.

use super::Request;
use super::boot::OutputReader;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result, ensure};
use blixard_lab::{Family, Host, Lab, Link};
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::guest;
use xtask::process;

const IMAGE: &str = "long";
/// Size of the image, as for a distribution with a few programs. A boot reads about 16 MiB of it.
const IMAGE_BYTES: u64 = 512 << 20;
/// Link of each host. A packet between two hosts passes two links, so it takes 10 ms.
const LINK: Link = Link {
    rate_mbit: Some(100),
    delay: Duration::from_millis(5),
    loss_per_mille: 0,
    queue: None,
};
const PORT: u16 = 7001;
/// Nodes by their role: the importer of the image, the first to read it during the fetch, the second to do so, and the
/// one that waits for the whole image.
const SOURCE: u64 = 1;
const FIRST: u64 = 2;
const SECOND: u64 = 3;
const WAITING: u64 = 4;
/// Longest allowed time on the second node, as a multiple of the time on a node with the image.
const GOAL_TIMES: f64 = 1.5;
/// Largest amount of data that a boot may receive, as a fraction of the image.
const GOAL_RECEIVED: f64 = 0.1;
/// Timeout for a vm that waits for its whole image.
const CREATE_TIMEOUT: &str = "10m";
/// Longest wait until the cluster considers the boot on the first node complete.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(300);
const MIB: f64 = (1 << 20) as f64;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut local = BootSamples::of("on a node with the image");
    let mut first = BootSamples::of("on the first lazy node");
    let mut second = BootSamples::of("on the second lazy node");
    let mut waiting = BootSamples::of("after the whole transfer");
    let mut times = ["first line", "ready"].map(|what| {
        Samples::of(
            &format!("{what} on the second lazy node, as a multiple of the local boot"),
            "x",
        )
    });
    for run in 1..=request.runs {
        let mut lab = Lab::new()?;
        let lan = lab.segment(Family::V4)?;
        let hosts: Vec<Host> = (SOURCE..=WAITING)
            .map(|_| lab.host(lan, LINK))
            .collect::<Result<_>>()?;
        let lab = Arc::new(lab);
        let mut cluster = Cluster::new(request.binary, request.interrupt)?;
        cluster.set("BLIXARD_CLUSTER_COPIES", "1");
        for (node, host) in (SOURCE..).zip(&hosts) {
            cluster.assign_host(node, &lab, *host, PORT)?;
            cluster.start(
                node,
                &if node == SOURCE {
                    JoinMode::NewCluster
                } else {
                    JoinMode::Peer(SOURCE)
                },
            )?;
        }
        cluster.wait_for_voters(SOURCE, 3, 3)?;
        let received = |node: u64| lab.received_bytes(hosts[usize::try_from(node - SOURCE)?]);
        let file = cluster.dir().join("long.raw");
        guest::write_long_disk(&file, IMAGE_BYTES)?;
        cluster.ask(
            SOURCE,
            &[
                "image",
                "import",
                "--name",
                IMAGE,
                &file.display().to_string(),
            ],
        )?;
        fs::remove_file(&file).with_context(|| format!("remove {}", file.display()))?;

        let here = boot(request, &cluster, &received, SOURCE, "--no-lazy")?;
        record_boot(run, &mut local, &here);
        let seen = boot(request, &cluster, &received, FIRST, "--lazy")?;
        record_boot(run, &mut first, &seen);
        cluster.wait_at_most(TRANSFER_TIMEOUT, "the record of the boot", |cluster| {
            let image = cluster.ask_json(SOURCE, &["image", "show", IMAGE])?;
            ensure!(
                image.pointer("/boot/is_whole") == Some(&true.into()),
                "the record is {}",
                image["boot"]
            );
            Ok(())
        })?;
        finish(&mut cluster, &[SOURCE, FIRST])?;
        let known = boot(request, &cluster, &received, SECOND, "--lazy")?;
        record_boot(run, &mut second, &known);
        finish(&mut cluster, &[SECOND])?;
        let waited = boot(request, &cluster, &received, WAITING, "--no-lazy")?;
        record_boot(run, &mut waiting, &waited);
        finish(&mut cluster, &[WAITING])?;
        cluster.shut_down()?;
        for (at, times) in times.iter_mut().enumerate() {
            times.add(known[at].seconds / here[at].seconds);
        }
    }
    let part = |received: &Samples| received.median().map(|mib| mib * MIB / IMAGE_BYTES as f64);
    let goals = [
        Goal::at_most(
            "first line on the second lazy node, as a multiple of the local boot",
            times[0].median(),
            GOAL_TIMES,
        ),
        Goal::at_most(
            "ready on the second lazy node, as a multiple of the local boot",
            times[1].median(),
            GOAL_TIMES,
        ),
        Goal::at_most(
            "received by the first line on the first lazy node, as a fraction of the image",
            part(&first.received[0]),
            GOAL_RECEIVED,
        ),
        Goal::at_most(
            "received by the first line on the second lazy node",
            part(&second.received[0]),
            GOAL_RECEIVED,
        ),
        Goal::at_most(
            "received until ready on the second lazy node",
            part(&second.received[1]),
            GOAL_RECEIVED,
        ),
    ];
    let all = [local, first, second, waiting]
        .into_iter()
        .flat_map(BootSamples::into_all)
        .chain(times);
    Ok(Results {
        all: all.collect(),
        goals: goals.into_iter().flatten().collect(),
    })
}

fn record_boot(run: u32, samples: &mut BootSamples, booted: &[Moment; 2]) {
    samples.add(booted);
    println!(
        "bench: run {run}: {}",
        Samples::newest_values(&samples.all().collect::<Vec<_>>())
    );
}

/// Waits until the given nodes have the whole image, then deletes their vms, which would share the processors with the
/// next boot.
fn finish(cluster: &mut Cluster, nodes: &[u64]) -> Result<()> {
    cluster.wait_at_most(TRANSFER_TIMEOUT, "the rest of the image", |cluster| {
        let image = cluster.ask_json(SOURCE, &["image", "show", IMAGE])?;
        let holders = cluster::array(&image, "/holders")?;
        ensure!(
            nodes.iter().all(|node| holders.contains(&(*node).into())),
            "only the nodes {holders:?} have it"
        );
        Ok(())
    })?;
    nodes.iter().try_for_each(|node| {
        cluster
            .ask(SOURCE, &["vm", "delete", &name(*node)])
            .map(drop)
    })
}

fn name(node: u64) -> String {
    format!("on-{node}")
}

/// Samples of one kind of boot, until the first line and until the guest was ready.
struct BootSamples {
    seconds: [Samples; 2],
    received: [Samples; 2],
}

impl BootSamples {
    fn of(what: &str) -> Self {
        let of = |moment: &str, unit| Samples::of(&format!("{moment} {what}"), unit);
        Self {
            seconds: [of("first line", "s"), of("ready", "s")],
            received: [
                of("received by the first line", "MiB"),
                of("received until ready", "MiB"),
            ],
        }
    }

    fn add(&mut self, booted: &[Moment; 2]) {
        for (at, moment) in booted.iter().enumerate() {
            self.seconds[at].add(moment.seconds);
            self.received[at].add(moment.received_bytes as f64 / MIB);
        }
    }

    fn all(&self) -> impl Iterator<Item = &Samples> {
        self.seconds.iter().chain(&self.received)
    }

    fn into_all(self) -> impl Iterator<Item = Samples> {
        self.seconds.into_iter().chain(self.received)
    }
}

/// Time and received data at one moment of a boot.
struct Moment {
    /// Seconds since the call of `vm create`.
    seconds: f64,
    /// All bytes that the guest's host has received since then.
    received_bytes: u64,
}

/// Boots a vm on a node, and returns the moments of its first line and of its ready line.
fn boot(
    request: &Request,
    cluster: &Cluster,
    received: &impl Fn(u64) -> Result<u64>,
    node: u64,
    how: &str,
) -> Result<[Moment; 2]> {
    let name = name(node);
    let on = node.to_string();
    let started = Instant::now();
    let before = received(node)?;
    let moment = || {
        let seconds = started.elapsed().as_secs_f64();
        anyhow::Ok(Moment {
            seconds,
            received_bytes: received(node)? - before,
        })
    };
    let create = [
        "vm", "create", &name, "--image", IMAGE, "--memory", "256M", "--node", &on, how,
    ];
    let create = [&create[..], &["--timeout", CREATE_TIMEOUT]].concat();
    process::output(&mut cluster.command_to(SOURCE, &create))?;
    let mut log = OutputReader::start(cluster.command_to(SOURCE, &["vm", "logs", "-f", &name]))?;
    log.wait_for("the first line of the guest", request, is_guest_line)?;
    let first = moment()?;
    log.wait_for_ready(request)?;
    Ok([first, moment()?])
}

/// Returns true for a line of the kernel, which begins with the time, or of a guest program, but not for one of the
/// boot loader.
fn is_guest_line(line: &str) -> bool {
    line.contains("] ") || line.starts_with(guest::GUEST_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_boot_loader_are_not_guest_lines() {
        assert!(is_guest_line(
            "[    0.678754] PCI: Fatal: No config space access function found"
        ));
        assert!(is_guest_line("blixard-guest: hostname web"));
        assert!(!is_guest_line("\x1b[H\x1b[J\x1b[1;1H"));
        assert!(!is_guest_line(""));
    }
}
