//! Measures the writes of the tiny guest to its disk, which it overwrites in the first 200 MiB.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::cluster::Cluster;
use xtask::guest;

use super::latency::{self, Latency};

pub(super) const VM: &str = "db";
/// Each measurement of writes takes this long, which is four points at an RPO of 10 s.
pub(super) const SECONDS: u32 = 20;
/// For each line of input, the guest writes 4 KiB to another cluster, and answers with a line.
const WRITE_FOR_EACH_LINE: &str = "n=0; while read _; do n=$(((n + 16) % 51200)); \
    dd if=/tmp/random of=/dev/vda bs=4k count=1 seek=$n oflag=direct || exit; echo; done";
/// Interval of these writes: several times what an emulated guest takes to start `dd`.
const WRITE_EVERY: Duration = Duration::from_millis(100);

/// Boots the guest on node 1. Its disk is set to write through, which makes QEMU flush each write.
pub(super) fn boot(cluster: &Cluster) -> Result<()> {
    cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    let run = format!("run tiny --name {VM} --node 1 --memory 256M --disk 8G -- true");
    cluster.ask(1, &Vec::from_iter(run.split(' ')))?;
    exec(cluster, "head -c 10485760 /dev/urandom >/tmp/random")?;
    set_cache(cluster, "write through")
}

/// Gives a node a data directory in memory. Two hosts share no disk, so the flushes of a replica must not delay those of
/// the guest.
pub(super) fn keep_in_memory(cluster: &Cluster, node: u64) -> Result<tempfile::TempDir> {
    let memory = tempfile::Builder::new()
        .prefix("blixard-")
        .tempdir_in("/dev/shm")
        .context("make a folder in memory")?;
    std::os::unix::fs::symlink(memory.path(), cluster.data_dir(node))
        .context("link the replica's data directory")?;
    Ok(memory)
}

pub(super) fn set_cache(cluster: &Cluster, mode: &str) -> Result<()> {
    exec(
        cluster,
        &format!("echo '{mode}' >/sys/block/vda/cache_type"),
    )
    .map(drop)
}

pub(super) fn exec(cluster: &Cluster, script: &str) -> Result<String> {
    cluster.ask(
        1,
        &["vm", "exec", VM, &format!("{{ {script}; }} 2>/dev/null")],
    )
}

pub(super) fn replicas(cluster: &Cluster) -> Result<Vec<Value>> {
    Ok(
        cluster.ask_json(1, &["vm", "status", VM])?["replica_status"]
            .as_array()
            .cloned()
            .unwrap_or_default(),
    )
}

/// Times writes from this host, whose clock also runs while the guest stands still.
pub(super) fn paced_writes(cluster: &Cluster, time: Duration) -> Result<Latency> {
    let mut writer = cluster.command_to(1, &["vm", "exec", VM, WRITE_FOR_EACH_LINE]);
    latency::of_echo(&mut writer, WRITE_EVERY, time)
}

pub(super) fn latency_ms(cluster: &Cluster) -> Result<f64> {
    Ok(1000.0 / (mib_per_second(cluster, "bs=4k count=256", 1)? * 256.0))
}

/// Repeats a `dd` that writes this many MiB in the guest.
pub(super) fn mib_per_second(cluster: &Cluster, arguments: &str, mib: u32) -> Result<f64> {
    let script = format!(
        "now() {{ read t _ </proc/uptime; t=${{t%.*}}${{t#*.}}; }}; now; start=$t; n=0; \
         while [ $((t - start)) -lt {SECONDS}00 ]; do \
         dd if=/tmp/random of=/dev/vda {arguments} oflag=direct,seek_bytes seek=$((n % 200))M; n=$((n + {mib})); now; done; \
         echo $n $((t - start))"
    );
    let answer = exec(cluster, &script)?;
    let numbers: Vec<f64> = answer
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect();
    let [written_mib, hundredths] = numbers[..] else {
        anyhow::bail!("the guest has answered {answer:?}")
    };
    Ok(written_mib / hundredths * 100.0)
}
