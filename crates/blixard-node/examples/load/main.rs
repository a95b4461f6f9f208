//! The client side of `cargo xtask bench`: puts load on a Blixard or etcd cluster and measures it.
//!
//! Takes one request as JSON in its only argument, and prints one report as JSON. Both kinds of cluster are measured in
//! the same way: one thread sends requests of the public API. The argument sets the number of connections and the
//! number of concurrent requests. The client shares the processors with the cluster, so its cost is the same for both.

// Another program reads the report from standard output.
#![allow(clippy::print_stdout)]

mod blixard;
mod etcd;
mod fleet;
mod pace;
mod stream;
mod tasks;

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use pace::Pace;

/// The requested measurement and its target.
#[derive(Debug, Deserialize)]
struct Request {
    target: Option<Target>,
    task: Task,
}

/// The cluster under load.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Target {
    /// Registry files of the nodes, and the folder with the user's key.
    Blixard {
        registries: Vec<PathBuf>,
        state: PathBuf,
    },
    /// Client addresses of the members.
    Etcd { endpoints: Vec<SocketAddr> },
}

/// The measurement to make.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Task {
    /// Sends as many requests as the cluster answers. Each of the `clients` waits for its answer before the next
    /// request.
    Load {
        operation: Operation,
        clients: usize,
        connections: usize,
        seconds: f64,
    },
    /// Sends `count` writes, one after the other.
    Writes { count: u64 },
    /// Writes at a fixed rate.
    Paced(Pace),
    /// Kills a process with SIGKILL, and measures the time until the next write is committed.
    Failover { kill: i32 },
    /// Waits until all members take part, and for a write through each of them.
    Formation,
    /// Runs `count` light members with the numbers from `from`, until this process is killed.
    Members { from: u64, count: u64 },
    /// Creates `count` VMs with the numbers from `from`.
    Create {
        image: String,
        from: u32,
        count: u32,
    },
    /// Sends `mib` MiB over one bare stream between two endpoints of this process. With `through`, they can reach each
    /// other only through a third endpoint. It needs no target.
    Stream {
        mib: u32,
        #[serde(rename = "through")]
        is_through: bool,
    },
    /// Requests empty answers at a fixed rate between two such endpoints.
    Echo {
        pace: Pace,
        #[serde(rename = "through")]
        is_through: bool,
    },
}

/// Kind of request.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Operation {
    /// A write, committed on the disks of a majority.
    Write,
    /// A linearizable read.
    Read,
}

/// Result of a measurement.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Report {
    /// Requests that were answered in each second, and all that have failed.
    Load { per_second: f64, failures: u64 },
    /// Times from the moment at which a request was due until its answer or its failure, in milliseconds.
    Paced {
        p50_ms: f64,
        p99_ms: f64,
        max_ms: f64,
        failures: u64,
    },
    /// Milliseconds from the kill to the answer of the first write that began after it.
    Failover { ms: f64 },
    /// Time at which the cluster was complete, in milliseconds since the Unix epoch.
    Formation { at_unix_ms: f64 },
    /// All writes are committed.
    Written,
    /// The VMs exist.
    Created,
    /// Rate of a stream.
    Stream { mib_per_second: f64 },
}

/// A connection to a member of either kind of cluster.
#[derive(Clone)]
enum Member {
    Blixard(blixard::Member),
    Etcd(etcd::Member),
}

impl Member {
    async fn do_one(&self, operation: Operation, number: u64) -> anyhow::Result<()> {
        match (self, operation) {
            (Self::Blixard(member), Operation::Write) => member.write(number).await,
            (Self::Blixard(member), Operation::Read) => member.read().await,
            (Self::Etcd(member), Operation::Write) => member.write(number).await,
            (Self::Etcd(member), Operation::Read) => member.read().await,
        }
    }
}

impl Target {
    fn members(&self) -> usize {
        match self {
            Self::Blixard { registries, .. } => registries.len(),
            Self::Etcd { endpoints } => endpoints.len(),
        }
    }

    /// Returns the registry files and the user's folder of a Blixard cluster.
    fn nodes(&self) -> anyhow::Result<(&[PathBuf], &std::path::Path)> {
        let Self::Blixard { registries, state } = self else {
            anyhow::bail!("the task needs a Blixard cluster")
        };
        Ok((registries, state))
    }

    /// Opens a new connection to a member.
    async fn connect(&self, member: usize) -> anyhow::Result<Member> {
        Ok(match self {
            Self::Blixard { registries, state } => {
                Member::Blixard(blixard::Member::connect(&registries[member], state).await?)
            }
            Self::Etcd { endpoints } => {
                Member::Etcd(etcd::Member::connect(endpoints[member]).await?)
            }
        })
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let request = std::env::args()
        .nth(1)
        .context("give the measurement as JSON")?;
    let Request { target, task } = serde_json::from_str(&request)
        .with_context(|| format!("read the measurement {request}"))?;
    let target = || target.as_ref().context("the task needs a target");
    let report = match task {
        Task::Load {
            operation,
            clients,
            connections,
            seconds,
        } => tasks::load(target()?, operation, clients, connections, seconds).await?,
        Task::Writes { count } => tasks::writes(target()?, count).await?,
        Task::Paced(pace) => tasks::paced(target()?, pace).await?,
        Task::Failover { kill } => tasks::failover(target()?, kill).await?,
        Task::Formation => tasks::formation(target()?).await?,
        Task::Members { from, count } => {
            let (registries, state) = target()?.nodes()?;
            fleet::run_members(registries, state, from, count).await?
        }
        Task::Create { image, from, count } => {
            let (registries, state) = target()?.nodes()?;
            fleet::create_vms(&registries[0], state, &image, from, count).await?
        }
        Task::Stream { mib, is_through } => stream::rate(mib, is_through).await?,
        Task::Echo { pace, is_through } => stream::echo(pace, is_through).await?,
    };
    println!("{}", serde_json::to_string(&report)?);
    Ok(())
}
