//! Measures how long an image takes from one node to many, over links of limited speed.
//!
//! Each node has its own simulated host. The cluster is set to keep one copy per node. Above the largest setting, a vm
//! on each further node causes the fetch. The time ends when the cluster knows that the last node has the image. The
//! lower bound is the image size divided by the speed of one link, because each receiver gets the whole image over its
//! own link.
//!
//! For comparison, the same file is sent once with rsync, plain HTTP and BitTorrent (`comparators.rs`), to all
//! receivers at the same time. All hosts share the processors of this machine. On a small machine, choose slow links or
//! few receivers, so that the links are the bottleneck.

use super::idle::usages;
use super::samples::{Goal, Results, Samples};
use super::transfer::write_disk;
use super::{Request, SwarmSize};
use anyhow::{Context, Result, ensure};
use blixard_lab::cluster::{Cluster, JoinMode, Pace, Wait, state_dir};
use blixard_lab::{Family, Host, Lab, Link};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use xtask::interrupt::Interrupt;
use xtask::process;

const IMAGE: &str = "bulk";
/// Largest number of copies that a cluster can be set to keep. Further nodes get a vm with the image.
const COPIES_MAX: usize = 16;
/// Port of the nodes.
const PORT: u16 = 7001;
/// Longest allowed time of the slowest receiver, as a multiple of the lower bound.
const GOAL_TIMES: f64 = 1.3;
/// Interval between two checks. Each check runs a command, which takes processor time from the measured nodes.
pub(super) const POLL: Duration = Duration::from_millis(200);
/// Longest time until a cluster of many nodes on few processors is complete.
pub(super) const FORMATION: Duration = Duration::from_secs(180);
const GIB: f64 = (1u64 << 30) as f64;
/// Timeout of each transfer, as a multiple of the lower bound.
const TIMEOUT_TIMES: f64 = 30.0;

pub(super) fn run(request: &Request) -> Result<Results> {
    let size = request.swarm;
    let bound_s =
        f64::from(size.image_mib) * f64::from(1 << 20) * 8.0 / (f64::from(size.link_mbit) * 1e6);
    println!(
        "bench: {} MiB from 1 node to {}, links of {} Mbit/s, {} ms from host to host: the bound is {bound_s:.1} s",
        size.image_mib, size.receivers, size.link_mbit, size.delay_ms
    );
    let [
        mut slowest,
        mut times,
        mut sent,
        mut work,
        mut synced,
        mut served,
        mut torrented,
    ] = [
        ("the slowest receiver", "s"),
        ("the slowest receiver, as a multiple of the bound", ""),
        ("data sent by the source, in images", ""),
        ("processor time of all nodes per received GiB", "s"),
        ("rsync, the slowest receiver", "s"),
        ("HTTP, the slowest receiver", "s"),
        ("BitTorrent, the slowest receiver", "s"),
    ]
    .map(|(what, unit)| Samples::of(what, unit));
    for run in 1..=request.runs {
        let mut swarm = Swarm::new(request, size)?;
        let file = swarm.dir.path().join("bulk.raw");
        write_disk(&file, run, size.image_mib)
            .with_context(|| format!("write {}", file.display()))?;
        let timeout = Duration::from_secs_f64(bound_s * TIMEOUT_TIMES);
        if run == 1 {
            if let Some(time) = swarm.rsync(&file, timeout)? {
                synced.add(time.as_secs_f64());
            }
            if let Some(time) = swarm.http(&file, timeout)? {
                served.add(time.as_secs_f64());
            }
            if let Some(time) = swarm.bittorrent(&file, timeout)? {
                torrented.add(time.as_secs_f64());
            }
        }
        swarm.form()?;
        swarm.ask(&[
            "image",
            "import",
            "--name",
            IMAGE,
            &file.display().to_string(),
        ])?;
        let before = swarm.lab.sent_bytes(swarm.host(1))?;
        let used_before = usages(&swarm.pids()?)?;
        let started = Instant::now();
        let copies = (swarm.receivers + 1).min(COPIES_MAX);
        for node in copies + 1..=swarm.receivers + 1 {
            let name = format!("on-{node}");
            let node = node.to_string();
            swarm.ask(&[
                "vm",
                "create",
                &name,
                "--image",
                IMAGE,
                "--memory",
                "128M",
                "--node",
                &node,
                "--no-wait",
            ])?;
        }
        swarm.ask(&["cluster", "set", "--copies", &copies.to_string()])?;
        // No transfer can finish before the lower bound, and each check takes processor time from the nodes.
        request
            .interrupt
            .wait(Duration::from_secs_f64(bound_s).saturating_sub(started.elapsed()))?;
        swarm.wait("all copies", timeout, |swarm| {
            let image = swarm.ask_json(&["image", "show", IMAGE])?;
            let holders = image["holders"].as_array().map_or(0, Vec::len);
            ensure!(holders > swarm.receivers, "only {holders} nodes have it");
            Ok(())
        })?;
        let took = started.elapsed().as_secs_f64();
        let image_bytes = f64::from(size.image_mib) * f64::from(1 << 20);
        let used = usages(&swarm.pids()?)?;
        let used = used
            .iter()
            .zip(&used_before)
            .map(|(now, then)| now.cpu_seconds_since(then))
            .sum::<f64>();
        work.add(used * GIB / (image_bytes * f64::from(size.receivers)));
        slowest.add(took);
        times.add(took / bound_s);
        sent.add((swarm.lab.sent_bytes(swarm.host(1))? - before) as f64 / image_bytes);
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[&slowest, &times, &sent, &work, &synced, &served, &torrented])
        );
    }
    let goals = [
        Goal::at_most(
            "the slowest receiver, as a multiple of the bound",
            times.median(),
            GOAL_TIMES,
        ),
        Goal::at_most(
            "the slowest receiver, as a multiple of BitTorrent",
            slowest.ratio(&torrented),
            1.0,
        ),
    ];
    Ok(Results {
        all: vec![slowest, times, sent, work, synced, served, torrented],
        goals: goals.into_iter().flatten().collect(),
    })
}

