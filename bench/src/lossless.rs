//! Measures what `--rpo 0` costs its guest, and how soon the VM is in sync again.
//!
//! Three nodes run on this host: node 1 has the guest, node 2 its replica, and node 3 only votes.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use xtask::cluster::{self, Cluster, JoinMode};

use super::Request;
use super::guest_writes::{self, VM, latency_ms, mib_per_second, paced_writes, replicas};
use super::latency::LatencyRows;
use super::replicate::check_replicas;
use super::samples::{Goal, Results, Samples};

const REPLICA: u64 = 2;
/// Each `dd` writes 10 MiB, and flushes once.
const SEQUENTIAL: &str = "bs=1M conv=fsync";
/// Time of the writes during which the replica begins to hang, and the time after which it does.
const WRITE_TIME: Duration = Duration::from_secs(12);
const HANG_DELAY: Duration = Duration::from_secs(5);

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    let _memory = start(&mut cluster)?;

    let sides = ["without a replica", "with --rpo 0"];
    let mut latency =
        sides.map(|side| Samples::of(&format!("mean flushed write of 4 KiB, {side}"), "ms"));
    let mut rate = ["with --rpo 10s", sides[1]]
        .map(|side| Samples::of(&format!("sequential writes, {side}"), "MiB/s"));
    let mut round_trip = Samples::of("round trip to the replica", "ms");
    let mut stall = Samples::of("longest flush when the replica hangs", "s");
    let mut guard = Samples::of("peak memory of the guard, with a silent replica", "MiB");
    let mut after_restart = Samples::of("in sync after kill -9 of the node", "s");
    let mut after_move = Samples::of("in sync after a live migration", "s");
    for _ in 0..request.runs {
        set(&cluster, "--ha=off --replicas 0 --rpo 10s")?;
        cluster.wait_for("no replica", |cluster| check_replicas(cluster, 0))?;
        guest_writes::set_cache(&cluster, "write through")?;
        latency[0].add(latency_ms(&cluster)?);

        set(&cluster, "--ha")?;
        cluster.wait_for("the replica", |cluster| check_replicas(cluster, 1))?;
        rate[0].add(sequential_rate(&cluster)?);

        set(&cluster, "--rpo 0")?;
        await_sync(&mut cluster)?;
        latency[1].add(latency_ms(&cluster)?);
        round_trip.add(round_trip_ms(&cluster)?);
        rate[1].add(sequential_rate(&cluster)?);

        let writes = with_hanging_replica(&mut cluster, |it| paced_writes(it, WRITE_TIME))?;
        stall.add(writes.max_ms / 1e3);
        with_hanging_replica(&mut cluster, sequential_rate)?;
        guard.add(peak_mib_of_guard(&cluster)?);

        cluster.kill(1)?;
        cluster.restart(1)?;
        after_restart.add(await_sync(&mut cluster)?);
        for node in ["2", "1"] {
            cluster.ask(1, &["vm", "migrate", VM, "--to", node])?;
            after_move.add(await_sync(&mut cluster)?);
        }
    }

    let mut paced = sides.map(|side| LatencyRows::of(&format!("a write at a fixed rate, {side}")));
    guest_writes::set_cache(&cluster, "write through")?;
    paced[1].add(paced_writes(&cluster, request.paced_time)?)?;
    set(&cluster, "--ha=off --replicas 0 --rpo 10s")?;
    paced[0].add(paced_writes(&cluster, request.paced_time)?)?;
    cluster.ask(1, &["vm", "delete", VM])?;
    cluster.shut_down()?;

    let medians = [&latency[1], &round_trip, &latency[0]].map(Samples::median);
    let mut slowdown = None;
    if let [Some(lossless), Some(round_trip), Some(alone)] = medians {
        slowdown = Some((lossless - round_trip) / alone);
    }
    let goals = [
        Goal::at_most(
            "a flushed write less one round trip, over that without a replica",
            slowdown,
            1.5,
        ),
        Goal::at_least(
            "sequential writes over those with --rpo 10s",
            rate[1].ratio(&rate[0]),
            0.8,
        ),
        Goal::at_most("longest flush, in s", stall.max(), 2.5),
        Goal::at_most("in sync after a restart, in s", after_restart.max(), 5.0),
        Goal::at_most("in sync after a migration, in s", after_move.max(), 5.0),
    ];
    Ok(Results {
        all: latency
            .into_iter()
            .chain([round_trip])
            .chain(rate)
            .chain([stall, guard, after_restart, after_move])
            .chain(paced.into_iter().flat_map(LatencyRows::into_rows))
            .collect(),
        goals: goals.into_iter().flatten().collect(),
    })
}

