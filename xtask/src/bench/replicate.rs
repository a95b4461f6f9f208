//! Measures what a replica costs its guest, how much it sends, and how far it lags.
//!
//! Two nodes run on this host, so the replica's work competes with the guest for processors and the disk. The guest's
//! disk is set to write through, which makes QEMU flush each write.

use super::Request;
use super::samples::{Goal, Results, Samples};
use crate::cluster::{self, Cluster, JoinMode};
use crate::guest;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::time::{Duration, Instant};

const VM: &str = "db";
/// Each measurement of writes takes this long, which is four points.
const SECONDS: u32 = 20;
const RPO: &str = "10s";
const SAMPLE_EVERY: Duration = Duration::from_millis(250);
/// The guest's writes for the ratio of bytes: 50 MiB in one piece, and 256 scattered blocks of 4 KiB.
const CHANGE: &str = "for i in 0 1 2 3 4; do dd if=/tmp/random of=/dev/vda bs=1M seek=$((100 + i * 10)) oflag=direct; done; \
    for i in $(seq 256); do dd if=/tmp/random of=/dev/vda bs=4k count=1 skip=$i seek=$((60000 + i * 500)) oflag=direct; done";
const CHANGED_BYTES: f64 = (51 << 20) as f64;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    cluster.start(2, &JoinMode::Peer(1))?;
    cluster.wait_for("node 2", |cluster| cluster.ask(2, &["cluster", "status"]))?;
    cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    cluster.ask(1, &["run", "tiny", "--name", VM, "--node", "1", "--memory", "256M", "--disk", "8G", "--", "true"])?;
    exec(&cluster, "head -c 10485760 /dev/urandom >/tmp/random; echo 'write through' >/sys/block/vda/cache_type")?;

    let sides = ["without a replica", "with a replica"];
    let mut latency = sides.map(|side| Samples::of(&format!("flushed write of 4 KiB, {side}"), "ms"));
    let mut rate = sides.map(|side| Samples::of(&format!("flushed writes of 1 MiB, {side}"), "MiB/s"));
    let mut sent = Samples::of("bytes on the link over bytes changed", "");
    let mut age = Samples::of("highest age at 10 MiB/s, with an RPO of 2 s", "s");
    for run in 1..=request.runs {
        for replicas in [0, 1] {
            cluster.ask(1, &["vm", "set", VM, "--replicas", &replicas.to_string(), "--rpo", RPO])?;
            await_replicas(&mut cluster, replicas)?;
            latency[replicas].add(1000.0 / (repeats_per_second(&cluster, "bs=4k count=256")? * 256.0));
            rate[replicas].add(repeats_per_second(&cluster, "bs=1M")? * 10.0);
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
            Samples::newest_values(&[&latency[0], &latency[1], &rate[0], &rate[1], &sent, &age])
        );
    }
    cluster.ask(1, &["vm", "delete", VM])?;
    cluster.shut_down()?;

    let goals = [
        Goal::at_most("latency with a replica over that without", latency[1].ratio(&latency[0]), 1.1),
        Goal::at_least("throughput, the same", rate[1].ratio(&rate[0]), 0.9),
        Goal::at_most("bytes on the link over bytes changed", sent.median(), 1.2),
    ];
    Ok(Results {
        all: latency.into_iter().chain(rate).chain([sent, age]).collect(),
        goals: goals.into_iter().flatten().collect(),
    })
}

fn exec(cluster: &Cluster, script: &str) -> Result<String> {
    cluster.ask(1, &["vm", "exec", VM, &format!("{{ {script}; }} 2>/dev/null")])
}

fn replicas(cluster: &Cluster) -> Result<Vec<Value>> {
    Ok(cluster.ask_json(1, &["vm", "status", VM])?["replica_status"].as_array().cloned().unwrap_or_default())
}

fn await_replicas(cluster: &mut Cluster, count: usize) -> Result<()> {
    cluster.wait_for("the replica", |cluster| {
        let all = replicas(cluster)?;
        ensure!(all.len() == count && all.iter().all(|it| it["bytes_at_risk"] == 0), "the replicas are {all:?}");
        Ok(())
    })
}

/// Repeats a `dd` with these arguments in the guest, each time at another one of 20 places.
fn repeats_per_second(cluster: &Cluster, arguments: &str) -> Result<f64> {
    let script = format!(
        "now() {{ read t _ </proc/uptime; t=${{t%.*}}${{t#*.}}; }}; now; start=$t; n=0; \
         while [ $((t - start)) -lt {SECONDS}00 ]; do \
         dd if=/tmp/random of=/dev/vda {arguments} oflag=direct,seek_bytes seek=$((n % 20 * 10))M; n=$((n + 1)); now; done; \
         echo $n $((t - start))"
    );
    let answer = exec(cluster, &script)?;
    let numbers: Vec<f64> = answer.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    let [repeats, hundredths] = numbers[..] else { anyhow::bail!("the guest has answered {answer:?}") };
    Ok(repeats / hundredths * 100.0)
}

fn highest_age_s(cluster: &Cluster) -> Result<f64> {
    let script = format!(
        "for n in $(seq {SECONDS}); do sleep 1 & dd if=/tmp/random of=/dev/vda bs=1M seek=$((n * 10)) oflag=direct; wait; done"
    );
    std::thread::scope(|scope| {
        let (writing, mut highest_ms) = (scope.spawn(|| exec(cluster, &script)), 0);
        while !writing.is_finished() {
            let asked = Instant::now();
            highest_ms = highest_ms.max(cluster::unsigned(&Value::from(replicas(cluster)?), "/0/age_ms")?);
            std::thread::sleep(SAMPLE_EVERY.saturating_sub(asked.elapsed()));
        }
        writing.join().expect("the thread does not panic").map(|_| highest_ms as f64 / 1000.0)
    })
}

/// Returns the bytes that all processes of this host have sent over loopback.
fn loopback_bytes() -> Result<f64> {
    let text =
        std::fs::read_to_string("/sys/class/net/lo/statistics/tx_bytes").context("read the counter of loopback")?;
    text.trim().parse().context("read the counter of loopback")
}
