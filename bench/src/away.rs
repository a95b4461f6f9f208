//! Measures the processor time of nodes while other nodes, their relay or the whole network are unavailable, or a disk
//! is full, compared with the time before that.

use super::Request;
use super::samples::{Goal, Results, Samples};
use super::usage::Usage;
use anyhow::{Context, Result, bail, ensure};
use blixard_lab::{Family, Host, Lab, Link};
use nix::sched::{CloneFlags, unshare};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::process;

const VOTERS: u64 = 3;
const NODES: u64 = 5;
const PORT: u16 = 7001;
const RELAY_PORT: u16 = 3340;
/// Node with a small disk. It does not vote, and is one of the first to be killed.
const SMALL: u64 = 4;
/// Size of the small disk: enough for a node without images.
const DISK_MIB: u64 = 64;
/// Stages of the measurement, one after the other.
const STAGES: [(&str, Stage); 6] = [
    ("all nodes run", Stage::AllRunning),
    ("no host has a network", Stage::Unplugged),
    ("the disk of a non-voter is full", Stage::Full),
    ("two non-voters and the relay are down", Stage::Killed(2)),
    ("a voter is down as well", Stage::Killed(1)),
    ("there is no majority", Stage::Killed(1)),
];
/// Wait for elections and for the first attempts to reach unavailable nodes.
const SETTLE: Duration = Duration::from_secs(10);
/// Duration of each measurement.
const WATCH: Duration = Duration::from_secs(30);
/// Highest allowed processor time, as a multiple of the time before.
const GOAL_TIMES: f64 = 1.5;

#[derive(Debug, Clone, Copy)]
enum Stage {
    AllRunning,
    /// All hosts lose their network connection, and get it back afterwards.
    Unplugged,
    /// The small disk has no space left. Its node ends at the next write that needs some.
    Full,
    /// This number of further nodes is killed, beginning with those that do not vote.
    Killed(usize),
}

/// Small file system for the data of a node, unmounted when this value is dropped.
#[derive(Debug)]
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts it in a new mount namespace, which only this thread and the programs that it starts later use.
    fn mount(at: PathBuf) -> Result<Self> {
        unshare(CloneFlags::CLONE_NEWNS).context("create a mount namespace")?;
        process::output(Command::new("mount").args(["--make-rprivate", "/"]))?;
        fs::create_dir(&at).with_context(|| format!("create {}", at.display()))?;
        let options = format!("size={DISK_MIB}m,mode=700");
        process::output(
            Command::new("mount")
                .args(["-t", "tmpfs", "-o", &options, "blixard-bench"])
                .arg(&at),
        )?;
        Ok(Self(at))
    }

    fn fill(&self) -> Result<()> {
        let mut filler =
            File::create(self.0.join("filler")).context("create a file on the small disk")?;
        match io::copy(&mut io::repeat(7), &mut filler) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
            ended => bail!("filling the small disk ended with {ended:?}"),
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A lazy unmount works while the node runs. If it fails, the mount ends with this program.
        let _ = process::output(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut all = STAGES.map(|(stage, _)| Samples::of(&format!("busiest node when {stage}"), "%"));
    for run in 1..=request.runs {
        measure(request, &mut all)?;
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&all.each_ref())
        );
    }
    let goals = all[1..]
        .iter()
        .zip(&STAGES[1..])
        .filter_map(|(samples, (stage, _))| {
            Goal::at_most(
                &format!("as a multiple when {stage}"),
                samples.ratio(&all[0]),
                GOAL_TIMES,
            )
        });
    let goals = goals.collect();
    Ok(Results {
        all: all.into(),
        goals,
    })
}

fn measure(request: &Request, all: &mut [Samples]) -> Result<()> {
    let mut lab = Lab::new()?;
    let internet = lab.segment(Family::V4)?;
    let hosts: Vec<Host> = (0..NODES)
        .map(|_| lab.host(internet, Link::default()))
        .collect::<Result<_>>()?;
    let lab = Arc::new(lab);
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    let disk = SmallDisk::mount(cluster.data_dir(SMALL))?;
    for (node, host) in (1..).zip(&hosts) {
        cluster.assign_host(node, &lab, *host, PORT)?;
        if node == NODES {
            cluster.set(
                "BLIXARD_RELAY_SERVE",
                &format!("http://{}:{RELAY_PORT}", lab.ipv4(*host)?),
            );
        }
        cluster.start(
            node,
            &if node == 1 {
                JoinMode::NewCluster
            } else {
                JoinMode::Peer(1)
            },
        )?;
        if node == VOTERS {
            // Nodes that join later do not vote.
            cluster.wait_for_voters(1, VOTERS, VOTERS)?;
        }
    }
    cluster.wait_for("all nodes, and the relay of one", |cluster| {
        let status = cluster.ask_json(1, &["cluster", "status"])?;
        let nodes = cluster::array(&status, "/nodes")?;
        let ready = nodes.iter().filter(|node| node["state"] == "ready").count();
        ensure!(ready as u64 == NODES, "{ready} nodes are ready");
        ensure!(
            nodes.iter().any(|node| node["relay_url"].is_string()),
            "no node has a relay"
        );
        Ok(())
    })?;
    let mut running: Vec<u64> = (1..=NODES).rev().collect();
    for ((_, stage), samples) in STAGES.iter().zip(all) {
        match stage {
            Stage::AllRunning => {}
            Stage::Unplugged => hosts
                .iter()
                .try_for_each(|host| lab.set_link_up(*host, false))?,
            Stage::Full => disk.fill()?,
            Stage::Killed(count) => running
                .drain(..*count)
                .try_for_each(|node| cluster.kill(node))?,
        }
        let pids = running
            .iter()
            .map(|node| cluster.pid(*node))
            .collect::<Result<Vec<_>>>()?;
        let read = |pid: &u32| match Usage::of(*pid) {
            // The node with the full disk may have ended.
            Err(_) if matches!(stage, Stage::Full) => Ok(None),
            usage => usage.map(Some),
        };
        request.interrupt.wait(SETTLE)?;
        let before = pids.iter().map(read).collect::<Result<Vec<_>>>()?;
        request.interrupt.wait(WATCH)?;
        let after = pids.iter().map(read).collect::<Result<Vec<_>>>()?;
        let both = before.into_iter().zip(after);
        let percent = both.filter_map(|(before, after)| Some(after?.cpu_percent_since(&before?)));
        samples.add(percent.fold(0.0, f64::max));
        if let Stage::Unplugged = stage {
            hosts
                .iter()
                .try_for_each(|host| lab.set_link_up(*host, true))?;
            cluster.wait_for_voters(1, VOTERS, VOTERS)?;
        }
    }
    drop(disk);
    cluster.shut_down()
}