/// Starts the nodes and the guest. Returns the data directory of the replica's node.
fn start(cluster: &mut Cluster) -> Result<tempfile::TempDir> {
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    let memory = guest_writes::keep_in_memory(cluster, REPLICA)?;
    cluster.start(REPLICA, &JoinMode::Peer(1))?;
    cluster.start(3, &JoinMode::Peer(1))?;
    cluster.wait_for_voters(1, 3, 3)?;
    cluster.ask(1, &["cluster", "cordon", "3"])?;

    guest_writes::boot(cluster)?;
    set(cluster, "--unset node")?;
    Ok(memory)
}

fn set(cluster: &Cluster, flags: &str) -> Result<()> {
    let words = ["vm", "set", VM].into_iter().chain(flags.split(' '));
    cluster.ask(1, &Vec::from_iter(words)).map(drop)
}

/// Waits until flushes wait for a replica. Returns the seconds that this has taken.
fn await_sync(cluster: &mut Cluster) -> Result<f64> {
    let started = Instant::now();
    cluster.wait_for("a replica in sync", |cluster| {
        let all = replicas(cluster)?;
        let is_in_sync = all.iter().any(|replica| {
            let sync = &replica["sync"];
            sync["state"] == "in_sync" && sync["wait_us"].is_u64()
        });
        ensure!(is_in_sync, "the replicas are {all:?}");
        Ok(())
    })?;
    Ok(started.elapsed().as_secs_f64())
}

fn sequential_rate(cluster: &Cluster) -> Result<f64> {
    guest_writes::set_cache(cluster, "write back")?;
    let rate = mib_per_second(cluster, SEQUENTIAL, 10)?;
    guest_writes::set_cache(cluster, "write through")?;
    Ok(rate)
}

fn round_trip_ms(cluster: &Cluster) -> Result<f64> {
    let peers = cluster.ask_json(1, &["peer", "list"])?;
    let mut peers = cluster::array(&peers, "")?.iter();
    let replica = peers.find(|peer| peer["node"] == REPLICA);
    let replica = replica.context("the replica's node is no peer")?;
    Ok(cluster::unsigned(replica, "/round_trip_us")? as f64 / 1e3)
}

/// Stops the replica's node in the middle of a measurement, so that the wait for it is a part of the measured time.
fn with_hanging_replica<T>(
    cluster: &mut Cluster,
    measure: impl FnOnce(&Cluster) -> Result<T>,
) -> Result<T> {
    let node = Pid::from_raw(cluster.pid(REPLICA)?.try_into()?).context("the pid is 0")?;
    let (stopped, measured) = std::thread::scope(|scope| {
        let stopping = scope.spawn(|| {
            std::thread::sleep(HANG_DELAY);
            kill_process(node, Signal::STOP)
        });
        let measured = measure(cluster);
        (
            stopping.join().expect("the thread does not panic"),
            measured,
        )
    });
    stopped?;
    kill_process(node, Signal::CONT)?;
    await_sync(cluster)?;
    measured
}

fn peak_mib_of_guard(cluster: &Cluster) -> Result<f64> {
    let qemu = cluster::unsigned(&cluster.ask_json(1, &["vm", "status", VM])?, "/live/pid")?;
    let guard = number_in_status(qemu, "PPid:")?;
    Ok(number_in_status(guard, "VmHWM:")? as f64 / 1024.0)
}

fn number_in_status(pid: u64, field: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = status.lines().find_map(|line| line.strip_prefix(field));
    let number = value.and_then(|value| value.split_whitespace().next());
    Ok(number
        .context("a field of the process is missing")?
        .parse()?)
}
