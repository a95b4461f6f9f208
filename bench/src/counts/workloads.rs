//! The workloads that `--counts` runs in place of the benchmarks with the same names.
//!
//! Each is a fixed amount of work, however slow the nodes are. None polls a node while the work goes on, because the
//! number of those requests would depend on the time.

use super::Per;
use crate::guest_writes::VM;
use crate::load::{self, Driver};
use crate::replicate;
use crate::{backup, transfer};
use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::process::Command;
use std::time::Duration;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::{guest, process};

/// Interval between two looks at a node's files.
const FILES_POLL: Duration = Duration::from_millis(200);
/// Time for a replica's last flush, before each request for its state.
const REPLICA_POLL: Duration = Duration::from_secs(2);

/// A workload with its size in MiB or in writes.
pub(crate) struct Workload {
    pub(super) name: &'static str,
    /// Role of each node, from node 1 on.
    pub(super) roles: &'static [&'static str],
    pub(super) per: Per,
    /// Starts the nodes, and does everything that is not counted.
    pub(super) prepare: fn(&mut Cluster, u32) -> Result<()>,
    pub(super) run: fn(&mut Cluster, &Driver, u32) -> Result<()>,
}

const WORKLOADS: &[Workload] = &[
    Workload {
        name: "writes",
        roles: &["leader", "first follower", "second follower"],
        per: Per::Write,
        prepare: start_voters,
        run: write_in_turn,
    },
    Workload {
        name: "transfer",
        roles: &["sender", "receiver"],
        per: Per::Gib,
        prepare: import_image,
        run: copy_image,
    },
    Workload {
        name: "replicate",
        roles: &["sender", "receiver"],
        per: Per::Gib,
        prepare: start_guest,
        run: add_replica,
    },
    Workload {
        name: "migrate",
        roles: &["sender", "receiver"],
        per: Per::Gib,
        prepare: start_guest,
        run: migrate,
    },
    Workload {
        name: "backup",
        roles: &["node"],
        per: Per::Gib,
        prepare: prepare_backup,
        run: back_up,
    },
];

impl Workload {
    /// Returns the workload of a benchmark.
    pub(crate) fn of(bench: &str) -> Result<&'static Self> {
        let Some(workload) = WORKLOADS.iter().find(|workload| workload.name == bench) else {
            let names = Vec::from_iter(WORKLOADS.iter().map(|workload| workload.name));
            bail!("{bench} has no counts; choose one of: {}", names.join(", "));
        };
        Ok(workload)
    }
}

fn start_nodes(cluster: &mut Cluster, count: u64) -> Result<()> {
    cluster.start(1, &JoinMode::NewCluster)?;
    for node in 2..=count {
        cluster.start(node, &JoinMode::Peer(1))?;
    }
    for node in 1..=count {
        cluster.wait_for(&format!("node {node}"), |cluster| {
            std::thread::sleep(FILES_POLL);
            ensure!(cluster.registry(node).exists(), "it has no registry file");
            cluster.ask(node, &["cluster", "status"])
        })?;
    }
    Ok(())
}

fn start_voters(cluster: &mut Cluster, _writes: u32) -> Result<()> {
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    start_nodes(cluster, 3)?;
    let leader = cluster::unsigned(&cluster.wait_for_voters(1, 3, 3)?, "/leader")?;
    ensure!(leader == 1, "node {leader} leads, and not node 1");
    Ok(())
}

/// Writes with one client. The size of the batches of several clients would depend on the load.
fn write_in_turn(cluster: &mut Cluster, driver: &Driver, writes: u32) -> Result<()> {
    driver.writes(&load::blixard(cluster, &[1]), writes)
}

fn import_image(cluster: &mut Cluster, mib: u32) -> Result<()> {
    cluster.set("BLIXARD_CLUSTER_COPIES", "1");
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    start_nodes(cluster, 2)?;
    transfer::import_random(cluster, 1, mib)
}

fn copy_image(cluster: &mut Cluster, _: &Driver, _mib: u32) -> Result<()> {
    cluster.ask(1, &["cluster", "set", "--copies", "2"])?;
    await_image(cluster)
}

/// Waits until node 2 has fetched an image.
fn await_image(cluster: &mut Cluster) -> Result<()> {
    cluster.wait_for("the image on node 2", |cluster| {
        std::thread::sleep(FILES_POLL);
        let log = fs::read_to_string(cluster.log(2))?;
        ensure!(log.contains("image complete"), "its log does not have it");
        Ok(())
    })
}

/// Starts two nodes, and on the first a guest that writes random bytes to its disk and then rests.
fn start_guest(cluster: &mut Cluster, mib: u32) -> Result<()> {
    start_nodes(cluster, 2)?;
    cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    await_image(cluster)?;

    let disk = format!("{mib}M");
    let fill = format!(
        "dd if=/dev/urandom of=/dev/vda bs=1M count={mib} iflag=fullblock oflag=direct && sync"
    );
    let run = ["run", "tiny", "--name", VM, "--node", "1", "--net", "user"];
    let rest = ["--memory", "256M", "--disk", &disk, "--", &fill];
    cluster.ask(1, &[&run[..], &rest].concat())?;
    cluster
        .ask(1, &["vm", "set", VM, "--unset", "host"])
        .map(drop)
}

/// Makes the first copy of a replica. With this RPO, no second point follows.
fn add_replica(cluster: &mut Cluster, _: &Driver, mib: u32) -> Result<()> {
    // One MiB is spared, because other files of the node may shrink.
    let complete_mib = stored_mib(cluster, 2)? + mib - 1;
    cluster.ask(1, &["vm", "set", VM, "--replicas", "1", "--rpo", "24h"])?;
    cluster.wait_for("the replica", |cluster| {
        std::thread::sleep(FILES_POLL);
        let stored_mib = stored_mib(cluster, 2)?;
        ensure!(stored_mib >= complete_mib, "node 2 has {stored_mib} MiB");
        std::thread::sleep(REPLICA_POLL);
        replicate::check_replicas(cluster, 1)
    })
}

/// Returns the disk space of a node's data directory, rounded down.
fn stored_mib(cluster: &Cluster, node: u64) -> Result<u32> {
    let usage = process::text(Command::new("du").arg("-sk").arg(cluster.data_dir(node)))?;
    let kib = usage.split_whitespace().next().unwrap_or_default();
    Ok(kib.parse::<u32>().context("read the output of du")? / 1024)
}

fn migrate(cluster: &mut Cluster, _: &Driver, _mib: u32) -> Result<()> {
    cluster.ask(1, &["vm", "migrate", VM]).map(drop)
}

fn prepare_backup(cluster: &mut Cluster, mib: u32) -> Result<()> {
    start_nodes(cluster, 1)?;
    backup::create_stopped_vm(cluster, mib.into())?;
    backup::add_target(cluster, cluster.dir())
}

fn back_up(cluster: &mut Cluster, _: &Driver, _mib: u32) -> Result<()> {
    cluster.ask(1, &["backup", "create", backup::VM]).map(drop)
}
