//! The part of the demo with a larger image: a vm boots while the image is fetched, and three nodes fetch it at once.

use super::guest_vm::Vm;
use super::progress::{Progress, seconds};
use super::steps::{FIRST_NODE, MEMORY, mebibytes, nodes};
use crate::cluster::{self, Cluster, JoinMode};
use crate::guest;
use anyhow::{Result, ensure};
use std::fs;
use std::time::Instant;

const IMAGE: &str = "long";
const LAZY: &str = "lazy";
/// Size of the image, several times the amount that a boot reads.
const IMAGE_BYTES: u64 = 96 << 20;
/// Number of the node that joins for this part.
const NEW_NODE: u64 = 4;
/// Receive limit of the vm's node while its guest boots.
const BOOT_LIMIT: &str = "2MiB/s";
/// That limit once the node has half of the image. So a part is left for the next step, however long the boot takes.
const LATE_BOOT_LIMIT: &str = "128KiB/s";
/// Send limit of the image's only holder. It is low enough to observe all receivers fetching at once.
const SOURCE_LIMIT: &str = "6MiB/s";
const RECEIVERS: usize = 3;

/// Runs this part: a node joins, and at the end all nodes have one more image.
pub(super) fn run(cluster: &mut Cluster, progress: &mut Progress) -> Result<()> {
    let copies_before = cluster::unsigned(
        &cluster.ask_json(FIRST_NODE, &["cluster", "status"])?,
        "/settings/copies",
    )?;
    add_node(cluster, progress)?;
    let sent_before = sent_bytes(cluster)?;
    let vm = boot(cluster, progress)?;
    replicate(cluster, progress, sent_before)?;
    settle(cluster, progress, &vm)?;
    cluster.ask(FIRST_NODE, &["vm", "delete", LAZY])?;
    cluster.ask(FIRST_NODE, &["image", "delete", IMAGE])?;
    cluster.ask(
        FIRST_NODE,
        &["cluster", "set", "--copies", &copies_before.to_string()],
    )?;
    Ok(())
}

/// Adds a fourth node, and an image that only node 1 has.
fn add_node(cluster: &mut Cluster, progress: &mut Progress) -> Result<()> {
    cluster.start(NEW_NODE, &JoinMode::Peer(FIRST_NODE))?;
    cluster.wait_for("the fourth node", |cluster| {
        let view = cluster.ask_json(FIRST_NODE, &["cluster", "status"])?;
        let ready = cluster::array(&view, "/nodes")?
            .iter()
            .filter(|node| node["state"] == "ready")
            .count();
        ensure!(ready == 4, "{ready} nodes are ready");
        Ok(())
    })?;
    cluster.ask(FIRST_NODE, &["cluster", "set", "--copies", "1"])?;
    let file = cluster.dir().join("long.raw");
    guest::write_long_disk(&file, IMAGE_BYTES)?;
    cluster.ask(
        FIRST_NODE,
        &[
            "image",
            "import",
            "--name",
            IMAGE,
            &file.display().to_string(),
        ],
    )?;
    fs::remove_file(&file)?;
    progress.step_done(&format!(
        "node {NEW_NODE} joined; imported image {IMAGE} ({}) on node {FIRST_NODE} only",
        mebibytes(IMAGE_BYTES)
    ));
    Ok(())
}

/// Boots a vm on a node that has no part of the image.
fn boot(cluster: &mut Cluster, progress: &mut Progress) -> Result<Vm> {
    let node = NEW_NODE.to_string();
    limit_new_node(cluster, BOOT_LIMIT)?;
    let started = Instant::now();
    let create = [
        "vm", "create", LAZY, "--image", IMAGE, "--memory", MEMORY, "--node", &node, "--lazy",
    ];
    cluster.ask(FIRST_NODE, &create)?;
    let vm = Vm::read(cluster, FIRST_NODE, LAZY)?;
    let launched = started.elapsed();
    let fetched = fetched_bytes(cluster)?;
    ensure!(
        fetched < IMAGE_BYTES,
        "the image was complete before vm {LAZY} ran"
    );
    cluster.wait_for("the guest's boot, or half of the image", |cluster| {
        if fetched_bytes(cluster)? < IMAGE_BYTES / 2 {
            vm.console_line(cluster, FIRST_NODE, guest::READY)?;
        }
        Ok(())
    })?;
    limit_new_node(cluster, LATE_BOOT_LIMIT)?;
    cluster.wait_for("the guest's boot", |cluster| {
        vm.console_line(cluster, FIRST_NODE, guest::READY)
    })?;
    let ready = started.elapsed();
    let fetched = fetched_bytes(cluster)?;
    progress.step_done(&format!(
        "vm {LAZY} ran on node {NEW_NODE} after {}, and its guest was ready after {}, with {} of {} fetched: it boots \
         while the node fetches its image",
        seconds(launched),
        seconds(ready),
        mebibytes(fetched),
        mebibytes(IMAGE_BYTES)
    ));
    Ok(vm)
}

