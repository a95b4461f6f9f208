//! Measures the processor time of a node whose guests do nothing, without and with replicas.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::samples::{Goal, Results, Samples};
use super::usage::Usage;
use super::{Request, scale};
use xtask::cluster::{self, Cluster};
use xtask::service;

/// Time for which a node asks a new guest often for the end of its first boot, and a little more.
const FIRST_BOOT: Duration = Duration::from_secs(310);
/// Duration of a measurement. A node visits each guest once in this time.
const WATCH: Duration = Duration::from_secs(60);
/// Time limit for the first points of all replicas.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(600);
/// Time in which a new replica has its first sync without changes, with the default RPO.
const SETTLE: Duration = Duration::from_secs(45);
/// Highest allowed processor time of the node without and with replicas, as a percentage of one processor.
const GOALS_PERCENT: [f64; 2] = [1.0, 2.0];

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut results = Results::default();
    for &count in request.idle_guests {
        let stages = ["in their first boot", "at rest", "with replicas"];
        let mut all = stages.map(|stage| Samples::of(&format!("{count} guests {stage}"), "%"));
        for run in 1..=request.runs {
            for (samples, percent) in all.iter_mut().zip(measure(request, count)?) {
                samples.add(percent);
            }
            let values = Samples::newest_values(&all.each_ref());
            println!("bench: run {run}: {values}");
        }
        for ((stage, samples), percent) in stages.iter().zip(&all).skip(1).zip(GOALS_PERCENT) {
            let what = format!("processor time with {count} guests {stage}");
            let goal = Goal::at_most(&what, samples.median(), percent);
            results.goals.extend(goal);
        }
        results.all.extend(all);
    }
    Ok(results)
}

/// Returns the processor time of the guests' node in each stage.
fn measure(request: &Request, count: usize) -> Result<[f64; 3]> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_CAPACITY_VCPUS", "1000");
    cluster.set("BLIXARD_CAPACITY_MEMORY_MIB", "64000");
    scale::form(&mut cluster, 2)?;
    std::fs::write(cluster.dir().join("halt.raw"), service::boot_sector_disk())?;
    let ask = |cluster: &Cluster, line: &str| cluster.ask(1, &Vec::from_iter(line.split(' ')));
    ask(&cluster, "image import halt.raw")?;
    for number in 0..count {
        let create = format!("vm create idle{number} --image halt --memory 64M --node 1");
        ask(&cluster, &create)?;
    }

    let pid = cluster.pid(1)?;
    let percent = || {
        let before = Usage::of(pid)?;
        request.interrupt.wait(WATCH)?;
        anyhow::Ok(Usage::of(pid)?.cpu_percent_since(&before))
    };
    let in_first_boot = percent()?;
    request.interrupt.wait(FIRST_BOOT - WATCH)?;
    let at_rest = percent()?;

    for number in 0..count {
        ask(
            &cluster,
            &format!("vm set idle{number} --unset node --replicas 1"),
        )?;
    }
    cluster.wait_at_most(REPLICAS_TIMEOUT, "the replicas", |cluster| {
        let vms = cluster.ask_json(1, &["vm", "list"])?;
        let vms = cluster::array(&vms, "")?.iter();
        let whole = vms.filter(|vm| vm["options"]["replicas"][0]["state"] == "whole");
        ensure!(whole.count() == count, "not all are whole");
        Ok(())
    })?;
    request.interrupt.wait(SETTLE)?;
    Ok([in_first_boot, at_rest, percent()?])
}
