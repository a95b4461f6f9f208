//! `cargo xtask bench NAME --counts`: counts the work of each node for a fixed workload.
//!
//! CPU time depends on what else the machine does, and these counts hardly do. The tools would count each other's
//! work, so a run has two passes, each with a new cluster: the first counts instructions, and the second counts system
//! calls and copied bytes. A pass counts idle intervals before the workload, and subtracts their lowest rate.
//!
//! Only the processes of nodes are counted. Guards, QEMU and clients run without the tools.

mod cachegrind;
mod copies;
mod counters;
mod preload;
mod strace;
mod workloads;

use super::Request;
use super::samples::{Results, Samples};
use anyhow::{Context, Result};
use cachegrind::Cachegrind;
use copies::Copies;
use counters::Counters;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use strace::Strace;
use xtask::cluster::Cluster;
use xtask::{setup, workspace_root};

pub(super) use workloads::Workload;

/// Longest wait for a command or condition. Cachegrind makes a node tens of times slower.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Settings of the nodes in both passes.
const SETTINGS: [(&str, &str); 4] = [
    // A node under cachegrind can meet these timers. A member counts as unreachable after 3 s of silence, which limits
    // the heartbeat interval.
    ("BLIXARD_RAFT_HEARTBEAT_MS", "500"),
    ("BLIXARD_RAFT_ELECTION_MIN_MS", "10000"),
    ("BLIXARD_RAFT_ELECTION_MAX_MS", "12000"),
    // The announcements of other nodes on the machine or its network would be counted.
    ("BLIXARD_ENABLE_MDNS_DISCOVERY", "false"),
];
/// Number of idle intervals. The first ones may still have work that the preparation has caused.
const IDLE_INTERVALS: usize = 4;
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const MIB: f64 = (1 << 20) as f64;

/// Flags of the counted runs.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct CountOptions {
    /// Count the instructions, system calls and copied bytes of each node, and measure no times. Only for `writes`,
    /// `transfer`, `replicate`, `migrate` and `backup`.
    #[arg(long = "counts")]
    pub(super) is_on: bool,
    /// Size of the image or of the data on the disk in MiB, only with `--counts`.
    #[arg(long, value_name = "MIB", default_value_t = 256, requires = "is_on", value_parser = clap::value_parser!(u32).range(1..=4096))]
    count_mib: u32,
    /// Number of writes, only for `writes --counts`.
    #[arg(long, value_name = "N", default_value_t = 1000, requires = "is_on", value_parser = clap::value_parser!(u32).range(1..))]
    count_writes: u32,
}

/// A counted quantity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Quantity {
    Instructions,
    SystemCalls,
    MemoryBytes,
    KernelBytes,
}

/// Counts of one node in one interval.
type Counts = BTreeMap<Quantity, u64>;

/// Amount of work that a count is divided by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Per {
    Gib,
    Write,
}

impl Quantity {
    fn name(self) -> &'static str {
        match self {
            Self::Instructions => "instructions",
            Self::SystemCalls => "system calls",
            Self::MemoryBytes => "copied in memory",
            Self::KernelBytes => "copied through the kernel",
        }
    }

    /// Returns the unit of a row, and the count that makes one such unit.
    fn unit(self, per: Per) -> (&'static str, f64) {
        match (self, per) {
            (Self::Instructions, Per::Gib) => ("million/GiB", 1e6),
            (Self::Instructions, Per::Write) => ("thousand/write", 1e3),
            (Self::SystemCalls, Per::Gib) => ("/GiB", 1.0),
            (Self::SystemCalls, Per::Write) => ("/write", 1.0),
            (Self::MemoryBytes | Self::KernelBytes, Per::Gib) => ("MiB/GiB", MIB),
            (Self::MemoryBytes | Self::KernelBytes, Per::Write) => ("bytes/write", 1.0),
        }
    }
}

/// The tools of one pass.
enum Pass {
    /// Instructions, from the CPU's counters.
    Counters,
    /// Instructions, on a machine without such counters.
    Cachegrind(Cachegrind),
    /// System calls and copied bytes.
    CallsAndCopies,
}