fn limit_new_node(cluster: &Cluster, rate: &str) -> Result<()> {
    let node = NEW_NODE.to_string();
    cluster.ask(
        FIRST_NODE,
        &["transfer", "limit", "--node", &node, "--down", rate],
    )?;
    Ok(())
}

/// Returns the number of bytes of the image on the vm's node.
fn fetched_bytes(cluster: &Cluster) -> Result<u64> {
    let view = cluster.ask_json(FIRST_NODE, &["vm", "status", LAZY])?;
    // A complete image has no transfer.
    Ok(cluster::unsigned(&view, "/live/transfer/bytes_done").unwrap_or(IMAGE_BYTES))
}

/// Replicates the image to all other nodes at once, which also fetch parts from each other.
fn replicate(cluster: &mut Cluster, progress: &mut Progress, sent_before: u64) -> Result<()> {
    let first_node = FIRST_NODE.to_string();
    cluster.ask(
        FIRST_NODE,
        &[
            "transfer",
            "limit",
            "--node",
            &first_node,
            "--up",
            SOURCE_LIMIT,
        ],
    )?;
    let started = Instant::now();
    cluster.ask(FIRST_NODE, &["cluster", "set", "--copies", "4"])?;
    limit_new_node(cluster, "none")?;
    let shown = cluster.wait_for("three receivers, each with several sources", |cluster| {
        let views = cluster.ask_json(FIRST_NODE, &["transfer", "list"])?;
        let views = cluster::array(&views, "")?;
        let running = views.iter().filter_map(|view| view.pointer("/transfers/0"));
        let running: Vec<_> = running
            .filter(|transfer| transfer["state"] == "running")
            .collect();
        let is_shared = |transfer: &&serde_json::Value| transfer["sources"].as_u64() > Some(1);
        ensure!(
            running.len() == RECEIVERS && running.iter().all(is_shared),
            "the running transfers are {running:?}"
        );
        cluster.ask(FIRST_NODE, &["transfer", "list"])
    })?;
    progress.step_done(
        "set the number of copies to 4: three nodes fetch the image at the same time, from node 1 and from each other",
    );
    progress.show_output(&shown);
    cluster.wait_for("the image on all nodes", |cluster| {
        let holders = nodes(
            &cluster.ask_json(FIRST_NODE, &["image", "show", IMAGE])?,
            "/holders",
        )?;
        ensure!(
            holders.len() == RECEIVERS + 1,
            "only the nodes {holders:?} have it"
        );
        Ok(())
    })?;
    let sent = sent_bytes(cluster)? - sent_before;
    let times = sent as f64 / IMAGE_BYTES as f64;
    ensure!(
        times < RECEIVERS as f64,
        "node {FIRST_NODE} sent {times:.1} times the image to {RECEIVERS} receivers: they did not exchange parts"
    );
    progress.step_done(&format!(
        "all four nodes have image {IMAGE} after {}; node {FIRST_NODE} sent {times:.1} times its size to three nodes",
        seconds(started.elapsed())
    ));
    cluster.ask(
        FIRST_NODE,
        &["transfer", "limit", "--node", &first_node, "--up", "none"],
    )?;
    Ok(())
}

/// Returns the image bytes that node 1 has sent since its process started.
fn sent_bytes(cluster: &Cluster) -> Result<u64> {
    let views = cluster.ask_json(FIRST_NODE, &["transfer", "stats"])?;
    let view = cluster::array(&views, "")?
        .iter()
        .find(|view| view["node"] == FIRST_NODE);
    let peers = view.and_then(|view| view.pointer("/stats/peers")?.as_array());
    Ok(peers
        .into_iter()
        .flatten()
        .filter_map(|peer| peer["sent_bytes"].as_u64())
        .sum())
}

/// Checks that the vm continues without a restart, and reads the image from its file at the end.
fn settle(cluster: &mut Cluster, progress: &mut Progress, vm: &Vm) -> Result<()> {
    cluster.wait_for("the vm to use the complete image", |cluster| {
        let view = cluster.ask_json(FIRST_NODE, &["vm", "status", LAZY])?;
        ensure!(
            view.pointer("/live/lazy") == Some(&false.into()),
            "it still reads the incomplete image: {view}"
        );
        Ok(())
    })?;
    let now = Vm::read(cluster, FIRST_NODE, LAZY)?;
    ensure!(
        now.pid == vm.pid,
        "the hypervisor was process {} and is now process {}",
        vm.pid,
        now.pid
    );
    let uptime_s = now.uptime_s(cluster, FIRST_NODE)?;
    progress.step_done(&format!(
        "vm {LAZY} now reads the complete local image, without a restart: still process {}, up for {uptime_s:.0} s",
        vm.pid
    ));
    Ok(())
}
