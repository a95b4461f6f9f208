//! Measures a cluster at its limits: three real voters, many light members, and many VMs.
//!
//! The light members share one process (`crates/blixard-consensus/src/testing/light.rs`), and get all VMs. With
//! `--members 3` there are none, and the fake driver runs the VMs on the voters. The VMs are created in ten steps, so
//! that a cost that grows with their number shows.

use super::samples::{Goal, Results};
use super::usage::Usage;
use super::{Request, idle, load, transfer};
use anyhow::{Context, Result, ensure};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};
use xtask::cluster::{self, Cluster, JoinMode};

const VOTERS: [u64; 3] = [1, 2, 3];
/// Stands for the process of the light members among the numbers of the voters.
const LIGHT: u64 = 0;
/// Number of the real node that joins at the end.
const JOINER: u64 = 4;
/// Name of the image that [`start_voters`] imports.
pub(super) const IMAGE: &str = "small";
const STEPS: u32 = 10;
/// Most entries that a member may lack at the end of a step.
const LAG_MAX: u64 = 10;
/// Longest time for all members to join, for a step, and for the joiner to catch up.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Bounds of the interval between two looks at the progress. Each takes processor time from a voter.
const POLL_MIN: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_secs(1);
/// Wait before the leader's load at rest is measured. A member keeps the connection of its last report for up to two
/// minutes.
const REST_AFTER: Duration = Duration::from_secs(125);
/// Duration of each measurement of the load after the last VM.
const MEASURED_FOR: Duration = Duration::from_secs(10);
/// Names of the rows that have goals.
const FIRST_RATE: &str = "VMs created, placed and reported, first tenth";
const LAST_RATE: &str = "VMs created, placed and reported, last tenth";
const AT_REST: &str = "processor time of the leader at rest";

/// Size of the benchmark.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct FleetSize {
    /// Number of members at the end, only for `fleet`. With 3 there are only the voters.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(3..=1000))]
    members: u64,
    /// Number of VMs, only for `fleet`.
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    vms: u32,
}

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut results = Results::default();
    for _ in 0..request.runs {
        measure(request, &mut results)?;
    }

    let [first, last, at_rest] = [FIRST_RATE, LAST_RATE, AT_REST].map(|row| results.median_of(row));
    let fraction = last.zip(first).map(|(last, first)| last / first);
    let goals = [
        Goal::at_least("VMs a second in the last tenth", last, 1000.0),
        Goal::at_least(
            "rate of the last tenth, as a fraction of the first",
            fraction,
            0.8,
        ),
        Goal::at_most("% of a core for the leader at rest", at_rest, 10.0),
    ];
    results.goals.extend(goals.into_iter().flatten());
    Ok(results)
}

/// Returns the leader and its term.
fn leader(cluster: &mut Cluster) -> Result<(u64, u64)> {
    cluster.wait_for("a leader", |cluster| {
        let view = cluster.ask_json(1, &["cluster", "status"])?;
        Ok((
            cluster::unsigned(&view, "/leader")?,
            cluster::unsigned(&view, "/term")?,
        ))
    })
}

fn wait_until_ready(cluster: &mut Cluster, count: u64) -> Result<()> {
    cluster.wait_at_most(
        TIMEOUT,
        &format!("{count} members that are ready"),
        |cluster| {
            std::thread::sleep(POLL_MAX);
            let view = cluster.ask_json(1, &["cluster", "status"])?;
            let ready = cluster::array(&view, "/nodes")?
                .iter()
                .filter(|node| node["state"] == "ready")
                .count();
            ensure!(ready as u64 == count, "{ready} are ready");
            Ok(())
        },
    )
}

