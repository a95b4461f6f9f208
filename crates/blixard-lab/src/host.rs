//! Network namespaces as hosts: running code and commands in them, and removing them.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Host, Lab, NAMESPACES, PREFIX, ip};

/// Runs a function in a namespace. Threads and processes that it starts stay there.
pub(super) fn in_namespace<T: Send>(namespace: &str, act: impl FnOnce() -> T + Send) -> Result<T> {
    let file = File::open(format!("{NAMESPACES}/{namespace}"))
        .with_context(|| format!("open {namespace}"))?;
    let run = move || {
        // This moves only the current thread, which ends after the function.
        setns(file, CloneFlags::CLONE_NEWNET).context("enter a network namespace")?;
        Ok(act())
    };
    std::thread::scope(|scope| match scope.spawn(run).join() {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

/// Returns a command that runs a program in a namespace.
pub(super) fn command_in_namespace(namespace: &str, program: &Path) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace]).arg(program);
    command
}

impl Lab {
    /// Runs a function on a host. Threads and processes that it starts stay there.
    ///
    /// # Errors
    /// Fails when the host's namespace cannot be entered.
    pub fn on<T: Send>(&self, host: Host, act: impl FnOnce() -> T + Send) -> Result<T> {
        in_namespace(&self.namespace(host), act)
    }

    /// Returns a command that runs a program on a host.
    pub fn command(&self, host: Host, program: &Path) -> Command {
        command_in_namespace(&self.namespace(host), program)
    }

    /// Returns the number of bytes that a host has sent over its link.
    ///
    /// # Errors
    /// Fails when the kernel's counter cannot be read.
    pub fn sent_bytes(&self, host: Host) -> Result<u64> {
        // The first eight columns count received traffic.
        self.statistic(host, 8)
    }

    /// Returns the number of bytes that a host has received over its link.
    ///
    /// # Errors
    /// Fails when the kernel's counter cannot be read.
    pub fn received_bytes(&self, host: Host) -> Result<u64> {
        self.statistic(host, 0)
    }

    fn statistic(&self, host: Host, column: usize) -> Result<u64> {
        let text = self
            .on(host, || fs::read_to_string("/proc/thread-self/net/dev"))?
            .context("read net/dev")?;
        let line = text
            .lines()
            .find_map(|line| line.trim_start().strip_prefix("eth0:"));
        let found = line
            .and_then(|line| line.split_whitespace().nth(column))
            .context("find eth0 in net/dev")?;
        found
            .parse()
            .with_context(|| format!("read {found:?} as a number of bytes"))
    }

    /// Writes a network setting of a host; `setting` is its path below `/proc/sys/net`.
    pub(super) fn set(&self, host: Host, setting: &str, value: &str) -> Result<()> {
        let path = format!("/proc/sys/net/{setting}");
        self.on(host, || fs::write(&path, value))?
            .with_context(|| format!("write {value} to {path}"))
    }
}

/// Turns off packet filtering on the bridges of a namespace. Otherwise, a kernel with the bridge netfilter module
/// passes each frame through the host filters as well, which costs 5 % of the processor time of a busy lab.
pub(super) fn disable_bridge_filters(namespace: &str) -> Result<()> {
    in_namespace(namespace, || {
        for kind in ["iptables", "ip6tables", "arptables"] {
            // Without this file there is no such filter.
            let _ = fs::write(format!("/proc/sys/net/bridge/bridge-nf-call-{kind}"), "0");
        }
    })
}

/// Kills the processes in a namespace and removes it. The namespace may be missing: a lab whose creation failed lacks
/// some, and another process may be cleaning up at the same time.
pub(super) fn remove(namespace: &str) {
    let listed = Command::new("ip")
        .args(["netns", "pids", namespace])
        .output();
    let listed = listed
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default();
    for process in listed
        .lines()
        .filter_map(|line| line.trim().parse().ok())
        .map(Pid::from_raw)
    {
        if process != Pid::this() {
            // The process may have ended already.
            let _ = kill(process, Signal::SIGKILL);
        }
    }
    let _ = ip(&format!("netns del {namespace}"));
}

/// Removes the namespaces of processes that no longer exist.
pub(super) fn remove_leftovers() {
    for entry in fs::read_dir(NAMESPACES).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let process = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            remove(&name);
        }
    }
}
