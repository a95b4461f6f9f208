//! A cluster of real nodes on this machine, for tasks that show or measure the product.
//!
//! It owns a temporary folder with all files of the nodes (data, logs, and the state folder of their user) and all
//! processes that use it. When the cluster is dropped, both are removed, even after a failure, unless it was left
//! running on purpose. It uses the nodes through the `blixard` binary, as a user does.

mod ask;
mod build;
mod processes;

pub use ask::{array, text, unsigned};
pub use build::{Binaries, Profile, blixard, build};
pub(crate) use processes::is_alive;

use crate::interrupt::Interrupt;
use crate::process;
use anyhow::{Context, Result, bail, ensure};
use blixard_lab::{Host, Lab};
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest wait for a condition in a cluster. It is far longer than needed, because machines are busy.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// Interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(10);
/// Number of lines of each log that a failure prints.
const TAIL_LINES: usize = 25;
/// File that marks the folder of a cluster of this task. Folders without it are never removed.
const MARK: &str = "cluster-of-cargo-xtask";

/// Way in which a node gets its cluster.
#[derive(Debug, Clone)]
pub enum JoinMode {
    /// Creates a new cluster.
    NewCluster,
    /// Joins through the address of a node of the cluster.
    Peer(u64),
    /// Joins with a ticket.
    Ticket(String),
}

/// Simulated host and address of a node that does not run directly on this machine.
#[derive(Debug, Clone)]
struct SimulatedHost {
    lab: Arc<Lab>,
    host: Host,
    /// Address at which the node listens.
    bind: SocketAddr,
}

/// A node, which may be running or stopped.
#[derive(Debug)]
struct Node {
    bind: SocketAddr,
    arguments: Vec<String>,
    child: Option<Child>,
}

/// A cluster of real nodes. The module's documentation describes it.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    binary: PathBuf,
    interrupt: Interrupt,
    nodes: BTreeMap<u64, Node>,
    /// Simulated hosts of nodes that have one.
    simulated_hosts: BTreeMap<u64, SimulatedHost>,
    /// Settings of the nodes, as environment variables.
    settings: Vec<(&'static str, String)>,
    skips_cleanup: bool,
}