/// A pass's tools while they count one node, with their counts at the start.
enum Probe {
    Counters(Counters),
    Cachegrind { instructions: u64 },
    CallsAndCopies(Strace, Copies),
}

impl Pass {
    /// Returns the command that starts a node for this pass. The tools keep their files in `dir`.
    fn wrapper(&self, dir: &Path) -> Result<Vec<String>> {
        match self {
            Self::Counters => Ok(Vec::new()),
            Self::Cachegrind(cachegrind) => cachegrind.wrapper(dir),
            Self::CallsAndCopies => copies::wrapper(dir),
        }
    }

    /// Begins an interval. The tools' own reports go to `report`, each with its own extension.
    fn begin(&self, cluster: &mut Cluster, pid: u32, report: &Path) -> Result<Probe> {
        Ok(match self {
            Self::Counters => Probe::Counters(Counters::of_instructions(pid)?),
            Self::Cachegrind(_) => Probe::Cachegrind {
                instructions: cachegrind::snapshot(cluster, pid, &report.with_extension("before"))?,
            },
            Self::CallsAndCopies => Probe::CallsAndCopies(
                Strace::attach(cluster, pid)?,
                Copies::read(cluster.dir(), pid)?,
            ),
        })
    }
}

impl Probe {
    /// Ends the interval, and returns its counts.
    fn end(self, cluster: &mut Cluster, pid: u32, report: &Path) -> Result<Counts> {
        Ok(match self {
            Self::Counters(counters) => Counts::from([(Quantity::Instructions, counters.read()?)]),
            Self::Cachegrind { instructions } => {
                let total = cachegrind::snapshot(cluster, pid, &report.with_extension("after"))?;
                Counts::from([(Quantity::Instructions, total - instructions)])
            }
            Self::CallsAndCopies(strace, before) => {
                let copied = Copies::read(cluster.dir(), pid)?.since(before);
                let calls = strace.end(&report.with_extension("strace"))?;
                Counts::from([
                    (Quantity::SystemCalls, calls),
                    (Quantity::MemoryBytes, copied.memory_bytes),
                    (Quantity::KernelBytes, copied.kernel_bytes),
                ])
            }
        })
    }
}

/// Counts of one node, with the time in which they arose.
#[derive(Debug)]
struct Interval {
    counts: Counts,
    duration: Duration,
}

/// A count of a workload, divided by its cause.
#[derive(Debug, PartialEq)]
struct Shares {
    work: f64,
    /// The part that the node would have had without the workload.
    idle: f64,
}

/// The intervals of one node in one pass.
#[derive(Debug)]
struct NodeIntervals {
    idle: Vec<Interval>,
    work: Interval,
}

impl NodeIntervals {
    fn shares(&self, quantity: Quantity) -> Shares {
        // A single burst in an idle interval would be multiplied by the duration of the workload, so the quietest
        // interval counts.
        let idle_per_second = self
            .idle
            .iter()
            .map(|idle| idle.counts[&quantity] as f64 / idle.duration.as_secs_f64())
            .fold(f64::INFINITY, f64::min);
        let idle = idle_per_second * self.work.duration.as_secs_f64();
        Shares {
            work: self.work.counts[&quantity] as f64 - idle,
            idle,
        }
    }
}

