//! The cluster of the tasks that show or measure the product. The lab runs its nodes.
//!
//! This module adds what only a task needs: Ctrl-C ends every wait, and the cluster can outlive the task. The cluster
//! owns a temporary folder with all files of the nodes and of their user. When the cluster is dropped, even after a
//! failure, it removes that folder and kills all processes that use the folder.

mod ask;
mod build;

pub use ask::{array, text, unsigned};
pub use blixard_lab::cluster::JoinMode;
pub use build::{Binaries, Profile, blixard, build};

use crate::interrupt::Interrupt;
use anyhow::{Context, Result, bail, ensure};
use blixard_lab::cluster::{self as lab_cluster, NodeFlags, Pace, Wait, processes};
use blixard_lab::{Host, Lab};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

/// Longest wait for a condition in a cluster. It is far longer than needed, because machines are busy.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// Interval between two checks of a condition.
const PACE: Pace = Pace::Fixed(Duration::from_millis(10));
/// Number of lines of each guest's log that a failure prints.
const TAIL_LINES: usize = 25;
/// File that marks the folder of a cluster of this task. Folders without it are never removed.
const MARK: &str = "cluster-of-cargo-xtask";

/// A cluster of real nodes. The module's documentation describes it.
#[derive(Debug)]
pub struct Cluster {
    nodes: lab_cluster::Cluster,
    binary: PathBuf,
    interrupt: Interrupt,
    /// Flags of each node that was ever started, for its restarts.
    flags: BTreeMap<u64, NodeFlags>,
    /// Lab of each node that has a simulated host. The reference keeps that host in existence.
    labs: BTreeMap<u64, Arc<Lab>>,
    /// Settings of the nodes, as environment variables.
    settings: Vec<(&'static str, String)>,
    /// Program and arguments that precede the command of each node. Without any, a node starts directly.
    wrapper: Vec<String>,
    /// Longest wait for a command or a condition.
    timeout: Duration,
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
            nodes: lab_cluster::Cluster::new(&dir, "node-"),
            binary: binary.to_owned(),
            interrupt: interrupt.clone(),
            flags: BTreeMap::new(),
            labs: BTreeMap::new(),
            settings: Vec::new(),
            wrapper: Vec::new(),
            timeout: TIMEOUT,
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

    /// Runs the nodes that are started later under a tool, and replaces [`TIMEOUT`] for commands and conditions.
    /// `wrapper` is the tool with its arguments. The tool must become the node, as `env` and `valgrind` do.
    pub fn run_nodes_under(&mut self, wrapper: Vec<String>, timeout: Duration) {
        self.wrapper = wrapper;
        self.timeout = timeout;
    }

    /// Assigns a simulated host and a port to a node. The node and the commands that query it then run on that host.
    pub fn assign_host(&mut self, id: u64, lab: &Arc<Lab>, host: Host, port: u16) -> Result<()> {
        self.nodes.place_on_host(id, lab, host, port)?;
        self.labs.insert(id, lab.clone());
        Ok(())
    }

    /// Returns the folder of the cluster.
    pub fn dir(&self) -> &Path {
        self.nodes.dir()
    }

    /// Returns the folder with the user's key and tickets.
    pub fn state_dir(&self) -> PathBuf {
        lab_cluster::state_dir(self.dir())
    }

    /// Returns the data folder of a node.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.nodes.data_dir(id)
    }

    /// Returns the registry file of a node, which `--addr` accepts.
    pub fn registry(&self, id: u64) -> PathBuf {
        self.nodes.registry(id)
    }

    /// Returns the path of a node's log.
    pub fn log(&self, id: u64) -> PathBuf {
        self.nodes.log_path(id)
    }

    /// Returns the numbers of all nodes, running or stopped.
    pub fn ids(&self) -> Vec<u64> {
        self.flags.keys().copied().collect()
    }

    /// Returns the process id of a running node.
    pub fn pid(&self, id: u64) -> Result<u32> {
        self.nodes.pid(id)
    }

    /// Returns the address of a node's HTTP server.
    pub fn http_address(&self, id: u64) -> Result<SocketAddr> {
        Ok(self.nodes.http_address(id)?.parse()?)
    }

    /// Returns a free TCP port for a VM.
    pub fn free_port(&self) -> Result<u16> {
        blixard_lab::free_port(Ipv4Addr::LOCALHOST.into())
    }

    /// Starts a new node, without waiting for it.
    pub fn start(&mut self, id: u64, join_mode: &JoinMode) -> Result<()> {
        if self.nodes.host(id).is_none() {
            self.nodes.place(id, Ipv4Addr::LOCALHOST.into())?;
        }
        self.flags.insert(id, self.nodes.flags(id, join_mode)?);
        self.restart(id)
    }

    /// Restarts a node with the arguments of its first start.
    pub fn restart(&mut self, id: u64) -> Result<()> {
        let flags = self
            .flags
            .get(&id)
            .with_context(|| format!("there is no node {id}"))?;
        ensure!(!self.nodes.is_started(id), "node {id} runs already");

        let mut command = self.command(id, &self.wrapper, &flags.arguments(&[]));
        // The nodes must not open ports on the router of the user's network.
        command.env("BLIXARD_ENABLE_PORT_MAPPING", "false");
        command.envs(self.settings.iter().map(|(name, value)| (name, value)));
        // In its own process group the node does not receive Ctrl-C from the terminal. The task handles the signal and
        // ends the nodes.
        command.process_group(0);
        self.nodes.spawn(id, command)
    }

