//! Step of the demo that kills a host, whose protected VM comes back on another one.

use super::guest_vm::Vm;
use super::progress::{Progress, seconds};
use super::steps::{FIRST_NODE, IMAGE, MEMORY};
use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};
use std::time::Instant;

const VM: &str = "shop";
const DATA: &str = "7 customers";

/// Uses a node other than `spared`, whose guest has to go on.
pub(super) fn run(cluster: &mut Cluster, progress: &mut Progress, spared: u64) -> Result<()> {
    let host = cluster
        .ids()
        .into_iter()
        .rfind(|id| ![FIRST_NODE, spared].contains(id))
        .context("no node is left")?;
    let node = host.to_string();
    let write = format!("printf '{DATA}' | dd of=/dev/vda conv=fsync");
    cluster.ask(
        FIRST_NODE,
        &[
            "run", IMAGE, "--name", VM, "--memory", MEMORY, "--disk", "64M", "--node", &node, "--",
            &write,
        ],
    )?;
    cluster.ask(FIRST_NODE, &["vm", "set", VM, "--ha", "--unset", "node"])?;
    cluster.wait_for_protection(FIRST_NODE, 1)?;
    progress.step_done(&format!(
        "vm {VM} wrote \"{DATA}\" to its disk on node {host}, and got HA from `vm set --ha`"
    ));
    progress.show_output(&cluster.ask(FIRST_NODE, &["cluster", "what-if", "--lose", &node])?);

    let before = Vm::read(cluster, FIRST_NODE, VM)?;
    let killed = Instant::now();
    cluster.kill_host(host)?;
    let after = cluster.wait_for("the failover", |cluster| Vm::read(cluster, FIRST_NODE, VM))?;
    let took = seconds(killed.elapsed());
    let found = cluster.ask(
        FIRST_NODE,
        &["vm", "exec", VM, "--", "head -c 512 /dev/vda | tr -d '\\0'"],
    )?;
    ensure!(
        after.node != host && !before.is_alive() && found == DATA,
        "vm {VM} has {found:?} on node {}",
        after.node
    );
    progress.step_done(&format!(
        "killed node {host} with its guests; after {took}, vm {VM} ran on node {}, and its guest read \"{DATA}\"",
        after.node
    ));

    cluster.restart(host)?;
    cluster.wait_for("the snapshot of the old disk", |cluster| {
        let listed = cluster.ask(FIRST_NODE, &["vm", "snapshot", "list", VM])?;
        ensure!(
            listed.contains("before-failover-1"),
            "the snapshots are:\n{listed}"
        );
        Ok(())
    })?;
    let now = Vm::read(cluster, FIRST_NODE, VM)?;
    ensure!(
        now.pid == after.pid && !cluster.data_dir(host).join("vms").join(&now.id).exists(),
        "vm {VM} runs twice"
    );
    progress.step_done(&format!(
        "node {host} is back; it did not start vm {VM}, and saved its old disk as a snapshot"
    ));
    cluster.ask(FIRST_NODE, &["vm", "delete", VM]).map(drop)
}
