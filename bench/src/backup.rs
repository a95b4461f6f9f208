//! Measures a first backup of 4 GiB, a second one after 1 % has changed, and a restore, compared with restic and borg.
//!
//! All three read the disk of the same stopped VM, and write an encrypted and compressed repository to the same file
//! system. Half of each MiB is random, and the other half is text. Each time includes a `sync`. Each restore writes a
//! new file, which is deleted afterwards.

use super::Request;
use super::samples::{Goal, Results, Samples};
use super::usage;
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::{guest, process, setup};

pub(super) const VM: &str = "db";
const RESTORED_VM: &str = "restored";
const MIB: u64 = 1 << 20;
const DATA_MIB: u64 = 4096;
/// Distance between the MiB that change.
const CHANGE_EVERY_MIB: usize = 100;
const STEPS: [&str; 3] = ["first backup", "second backup", "restore"];
const TOOLS: [&str; 3] = ["Blixard", "restic", "borg"];

pub(super) fn run(request: &Request) -> Result<Results> {
    setup::install_missing(setup::BACKUP_COMPARATORS)?;
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    // The disk of 40 GiB stays sparse.
    cluster.set("BLIXARD_CAPACITY_OVERCOMMIT_DISK_PERCENT", "1000");
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    let disk = create_stopped_vm(&cluster, DATA_MIB)?;

    let mut times =
        TOOLS.map(|tool| STEPS.map(|step| Samples::of(&format!("{step}, {tool}"), "s")));
    let mut memory = ["4", "40"].map(|gib| {
        Samples::of(
            &format!("peak memory of the node, disk of {gib} GiB"),
            "MiB",
        )
    });
    for run in 1..=request.runs {
        let bench = Repositories::create(&cluster, &disk)?;
        for (step, name) in STEPS.iter().enumerate() {
            if step == 1 {
                change(cluster.dir(), &disk)?;
            }
            for (tool, mut command) in bench.commands(&cluster, name).into_iter().enumerate() {
                request.interrupt.check()?;
                times[tool][step].add(seconds(&mut command)?);
                bench.remove_restored()?;
                if (*name, tool) == ("restore", 0) {
                    cluster.ask(1, &["vm", "delete", RESTORED_VM])?;
                }
            }
            println!(
                "bench: run {run}: {}",
                Samples::newest_values(&times.each_ref().map(|tool| &tool[step]))
            );
        }
        bench.remove(&cluster)?;
    }

    for (size, samples) in ["4G", "40G"].into_iter().zip(&mut memory) {
        cluster.ask(1, &["vm", "set", VM, "--disk", size])?;
        cluster.kill(1)?;
        cluster.restart(1)?;
        cluster.wait_for_voters(1, 1, 1)?;
        let bench = Repositories::create(&cluster, &disk)?;
        seconds(&mut cluster.command_to(1, &["backup", "create", VM]))?;
        samples.add(usage::peak_memory_mib(cluster.pid(1)?)?);
        bench.remove(&cluster)?;
    }
    cluster.shut_down()?;

    let speed = |step: usize| {
        Some(times[1][step].median()?.min(times[2][step].median()?) / times[0][step].median()?)
    };
    let goals = [
        Goal::at_least(
            "first backup, speed over the faster comparator",
            speed(0),
            1.0,
        ),
        Goal::at_least("second backup, the same", speed(1), 10.0),
        Goal::at_least("restore, the same", speed(2), 1.0),
        Goal::at_most(
            "memory at 40 GiB over that at 4",
            memory[1].ratio(&memory[0]),
            1.1,
        ),
    ];
    Ok(Results {
        all: times.into_iter().flatten().chain(memory).collect(),
        goals: goals.into_iter().flatten().collect(),
    })
}

/// Creates the VM on node 1, with this much data on its disk. Returns the file of that disk.
pub(super) fn create_stopped_vm(cluster: &Cluster, data_mib: u64) -> Result<PathBuf> {
    cluster.import_guest(1, "tiny", guest::INITRD)?;
    let created = cluster.ask_json(
        1,
        &[
            "vm", "create", VM, "--image", "tiny", "--memory", "128M", "--disk", "4G",
        ],
    )?;
    cluster.ask(1, &["vm", "stop", VM, "--force"])?;
    let disk = cluster
        .data_dir(1)
        .join("vms")
        .join(cluster::text(&created, "/id")?)
        .join("disk.qcow2");
    fill(cluster.dir(), &disk, data_mib)?;
    Ok(disk)
}

