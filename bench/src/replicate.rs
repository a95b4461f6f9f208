//! Measures what a replica costs its guest, how much it sends, and how far it lags. It also measures the guest while
//! the target of a backup hangs.
//!
//! Two nodes run on this host, so the replica's work competes with the guest for processors and the disk.

use super::guest_writes::{
    self, SECONDS, VM, exec, latency_ms, mib_per_second, paced_writes, replicas,
};
use super::latency::LatencyRows;
use super::samples::{Goal, Results, Samples};
use super::{Request, s3};
use anyhow::{Context, Result, ensure};
use blixard_lab::KillOnDrop;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::scenarios;

const RPO: &str = "10s";
const HANGING: &str = "while the target of a backup hangs";
const SAMPLE_EVERY: Duration = Duration::from_millis(250);
/// The guest's writes for the ratio of bytes: 50 MiB in one piece, and 256 scattered blocks of 4 KiB.
const CHANGE: &str = "for i in 0 1 2 3 4; do dd if=/tmp/random of=/dev/vda bs=1M seek=$((100 + i * 10)) oflag=direct; done; \
    for i in $(seq 256); do dd if=/tmp/random of=/dev/vda bs=4k count=1 skip=$i seek=$((60000 + i * 500)) oflag=direct; done";
const CHANGED_BYTES: f64 = (51 << 20) as f64;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    let _memory = guest_writes::keep_in_memory(&cluster, 2)?;
    cluster.start(2, &JoinMode::Peer(1))?;
    cluster.wait_for("node 2", |cluster| cluster.ask(2, &["cluster", "status"]))?;
    guest_writes::boot(&cluster)?;
    let server = add_s3_target(&mut cluster)?;

    let sides = ["without a replica", "with a replica"];
    let mut latency =
        sides.map(|side| Samples::of(&format!("mean flushed write of 4 KiB, {side}"), "ms"));
    let mut rate =
        sides.map(|side| Samples::of(&format!("flushed writes of 1 MiB, {side}"), "MiB/s"));
    let mut hanging = Samples::of(&format!("mean flushed write of 4 KiB, {HANGING}"), "ms");
    let mut sent = Samples::of("bytes on the link over bytes changed", "");
    let mut age = Samples::of("highest age at 10 MiB/s, with an RPO of 2 s", "s");
    for run in 1..=request.runs {
        for replicas in [0, 1] {
            set_replicas(&mut cluster, replicas)?;
            rate[replicas].add(mib_per_second(&cluster, "bs=1M", 10)?);
            await_replicas(&mut cluster, replicas)?;
            latency[replicas].add(latency_ms(&cluster)?);
            if replicas == 0 {
                hanging.add(with_hanging_target(&mut cluster, &server, latency_ms)?);
            }
        }

        cluster.ask(1, &["vm", "set", VM, "--rpo", "2s"])?;
        await_replicas(&mut cluster, 1)?;
        let before = loopback_bytes()?;
        exec(&cluster, CHANGE)?;
        await_replicas(&mut cluster, 1)?;
        sent.add((loopback_bytes()? - before) / CHANGED_BYTES);
        age.add(highest_age_s(&cluster)?);
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[
                &latency[0],
                &latency[1],
                &rate[0],
                &rate[1],
                &hanging,
                &sent,
                &age
            ])
        );
    }

    let mut paced = [sides[0], sides[1], HANGING]
        .map(|case| LatencyRows::of(&format!("a write at a fixed rate, {case}")));
    let measure = |cluster: &Cluster| paced_writes(cluster, request.paced_time);
    for replicas in [1, 0] {
        set_replicas(&mut cluster, replicas)?;
        paced[replicas].add(measure(&cluster)?)?;
    }
    paced[2].add(with_hanging_target(&mut cluster, &server, measure)?)?;
    cluster.ask(1, &["vm", "delete", VM])?;
    cluster.shut_down()?;

    let goals = [
        Goal::at_most(
            "latency with a replica over that without",
            latency[1].ratio(&latency[0]),
            1.1,
        ),
        Goal::at_least("throughput, the same", rate[1].ratio(&rate[0]), 0.9),
        Goal::at_most(
            "latency with a hanging target over that without",
            hanging.ratio(&latency[0]),
            2.0,
        ),
        Goal::at_most("bytes on the link over bytes changed", sent.median(), 1.2),
    ];
    Ok(Results {
        all: latency
            .into_iter()
            .chain(rate)
            .chain([hanging, sent, age])
            .chain(paced.into_iter().flat_map(LatencyRows::into_rows))
            .collect(),
        goals: goals.into_iter().flatten().collect(),
    })
}