/// Counts a workload `request.runs` times.
pub(super) fn run(
    request: &Request,
    workload: &Workload,
    options: CountOptions,
) -> Result<Results> {
    setup::install_missing(setup::COUNTS)?;
    let instructions = match Counters::of_instructions(std::process::id()) {
        Ok(_) => Pass::Counters,
        Err(error) => {
            println!("bench: cachegrind counts the instructions: {error:#}");
            Pass::Cachegrind(Cachegrind::find()?)
        }
    };
    let passes = [instructions, Pass::CallsAndCopies];
    let reports = workspace_root().join("target/bench/counts");
    fs::create_dir_all(&reports).with_context(|| format!("create {}", reports.display()))?;

    let (size, amount) = match workload.per {
        Per::Gib => (options.count_mib, f64::from(options.count_mib) / 1024.0),
        Per::Write => (options.count_writes, f64::from(options.count_writes)),
    };
    let mut rows = BTreeMap::new();
    for run in 1..=request.runs {
        for pass in &passes {
            let mut cluster = Cluster::new(request.binary, request.interrupt)?;
            let counted = count_pass(&mut cluster, request, workload, size, pass, &reports);
            let nodes = counted.inspect_err(|_| eprintln!("{}", cluster.log_tails()))?;

            for (node, intervals) in nodes.iter().enumerate() {
                for &quantity in intervals.work.counts.keys() {
                    let what = format!("{}: {}", workload.roles[node], quantity.name());
                    let (unit, unit_count) = quantity.unit(workload.per);
                    let [work_row, idle_row] = rows.entry((node, quantity)).or_insert_with(|| {
                        [
                            Samples::of(&what, unit),
                            Samples::of(&format!("{what}, subtracted as idle"), unit),
                        ]
                    });
                    let shares = intervals.shares(quantity);
                    work_row.add(shares.work / amount / unit_count);
                    idle_row.add(shares.idle / amount / unit_count);
                    println!("bench: run {run}: {}", Samples::newest_values(&[work_row]));
                }
            }
        }
    }

    println!("bench: the tools' reports are in {}", reports.display());
    Ok(Results {
        all: rows.into_values().flatten().collect(),
        goals: Vec::new(),
    })
}

/// Runs a workload in a cluster that has no nodes yet. Returns the intervals of each node.
fn count_pass(
    cluster: &mut Cluster,
    request: &Request,
    workload: &Workload,
    size: u32,
    pass: &Pass,
    reports: &Path,
) -> Result<Vec<NodeIntervals>> {
    cluster.run_nodes_under(pass.wrapper(cluster.dir())?, TIMEOUT);
    for (variable, value) in SETTINGS {
        cluster.set(variable, value);
    }
    (workload.prepare)(cluster, size).context("prepare the workload")?;

    let mut idle = Vec::from_iter(workload.roles.iter().map(|_| Vec::new()));
    for _ in 0..IDLE_INTERVALS {
        let intervals = count(cluster, pass, &reports.join("idle"), |_| {
            std::thread::sleep(IDLE_INTERVAL);
            request.interrupt.check()
        })?;
        for (of_node, interval) in idle.iter_mut().zip(intervals) {
            of_node.push(interval);
        }
    }

    let work = count(cluster, pass, &reports.join(workload.name), |cluster| {
        (workload.run)(cluster, request.driver, size)
    })?;
    let nodes = idle.into_iter().zip(work);
    Ok(nodes
        .map(|(idle, work)| NodeIntervals { idle, work })
        .collect())
}

/// Counts each node while `action` runs. The names of the tools' reports begin with `report_prefix`.
fn count(
    cluster: &mut Cluster,
    pass: &Pass,
    report_prefix: &Path,
    action: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<Vec<Interval>> {
    let mut probes = Vec::new();
    for node in cluster.ids() {
        let pid = cluster.pid(node)?;
        let report = PathBuf::from(format!("{}-node-{node}", report_prefix.display()));
        // A snapshot has the counts of the moment of its request, and then takes seconds to write. So each node has its
        // own duration, from request to request.
        let began = Instant::now();
        probes.push((pass.begin(cluster, pid, &report)?, pid, report, began));
    }

    action(cluster)?;

    let mut intervals = Vec::new();
    for (probe, pid, report, began) in probes {
        let duration = began.elapsed();
        let counts = probe.end(cluster, pid, &report)?;
        intervals.push(Interval { counts, duration });
    }
    Ok(intervals)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval(calls: u64, seconds: u64) -> Interval {
        Interval {
            counts: Counts::from([(Quantity::SystemCalls, calls)]),
            duration: Duration::from_secs(seconds),
        }
    }

    #[test]
    fn the_lowest_idle_rate_is_subtracted_for_the_duration_of_the_workload() {
        let intervals = NodeIntervals {
            idle: vec![interval(4000, 5), interval(500, 10), interval(300, 5)],
            work: interval(9000, 40),
        };
        let expected = Shares {
            work: 7000.0,
            idle: 2000.0,
        };
        assert_eq!(intervals.shares(Quantity::SystemCalls), expected);
    }
}