fn wait_until_running(cluster: &mut Cluster, node: u64, count: u32) -> Result<()> {
    let mut last_look = Duration::ZERO;
    cluster.wait_at_most(
        TIMEOUT,
        &format!("{count} running VMs on node {node}"),
        |cluster| {
            std::thread::sleep((last_look * 20).clamp(POLL_MIN, POLL_MAX));
            let started = Instant::now();
            let metrics = idle::metrics(cluster, node)?;
            last_look = started.elapsed();
            let running = metrics
                .lines()
                .find_map(|line| line.strip_prefix("blixard_vms{phase=\"running\"} "));
            ensure!(running == Some(&count.to_string()), "{running:?} run");

            // A light member reports a VM as soon as any of them has its placement.
            let lags = metrics.lines().filter_map(|line| {
                line.strip_prefix("blixard_raft_lag_entries{")?
                    .rsplit_once(' ')
            });
            let lag = lags
                .filter_map(|(_, entries)| entries.parse::<u64>().ok())
                .max()
                .unwrap_or(0);
            ensure!(lag <= LAG_MAX, "a member lacks {lag} entries");
            Ok(())
        },
    )
}

/// Returns the last value of a field in a log.
fn last_logged(log: &str, field: &str) -> Option<f64> {
    let (_, rest) = log.rsplit_once(field)?;
    rest.split(|c: char| !c.is_ascii_digit())
        .find(|digits| !digits.is_empty())?
        .parse()
        .ok()
}

/// Starts three voters with the fake driver and an image, which have room for any number of VMs.
pub(super) fn start_voters(cluster: &mut Cluster) -> Result<()> {
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    for variable in [
        "BLIXARD_CAPACITY_VCPUS",
        "BLIXARD_CAPACITY_MEMORY_MIB",
        "BLIXARD_CAPACITY_DISK_MIB",
    ] {
        cluster.set(variable, "10000000");
    }
    super::scale::form(cluster, VOTERS.len() as u64)?;
    cluster.wait_for_voters(1, 3, 3)?;
    let file = cluster.dir().join("small.raw");
    transfer::write_disk(&file, 1, 1)?;
    cluster.ask(
        1,
        &[
            "image",
            "import",
            "--name",
            IMAGE,
            &file.display().to_string(),
        ],
    )?;
    transfer::copies(cluster, IMAGE, VOTERS.len())?;
    cluster.wait_for(
        "the journal, which shows the last feature level",
        |cluster| Ok(fs::metadata(cluster.data_dir(1).join("raft/log.journal"))?),
    )?;
    Ok(())
}

/// Adds the VMs with these numbers to those with all lower ones. Returns the time until they run, and all
/// members know that.
pub(super) fn create_vms(
    request: &Request,
    cluster: &mut Cluster,
    numbers: Range<u32>,
) -> Result<Duration> {
    let (node, _) = leader(cluster)?;
    let task =
        json!({ "create": { "image": IMAGE, "from": numbers.start, "count": numbers.len() } });
    let started = Instant::now();
    let created = request
        .driver
        .start(&load::blixard(cluster, &[node]), &task)?
        .report();
    let running = created.and_then(|_| wait_until_running(cluster, node, numbers.end));
    running.inspect_err(|_| println!("{}", cluster.log_tails()))?;
    Ok(started.elapsed())
}

/// The usage of each voter by its number, and of the light members as [`LIGHT`].
struct FleetUsage(BTreeMap<u64, Usage>);

impl FleetUsage {
    fn read(cluster: &Cluster, light_pid: Option<u32>) -> Result<Self> {
        let mut usage = BTreeMap::new();
        for voter in VOTERS {
            usage.insert(voter, Usage::of(cluster.pid(voter)?)?);
        }
        if let Some(pid) = light_pid {
            usage.insert(LIGHT, Usage::of(pid)?);
        }
        Ok(Self(usage))
    }

    fn of(&self, process: u64) -> &Usage {
        &self.0[&process]
    }
}