fn set_replicas(cluster: &mut Cluster, count: usize) -> Result<()> {
    let replicas = count.to_string();
    cluster.ask(1, &["vm", "set", VM, "--replicas", &replicas, "--rpo", RPO])?;
    await_replicas(cluster, count)
}

fn await_replicas(cluster: &mut Cluster, count: usize) -> Result<()> {
    cluster.wait_for("the replica", |cluster| check_replicas(cluster, count))
}

/// Checks that the VM has this many replicas, and that each has all writes.
pub(super) fn check_replicas(cluster: &Cluster, count: usize) -> Result<()> {
    let all = replicas(cluster)?;
    ensure!(
        all.len() == count && all.iter().all(|replica| replica["bytes_at_risk"] == 0),
        "the replicas are {all:?}"
    );
    Ok(())
}

/// Starts an S3 server, and makes a first backup there.
fn add_s3_target(cluster: &mut Cluster) -> Result<KillOnDrop> {
    let address = ([127, 0, 0, 1], cluster.free_port()?).into();
    let server = s3::add_target(cluster, Command::new(scenarios::rclone()?), address)?;
    cluster.ask(1, &["backup", "create", VM])?;
    Ok(server)
}

/// Stops the server while a backup reads its point, so that QEMU copies each block before the guest overwrites it.
fn with_hanging_target<T>(
    cluster: &mut Cluster,
    server: &KillOnDrop,
    measure: impl FnOnce(&Cluster) -> Result<T>,
) -> Result<T> {
    let qemu = cluster::unsigned(&cluster.ask_json(1, &["vm", "status", VM])?, "/live/pid")?;
    // Each MiB begins at another byte of the random file, so each is a new chunk.
    let first_byte = std::time::UNIX_EPOCH.elapsed()?.as_secs() % 8000 * 1000;
    let write = format!(
        "dd if=/tmp/random of=/dev/vda bs=1M count=1 iflag=skip_bytes skip=$(({first_byte} + n)) seek=$n"
    );
    exec(
        cluster,
        &format!("for n in $(seq 200); do {write} oflag=direct; done"),
    )?;

    cluster.ask(1, &["backup", "create", VM, "--no-wait"])?;
    let started = Instant::now();
    while !has_point(qemu) {
        ensure!(
            started.elapsed().as_secs() < SECONDS.into(),
            "the backup has not begun"
        );
        std::thread::yield_now();
    }
    let server = Pid::from_child(&server.0);
    kill_process(server, Signal::STOP)?;
    let measured = measure(cluster);
    let has_hung = has_point(qemu);
    kill_process(server, Signal::CONT)?;
    ensure!(has_hung, "the backup has ended before the measurement did");

    cluster.wait_for("a backup after the one that hung", |cluster| {
        cluster.ask(1, &["backup", "create", VM])
    })?;
    measured
}

fn highest_age_s(cluster: &Cluster) -> Result<f64> {
    let script = format!(
        "for n in $(seq {SECONDS}); do sleep 1 & dd if=/tmp/random of=/dev/vda bs=1M seek=$((n * 10)) oflag=direct; wait; done"
    );
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| exec(cluster, &script));
        let mut highest_ms = 0;
        while !writing.is_finished() {
            let asked = Instant::now();
            highest_ms = highest_ms.max(cluster::unsigned(
                &Value::from(replicas(cluster)?),
                "/0/age_ms",
            )?);
            std::thread::sleep(SAMPLE_EVERY.saturating_sub(asked.elapsed()));
        }
        writing
            .join()
            .expect("the thread does not panic")
            .map(|_| highest_ms as f64 / 1000.0)
    })
}

/// Returns the bytes that all processes of this host have sent over loopback.
fn loopback_bytes() -> Result<f64> {
    let text = fs::read_to_string("/sys/class/net/lo/statistics/tx_bytes")
        .context("read the counter of loopback")?;
    text.trim().parse().context("read the counter of loopback")
}

/// Returns true while QEMU has the scratch file of a point open.
fn has_point(qemu: u64) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{qemu}/fd")) else {
        return false;
    };
    descriptors
        .flatten()
        .filter_map(|descriptor| fs::read_link(descriptor.path()).ok())
        .any(|file| file.to_string_lossy().contains("scratch"))
}
