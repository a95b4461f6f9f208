//! Three hosts with slow uplinks and protected guests, and a fourth one with the servers of the outside.

use std::ffi::OsString;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use blixard_lab::{Family, Host, KillOnDrop, Lab, Link};
use nix::sys::socket::{setsockopt, sockopt::TcpCongestion};

use super::super::{Request, s3, transfer};
use super::Traffic;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::{guest, scenarios, service};

pub(super) const UPLINK_MBIT: u32 = 10;
const NODE_PORT: u16 = 7001;
const SINK_PORT: u16 = 5001;
const S3_PORT: u16 = 9000;
/// VM on the leader's host whose guest writes or sends.
const BUSY_VM: &str = "busy";
/// Time for which the traffic has data beyond the measurement.
const SPARE_SECONDS: u32 = 20;

pub(super) struct Site {
    /// Declared first, so that they end before the cluster's folder is deleted.
    programs: Vec<KillOnDrop>,
    pub(super) cluster: Cluster,
    lab: Arc<Lab>,
    /// Host of node 1.
    leader: Host,
    followers: [Host; 2],
    outside: Host,
    /// Connections of other programs, and the address to which they and the guest send.
    senders: Vec<TcpStream>,
    sink: SocketAddr,
    /// Data of each kind of traffic.
    mib: u32,
    /// Files in which the guards of protected guests record a pause.
    halt_files: Vec<PathBuf>,
}

impl Site {
    /// Prepares some kinds of traffic for a time, then limits the uplinks.
    pub(super) fn new(
        request: &Request,
        round_trip: Duration,
        kinds: &[Traffic],
        seconds: u32,
    ) -> Result<Self> {
        let mut lab = Lab::new()?;
        let internet = lab.segment(Family::V4)?;
        let link = Link {
            delay: round_trip / 4,
            ..Link::default()
        };
        let mut host = || lab.host(internet, link);
        let homes = [host()?, host()?, host()?];
        let outside = host()?;
        let lab = Arc::new(lab);

        let mut site = Self {
            programs: Vec::new(),
            cluster: start_cluster(request, &lab, homes)?,
            sink: SocketAddr::new(lab.ipv4(outside)?.into(), SINK_PORT),
            lab,
            leader: homes[0],
            followers: [homes[1], homes[2]],
            outside,
            senders: Vec::new(),
            mib: (seconds + SPARE_SECONDS) * UPLINK_MBIT / 8,
            halt_files: Vec::new(),
        };
        site.start_guests(kinds)?;
        for kind in kinds {
            site.prepare(*kind)?;
        }
        for home in homes {
            site.lab.limit_uplink(home, UPLINK_MBIT)?;
        }

        site.ask("cluster transfer-leader 1")?;
        Ok(site)
    }

    fn ask(&self, line: &str) -> Result<String> {
        self.cluster.ask(1, &Vec::from_iter(line.split(' ')))
    }

    /// Starts a protected guest on the leader's host and one on another host, and the busy guest if it is needed.
    fn start_guests(&mut self, kinds: &[Traffic]) -> Result<()> {
        let disk = self.cluster.dir().join("halt.raw");
        std::fs::write(disk, service::boot_sector_disk())?;
        self.ask("image import halt.raw")?;
        for node in [1, 2] {
            let name = format!("protected{node}");
            self.ask(&format!(
                "vm create {name} --image halt --memory 64M --node {node}"
            ))?;
            self.ask(&format!("vm set {name} --unset node --ha"))?;
            let status = self.cluster.ask_json(1, &["vm", "status", &name])?;
            let folder = self.cluster.data_dir(node).join("vms");
            let folder = folder.join(cluster::text(&status, "/id")?);
            self.halt_files.push(folder.join("halt.json"));
        }
        self.cluster.wait_for_protection(1, 2)?;

        let needs_guest = |kind: &Traffic| !matches!(kind, Traffic::Image | Traffic::Foreign);
        if kinds.iter().any(needs_guest) {
            self.cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
            self.ask(&format!(
                "run tiny --name {BUSY_VM} --node 1 --memory 256M --disk 2G -- true"
            ))?;
            self.ask(&format!("vm set {BUSY_VM} --unset node"))?;
        }
        let needs_data =
            |kind: &Traffic| matches!(kind, Traffic::Replica | Traffic::Move | Traffic::Backup);
        if kinds.iter().any(needs_data) {
            let mib = self.mib;
            let write = format!("dd if=/dev/urandom of=/dev/vda bs=1M count={mib} oflag=direct");
            self.cluster.ask(1, &["vm", "exec", BUSY_VM, &write])?;
        }
        Ok(())
    }

