//! Nodes of the `blixard` program as processes, for tests, the demo and benchmarks.
//!
//! A [`Cluster`] owns the addresses, processes and logs of its nodes. A node runs on this machine or on a host of a
//! [`Lab`]. The caller owns the folder and the lab, and decides when a cluster counts as ready. This module knows the
//! program only by its flags and files, as a user does.

mod environment;
mod flags;
mod logs;
pub mod processes;
mod wait;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;

pub use environment::{isolate, remove_user_settings, state_dir};
pub use flags::{NodeFlags, registry_file};
pub use wait::{Pace, Wait};

use crate::ports::HTTP_PORT_OFFSET;
use crate::{Host, Lab, child, free_port, host};

/// Way in which a node gets its cluster.
#[derive(Debug, Clone)]
pub enum JoinMode {
    /// Creates a new cluster.
    NewCluster,
    /// Joins through the address of the node with this number.
    Peer(u64),
    /// Joins with a ticket.
    Ticket(String),
}

/// Place at which a node listens.
#[derive(Debug)]
struct Location {
    address: String,
    http_address: String,
    /// Host in a lab, with the name of its namespace. A node without a host runs directly on this machine.
    host: Option<(Host, String)>,
}

impl Location {
    fn new(ip: IpAddr, port: u16, host: Option<(Host, String)>) -> Self {
        Self {
            address: SocketAddr::new(ip, port).to_string(),
            http_address: SocketAddr::new(ip, port + HTTP_PORT_OFFSET).to_string(),
            host,
        }
    }
}

/// Numbered nodes that keep their files in one folder. Dropping this value kills the nodes, but not their guests.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    data_dir_prefix: &'static str,
    locations: BTreeMap<u64, Location>,
    /// Processes that were started, and whose end no caller has collected yet.
    children: BTreeMap<u64, Child>,
}

impl Cluster {
    /// Creates a cluster without nodes. The name of a node's data directory is the prefix and the node's number.
    pub fn new(dir: &Path, data_dir_prefix: &'static str) -> Self {
        Self {
            dir: dir.to_owned(),
            data_dir_prefix,
            locations: BTreeMap::new(),
            children: BTreeMap::new(),
        }
    }

    /// Gives a node a free port at an address of this machine.
    ///
    /// # Errors
    /// Fails when no port is free.
    pub fn place(&mut self, id: u64, ip: IpAddr) -> Result<()> {
        let location = Location::new(ip, free_port(ip)?, None);
        self.locations.insert(id, location);
        Ok(())
    }

    /// Gives a node a port at the present address of a lab's host. If the node already runs, its process is not
    /// touched.
    ///
    /// # Errors
    /// Fails when the host has no address.
    pub fn place_on_host(&mut self, id: u64, lab: &Lab, host: Host, port: u16) -> Result<()> {
        let ip = match lab.ipv4(host) {
            Ok(ip) => IpAddr::from(ip),
            Err(_) => IpAddr::from(lab.ipv6(host)?),
        };
        let location = Location::new(ip, port, Some((host, lab.namespace(host))));
        self.locations.insert(id, location);
        Ok(())
    }

    /// Forgets a node, and removes its data directory.
    ///
    /// # Errors
    /// Fails when the node runs, or has no data directory.
    pub fn remove(&mut self, id: u64) -> Result<()> {
        if self.is_started(id) {
            bail!("node {id} runs");
        }
        self.locations.remove(&id);
        fs::remove_dir_all(self.data_dir(id))
            .with_context(|| format!("remove the data directory of node {id}"))
    }

    /// Returns the numbers of all nodes that have a place.
    pub fn ids(&self) -> Vec<u64> {
        self.locations.keys().copied().collect()
    }

