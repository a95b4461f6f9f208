//! Measures live moves of the tiny guest between two hosts.

mod plain;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use blixard_lab::{Family, Lab, Link};

use super::Request;
use super::samples::{Goal, Results, Samples};
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::guest;

const VM: &str = "db";
const MEMORY_MIB: u32 = 256;
const PIECE_MIB: u32 = 8;
/// Fills 64 MiB of the guest's memory with random bytes.
const FILL_MEMORY: &str =
    "head -c 8388608 /dev/urandom >/tmp/random; for n in $(seq 7); do cp /tmp/random /tmp/$n; done";
/// Writes 4 MiB a second to the disk, until `/tmp/on` is deleted.
const WRITE: &str = "touch /tmp/on; (n=0; while [ -e /tmp/on ]; do sleep 0.25 & \
    dd if=/tmp/random of=/dev/vda bs=1M count=1 seek=$((n % 100)) oflag=direct; wait; n=$((n + 1)); done) </dev/null >/dev/null 2>&1 &";
const REST: &str = "rm -f /tmp/on";

struct Path {
    name: &'static str,
    link: Link,
    /// Data on the guest's disk.
    disk_mib: u32,
}

/// Duration and pause of a move. One that was given up has no pause.
type Figures = (Duration, Option<u64>);

pub(super) fn run(request: &Request) -> Result<Results> {
    let lan = Path {
        name: "LAN",
        link: Link {
            rate_mbit: Some(1000),
            ..Link::default()
        },
        disk_mib: 1024,
    };
    // Each of the four links on the way there and back adds a quarter of the round trip.
    let link = Link {
        delay: Duration::from_millis(50) / 4,
        loss_per_mille: 5,
        rate_mbit: Some(200),
        queue: None,
    };
    let mut results = Results::default();
    for path in [
        lan,
        Path {
            name: "50 ms, 1 % loss",
            link,
            disk_mib: 128,
        },
    ] {
        measure(request, &path, &mut results)?;
    }
    Ok(results)
}

fn measure(request: &Request, path: &Path, results: &mut Results) -> Result<()> {
    let mut lab = Lab::new()?;
    let segment = lab.segment(Family::V4)?;
    let hosts = [lab.host(segment, path.link)?, lab.host(segment, path.link)?];
    let lab = Arc::new(lab);
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    for (node, host) in (1..).zip(hosts) {
        cluster.assign_host(node, &lab, host, 7001)?;
        cluster.start(
            node,
            &if node == 1 {
                JoinMode::NewCluster
            } else {
                JoinMode::Peer(1)
            },
        )?;
        cluster.wait_for("a node", |cluster| {
            cluster.ask(node, &["cluster", "status"])
        })?;
    }
    cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    let memory = format!("{MEMORY_MIB}M");
    let disk = format!("{}M", path.disk_mib);
    let fill_disk = format!(
        "for n in $(seq 0 {}); do dd if=/tmp/random of=/dev/vda bs=8M seek=$n oflag=direct; done",
        path.disk_mib / PIECE_MIB - 1
    );
    let fill = format!("{FILL_MEMORY}; {fill_disk} 2>/dev/null; sync");
    cluster.ask(
        1,
        &[
            "run", "tiny", "--name", VM, "--memory", &memory, "--disk", &disk, "--", &fill,
        ],
    )?;
    let status = cluster.ask_json(1, &["vm", "status", VM])?;
    let plain = plain::Hosts::new(
        &lab,
        hosts,
        cluster.dir(),
        path.disk_mib,
        cluster::text(&status, "/live/accelerator")?,
    )?;

    let is_lan = path.link.delay.is_zero();
    let name = path.name;
    for (guest, script, replicas) in [
        ("idle", REST, 0),
        ("writing", WRITE, 0),
        ("with a replica", REST, 1),
    ] {
        let of = |what: &str, unit| Samples::of(&format!("{name}, {guest}: {what}"), unit);
        let mut all = [
            of("total", "s"),
            of("pause", "ms"),
            of("total of QEMU", "s"),
            of("pause of QEMU", "ms"),
        ];
        for number in (1..=request.runs).filter(|_| is_lan || replicas == 0) {
            request.interrupt.check()?;
            let sides = [
                migrate(&mut cluster, script, replicas)?,
                plain.migrate(script)?,
            ];
            for ((total, pause_ms), samples) in sides.into_iter().zip(all.chunks_mut(2)) {
                samples[0].add(total.as_secs_f64());
                pause_ms
                    .into_iter()
                    .for_each(|ms| samples[1].add(ms as f64));
            }
            println!("bench: run {number}: {name}, {guest}: {sides:?}");
        }
        let bound = if replicas > 0 {
            0.1
        } else if is_lan && script == WRITE {
            1.2
        } else if is_lan {
            1.3
        } else {
            1.0
        };
        results.goals.extend(Goal::at_most(
            &format!("{name}, {guest}: total over QEMU's"),
            all[0].ratio(&all[2]),
            bound,
        ));
        results.goals.extend(Goal::at_most(
            &format!("{name}, {guest}: pause, ms"),
            all[1].median().filter(|_| is_lan),
            300.0,
        ));
        results
            .all
            .extend(all.into_iter().filter(|samples| samples.median().is_some()));
    }
    cluster.ask(1, &["vm", "delete", VM])?;
    cluster.shut_down()
}

fn migrate(cluster: &mut Cluster, script: &str, replicas: usize) -> Result<Figures> {
    cluster.ask(1, &["vm", "set", VM, "--replicas", &replicas.to_string()])?;
    cluster.wait_for("the replicas", |cluster| {
        let all = cluster.ask_json(1, &["vm", "status", VM])?["replica_status"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        ensure!(
            all.len() == replicas && all.iter().all(|replica| replica["bytes_at_risk"] == 0),
            "the replicas are {all:?}"
        );
        Ok(())
    })?;
    rustix::fs::sync();
    cluster.ask(1, &["vm", "exec", VM, script])?;
    let moved = cluster.ask_json(1, &["vm", "migrate", VM])?;
    cluster.ask(1, &["vm", "exec", VM, REST])?;
    Ok((
        Duration::from_millis(cluster::unsigned(&moved, "/duration_ms")?),
        moved["pause_ms"].as_u64(),
    ))
}
