//! A vm of the demo, checked from the host and from inside its guest.

use crate::cluster::{self, Cluster};
use crate::guest;
use anyhow::{Context, Result, bail, ensure};
use blixard_lab::cluster::processes;

/// Command that prints the guest's uptime. Its echo on the console differs from the answer.
const ASK_UPTIME: &str = "echo up=$(cut -d' ' -f1 /proc/uptime)\n";

/// A running vm.
#[derive(Debug)]
pub(super) struct Vm {
    pub(super) name: &'static str,
    pub(super) id: String,
    pub(super) node: u64,
    /// Process id of the hypervisor.
    pub(super) pid: u64,
    /// Port of this host at which the guest's web server answers, if it is published.
    pub(super) port: Option<u16>,
}

impl Vm {
    /// Reads the status of a vm. Returns an error when it does not run.
    pub(super) fn read(cluster: &Cluster, via: u64, name: &'static str) -> Result<Self> {
        let view = cluster.ask_json(via, &["vm", "status", name])?;
        let phase = cluster::text(&view, "/phase")?;
        ensure!(phase == "running", "vm {name} is {phase}: {view}");
        let port = view
            .pointer("/publish/0/host_port")
            .and_then(serde_json::Value::as_u64);
        Ok(Self {
            name,
            id: cluster::text(&view, "/id")?.to_owned(),
            node: cluster::unsigned(&view, "/node")?,
            pid: cluster::unsigned(&view, "/live/pid").context("its node reports no process")?,
            port: port
                .map(u16::try_from)
                .transpose()
                .context("a published port")?,
        })
    }

    /// Returns true while the hypervisor's process exists.
    pub(super) fn is_alive(&self) -> bool {
        i32::try_from(self.pid).is_ok_and(processes::is_alive)
    }

    /// Returns the first line with `word` in the guest's console output.
    pub(super) fn console_line(&self, cluster: &Cluster, via: u64, word: &str) -> Result<String> {
        let log = cluster.ask(via, &["vm", "logs", self.name])?;
        let line = log.lines().find(|line| line.contains(word));
        line.map(str::to_owned)
            .with_context(|| format!("vm {} has not written {word:?}:\n{log}", self.name))
    }

    /// Types commands into the guest's console, and returns the output since the first of them.
    pub(super) fn type_commands(
        &self,
        cluster: &Cluster,
        via: u64,
        commands: &str,
    ) -> Result<String> {
        let seen = cluster.ask_with_input(via, &["vm", "console", self.name], commands)?;
        // The console first repeats its earlier output.
        let first = commands.lines().next().unwrap_or_default();
        let Some(at) = seen.rfind(first) else {
            bail!("the console did not echo {first:?}:\n{seen}")
        };
        let line_start = seen[..at].rfind('\n').map_or(0, |end| end + 1);
        Ok(seen[line_start..].to_owned())
    }

    /// Returns the guest's uptime in seconds, measured by its own clock.
    pub(super) fn uptime_s(&self, cluster: &Cluster, via: u64) -> Result<f64> {
        let seen = self.type_commands(cluster, via, ASK_UPTIME)?;
        let answer = seen
            .lines()
            .find_map(|line| line.strip_prefix("up=")?.trim().parse().ok());
        answer.with_context(|| format!("the guest printed no uptime:\n{seen}"))
    }

    /// Checks the page of the guest's web server.
    pub(super) fn check_page(&self) -> Result<()> {
        let port = self.port.context("no port is published")?;
        let page = guest::page(port)?;
        let expected = format!("hello from {}", self.name);
        ensure!(
            page.contains(&expected),
            "the page at http://127.0.0.1:{port}/ lacks {expected:?}:\n{page}"
        );
        Ok(())
    }
}