    /// Kills a node with SIGKILL, as in a crash. Its guests continue.
    pub fn kill(&mut self, id: u64) -> Result<()> {
        self.nodes.kill(&[id])
    }

    /// Kills a node with its guards and guests, as the loss of its host does.
    pub fn kill_host(&mut self, id: u64) -> Result<()> {
        self.kill(id)?;
        processes::kill_all(&self.data_dir(id))
    }

    /// Waits until this many VMs are protected. Returns all VMs.
    pub fn wait_for_protection(&mut self, asked: u64, count: usize) -> Result<Vec<Value>> {
        self.wait_for("the protection of the VMs", |cluster| {
            let vms = array(&cluster.ask_json(asked, &["vm", "list"])?, "")?.clone();
            let protections = Vec::from_iter(vms.iter().map(|vm| &vm["options"]["protection"]));
            let protected = protections
                .iter()
                .filter(|protection| protection["is_protected"] == true)
                .count();
            let first_with_gap = protections
                .iter()
                .find(|protection| protection["gap"].is_object());
            ensure!(
                protected == count,
                "{protected} are protected: {first_with_gap:?}"
            );
            Ok(vms)
        })
    }

    /// Repeats `check` until it succeeds. Returns its last error after the time limit. The wait ends early when a node
    /// has ended by itself or the user interrupts the task.
    pub fn wait_for<T>(&mut self, what: &str, check: impl FnMut(&Self) -> Result<T>) -> Result<T> {
        self.wait_at_most(self.timeout, what, check)
    }

    /// Like [`Self::wait_for`], with another time limit.
    pub fn wait_at_most<T>(
        &mut self,
        timeout: Duration,
        what: &str,
        mut check: impl FnMut(&Self) -> Result<T>,
    ) -> Result<T> {
        let mut wait = Wait::begin(timeout, PACE);
        loop {
            let error = match check(self) {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            self.interrupt.check()?;
            self.check_nodes()?;
            if !wait.pause() {
                return Err(error.context(format!(
                    "timeout after {timeout:?} while waiting for {what}"
                )));
            }
        }
    }

    /// Returns an error if a node has ended by itself.
    fn check_nodes(&mut self) -> Result<()> {
        for id in self.nodes.started_ids() {
            if let Some(status) = self.nodes.collect_end(id)? {
                bail!("node {id} ended by itself with {status}");
            }
        }
        Ok(())
    }

    /// Waits until the asked node reports these numbers of reachable and of all voters. Returns its view of the
    /// cluster.
    pub fn wait_for_voters(&mut self, asked: u64, reachable: u64, voters: u64) -> Result<Value> {
        self.wait_for(
            &format!("{reachable} of {voters} voters, seen by node {asked}"),
            |cluster| {
                let view = cluster.ask_json(asked, &["cluster", "status"])?;
                let found_reachable = unsigned(&view, "/voters_reachable")?;
                let found_voters = unsigned(&view, "/voters")?;
                ensure!(
                    found_reachable == reachable && found_voters == voters,
                    "there are {found_reachable} of {found_voters}"
                );
                Ok(view)
            },
        )
    }

    /// Ends all nodes with SIGTERM and removes the folder. Returns an error when a node does not exit with 0, or a
    /// guard or hypervisor remains.
    pub fn shut_down(&mut self) -> Result<()> {
        self.terminate_nodes()?;
        processes::check_none_left(self.dir())?;
        fs::remove_dir_all(self.dir())
            .with_context(|| format!("remove {}", self.dir().display()))?;
        self.skips_cleanup = true;
        Ok(())
    }

    fn terminate_nodes(&mut self) -> Result<()> {
        self.check_nodes()?;
        let ids = self.nodes.started_ids();
        for &id in &ids {
            self.nodes.signal(id, Signal::SIGTERM)?;
        }

        // The nodes end at the same time, and so share one time limit.
        let mut wait = Wait::begin(TIMEOUT, PACE);
        for id in ids {
            let status = self.wait_for_end(id, &mut wait)?;
            ensure!(
                status.success(),
                "node {id} ended with {status} after SIGTERM, not with 0"
            );
        }
        Ok(())
    }

    fn wait_for_end(&mut self, id: u64, wait: &mut Wait) -> Result<ExitStatus> {
        loop {
            if let Some(status) = self.nodes.collect_end(id)? {
                return Ok(status);
            }
            self.interrupt.check()?;
            ensure!(
                wait.pause(),
                "node {id} did not end within {TIMEOUT:?} of SIGTERM"
            );
        }
    }

    /// Leaves all processes running when the task ends.
    pub(crate) fn keep_running(mut self) {
        self.nodes.leave_running();
        self.skips_cleanup = true;
    }

    /// Returns the ends of the logs of all nodes, guests and guards, for the report of a failure.
    pub fn log_tails(&self) -> String {
        let mut tails = self.nodes.log_report();
        for id in self.ids() {
            let vm_dirs = entries(&self.data_dir(id).join("vms"));
            for file in vm_dirs.iter().flat_map(|vm_dir| entries(vm_dir)) {
                let name = file.file_name().unwrap_or_default().to_string_lossy();
                if name.starts_with("console-") || name == "guard.stderr" {
                    tails += &tail(&format!("{name} of a vm on node {id}"), &file);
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
        self.nodes.kill_all();
        if let Err(error) = end_and_remove(self.dir()) {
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
    let bytes = match fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) => return format!("--- {title} cannot be read: {error}\n"),
    };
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
