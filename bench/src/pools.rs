//! Measures the change of pool of a volume with 2 GiB of random bytes, and the longest pause of its guest meanwhile.
//!
//! Each run first copies the volume's file with `cp` and `sync`. Both copies begin with the file in the page cache. The
//! guest writes a block of the volume again and again, and notes the longest time between two writes. Its clock runs
//! on while it waits.

use super::Request;
use super::samples::{Goal, Results, Samples};
use anyhow::Result;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::Command;
use std::time::Instant;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::{guest, process};

const VOLUME_MIB: u64 = 2048;
const TIME_RATIO_MAX: f64 = 1.2;
const PAUSE_MS_MAX: f64 = 300.0;
const POOLS: [&str; 2] = ["one", "other"];

/// Starts the writes. Times are in hundredths of a second.
const START_WRITES: &str = "rm -f /tmp/stop /tmp/longest; (longest=0; last=; until [ -e /tmp/stop ]; do \
    dd if=/dev/zero of=/dev/sda bs=4k count=1 oflag=direct; read now rest </proc/uptime; now=${now%.*}${now#*.}; \
    [ -n \"$last\" ] && [ $((now - last)) -gt $longest ] && longest=$((now - last)); last=$now; \
    done; echo $longest >/tmp/longest) >/dev/null 2>&1 </dev/null &";
const END_WRITES: &str =
    "touch /tmp/stop; until [ -s /tmp/longest ]; do sleep 0.1; done; cat /tmp/longest";

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    let file = prepare(&cluster)?;

    let mut copy = Samples::of("`cp` and `sync`", "s");
    let mut change = Samples::of("`volume move`", "s");
    let mut copy_pause = Samples::of("longest pause during `cp`", "ms");
    let mut pause = Samples::of("longest pause during the move", "ms");
    for pool in POOLS
        .into_iter()
        .cycle()
        .skip(1)
        .take(request.runs as usize)
    {
        request.interrupt.check()?;
        let duplicate = cluster.dir().join(pool).join("duplicate");
        measure(&cluster, &file, [&mut copy, &mut copy_pause], || {
            process::output(Command::new("cp").args([&file, &duplicate]))?;
            process::output(Command::new("sync").arg(&duplicate)).map(drop)
        })?;
        fs::remove_file(duplicate)?;

        measure(&cluster, &file, [&mut change, &mut pause], || {
            ask(&cluster, &format!("volume move data --pool {pool}")).map(drop)
        })?;
        let all = [&copy, &change, &copy_pause, &pause];
        println!("bench: {}", Samples::newest_values(&all));
    }
    ask(&cluster, "vm delete db")?;
    cluster.shut_down()?;

    let goals = [
        Goal::at_most(
            "time beside `cp` and `sync`",
            change.ratio(&copy),
            TIME_RATIO_MAX,
        ),
        Goal::at_most("longest pause in ms", pause.max(), PAUSE_MS_MAX),
    ];
    Ok(Results {
        all: vec![copy, change, copy_pause, pause],
        goals: goals.into_iter().flatten().collect(),
    })
}

fn ask(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.ask(1, &Vec::from_iter(line.split(' ')))
}

fn in_guest(cluster: &Cluster, script: &str) -> Result<String> {
    cluster.ask(1, &["vm", "exec", "db", script])
}

/// Takes the time of a copy, and the longest pause of the guest during it.
fn measure(
    cluster: &Cluster,
    file: &Path,
    [time, pause]: [&mut Samples; 2],
    copy: impl FnOnce() -> Result<()>,
) -> Result<()> {
    io::copy(&mut File::open(file)?, &mut io::sink())?;
    process::output(&mut Command::new("sync"))?;
    in_guest(cluster, START_WRITES)?;
    let started = Instant::now();
    copy()?;
    time.add(started.elapsed().as_secs_f64());
    pause.add(10.0 * in_guest(cluster, END_WRITES)?.trim().parse::<f64>()?);
    Ok(())
}

/// Runs the guest with the full volume. Returns the link to the volume's file.
fn prepare(cluster: &Cluster) -> Result<std::path::PathBuf> {
    for pool in POOLS {
        let mut add = cluster.command_to(1, &["pool", "add", "--host", "1", pool]);
        process::output(add.arg(cluster.dir().join(pool)))?;
    }
    ask(cluster, "vm create db --image tiny --memory 128M")?;
    ask(
        cluster,
        &format!("volume create data --size {VOLUME_MIB}M --pool one"),
    )?;
    let attached = serde_json::from_str(&ask(cluster, "volume attach data db -o json")?)?;
    let folder = cluster.data_dir(1).join("vms/volumes");
    let file = folder
        .join(cluster::text(&attached, "/id")?)
        .join("disk.qcow2");
    ask(cluster, "vm stop db --force")?;

    let raw = cluster.dir().join("volume.raw");
    let mut random = File::open("/dev/urandom")?.take(VOLUME_MIB << 20);
    io::copy(&mut random, &mut File::create(&raw)?)?;
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-n", "-f", "raw", "-O", "qcow2"]);
    process::output(convert.args([&raw, &file]))?;
    fs::remove_file(raw)?;

    ask(cluster, "vm start db")?;
    in_guest(
        cluster,
        "load-volumes; until [ -b /dev/sda ]; do sleep 0.1; done",
    )?;
    Ok(file)
}