/// Nodes on their own simulated hosts. The fields are dropped in this order.
pub(super) struct Swarm<'a> {
    nodes: Cluster,
    lab: Lab,
    /// Hosts of nodes 1 to n.
    hosts: Vec<Host>,
    pub(super) dir: tempfile::TempDir,
    binary: &'a Path,
    pub(super) interrupt: &'a Interrupt,
    pub(super) receivers: usize,
}

impl<'a> Swarm<'a> {
    fn new(request: &Request<'a>, size: SwarmSize) -> Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("blixard-swarm-")
            .tempdir()
            .context("make a temporary folder")?;
        let receivers = usize::try_from(size.receivers).context("count the receivers")?;
        let mut lab = Lab::new()?;
        let lan = lab.segment(Family::V4)?;
        // Each of the two hosts adds half of the delay.
        let delay = Duration::from_millis(u64::from(size.delay_ms)) / 2;
        let link = Link {
            rate_mbit: Some(size.link_mbit),
            delay,
            ..Link::default()
        };
        let hosts = (0..=receivers)
            .map(|_| lab.host(lan, link))
            .collect::<Result<_>>()?;
        let binary = request.binary;
        let interrupt = request.interrupt;
        Ok(Self {
            nodes: Cluster::new(dir.path(), "node-"),
            lab,
            hosts,
            dir,
            binary,
            interrupt,
            receivers,
        })
    }

    fn pids(&self) -> Result<Vec<u32>> {
        let ids = self.nodes.started_ids();
        ids.into_iter().map(|id| self.nodes.pid(id)).collect()
    }

    fn start_node(&mut self, node: usize, join_mode: &JoinMode) -> Result<()> {
        let id = node as u64;
        self.nodes
            .place_on_host(id, &self.lab, self.host(node), PORT)?;

        let mut command = self.program(node);
        command
            .args(self.nodes.flags(id, join_mode)?.arguments(&[]))
            .env("BLIXARD_CLUSTER_COPIES", "1")
            .env("BLIXARD_HYPERVISOR", "fake")
            .stdin(Stdio::null());
        self.nodes.spawn(id, command)
    }

    /// Starts all nodes, and waits until each is ready.
    fn form(&mut self) -> Result<()> {
        self.start_node(1, &JoinMode::NewCluster)?;
        self.wait("the first node", FORMATION, |swarm| {
            swarm.ask_json(&["cluster", "status"]).map(drop)
        })?;

        let nodes = self.receivers + 1;
        for node in 2..=nodes {
            self.start_node(node, &JoinMode::Peer(1))?;
        }
        self.wait("all nodes", FORMATION, |swarm| {
            let status = swarm.ask_json(&["cluster", "status"])?;
            let listed = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
            let ready = listed
                .iter()
                .filter(|node| node["state"] == "ready")
                .count();
            ensure!(ready == nodes, "{ready} of {nodes} are ready");
            Ok(())
        })
    }

    /// Returns the host of a node.
    fn host(&self, node: usize) -> Host {
        self.hosts[node - 1]
    }

    /// Returns the address of a port on a node's host.
    pub(super) fn address(&self, node: usize, port: u16) -> Result<SocketAddr> {
        Ok(SocketAddr::new(
            self.lab.ipv4(self.host(node))?.into(),
            port,
        ))
    }

    /// Builds a command that runs on a node's host.
    pub(super) fn command(&self, node: usize, program: &Path) -> Command {
        self.lab.command(self.host(node), program)
    }

    fn program(&self, node: usize) -> Command {
        let mut command = self.command(node, self.binary);
        command
            .env("BLIXARD_STATE_DIR", state_dir(self.dir.path()))
            .env("BLIXARD_CONFIG_DIR", self.dir.path().join("config"));
        command
    }

    /// Queries the first node, and returns its answer.
    fn ask(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let registry = self.nodes.registry(1);
        process::output(self.program(1).args(arguments).arg("--addr").arg(registry))
    }

    fn ask_json(&self, arguments: &[&str]) -> Result<Value> {
        let answer = self.ask(&[arguments, &["-o", "json"]].concat())?;
        serde_json::from_slice(&answer).context("read the answer of blixard")
    }

    pub(super) fn wait(
        &self,
        what: &str,
        timeout: Duration,
        check: impl Fn(&Self) -> Result<()>,
    ) -> Result<()> {
        let mut wait = Wait::begin(timeout, Pace::Fixed(POLL));
        while let Err(error) = check(self) {
            self.interrupt.check()?;
            ensure!(
                wait.pause(),
                "timeout after {timeout:?} while waiting for {what}: {error:#}"
            );
        }
        Ok(())
    }
}