    /// Returns the folder with the files of all nodes.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the data directory of a node.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{}{id}", self.data_dir_prefix))
    }

    /// Returns the registry file of a node, which `--addr` accepts.
    pub fn registry(&self, id: u64) -> PathBuf {
        registry_file(&self.data_dir(id), id)
    }

    /// Returns the address of a node for its peers.
    ///
    /// # Errors
    /// Fails when the node has no place.
    pub fn address(&self, id: u64) -> Result<&str> {
        Ok(&self.location(id)?.address)
    }

    /// Returns the address of a node's HTTP server.
    ///
    /// # Errors
    /// Fails when the node has no place.
    pub fn http_address(&self, id: u64) -> Result<&str> {
        Ok(&self.location(id)?.http_address)
    }

    fn location(&self, id: u64) -> Result<&Location> {
        self.locations
            .get(&id)
            .with_context(|| format!("there is no node {id}"))
    }

    /// Returns the host of a node, if the node is placed in a lab.
    pub fn host(&self, id: u64) -> Option<Host> {
        let (host, _) = self.locations.get(&id)?.host.as_ref()?;
        Some(*host)
    }

    fn namespace(&self, id: u64) -> Option<&str> {
        let (_, namespace) = self.locations.get(&id)?.host.as_ref()?;
        Some(namespace)
    }

    /// Runs a function on the host of a node. Threads and processes that the function starts stay there.
    ///
    /// # Errors
    /// Fails when the host's namespace cannot be entered.
    pub fn on_host<T: Send>(&self, id: u64, act: impl FnOnce() -> T + Send) -> Result<T> {
        match self.namespace(id) {
            Some(namespace) => host::in_namespace(namespace, act),
            None => Ok(act()),
        }
    }

    /// Returns a command that runs a program on the host of a node, and in the cluster's folder.
    pub fn command(&self, id: u64, program: &Path) -> Command {
        let mut command = match self.namespace(id) {
            Some(namespace) => host::command_in_namespace(namespace, program),
            None => Command::new(program),
        };
        isolate(&mut command, &self.dir);
        command
    }

    /// Returns the flags that give a node its number, address, data directory and cluster.
    ///
    /// # Errors
    /// Fails when the node or its peer has no place.
    pub fn flags(&self, id: u64, join_mode: &JoinMode) -> Result<NodeFlags> {
        let flags = NodeFlags::new(self.address(id)?, self.data_dir(id)).id(id);
        Ok(match join_mode {
            JoinMode::NewCluster => flags,
            JoinMode::Peer(peer) => flags.peer(self.address(*peer)?),
            JoinMode::Ticket(ticket) => flags.ticket(ticket),
        })
    }

    /// Starts the process of a node on its host, without waiting for it. The process appends to the node's log.
    ///
    /// # Errors
    /// Fails when the log cannot be opened, or the program cannot start.
    pub fn spawn(&mut self, id: u64, mut command: Command) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(id))
            .with_context(|| format!("open the log of node {id}"))?;
        command.stdout(Stdio::null()).stderr(log);

        let child = self
            .on_host(id, || command.spawn())?
            .with_context(|| format!("start {} as node {id}", command.get_program().display()))?;
        self.children.insert(id, child);
        Ok(())
    }

    /// Returns true from the start of a node until a caller collects its end.
    pub fn is_started(&self, id: u64) -> bool {
        self.children.contains_key(&id)
    }

    /// Returns the numbers of the nodes that are started.
    pub fn started_ids(&self) -> Vec<u64> {
        self.children.keys().copied().collect()
    }

    /// Returns the process id of a node.
    ///
    /// # Errors
    /// Fails when the node is not started.
    pub fn pid(&self, id: u64) -> Result<u32> {
        Ok(self.child(id)?.id())
    }

    fn child(&self, id: u64) -> Result<&Child> {
        self.children
            .get(&id)
            .with_context(|| format!("node {id} does not run"))
    }

    fn child_mut(&mut self, id: u64) -> Result<&mut Child> {
        self.children
            .get_mut(&id)
            .with_context(|| format!("node {id} does not run"))
    }

    /// Sends a signal to a node.
    ///
    /// # Errors
    /// Fails when the node is not started, or its process is gone.
    pub fn signal(&self, id: u64, signal: Signal) -> Result<()> {
        child::signal(self.child(id)?, signal)
    }

    /// Kills nodes without warning, as a power cut would. Their guests continue.
    ///
    /// # Errors
    /// Fails when a node is not started.
    pub fn kill(&mut self, ids: &[u64]) -> Result<()> {
        // All signals come before the first wait, so that no node has time to react to the loss of another.
        for &id in ids {
            self.signal(id, Signal::SIGKILL)?;
        }
        for &id in ids {
            self.child_mut(id)?
                .wait()
                .with_context(|| format!("wait for the end of node {id}"))?;
            self.children.remove(&id);
        }
        Ok(())
    }

    /// Kills every node that still runs.
    pub fn kill_all(&mut self) {
        for mut process in std::mem::take(&mut self.children).into_values() {
            child::kill(&mut process);
        }
    }

    /// Gives up the processes of all nodes, which then outlive this value.
    pub fn leave_running(&mut self) {
        self.children.clear();
    }

    /// Returns the status of a node that has ended. The node still counts as started.
    ///
    /// # Errors
    /// Fails when the node is not started.
    pub fn exit_status(&mut self, id: u64) -> Result<Option<ExitStatus>> {
        self.child_mut(id)?
            .try_wait()
            .with_context(|| format!("check whether node {id} runs"))
    }

    /// Returns the status of a node that has ended. From then on, the node no longer counts as started.
    ///
    /// # Errors
    /// Fails when the node is not started.
    pub fn collect_end(&mut self, id: u64) -> Result<Option<ExitStatus>> {
        let status = self.exit_status(id)?;
        if status.is_some() {
            self.children.remove(&id);
        }
        Ok(status)
    }

    /// Returns the path of a node's log.
    pub fn log_path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.log"))
    }

    /// Returns the log of all runs of a node so far. A node that has never started has an empty log.
    pub fn log(&self, id: u64) -> String {
        let bytes = fs::read(self.log_path(id)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns the panics and the last log lines of all nodes, for the report of a failure.
    pub fn log_report(&self) -> String {
        logs::report(self.ids().into_iter().map(|id| (id, self.log(id))))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
    }
}
