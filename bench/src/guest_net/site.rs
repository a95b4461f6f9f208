//! A cluster on simulated hosts, with network namespaces as guests.

use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use anyhow::{Context, Result};
use blixard_lab::{Family, Host, Lab, Link, browser};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use super::Request;
use super::traffic::End;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::{process, service};

const NODE_PORT: u16 = 7001;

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
        let host = self.spare[node as usize - 1];
        self.halted_guest(node, &name)?;
        self.cluster.ask(1, &["vm", "stop", &name, "--force"])?;
        let status = self.cluster.ask_json(1, &["vm", "status", &name])?;
        let address: Ipv4Addr = cluster::text(&status, "/options/network/address")?.parse()?;

        let [_, subnet, high, low] = address.octets();
        let router = self.router(node)?;
        self.shell(
            host,
            &format!(
                "ip link add eth0 type veth peer name vm{high:02x}{low:02x} netns {router}
                 ip address add {address}/16 dev eth0; ip link set eth0 up; ip route add default via 10.{subnet}.0.1"
            ),
        )?;
        // The router looks for the device of each guest when its configuration changes.
        self.cluster
            .ask(1, &["vm", "rename", &name, &format!("namespace{node}")])?;
        let is_up = format!(
            "ip netns exec {} ip link show eth0 | grep -q LOWER_UP",
            self.namespace(host)?
        );
        self.cluster.wait_for("the router's device", |_| {
            process::output(std::process::Command::new("sh").args(["-c", &is_up]))
        })?;
        Ok(End { host, address })
    }

    /// Returns the process id of a node's router.
    pub(super) fn router(&self, node: u64) -> Result<u32> {
        let socket = UnixStream::connect(self.cluster.data_dir(node).join("router/guests.sock"))
            .context("find the router")?;
        Ok(getsockopt(&socket, PeerCredentials)?.pid().try_into()?)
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
