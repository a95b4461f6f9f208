//! The cluster in the pictures: three hosts at three sites, with the VMs of a small shop.

use crate::cluster::{Cluster, JoinMode};
use crate::guest;
use anyhow::Result;
use blixard_lab::{Family, Host, Lab, Link};
use std::sync::Arc;
use std::time::Duration;

/// Node that answers all commands and the dashboard. Its host stays up.
pub(super) const CLOUD: u64 = 1;
/// Node whose host is lost.
const RACK: u64 = 3;
const NODE_PORT: u16 = 7001;
/// Name, site and one-way delay of each host's link in ms. A round trip passes the links of both hosts twice.
const HOSTS: [(&str, &str, u64); 3] = [
    ("cloud", "frankfurt", 6),
    ("attic", "home", 13),
    ("rack", "office", 9),
];
/// Name and host of each VM.
const VMS: [(&str, &str); 6] = [
    ("old-test", "attic"),
    ("shop", "rack"),
    ("wiki", "rack"),
    ("git", "attic"),
    ("web", "cloud"),
    ("ci.lab", "cloud"),
];
/// Commands that follow the creation of the VMs.
const COMMANDS: &[&str] = &[
    "vm delete old-test --yes",
    "vm set shop --ha --rpo 20s --backup nas --label env=prod --publish 8080:80",
    "vm set wiki --replicas 1 --backup nas --publish 8081:80",
    "vm set git --replicas 1",
    "volume create uploads --size 20G --replicas 1",
    "volume create archive --size 50G --pool fast",
    "volume attach uploads git",
    "vm snapshot create shop before-upgrade",
    "backup create shop",
    "vm snapshot create shop new-catalog",
];
/// Gives a disk some content, so that its snapshots and backups have a size.
const FIRST_DATA: &str = "dd if=/dev/urandom of=/dev/vda bs=1M count=6 conv=fsync";
/// Work of the guest of `shop`, so that its graphs show something: writes of random sizes, and requests to `web`.
const WORKLOAD: &str = "(until [ -e /tmp/stop ]; do \
    dd if=/dev/urandom of=/dev/vda bs=64k count=$((RANDOM % 8)) seek=$((RANDOM % 8000)) conv=fsync; \
    for _ in $(seq $((RANDOM % 20))); do wget -O /dev/null http://web.internal/; done; \
    sleep 4; done) >/dev/null 2>&1 </dev/null &";
fn ask(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.ask(CLOUD, &Vec::from_iter(line.split(' ')))
}

/// Starts the hosts. Returns their network, and the host of [`CLOUD`].
pub(super) fn start(cluster: &mut Cluster) -> Result<(Arc<Lab>, Host)> {
    let mut lab = Lab::new()?;
    let internet = lab.segment(Family::V4)?;
    let mut hosts = Vec::new();
    for (_, _, delay_ms) in HOSTS {
        let link = Link {
            delay: Duration::from_millis(delay_ms),
            ..Link::default()
        };
        hosts.push(lab.host(internet, link)?);
    }
    let lab = Arc::new(lab);

    cluster.set("BLIXARD_CAPACITY_VCPUS", "8");
    cluster.set("BLIXARD_CAPACITY_MEMORY_MIB", "4096");
    cluster.set("BLIXARD_CAPACITY_DISK_MIB", "204800");
    for (node, host) in (CLOUD..).zip(&hosts) {
        cluster.assign_host(node, &lab, *host, NODE_PORT)?;
        let join_mode = match node {
            CLOUD => JoinMode::NewCluster,
            _ => JoinMode::Peer(CLOUD),
        };
        cluster.start(node, &join_mode)?;
        cluster.wait_for("the start of a node", |cluster| {
            cluster.ask(node, &["vm", "list"])
        })?;
    }
    cluster.wait_for_voters(CLOUD, 3, 3)?;

    for (node, (name, site, _)) in (CLOUD..).zip(HOSTS) {
        // The cluster takes labels only when it has reached its feature level.
        let line = format!("host label {node} name={name} site={site}");
        cluster.wait_for("the name of a host", |cluster| ask(cluster, &line))?;
    }
    Ok((lab, hosts[0]))
}

/// Adds the VMs, with their storage and their protection.
pub(super) fn populate(cluster: &mut Cluster) -> Result<()> {
    println!("pictures: creating the VMs");
    let cmdline = format!("console=ttyS0 {}", blixard_lab::QUICK_BOOT);
    cluster.import_guest_with(CLOUD, "linux", guest::LOGIN_INITRD, &cmdline)?;
    let [backups, pool] = ["nas", "nvme"].map(|name| cluster.dir().join(name));
    std::fs::create_dir(&backups)?;
    let [backups, pool] = [backups, pool].map(|path| path.display().to_string());
    cluster.ask(CLOUD, &["backup", "target", "add", "nas", &backups])?;
    cluster.ask(CLOUD, &["pool", "add", "fast", &pool, "--host", "attic"])?;
    ask(
        cluster,
        "project create lab --vms 5 --vcpus 8 --memory 2G --disk 50G",
    )?;

    for (name, host) in VMS {
        let flags = format!("--image linux --memory 256M --disk 1G --host {host}");
        ask(cluster, &format!("vm create {name} {flags}"))?;
        // The pin only chooses the first host. A pinned VM could neither migrate nor fail over.
        ask(cluster, &format!("vm set {name} --unset host"))?;
    }
    for name in ["shop", "wiki", "git"] {
        cluster.wait_for("the shell of a guest", |cluster| {
            cluster.ask(CLOUD, &["vm", "exec", name, "--", FIRST_DATA])
        })?;
    }
    for line in COMMANDS {
        ask(cluster, line)?;
    }
    cluster.wait_for_protection(CLOUD, 1)?;
    cluster.ask(CLOUD, &["vm", "exec", "shop", "--", WORKLOAD])?;
    Ok(())
}

/// Kills the node of `rack` with all its guests.
pub(super) fn lose_rack(cluster: &mut Cluster) -> Result<()> {
    // On a busy machine, the replica may not catch up while the guest writes.
    cluster.ask(CLOUD, &["vm", "exec", "shop", "--", "touch /tmp/stop"])?;
    cluster.wait_for_protection(CLOUD, 1)?;
    cluster.kill_host(RACK)
}

pub(super) fn restart_rack(cluster: &mut Cluster) -> Result<()> {
    cluster.restart(RACK)
}
