//! Measures the list of one project's VMs: while it is the only project, and as one of 1,000 with 10,000 VMs.
//!
//! The requests go through `blixard api proxy`, because the start of a program would take longer than the list.

use super::latency::{self, Latency, LatencyRows};
use super::samples::{Goal, Results};
use super::{Request, fleet};
use anyhow::{Context, Result, ensure};
use blixard_lab::KillOnDrop;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use xtask::cluster::Cluster;

const PROJECTS: u32 = 1000;
const VMS_PER_PROJECT: usize = 10;
/// Projects that one command creates.
const PROJECTS_PER_FILE: u32 = 100;
/// Number of the listed project. Its names sort among those of the others.
const LISTED: u32 = 500;
const INTERVAL: Duration = Duration::from_millis(50);
const GOAL_RATIO: f64 = 2.0;

/// Creates the projects with these numbers and their stopped VMs, unless they exist.
fn fill(cluster: &Cluster, numbers: Range<u32>) -> Result<()> {
    let mut projects = Vec::new();
    let mut vms = Vec::new();
    for project in numbers.map(|number| format!("p{number}")) {
        let vm = |number| json!({ "name": format!("vm-{number}.{project}"), "image": fleet::IMAGE, "memory": "64M" });
        vms.extend((0..VMS_PER_PROJECT).map(vm));
        projects.push(json!({ "name": project }));
    }

    let file = cluster.dir().join("projects.json");
    std::fs::write(
        &file,
        json!({ "projects": projects, "vms": vms }).to_string(),
    )?;
    cluster.ask(
        1,
        &["apply", "--no-start", "-f", &file.display().to_string()],
    )?;
    Ok(())
}

/// Lists the VMs of the project, and checks their number.
fn list(socket: &Path) -> Result<()> {
    let mut stream = UnixStream::connect(socket).context("connect to the proxy")?;
    // With this version of HTTP, the body has no chunks, and ends with the connection.
    let request =
        format!("GET /v1/vms HTTP/1.0\r\nhost: blixard\r\nx-blixard-project: p{LISTED}\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;

    let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let vms: Vec<Value> =
        serde_json::from_str(body).with_context(|| format!("read {response:?}"))?;
    ensure!(
        vms.len() == VMS_PER_PROJECT,
        "the list has {} VMs",
        vms.len()
    );
    Ok(())
}

fn measure(request: &Request, socket: &Path, what: &str) -> Result<LatencyRows> {
    let mut rows = LatencyRows::of(what);
    for _ in 0..request.runs {
        let mut times = Vec::new();
        for due in latency::schedule(INTERVAL, request.paced_time) {
            latency::sleep_until(due);
            list(socket)?;
            times.push(due.elapsed());
        }
        rows.add(Latency::of(times)?)?;
    }
    Ok(rows)
}

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    fleet::start_voters(&mut cluster)?;
    fill(&cluster, LISTED..LISTED + 1)?;

    let socket = cluster.dir().join("api.sock");
    let mut proxy = cluster.command_to(
        1,
        &["api", "proxy", "--socket", &socket.display().to_string()],
    );
    proxy.stdout(Stdio::null());
    let proxy = KillOnDrop(proxy.spawn().context("start the proxy")?);
    cluster.wait_for("the first list", |_| list(&socket))?;
    let alone = measure(request, &socket, "the only project")?;

    for first in (0..PROJECTS).step_by(PROJECTS_PER_FILE as usize) {
        fill(&cluster, first..first + PROJECTS_PER_FILE)?;
    }
    let all = cluster
        .ask(1, &["vm", "list", "-o", "name"])?
        .lines()
        .count();
    ensure!(
        all == PROJECTS as usize * VMS_PER_PROJECT,
        "the cluster has {all} VMs"
    );
    let among = measure(request, &socket, "one of 1,000 projects")?;
    drop(proxy);
    cluster.shut_down()?;

    let ratio = among.p50.ratio(&alone.p50);
    let goal = Goal::at_most("times the p50 of the only project", ratio, GOAL_RATIO);
    Ok(Results {
        all: [alone, among]
            .into_iter()
            .flat_map(LatencyRows::into_rows)
            .collect(),
        goals: goal.into_iter().collect(),
    })
}
