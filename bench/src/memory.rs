//! Measures the memory that guests take of their host, before and after each has used and freed 1 GiB.

use super::Request;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result};
use std::time::Duration;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::guest;

const GUESTS: usize = 10;
const GOAL_RATIO: f64 = 1.2;
/// Time that the last guest gets to report its free pages. Linux reports a sixteenth of them every 2 s.
const SETTLING: Duration = Duration::from_secs(60);
const USE_AND_FREE: &str = "mount -o remount,size=1100M /tmp && dd if=/dev/zero of=/tmp/used bs=1M count=1024 2>/dev/null && rm /tmp/used";

pub(super) fn run(request: &Request) -> Result<Results> {
    let [mut before, mut after, mut without] = [
        "ten guests of 2 GiB, after their boot",
        "the same, after use",
        "one guest without a balloon, after use",
    ]
    .map(|what| Samples::of(what, "MiB"));
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_CAPACITY_MEMORY_MIB", "30000");
    cluster.set("BLIXARD_CAPACITY_VCPUS", "16");
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;

    let names = Vec::from_iter((0..=GUESTS).map(|number| format!("guest-{number}")));
    let (plain, ballooned) = names.split_at(1);
    for run in 1..=request.runs {
        for name in &names {
            let balloon = if plain.contains(name) {
                "--balloon=off"
            } else {
                "--balloon"
            };
            cluster.ask(
                1,
                &[
                    "run", "tiny", "--name", name, "--memory", "2G", balloon, "--", "true",
                ],
            )?;
        }
        before.add(memory_mib(&cluster, ballooned)?);
        for name in &names {
            cluster.ask(1, &["vm", "exec", name, USE_AND_FREE])?;
        }
        std::thread::sleep(SETTLING);
        after.add(memory_mib(&cluster, ballooned)?);
        without.add(memory_mib(&cluster, plain)?);
        names
            .iter()
            .try_for_each(|name| cluster.ask(1, &["vm", "delete", name]).map(drop))?;
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[&before, &after, &without])
        );
    }
    cluster.shut_down()?;
    let goals = Goal::at_most("after use, over before", after.ratio(&before), GOAL_RATIO)
        .into_iter()
        .collect();
    Ok(Results {
        all: vec![before, after, without],
        goals,
    })
}

/// Returns the memory of the VMs' hypervisors together. Pages that they share count once.
fn memory_mib(cluster: &Cluster, vms: &[String]) -> Result<f64> {
    let of_one = |vm: &String| {
        let pid = cluster::unsigned(&cluster.ask_json(1, &["vm", "status", vm])?, "/live/pid")?;
        let sums = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))
            .context("read QEMU's memory")?;
        let kib = sums.lines().find_map(|line| {
            line.strip_prefix("Pss:")?
                .split_whitespace()
                .next()?
                .parse::<f64>()
                .ok()
        });
        Ok(kib.context("find QEMU's share of memory")? / 1024.0)
    };
    vms.iter().map(of_one).sum()
}
