//! Measures `blixard logs --since 1h` over ten nodes with 1 GiB of lines each, compared with grep over the same files.
//!
//! The lines are written into the nodes' folders while they are stopped, evenly over 90 days.

use super::samples::{Goal, Results, Samples};
use super::{Request, scale};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};
use xtask::cluster::Cluster;
use xtask::process;

const NODES: u64 = 10;
/// Files of a log, their size, and that of a line.
const SEGMENTS: u64 = 16;
const SEGMENT_BYTES: u64 = 64 << 20;
const LINE_BYTES: u64 = 256;
/// Time that a log covers.
const SPAN: Duration = Duration::from_hours(90 * 24);

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    cluster.set("BLIXARD_LOGS_MAX_MIB", "4096");
    scale::form(&mut cluster, NODES)?;
    let folders: Vec<_> = (1..=NODES)
        .map(|node| cluster.data_dir(node).join("logs/node"))
        .collect();
    for (node, folder) in (1..).zip(&folders) {
        request.interrupt.check()?;
        cluster.kill(node)?;
        write_log(folder).with_context(|| format!("write {}", folder.display()))?;
        cluster.restart(node)?;
    }
    for node in 1..=NODES {
        cluster.wait_for("a restarted node", |cluster| {
            cluster.ask(node, &["vm", "list"])
        })?;
    }
    let [mut own, mut grep] =
        ["`logs --since 1h`", "grep over the same files"].map(|what| Samples::of(what, "ms"));
    let mut shown = Samples::of("lines of the hour", "lines");
    for _ in 0..request.runs {
        let started = Instant::now();
        let text = process::text(&mut cluster.command_to(1, &["logs", "--since", "1h"]))?;
        own.add(started.elapsed().as_secs_f64() * 1000.0);
        ensure!(
            (1..=NODES).all(|node| text.contains(&format!("  node {node}  "))),
            "the lines of a node are missing"
        );
        shown.add(text.lines().count() as f64);
        let started = Instant::now();
        process::output(
            Command::new("grep")
                .args(["-rcF", "\"at\":"])
                .args(&folders),
        )?;
        grep.add(started.elapsed().as_secs_f64() * 1000.0);
    }
    cluster.shut_down()?;
    let goals = Goal::at_most("`logs --since 1h`, median", own.median(), 1000.0)
        .into_iter()
        .collect();
    Ok(Results {
        all: vec![own, grep, shown],
        goals,
    })
}

/// Replaces a node's log with one that ends now.
fn write_log(folder: &Path) -> Result<()> {
    fs::remove_dir_all(folder).and_then(|()| fs::create_dir(folder))?;
    let per_segment = SEGMENT_BYTES / LINE_BYTES;
    let step_us = u64::try_from(SPAN.as_micros())? / (SEGMENTS * per_segment);
    let mut at_us = u64::try_from((UNIX_EPOCH.elapsed()? - SPAN).as_micros())?;
    let message = "a line of the benchmark ".repeat(6);
    for _ in 0..SEGMENTS {
        let mut file = BufWriter::with_capacity(
            1 << 20,
            File::create(folder.join(format!("{at_us:020}.jsonl")))?,
        );
        for _ in 0..per_segment {
            let at = at_us / 1000;
            writeln!(
                file,
                r#"{{"number":{at_us},"at":{at},"level":"info","guest":null,"message":"{message}","fields":{{"a":"bc"}}}}"#
            )?;
            at_us += step_us;
        }
        file.flush()?;
    }
    Ok(())
}