/// Measures the load of the leader soon after the last VM, and again when the members have closed their connections.
fn measure_rest(
    request: &Request,
    cluster: &Cluster,
    leader: u64,
    light_pid: Option<u32>,
    results: &mut Results,
) -> Result<()> {
    let usage_after = |wait| {
        request.interrupt.wait(wait)?;
        FleetUsage::read(cluster, light_pid)
    };
    let before = usage_after(MEASURED_FOR)?;
    let after = usage_after(MEASURED_FOR)?;
    let percent = after.of(leader).cpu_percent_since(before.of(leader));
    results.add(
        "processor time of the leader after the last VM",
        "%",
        percent,
    );

    let before = usage_after(REST_AFTER - MEASURED_FOR * 2)?;
    let after = usage_after(MEASURED_FOR)?;
    let percent_of = |process| after.of(process).cpu_percent_since(before.of(process));
    results.add(AT_REST, "%", percent_of(leader));
    if light_pid.is_some() {
        results.add(
            "processor time of all light members at rest",
            "%",
            percent_of(LIGHT),
        );
    }
    results.add("memory of the leader", "MiB", after.of(leader).memory_mib);
    Ok(())
}

fn measure(request: &Request, results: &mut Results) -> Result<()> {
    let FleetSize { members, vms } = request.fleet;
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    start_voters(&mut cluster)?;
    let light = members.saturating_sub(JOINER);
    let mut light_members = None;
    if light > 0 {
        for voter in VOTERS {
            cluster.ask(1, &["cluster", "cordon", &voter.to_string()])?;
        }
        let task = json!({ "members": { "from": JOINER + 1, "count": light } });
        let started = Instant::now();
        light_members = Some(
            request
                .driver
                .start(&load::blixard(&cluster, &VOTERS), &task)?,
        );
        wait_until_ready(&mut cluster, members - 1)?;
        println!(
            "bench: {light} light members have joined in {:.0?}",
            started.elapsed()
        );
    }

    let (_, first_term) = leader(&mut cluster)?;
    let light_pid = light_members.as_ref().and_then(load::Running::pid);
    let at_start = FleetUsage::read(&cluster, light_pid)?;
    let count = vms / STEPS;
    for step in 0..STEPS {
        let time = create_vms(request, &mut cluster, step * count..(step + 1) * count)?;
        let rate = f64::from(count) / time.as_secs_f64();
        println!(
            "bench: up to {} VMs: {rate:.0} a second",
            (step + 1) * count
        );
        if step == 0 {
            results.add(FIRST_RATE, "/s", rate);
        } else if step == STEPS - 1 {
            results.add(LAST_RATE, "/s", rate);
        }
    }

    let at_end = FleetUsage::read(&cluster, light_pid)?;
    let (node, term) = leader(&mut cluster)?;
    results.add("elections meanwhile", "", (term - first_term) as f64);
    let per_vm_ms = |process: u64| {
        let seconds = at_end.of(process).cpu_seconds_since(at_start.of(process));
        seconds * 1000.0 / f64::from(STEPS * count)
    };
    results.add(
        "processor time for one VM: the leader",
        "ms",
        per_vm_ms(node),
    );
    let other_voters = VOTERS.into_iter().filter(|voter| *voter != node);
    results.add(
        "processor time for one VM: both other voters",
        "ms",
        other_voters.map(per_vm_ms).sum(),
    );
    if light_pid.is_some() {
        results.add(
            "processor time for one VM: all light members",
            "ms",
            per_vm_ms(LIGHT),
        );
    }
    measure_rest(request, &cluster, node, light_pid, results)?;

    let log = fs::read_to_string(cluster.log(node)).context("read the leader's log")?;
    for (field, what) in [
        ("encode_ms", "last snapshot: writes wait"),
        ("total_ms", "last snapshot: until it is on the disk"),
    ] {
        if let Some(ms) = last_logged(&log, field) {
            results.add(what, "ms", ms);
        }
    }

    let started = Instant::now();
    let listed = cluster.ask(node, &["vm", "list"])?.lines().count() - 1;
    results.add("`vm list`", "s", started.elapsed().as_secs_f64());
    ensure!(
        listed == (STEPS * count) as usize,
        "`vm list` shows {listed} VMs"
    );

    let started = Instant::now();
    cluster.start(JOINER, &JoinMode::Peer(1))?;
    wait_until_running(&mut cluster, JOINER, STEPS * count)?;
    results.add(
        "a new node has caught up",
        "s",
        started.elapsed().as_secs_f64(),
    );
    drop(light_members);
    cluster.shut_down()
}