    fn prepare(&mut self, kind: Traffic) -> Result<()> {
        match kind {
            Traffic::Image => transfer::import_random(&self.cluster, 1, self.mib)?,
            Traffic::Backup => {
                let rclone = self.lab.command(self.outside, &scenarios::rclone()?);
                let address = SocketAddr::new(self.sink.ip(), S3_PORT);
                let server = s3::add_target(&mut self.cluster, rclone, address)?;
                self.programs.push(server);
            }
            Traffic::Guest | Traffic::Foreign => {
                let listener = self.lab.on(self.outside, || TcpListener::bind(self.sink))?;
                let listener = listener.context("listen")?;
                std::thread::spawn(move || io::copy(&mut listener.accept()?.0, &mut io::sink()));
            }
            Traffic::Replica | Traffic::Move | Traffic::All => {}
        }
        Ok(())
    }

    /// Begins one kind of traffic.
    pub(super) fn begin(&mut self, kind: Traffic) -> Result<()> {
        let line = match kind {
            Traffic::Image => "cluster set --copies 3".to_owned(),
            Traffic::Replica => format!("vm set {BUSY_VM} --replicas 1"),
            Traffic::Move => format!("vm migrate {BUSY_VM} --to 3 --no-wait"),
            Traffic::Backup => format!("backup create {BUSY_VM} --no-wait"),
            Traffic::Guest => return self.send_from_guest(),
            Traffic::Foreign => return self.send_from_host(),
            Traffic::All => unreachable!("it has parts"),
        };
        self.ask(&line).map(drop)
    }

    fn send_from_guest(&mut self) -> Result<()> {
        let send = format!("nc {} {SINK_PORT} </dev/zero", self.sink.ip());
        let mut command = self.cluster.command_to(1, &["vm", "exec", BUSY_VM, &send]);
        let sender = command.stderr(Stdio::null()).spawn();
        self.programs
            .push(KillOnDrop(sender.context("start vm exec")?));
        Ok(())
    }

    /// Sends with CUBIC, the default of most hosts, which fills each buffer.
    fn send_from_host(&mut self) -> Result<()> {
        let mut stream = self.on_leader(|| Ok(TcpStream::connect(self.sink)?))?;
        setsockopt(&stream, TcpCongestion, &OsString::from("cubic")).context("use CUBIC")?;
        self.senders.push(stream.try_clone()?);
        std::thread::spawn(move || while stream.write_all(&[7; 1 << 16]).is_ok() {});
        Ok(())
    }

    pub(super) fn on_leader<T: Send>(&self, act: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        self.lab.on(self.leader, act)?
    }

    /// Returns the bytes that have reached the other hosts, or for a backup its server. The counter of a sender includes
    /// what its modem drops.
    pub(super) fn delivered_bytes(&self, traffic: Traffic) -> Result<u64> {
        if traffic == Traffic::Backup {
            return self.lab.received_bytes(self.outside);
        }
        let all = self.followers.iter().chain([&self.outside]);
        all.map(|host| self.lab.received_bytes(*host)).sum()
    }

    pub(super) fn term(&self) -> Result<u64> {
        let status = self
            .cluster
            .ask_json(1, &["cluster", "status", "--stale"])?;
        cluster::unsigned(&status, "/term")
    }

    pub(super) fn has_paused_guest(&self) -> bool {
        let is_paused = |file| std::fs::read(file).is_ok_and(|halt| halt.starts_with(b"{"));
        self.halt_files.iter().any(is_paused)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for sender in &self.senders {
            // This ends its thread, unless the connection has failed already.
            let _ = sender.shutdown(std::net::Shutdown::Both);
        }
    }
}

fn start_cluster(request: &Request, lab: &Arc<Lab>, hosts: [Host; 3]) -> Result<Cluster> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_CLUSTER_COPIES", "1");
    cluster.set("BLIXARD_CAPACITY_VCPUS", "8");
    for (node, host) in (1..).zip(hosts) {
        let mode = match node {
            1 => JoinMode::NewCluster,
            _ => JoinMode::Peer(1),
        };
        cluster.assign_host(node, lab, host, NODE_PORT)?;
        cluster.start(node, &mode)?;
    }
    cluster.wait_for_voters(1, 3, 3)?;
    Ok(cluster)
}
