//! Measures how much a node fetches when a guest copies one file of 1 MiB from a backup of 10 GiB.
//!
//! The disk has ext4 with 10,000 files of random bytes in 100 folders. Each run attaches the backup anew, so no cache
//! has anything, and reads another file. The kernel counts all bytes that the node reads meanwhile, from any file.

use super::Request;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::process::Command;
use std::time::Instant;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::{guest, process, setup};

const MIB: u64 = 1 << 20;
const FOLDERS: u32 = 100;
const FILES_PER_FOLDER: u32 = 100;
const FETCHED_MIB_MAX: f64 = 50.0;

pub(super) fn run(request: &Request) -> Result<Results> {
    setup::install_missing(&[setup::Tool::Mke2fs])?;
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    let files = Vec::from_iter((0..request.runs).map(|run| {
        let number = (run * 3_571 + 1_234) % (FOLDERS * FILES_PER_FOLDER);
        format!(
            "{}/{}",
            number / FILES_PER_FOLDER,
            number % FILES_PER_FOLDER
        )
    }));
    let sums = back_up(&cluster, &files)?;
    ask(&cluster, "vm create rescue --image tiny --memory 128M")?;
    cluster.ask(1, &["vm", "exec", "rescue", "load-volumes; mkdir -p /mnt"])?;

    let mut attach = Samples::of("`backup attach`", "s");
    let mut copy = Samples::of("until the guest has the file", "s");
    let mut fetched = Samples::of("read by the node", "MiB");
    for (file, sum) in files.iter().zip(sums) {
        request.interrupt.check()?;
        let before = read_bytes(cluster.pid(1)?)?;
        let started = Instant::now();
        ask(&cluster, "backup attach db --to rescue")?;
        attach.add(started.elapsed().as_secs_f64());

        let script = format!(
            "until [ -b /dev/sda ]; do sleep 0.1; done; mount -t ext4 -o ro,noload /dev/sda /mnt && \
             md5sum < /mnt/{file} && umount /mnt"
        );
        let found = cluster.ask(1, &["vm", "exec", "rescue", &script])?;
        copy.add(started.elapsed().as_secs_f64());
        ensure!(found.starts_with(&sum), "the guest has read another file");
        fetched.add((read_bytes(cluster.pid(1)?)? - before) as f64 / MIB as f64);
        println!(
            "bench: {}",
            Samples::newest_values(&[&attach, &copy, &fetched])
        );

        ask(&cluster, "backup detach --from rescue")?;
        cluster.ask(
            1,
            &[
                "vm",
                "exec",
                "rescue",
                "while [ -b /dev/sda ]; do sleep 0.1; done",
            ],
        )?;
    }
    ask(&cluster, "vm delete rescue")?;
    cluster.shut_down()?;

    let goal = Goal::at_most("most MiB for one file", fetched.max(), FETCHED_MIB_MAX);
    Ok(Results {
        all: vec![attach, copy, fetched],
        goals: Vec::from_iter(goal),
    })
}

fn ask(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.ask(1, &Vec::from_iter(line.split(' ')))
}

/// Makes the backup of the VM `db`. Returns the checksums of some of its files.
fn back_up(cluster: &Cluster, files: &[String]) -> Result<Vec<String>> {
    let created = ask(
        cluster,
        "vm create db --image tiny --memory 128M --disk 11G -o json",
    )?;
    let created = serde_json::from_str(&created)?;
    ask(cluster, "vm stop db --force")?;
    let folder = cluster
        .data_dir(1)
        .join("vms")
        .join(cluster::text(&created, "/id")?);

    let tree = cluster.dir().join("tree");
    write_files(&tree).context("write the files")?;
    let sum_of = |file| process::text(Command::new("md5sum").arg(tree.join(file)));
    let sums = files
        .iter()
        .map(|file| Ok(sum_of(file)?.chars().take(32).collect()));
    let sums = sums.collect::<Result<_>>()?;

    let raw = cluster.dir().join("disk.raw");
    let mut mke2fs = Command::new("mke2fs");
    process::output(
        mke2fs
            .args(["-q", "-t", "ext4", "-d"])
            .args([&tree, &raw])
            .arg("11G"),
    )?;
    fs::remove_dir_all(tree)?;
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-n", "-f", "raw", "-O", "qcow2"]);
    process::output(convert.arg(&raw).arg(folder.join("disk.qcow2")))?;
    fs::remove_file(raw)?;

    let [target, key] = ["backups", "key"].map(|name| cluster.dir().join(name));
    fs::create_dir(&target)?;
    let mut add = cluster.command_to(1, &["backup", "target", "add", "local"]);
    process::output(add.arg(target).arg("--key-file").arg(key))?;
    process::output(&mut cluster.command_to(1, &["backup", "create", "db"]))?;
    Ok(sums)
}

fn write_files(tree: &Path) -> Result<()> {
    let mut random = File::open("/dev/urandom")?;
    let mut content = vec![0; MIB as usize];
    for folder in 0..FOLDERS {
        let folder = tree.join(folder.to_string());
        fs::create_dir_all(&folder)?;
        for file in 0..FILES_PER_FOLDER {
            random.read_exact(&mut content)?;
            fs::write(folder.join(file.to_string()), &content)?;
        }
    }
    Ok(())
}

/// Returns the bytes that a process has read so far, also from the page cache.
fn read_bytes(pid: u32) -> Result<u64> {
    let counters = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let value = counters
        .lines()
        .find_map(|line| line.strip_prefix("rchar: "));
    Ok(value.context("the kernel does not count reads")?.parse()?)
}
