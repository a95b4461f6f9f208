//! Runs the load driver, an example program of `crates/blixard-node`. Each run takes one order and returns one report,
//! both as JSON.

use super::etcd::Etcd;
use super::latency::Latency;
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use xtask::cluster::Cluster;
use xtask::process;

/// Number of connections that the clients share. Both protocols support many concurrent requests on one connection.
const CONNECTIONS: usize = 1;

/// Path of the load driver.
#[derive(Debug)]
pub(super) struct Driver(PathBuf);

/// Describes the nodes of a Blixard cluster for the driver.
pub(super) fn blixard(cluster: &Cluster, nodes: &[u64]) -> Value {
    let registries: Vec<PathBuf> = nodes.iter().map(|node| cluster.registry(*node)).collect();
    json!({ "blixard": { "registries": registries, "state": cluster.state_dir() } })
}

/// Describes the members of an etcd cluster for the driver.
pub(super) fn etcd(etcd: &Etcd, members: &[usize]) -> Value {
    let endpoints: Vec<String> = members
        .iter()
        .map(|member| etcd.endpoint(*member))
        .collect();
    json!({ "etcd": { "endpoints": endpoints } })
}

impl Driver {
    pub(super) fn new(program: &Path) -> Self {
        Self(program.to_owned())
    }

    /// Starts the driver with an order.
    pub(super) fn start(&self, target: &Value, task: &Value) -> Result<Running> {
        let mut command = Command::new(&self.0);
        command.arg(json!({ "target": target, "task": task }).to_string());
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = command
            .spawn()
            .with_context(|| format!("start `{}`", process::shown(&command)))?;
        Ok(Running(Some(child)))
    }

    /// Runs a load of one operation, `write` or `read`, with `clients` clients. Returns the requests per second, or an
    /// error when one has failed.
    pub(super) fn load(
        &self,
        target: &Value,
        operation: &str,
        clients: usize,
        seconds: f64,
    ) -> Result<f64> {
        let order = json!({ "operation": operation, "clients": clients, "connections": CONNECTIONS, "seconds": seconds });
        let report = self.start(target, &json!({ "load": order }))?.report()?;
        let failures = number(&report, "/load/failures")?;
        anyhow::ensure!(failures == 0.0, "{failures} requests failed");
        number(&report, "/load/per_second")
    }

    /// Sends `count` writes, one after the other.
    pub(super) fn writes(&self, target: &Value, count: u32) -> Result<()> {
        let order = json!({ "writes": { "count": count } });
        self.start(target, &order)?.report().map(drop)
    }

    /// Begins one write in each interval, whether or not the earlier ones are answered.
    pub(super) fn paced(
        &self,
        target: &Value,
        interval_ms: u64,
        time: Duration,
    ) -> Result<Latency> {
        let pace = json!({ "interval_ms": interval_ms, "seconds": time.as_secs_f64() });
        latency(&self.start(target, &json!({ "paced": pace }))?.report()?)
    }

    /// Does the same with empty answers between two endpoints, directly or through a third one.
    pub(super) fn echo(
        &self,
        is_through: bool,
        interval_ms: u64,
        time: Duration,
    ) -> Result<Latency> {
        let pace = json!({ "interval_ms": interval_ms, "seconds": time.as_secs_f64() });
        let order = json!({ "echo": { "pace": pace, "through": is_through } });
        latency(&self.start(&Value::Null, &order)?.report()?)
    }

    /// Returns the MiB per second of a bare stream of `mib` MiB between two such endpoints.
    pub(super) fn stream(&self, mib: u32, is_through: bool) -> Result<f64> {
        let order = json!({ "stream": { "mib": mib, "through": is_through } });
        let report = self.start(&Value::Null, &order)?.report()?;
        number(&report, "/stream/mib_per_second")
    }

    /// Kills a process, and returns the milliseconds until the next write.
    pub(super) fn failover(&self, target: &Value, pid: u32) -> Result<f64> {
        let report = self
            .start(target, &json!({ "failover": { "kill": pid } }))?
            .report()?;
        number(&report, "/failover/ms")
    }
}

/// A running driver. It is killed when this is dropped.
#[derive(Debug)]
pub(super) struct Running(Option<Child>);

impl Running {
    /// Returns the id of the driver's process.
    pub(super) fn pid(&self) -> Option<u32> {
        self.0.as_ref().map(Child::id)
    }

    /// Waits for the driver's report. The driver has its own timeouts.
    pub(super) fn report(mut self) -> Result<Value> {
        let child = self.0.take().expect("only this takes it");
        let output = child
            .wait_with_output()
            .context("wait for the load driver")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(
            output.status.success(),
            "the load driver ended with {}: {}",
            output.status,
            errors.trim()
        );
        serde_json::from_slice(&output.stdout).context("read the load driver's report")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            // This fails when the process has already ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn latency(report: &Value) -> Result<Latency> {
    Ok(Latency {
        p50_ms: number(report, "/paced/p50_ms")?,
        p99_ms: number(report, "/paced/p99_ms")?,
        max_ms: number(report, "/paced/max_ms")?,
        failures: number(report, "/paced/failures")?,
    })
}

/// Returns the number at a JSON pointer of a report.
pub(super) fn number(report: &Value, pointer: &str) -> Result<f64> {
    report
        .pointer(pointer)
        .and_then(Value::as_f64)
        .with_context(|| format!("no number at {pointer} of {report}"))
}
