//! Measures the cost of clusters of increasing size, all on this machine, with the fake driver.
//!
//! A cost that grows linearly with the number of nodes is expected; one that grows faster is a defect. So each size is
//! compared with a linear extrapolation from the size before it.

use super::Request;
use super::idle::usages;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::time::{Duration, Instant};
use xtask::cluster::{self, Cluster, JoinMode};

const SIZES: &[u64] = &[5, 10, 20, 50];
/// Free memory that each node needs. Sizes that do not fit are skipped, because swapping would distort the results.
const NODE_MIB: u64 = 100;
/// Longest time until the largest cluster is complete on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Wait after the start, until the work of starting up is done.
const SETTLE: Duration = Duration::from_secs(10);
/// Duration of the processor measurement.
const WATCH: Duration = Duration::from_secs(10);
/// Number of status requests.
const STATUS_REQUESTS: u32 = 5;
/// Largest allowed growth compared with the linear extrapolation. The excess is within the variation between runs.
const GROWTH_RATIO_MAX: f64 = 1.1;

/// Measured costs with their units.
const COSTS: &[(&str, &str)] = &[
    ("time until all are ready", "ms"),
    ("memory of all nodes", "MiB"),
    ("processor time of all idle nodes", "%"),
    ("`cluster status`", "ms"),
];

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut rows: Vec<Vec<Samples>> = Vec::new();
    let sizes: Vec<u64> = SIZES.iter().copied().filter(|size| fits(*size)).collect();
    ensure!(
        !sizes.is_empty(),
        "not enough free memory for {} nodes",
        SIZES[0]
    );
    for &size in &sizes {
        let of = |(what, unit): &(&str, &'static str)| {
            Samples::of(&format!("{size} nodes: {what}"), unit)
        };
        let mut row: Vec<Samples> = COSTS.iter().map(of).collect();
        for run in 1..=request.runs {
            for (samples, cost) in row.iter_mut().zip(costs(request, size)?) {
                samples.add(cost);
            }
            println!(
                "bench: run {run}: {}",
                Samples::newest_values(&row.iter().collect::<Vec<_>>())
            );
        }
        rows.push(row);
    }
    let mut results = Results::default();
    for (cost, (what, _)) in COSTS.iter().enumerate() {
        for (step, pair) in rows.windows(2).enumerate() {
            let growth = sizes[step + 1] as f64 / sizes[step] as f64;
            let growth_ratio = pair[1][cost]
                .ratio(&pair[0][cost])
                .map(|ratio| ratio / growth);
            let text = format!(
                "{what}, {} to {} nodes, compared with linear growth",
                sizes[step],
                sizes[step + 1]
            );
            results
                .goals
                .extend(Goal::at_most(&text, growth_ratio, GROWTH_RATIO_MAX));
        }
    }
    results.all = rows.into_iter().flatten().collect();
    Ok(results)
}

fn fits(size: u64) -> bool {
    let needed_mib = size * NODE_MIB;
    let free_mib = free_mib(&fs::read_to_string("/proc/meminfo").unwrap_or_default());
    let fits = free_mib.is_none_or(|free_mib| free_mib >= needed_mib);
    if !fits {
        println!("bench: skipping {size} nodes: they may need {needed_mib} MiB of free memory");
    }
    fits
}

fn free_mib(meminfo: &str) -> Option<u64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? / 1024)
}

/// Starts `size` nodes at once, and waits until all are ready.
pub(super) fn form(cluster: &mut Cluster, size: u64) -> Result<()> {
    cluster.start(1, &JoinMode::NewCluster)?;
    for node in 2..=size {
        cluster.start(node, &JoinMode::Peer(1))?;
    }
    cluster.wait_at_most(
        TIMEOUT,
        &format!("{size} nodes that are ready"),
        |cluster| {
            let view = cluster.ask_json(1, &["cluster", "status"])?;
            let nodes = cluster::array(&view, "/nodes")?;
            let ready = nodes.iter().filter(|node| node["state"] == "ready").count();
            ensure!(ready as u64 == size, "{ready} nodes are ready");
            Ok(())
        },
    )
}

/// Measures the quantities in [`COSTS`] for one cluster.
fn costs(request: &Request, size: u64) -> Result<[f64; 4]> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    let started = Instant::now();
    form(&mut cluster, size)?;
    let formed_ms = started.elapsed().as_secs_f64() * 1000.0;
    request.interrupt.wait(SETTLE)?;
    let pids = (1..=size)
        .map(|node| cluster.pid(node))
        .collect::<Result<Vec<_>>>()?;
    let before = usages(&pids)?;
    request.interrupt.wait(WATCH)?;
    let after = usages(&pids)?;
    let percent = before
        .iter()
        .zip(&after)
        .map(|(before, after)| after.cpu_percent_since(before))
        .sum();
    let mut times = Samples::of("", "ms");
    for _ in 0..STATUS_REQUESTS {
        let started = Instant::now();
        cluster.ask(1, &["cluster", "status"])?;
        times.add(started.elapsed().as_secs_f64() * 1000.0);
    }
    let status_ms = times
        .median()
        .context("at least one status request was measured")?;
    cluster.shut_down()?;
    Ok([
        formed_ms,
        after.iter().map(|usage| usage.memory_mib).sum(),
        percent,
        status_ms,
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_memory_is_read_from_mem_available() {
        assert_eq!(
            free_mib("MemTotal: 9 kB\nMemAvailable:   204800 kB\n"),
            Some(200)
        );
        assert_eq!(free_mib("MemTotal: 9 kB\n"), None);
    }
}