impl Cluster {
    /// Creates a cluster without nodes, in a new temporary folder.
    pub fn new(binary: &Path, interrupt: &Interrupt) -> Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("blixard-")
            .tempdir()
            .context("make a temporary folder")?
            .keep();
        fs::write(dir.join(MARK), "").context("write to the temporary folder")?;
        Ok(Self {
            dir,
            binary: binary.to_owned(),
            interrupt: interrupt.clone(),
            nodes: BTreeMap::new(),
            simulated_hosts: BTreeMap::new(),
            settings: Vec::new(),
            skips_cleanup: false,
        })
    }

    /// Sets an environment variable for nodes that are started later.
    pub fn set(&mut self, variable: &'static str, value: &str) {
        self.settings.push((variable, value.to_owned()));
    }

    /// Removes an environment variable for nodes that are started later.
    pub fn unset(&mut self, variable: &'static str) {
        self.settings.retain(|(name, _)| *name != variable);
    }

    /// Assigns a simulated host and a port to a node. The node and the commands that query it then run on that host.
    pub fn assign_host(&mut self, id: u64, lab: &Arc<Lab>, host: Host, port: u16) -> Result<()> {
        let bind = SocketAddr::new(lab.ipv4(host)?.into(), port);
        self.simulated_hosts.insert(
            id,
            SimulatedHost {
                lab: lab.clone(),
                host,
                bind,
            },
        );
        Ok(())
    }

    /// Returns the folder of the cluster.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the folder with the user's key and tickets.
    pub fn state_dir(&self) -> PathBuf {
        self.dir.join("state")
    }

    /// Returns the data folder of a node.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    /// Returns the registry file of a node, which `--addr` accepts.
    pub fn registry(&self, id: u64) -> PathBuf {
        self.data_dir(id).join(format!("node-{id}-registry.json"))
    }

    /// Returns the path of a node's log.
    pub fn log(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.log"))
    }

    /// Returns the numbers of all nodes, running or stopped.
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the process id of a running node.
    pub fn pid(&self, id: u64) -> Result<u32> {
        let child = self.nodes.get(&id).and_then(|node| node.child.as_ref());
        Ok(child
            .with_context(|| format!("node {id} does not run"))?
            .id())
    }

    /// Returns the address of a node's HTTP server.
    pub fn http_address(&self, id: u64) -> Result<SocketAddr> {
        let bind = self
            .nodes
            .get(&id)
            .with_context(|| format!("there is no node {id}"))?
            .bind;
        Ok(SocketAddr::new(bind.ip(), bind.port() + 1000))
    }

    /// Returns a free TCP port for a vm.
    pub fn free_port(&self) -> Result<u16> {
        blixard_lab::free_port(Ipv4Addr::LOCALHOST.into())
    }

    /// Starts a new node, without waiting for it.
    pub fn start(&mut self, id: u64, join_mode: &JoinMode) -> Result<()> {
        let bind = match self.simulated_hosts.get(&id) {
            Some(simulated) => simulated.bind,
            None => SocketAddr::from((Ipv4Addr::LOCALHOST, self.free_port()?)),
        };
        let data_dir = self.data_dir(id).display().to_string();
        let id_text = id.to_string();
        let bind_text = bind.to_string();
        let mut arguments: Vec<String> = [
            "node",
            "--id",
            &id_text,
            "--bind",
            &bind_text,
            "--data-dir",
            &data_dir,
        ]
        .map(str::to_owned)
        .to_vec();
        match join_mode {
            JoinMode::NewCluster => {}
            JoinMode::Peer(peer) => {
                let peer = self
                    .nodes
                    .get(peer)
                    .with_context(|| format!("there is no node {peer} to join"))?;
                arguments.extend(["--peers".to_owned(), peer.bind.to_string()]);
            }
            JoinMode::Ticket(ticket) => arguments.extend(["--join".to_owned(), ticket.clone()]),
        }
        self.nodes.insert(
            id,
            Node {
                bind,
                arguments,
                child: None,
            },
        );
        self.restart(id)
    }

    /// Restarts a node with the arguments of its first start.
    pub fn restart(&mut self, id: u64) -> Result<()> {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log(id))
            .context("open a node's log")?;
        let node = self
            .nodes
            .get(&id)
            .with_context(|| format!("there is no node {id}"))?;
        ensure!(node.child.is_none(), "node {id} runs already");
        let mut command = self.command(id, &node.arguments);
        // The nodes must not open ports on the router of the user's network.
        command.env("BLIXARD_ENABLE_PORT_MAPPING", "false");
        command
            .envs(self.settings.iter().map(|(name, value)| (name, value)))
            .stdout(Stdio::null())
            .stderr(log);
        // In its own process group the node does not receive Ctrl-C from the terminal. The task handles the signal and
        // ends the nodes.
        command.process_group(0);
        let child = command
            .spawn()
            .with_context(|| format!("start `{}`", process::shown(&command)))?;
        self.nodes
            .get_mut(&id)
            .expect("it was there just now")
            .child = Some(child);
        Ok(())
    }

    /// Kills a node with SIGKILL, as in a crash. Its guests continue.
    pub fn kill(&mut self, id: u64) -> Result<()> {
        let node = self
            .nodes
            .get_mut(&id)
            .with_context(|| format!("there is no node {id}"))?;
        let mut child = node
            .child
            .take()
            .with_context(|| format!("node {id} does not run"))?;
        child
            .kill()
            .and_then(|()| child.wait())
            .with_context(|| format!("kill node {id}"))?;
        Ok(())
    }

    /// Kills a node with its guards and guests, as the loss of its host does.
    pub fn kill_host(&mut self, id: u64) -> Result<()> {
        self.kill(id)?;
        processes::kill_all(&self.data_dir(id))
    }

    /// Waits until this many VMs are protected. Returns all VMs.
    pub fn wait_for_protection(
        &mut self,
        asked: u64,
        count: usize,
    ) -> Result<Vec<serde_json::Value>> {
        self.wait_for("the protection of the VMs", |cluster| {
            let vms = array(&cluster.ask_json(asked, &["vm", "list"])?, "")?.clone();
            let protections = Vec::from_iter(vms.iter().map(|vm| &vm["options"]["protection"]));
            let protected = protections
                .iter()
                .filter(|it| it["is_protected"] == true)
                .count();
            ensure!(
                protected == count,
                "{protected} are protected: {:?}",
                protections.iter().find(|it| it["gap"].is_object())
            );
            Ok(vms)
        })
    }

    /// Repeats `check` until it succeeds. Returns its last error after the time limit. The wait ends early when a node
    /// has ended by itself or the user interrupts the task.
    pub fn wait_for<T>(&mut self, what: &str, check: impl FnMut(&Self) -> Result<T>) -> Result<T> {
        self.wait_at_most(TIMEOUT, what, check)
    }

    /// Like [`Self::wait_for`], with another time limit.
    pub fn wait_at_most<T>(
        &mut self,
        timeout: Duration,
        what: &str,
        mut check: impl FnMut(&Self) -> Result<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + timeout;
        loop {
            let error = match check(self) {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            self.interrupt.check()?;
            self.check_nodes()?;
            if Instant::now() > deadline {
                return Err(error.context(format!(
                    "timeout after {timeout:?} while waiting for {what}"
                )));
            }
            std::thread::sleep(POLL);
        }
    }

    fn check_nodes(&mut self) -> Result<()> {
        for (id, node) in &mut self.nodes {
            let Some(child) = &mut node.child else {
                continue;
            };
            if let Some(status) = child
                .try_wait()
                .with_context(|| format!("check whether node {id} runs"))?
            {
                node.child = None;
                bail!("node {id} ended by itself with {status}");
            }
        }
        Ok(())
    }

    /// Waits until the asked node reports these numbers of reachable and of all voters. Returns its view of the
    /// cluster.
    pub fn wait_for_voters(
        &mut self,
        asked: u64,
        reachable: u64,
        voters: u64,
    ) -> Result<serde_json::Value> {
        self.wait_for(
            &format!("{reachable} of {voters} voters, seen by node {asked}"),
            |cluster| {
                let view = cluster.ask_json(asked, &["cluster", "status"])?;
                let found = (
                    unsigned(&view, "/voters_reachable")?,
                    unsigned(&view, "/voters")?,
                );
                ensure!(
                    found == (reachable, voters),
                    "there are {} of {}",
                    found.0,
                    found.1
                );
                Ok(view)
            },
        )
    }

    /// Ends all nodes with SIGTERM and removes the folder. Returns an error when a node does not exit with 0, or a
    /// guard or hypervisor remains.
    pub fn shut_down(&mut self) -> Result<()> {
        self.terminate_nodes()?;
        fs::remove_dir_all(&self.dir).with_context(|| format!("remove {}", self.dir.display()))?;
        self.skips_cleanup = true;
        Ok(())
    }

    fn terminate_nodes(&mut self) -> Result<()> {
        self.check_nodes()?;
        for child in self.nodes.values().filter_map(|node| node.child.as_ref()) {
            processes::send(
                i32::try_from(child.id()).context("a process id")?,
                Signal::SIGTERM,
            )?;
        }
        let deadline = Instant::now() + TIMEOUT;
        for (id, node) in &mut self.nodes {
            let Some(child) = &mut node.child else {
                continue;
            };
            let status = loop {
                if let Some(status) = child
                    .try_wait()
                    .with_context(|| format!("wait for node {id} to end"))?
                {
                    break status;
                }
                self.interrupt.check()?;
                ensure!(
                    Instant::now() < deadline,
                    "node {id} did not end within {TIMEOUT:?} of SIGTERM"
                );
                std::thread::sleep(POLL);
            };
            node.child = None;
            ensure!(
                status.success(),
                "node {id} ended with {status} after SIGTERM, not with 0"
            );
        }
        let left = processes::of(&self.dir)?;
        ensure!(
            left.is_empty(),
            "processes still run after all nodes have ended: {}",
            processes::shown(&left)
        );
        Ok(())
    }

    /// Leaves all processes running when the task ends.
    pub(crate) fn keep_running(mut self) {
        self.skips_cleanup = true;
    }

    /// Returns the ends of all logs, for the report of a failure.
    pub fn log_tails(&self) -> String {
        let mut tails = String::new();
        for &id in self.nodes.keys() {
            tails += &tail(&format!("log of node {id}"), &self.log(id));
            for vm in entries(&self.data_dir(id).join("vms")) {
                for file in entries(&vm) {
                    let name = file
                        .file_name()
                        .unwrap_or_default()
                        .to_string_lossy()
                        .into_owned();
                    if name.starts_with("console-") || name == "guard.stderr" {
                        tails += &tail(&format!("{name} of a vm on node {id}"), &file);
                    }
                }
            }
        }
        tails
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.skips_cleanup {
            return;
        }
        for node in self.nodes.values_mut() {
            if let Some(mut child) = node.child.take() {
                // This fails when the process has already ended.
                let _ = child.kill();
                let _ = child.wait();
            }
        }
        if let Err(error) = end_and_remove(&self.dir) {
            eprintln!("xtask: {error:#}");
        }
    }
}

/// Ends the processes of a cluster that [`Cluster::keep_running`] kept, and removes its folder.
pub(crate) fn remove_kept(dir: &Path) -> Result<()> {
    ensure!(
        dir.join(MARK).is_file(),
        "{} is not the folder of a cluster that `cargo xtask` keeps running: it has no file {MARK}",
        dir.display()
    );
    end_and_remove(
        &dir.canonicalize()
            .with_context(|| format!("find {}", dir.display()))?,
    )
}

fn end_and_remove(dir: &Path) -> Result<()> {
    processes::kill_all(dir).with_context(|| format!("end the processes of {}", dir.display()))?;
    fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut entries: Vec<PathBuf> = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();
    entries.sort();
    entries
}

fn tail(title: &str, file: &Path) -> String {
    let mut bytes = Vec::new();
    if let Err(error) =
        File::open(file).and_then(|mut file| std::io::Read::read_to_end(&mut file, &mut bytes))
    {
        return format!("--- {title} cannot be read: {error}\n");
    }
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let kept = &lines[lines.len().saturating_sub(TAIL_LINES)..];
    format!(
        "--- {title}, {} of {} lines:\n{}\n",
        kept.len(),
        lines.len(),
        kept.join("\n")
    )
}
