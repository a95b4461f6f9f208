//! Runs etcd for comparison: three members on this machine with default settings, next to the cluster under test. On
//! simulated hosts, their timeouts are adapted to the distance, as etcd's documentation recommends.

use anyhow::{Context, Result, ensure};
use blixard_lab::{Host, Lab};
use serde_json::Value;
use std::fs::{self, OpenOptions};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use xtask::cluster::{Cluster, TIMEOUT};
use xtask::process;

const SERVER: &str = "etcd";
const CLIENT: &str = "etcdctl";
/// Number of members, equal to the number of voters in the cluster under test.
pub(super) const MEMBERS: usize = 3;
/// Interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(20);

/// Distant simulated hosts, one for each member.
#[derive(Debug)]
pub(super) struct DistantHosts {
    pub(super) lab: Arc<Lab>,
    pub(super) hosts: Vec<Host>,
    pub(super) round_trip: Duration,
}

impl DistantHosts {
    /// Returns the options for the distance: a heartbeat interval of one round trip, and an election timeout of ten
    /// intervals. The defaults suffice for up to 100 ms.
    fn tuning(&self) -> [String; 2] {
        let heartbeat_ms = self.round_trip.as_millis().max(100);
        [
            format!("--heartbeat-interval={heartbeat_ms}"),
            format!("--election-timeout={}", heartbeat_ms * 10),
        ]
    }
}

/// A member, which may be running or stopped.
#[derive(Debug)]
struct Member {
    address: Ipv4Addr,
    client_port: u16,
    peer_port: u16,
    child: Option<Child>,
}

/// A cluster of etcd. Its processes end when this is dropped. Its files lie in the folder of the cluster under test, on
/// the same disk, and are deleted with it.
#[derive(Debug)]
pub(super) struct Etcd {
    dir: PathBuf,
    members: Vec<Member>,
    distant: Option<DistantHosts>,
}

/// Returns the installed version of etcd, or `None` when etcd or its client is missing.
pub(super) fn version() -> Option<String> {
    process::find(CLIENT)?;
    let output = process::text(Command::new(process::find(SERVER)?).arg("--version")).ok()?;
    output
        .lines()
        .next()
        .map(|line| line.replace("etcd Version:", "etcd").to_lowercase())
}

impl Etcd {
    /// Starts all members at once, without waiting for them.
    pub(super) fn start(cluster: &mut Cluster, name: &str) -> Result<Self> {
        Self::start_on(cluster, name, None)
    }

    /// Like [`Self::start`], on simulated hosts if `distant` is set.
    pub(super) fn start_on(
        cluster: &mut Cluster,
        name: &str,
        distant: Option<DistantHosts>,
    ) -> Result<Self> {
        let dir = cluster.dir().join(name);
        fs::create_dir_all(&dir).context("make a folder for etcd")?;
        let mut members = Vec::new();
        for member in 0..MEMBERS {
            let address = match &distant {
                Some(distant) => distant.lab.ipv4(distant.hosts[member])?,
                None => Ipv4Addr::LOCALHOST,
            };
            let client_port = cluster.free_port()?;
            let peer_port = cluster.free_port()?;
            members.push(Member {
                address,
                client_port,
                peer_port,
                child: None,
            });
        }
        let mut etcd = Self {
            dir,
            members,
            distant,
        };
        for member in 0..MEMBERS {
            etcd.restart(member)?;
        }
        Ok(etcd)
    }

    /// Starts a stopped member.
    pub(super) fn restart(&mut self, member: usize) -> Result<()> {
        let url = |member: &Member, port: u16| format!("http://{}:{port}", member.address);
        let all = self
            .members
            .iter()
            .enumerate()
            .map(|(n, member)| format!("m{n}={}", url(member, member.peer_port)));
        let all = all.collect::<Vec<_>>().join(",");
        let log = self.dir.join(format!("m{member}.log"));
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .context("open etcd's log")?;
        let this = &self.members[member];
        let client = url(this, this.client_port);
        let peer = url(this, this.peer_port);
        let mut command = Command::new(process::find(SERVER).context("etcd is not installed")?);
        command.args([
            "--name",
            &format!("m{member}"),
            "--logger",
            "zap",
            "--log-level",
            "warn",
            "--data-dir",
        ]);
        command.arg(self.dir.join(format!("m{member}")));
        command.args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ]);
        command.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ]);
        command.args(["--initial-cluster", &all, "--initial-cluster-state", "new"]);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0);
        let child = match &self.distant {
            Some(distant) => {
                command.args(distant.tuning());
                distant.lab.on(distant.hosts[member], || command.spawn())?
            }
            None => command.spawn(),
        };
        self.members[member].child =
            Some(child.with_context(|| format!("start `{}`", process::shown(&command)))?);
        Ok(())
    }

    /// Returns the address at which a member answers clients.
    pub(super) fn endpoint(&self, member: usize) -> String {
        format!(
            "{}:{}",
            self.members[member].address, self.members[member].client_port
        )
    }

    /// Returns the process id of a member.
    pub(super) fn pid(&self, member: usize) -> Result<u32> {
        Ok(self.members[member]
            .child
            .as_ref()
            .with_context(|| format!("etcd's member {member} does not run"))?
            .id())
    }

    /// Records that another program has killed a member.
    pub(super) fn record_kill(&mut self, member: usize) -> Result<()> {
        if let Some(mut child) = self.members[member].child.take() {
            child
                .kill()
                .and_then(|()| child.wait())
                .context("wait for a killed member of etcd")?;
        }
        Ok(())
    }

    /// Waits until all members answer and agree on a leader, and returns it.
    pub(super) fn leader(&self) -> Result<usize> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.try_leader() {
                Ok(leader) => return Ok(leader),
                Err(error) => ensure!(Instant::now() < deadline, "etcd has no leader: {error:#}"),
            }
            std::thread::sleep(POLL);
        }
    }

    fn try_leader(&self) -> Result<usize> {
        let endpoints = (0..MEMBERS)
            .map(|member| self.endpoint(member))
            .collect::<Vec<_>>()
            .join(",");
        let mut command = Command::new(process::find(CLIENT).context("etcdctl is not installed")?);
        command.env("ETCDCTL_API", "3").args([
            "--endpoints",
            &endpoints,
            "endpoint",
            "status",
            "-w",
            "json",
        ]);
        let all: Value =
            serde_json::from_str(&process::text(&mut command)?).context("read etcd's status")?;
        let all = all.as_array().context("etcd's status is not a list")?;
        ensure!(
            all.len() == MEMBERS,
            "{} of {MEMBERS} members answer",
            all.len()
        );
        let mut leaders = Vec::new();
        let mut found = None;
        for status in all {
            let leader = status
                .pointer("/Status/leader")
                .and_then(Value::as_u64)
                .filter(|leader| *leader != 0);
            leaders.push(leader.context("a member has no leader")?);
            if status
                .pointer("/Status/header/member_id")
                .and_then(Value::as_u64)
                == leader
            {
                let endpoint = status.pointer("/Endpoint").and_then(Value::as_str);
                found = (0..MEMBERS).find(|member| endpoint == Some(&self.endpoint(*member)));
            }
        }
        leaders.dedup();
        ensure!(
            leaders.len() == 1,
            "the members report {} different leaders",
            leaders.len()
        );
        found.context("the leader is not a member")
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            if let Some(mut child) = member.child.take() {
                // This fails when the process has already ended.
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }
}
