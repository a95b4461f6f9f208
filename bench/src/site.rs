//! A cluster on simulated hosts, with network namespaces as guests.

use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use blixard_lab::{Family, Host, Lab, Link, browser};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use super::Request;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::{process, service};

const NODE_PORT: u16 = 7001;

/// Namespace with its address.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub(super) host: Host,
    pub(super) address: Ipv4Addr,
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) lab: Arc<Lab>,
    /// Two hosts on one segment. The first has node 1.
    pub(super) hosts: [Host; 2],
    /// Namespaces for guests: one for each node, then one for each comparator.
    pub(super) spare: [Host; 4],
}

impl Site {
    pub(super) fn new(request: &Request, nodes: u64, link: Link) -> Result<Self> {
        let mut lab = Lab::new()?;
        let internet = lab.segment(Family::V4)?;
        let unused = lab.segment(Family::V4)?;
        let hosts = [lab.host(internet, link)?, lab.host(internet, link)?];
        let mut namespace = || lab.host(unused, Link::default());
        let spare = [namespace()?, namespace()?, namespace()?, namespace()?];

        let lab = Arc::new(lab);
        let mut cluster = Cluster::new(request.binary, request.interrupt)?;
        cluster.set("BLIXARD_CAPACITY_VCPUS", "100");
        cluster.set("BLIXARD_CAPACITY_MEMORY_MIB", "20000");
        for (node, host) in (1..=nodes).zip(hosts) {
            cluster.assign_host(node, &lab, host, NODE_PORT)?;
            cluster.start(
                node,
                &if node == 1 {
                    JoinMode::NewCluster
                } else {
                    JoinMode::Peer(1)
                },
            )?;
            cluster.wait_for("a node", |cluster| {
                cluster.ask(node, &["cluster", "status"])
            })?;
        }
        let disk = cluster.dir().join("halt.raw");
        std::fs::write(&disk, service::boot_sector_disk())?;
        cluster.ask(
            1,
            &[
                "image",
                "import",
                "--name",
                "halt",
                &disk.display().to_string(),
            ],
        )?;

        let site = Self {
            cluster,
            lab,
            hosts,
            spare,
        };
        spare
            .into_iter()
            .try_for_each(|namespace| site.shell(namespace, "ip link delete eth0").map(drop))?;
        Ok(site)
    }

    pub(super) fn host(&self, index: usize) -> Result<End> {
        Ok(End {
            host: self.hosts[index],
            address: self.lab.ipv4(self.hosts[index])?,
        })
    }

    pub(super) fn shell(&self, host: Host, script: &str) -> Result<String> {
        process::text(self.lab.command(host, "sh".as_ref()).args(["-ec", script]))
    }

    /// Returns the name by which `ip` knows the namespace of a host.
    pub(super) fn namespace(&self, host: Host) -> Result<String> {
        Ok(self.shell(host, "ip netns identify")?.trim().to_owned())
    }

    /// Starts a VM whose guest does nothing.
    pub(super) fn halted_guest(&self, node: u64, name: &str) -> Result<()> {
        self.cluster
            .ask(
                1,
                &[
                    "vm",
                    "create",
                    name,
                    "--image",
                    "halt",
                    "--memory",
                    "64M",
                    "--node",
                    &node.to_string(),
                ],
            )
            .map(drop)
    }

    /// Connects a namespace to a node's router, in place of the guest of a stopped VM.
    pub(super) fn namespace_guest(&mut self, node: u64) -> Result<End> {
        let name = format!("guest{node}");
        self.halted_guest(node, &name)?;
        self.cluster.ask(1, &["vm", "stop", &name, "--force"])?;
        self.replace_guest(node, &name)
    }

    /// Connects a namespace to a node's router, in place of the guest of a VM. The VM gets the name `namespaceNODE`.
    pub(super) fn replace_guest(&mut self, node: u64, name: &str) -> Result<End> {
        let host = self.spare[node as usize - 1];
        let status = self.cluster.ask_json(1, &["vm", "status", name])?;
        let address: Ipv4Addr = cluster::text(&status, "/options/network/address")?.parse()?;

        let [_, subnet, high, low] = address.octets();
        let device = format!("vm{high:02x}{low:02x}");
        let router = self.router(node)?;
        // A guest that runs keeps its tap, under a name that the router ignores.
        let rename_tap = format!(
            "! ip link show {device} || {{ ip link set {device} down; ip link set {device} name unused; }}"
        );
        let mut in_router = Command::new("nsenter");
        in_router.args(["--net", "--target", &router.to_string()]);
        process::output(in_router.args(["sh", "-ec", &rename_tap]))?;
        self.shell(
            host,
            &format!(
                "ip link add eth0 type veth peer name {device} netns {router}
                 ip address add {address}/16 dev eth0; ip link set eth0 up; ip route add default via 10.{subnet}.0.1"
            ),
        )?;
        // The router looks for the device of each guest when its configuration changes.
        self.cluster
            .ask(1, &["vm", "rename", name, &format!("namespace{node}")])?;
        let is_up = format!(
            "ip netns exec {} ip link show eth0 | grep -q LOWER_UP",
            self.namespace(host)?
        );
        self.cluster.wait_for("the router's device", |_| {
            process::output(Command::new("sh").args(["-c", &is_up]))
        })?;
        Ok(End { host, address })
    }

    /// Returns the process id of a node's router.
    pub(super) fn router(&self, node: u64) -> Result<u32> {
        self.listener_of(node, "router/guests.sock")
    }

    /// Returns the id of the process that listens at a socket in a node's data directory.
    pub(super) fn listener_of(&self, node: u64, path: &str) -> Result<u32> {
        listener_at(&self.cluster.data_dir(node).join(path))
    }

    /// Like [`Self::listener_of`], but waits for such a process that is not the `old` one.
    pub(super) fn await_listener(
        &mut self,
        node: u64,
        path: &str,
        old: Option<u32>,
    ) -> Result<u32> {
        self.cluster.wait_for(path, |cluster| {
            let pid = listener_at(&cluster.data_dir(node).join(path))?;
            ensure!(Some(pid) != old, "the old process still listens");
            Ok(pid)
        })
    }

    /// Returns how often a stream of guests' packets has failed on a node.
    pub(super) fn broken_streams(&self, node: u64) -> Result<f64> {
        let address = self.cluster.http_address(node)?.to_string();
        let get = || {
            browser::request(
                browser::connect(&address)?,
                "GET /metrics",
                &[&format!("Host: {address}")],
                "",
            )
        };
        let metrics = self.lab.on(self.hosts[node as usize - 1], get)??.body;
        let name = "blixard_guest_packets_dropped_total{reason=\"unreachable\"}";
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
            .context("read the metrics")
    }

    pub(super) fn shut_down(&mut self) -> Result<()> {
        for vm in self.cluster.ask(1, &["vm", "list", "-o", "name"])?.lines() {
            self.cluster.ask(1, &["vm", "delete", vm])?;
        }
        self.cluster.shut_down()
    }
}

fn listener_at(path: &Path) -> Result<u32> {
    let socket =
        UnixStream::connect(path).with_context(|| format!("connect to {}", path.display()))?;
    Ok(getsockopt(&socket, PeerCredentials)?.pid().try_into()?)
}