/// Adds an encrypted target, whose repository and key are in `folder`.
pub(super) fn add_target(cluster: &Cluster, folder: &Path) -> Result<()> {
    let [target, key] = ["blixard", "key"].map(|name| folder.join(name).display().to_string());
    fs::create_dir_all(&target)?;
    let add = [
        "backup",
        "target",
        "add",
        "local",
        &target,
        "--key-file",
        &key,
    ];
    cluster.ask(1, &add).map(drop)
}

/// The three repositories of one run.
struct Repositories {
    folder: PathBuf,
    disk: PathBuf,
}

impl Repositories {
    fn create(cluster: &Cluster, disk: &Path) -> Result<Self> {
        let this = Self {
            folder: cluster.dir().join("repositories"),
            disk: disk.to_owned(),
        };
        fs::create_dir_all(this.folder.join("restored"))?;
        add_target(cluster, &this.folder)?;
        process::output(this.tool("restic").arg("init"))?;
        process::output(this.tool("borg").args(["init", "--encryption", "repokey"]))?;
        Ok(this)
    }

    fn tool(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(self.folder.join("restored"))
            .env("HOME", &self.folder)
            .env_remove("XDG_CACHE_HOME");
        command
            .env("RESTIC_REPOSITORY", self.folder.join("restic"))
            .env("RESTIC_PASSWORD", "bench");
        command
            .env("BORG_REPO", self.folder.join("borg"))
            .env("BORG_PASSPHRASE", "bench");
        command
    }

    /// Returns the commands for a step, in the order of [`TOOLS`].
    fn commands(&self, cluster: &Cluster, step: &str) -> [Command; 3] {
        let mut restic = self.tool("restic");
        let mut borg = self.tool("borg");
        if step == "restore" {
            restic.args(["restore", "latest", "--target", "."]);
            borg.args(["extract", "::second backup"]);
            return [
                cluster.command_to(1, &["backup", "restore", VM, "--name", RESTORED_VM]),
                restic,
                borg,
            ];
        }
        restic.arg("backup").arg(&self.disk);
        borg.args(["create", "--compression", "zstd", &format!("::{step}")])
            .arg(&self.disk);
        [
            cluster.command_to(1, &["backup", "create", VM]),
            restic,
            borg,
        ]
    }

    fn remove_restored(&self) -> Result<()> {
        let folder = self.folder.join("restored");
        fs::remove_dir_all(&folder)
            .and_then(|()| fs::create_dir(&folder))
            .context("remove the restored files")
    }

    fn remove(self, cluster: &Cluster) -> Result<()> {
        cluster.ask(1, &["backup", "target", "remove", "local"])?;
        fs::remove_dir_all(&self.folder).context("remove the repositories")
    }
}

fn seconds(command: &mut Command) -> Result<f64> {
    process::output(&mut Command::new("sync"))?;
    let started = Instant::now();
    process::output(command)?;
    process::output(&mut Command::new("sync"))?;
    Ok(started.elapsed().as_secs_f64())
}

/// Writes a file with this many MiB of new data.
fn write_data(path: &Path, mib: u64) -> Result<()> {
    let mut random = File::open("/dev/urandom")?;
    let mut file = File::create(path)?;
    let text: String = (0_u64..)
        .map(|line| format!("request {} took {} ms\n", line * 7919 % 100_003, line % 97))
        .take(40_000)
        .collect();
    let mut half = vec![0; MIB as usize / 2];
    for number in 0..mib as usize {
        random.read_exact(&mut half)?;
        file.write_all(&half)?;
        file.write_all(&text.as_bytes()[number..][..half.len()])?;
    }
    Ok(())
}

fn fill(folder: &Path, disk: &Path, mib: u64) -> Result<()> {
    let raw = folder.join("data.raw");
    write_data(&raw, mib).context("write the data")?;
    process::output(
        Command::new("qemu-img")
            .args(["convert", "-n", "-f", "raw", "-O", "qcow2"])
            .args([&raw, disk]),
    )?;
    fs::remove_file(raw).context("remove the data")
}

/// Changes 1 % of the disk. `qemu-io` updates its bitmaps, as the QEMU of a guest does.
fn change(folder: &Path, disk: &Path) -> Result<()> {
    for mib in (0..DATA_MIB).step_by(CHANGE_EVERY_MIB) {
        write_data(&folder.join("change"), 1).context("write the change")?;
        let write = format!("write -s change {} {MIB}", mib * MIB);
        process::output(
            Command::new("qemu-io")
                .current_dir(folder)
                .args(["-f", "qcow2", "-c", &write])
                .arg(disk),
        )?;
    }
    Ok(())
}
