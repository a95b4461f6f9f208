//! `cargo xtask boot`, `access`, `networks`, `hardware`, `ansible`, `backups`, `single-files`, `replicas`,
//! `containers`, `databases` and `power`: use guests and tools that others have built, as a new user would.
//!
//! The tests of the workspace have only tiny guests. Each scenario here is a shell script with a user's commands and
//! their checks. It runs in namespaces of its own: its network has no way out, and its processes end with it.
//! `prelude.sh` prepares each scenario, and `servers.sh` starts local servers of images and packages.
//!
//! [`tutorial`] and [`provision`] need several hosts. The first takes its commands from the page that it tests.

pub mod arm;
pub mod client;
pub mod containers;
mod machines;
pub mod opentofu;
pub mod sign_on;
mod tofu_edits;
pub mod tutorial;

use crate::cluster::{self, Profile};
use crate::guest::{self, cloud};
use crate::qemus::Qemu;
use crate::{process, service, setup, workspace_root};
use anyhow::{Context, Result, ensure};
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

const PRELUDE: &str = include_str!("prelude.sh");
const DISKS: &str = include_str!("disks.sh");
const NODES: &str = include_str!("nodes.sh");
const SERVERS: &str = include_str!("servers.sh");

/// Adds hosts over ssh, with mistakes and an interruption. Upgrades a cluster of the last release under writes.
pub fn provision() -> Result<()> {
    let machines = machines::Machines::start(&cluster::blixard(Profile::Dev)?, |folder| {
        std::fs::write(folder.join("guest.raw"), service::boot_sector_disk())?;
        service::write_old_deb(folder)
    })?;
    let mut script = machines.command("ada", machines::LAPTOP, include_str!("provision.sh"))?;
    let status = script.status().context("start nsenter")?;
    if !status.success() {
        machines.print_logs();
    }
    ensure!(status.success(), "the scenario ended with {status}");
    Ok(())
}

/// Boots Debian's cloud image by BIOS and UEFI, and the systems that Debian ships as packages. Imports a disk on XFS.
pub fn boot() -> Result<()> {
    prepare(&[setup::Tool::Ip, setup::Tool::MkfsXfs])?;
    run("reflinks", include_str!("reflinks.sh"), &[])?;
    run_with_debian("packages", include_str!("packages.sh"), &[])?;
    run_with_debian("debian", include_str!("debian.sh"), &[])
}

/// Tests shells, copies and the guest agent with a Debian guest, through a node that does not run it.
pub fn access() -> Result<()> {
    run_with_debian("access", include_str!("access.sh"), &[])
}

/// Tests the cards of a Debian guest in a LAN.
pub fn networks() -> Result<()> {
    run_with_debian("networks", include_str!("networks.sh"), &[])
}

/// Serves tiny guests behind a NAT under their domains, with certificates from Pebble.
pub(crate) fn domains() -> Result<()> {
    let tools = [
        setup::Tool::Pebble,
        setup::Tool::Curl,
        setup::Tool::Chromium,
    ];
    prepare(&[setup::SCENARIOS, &tools].concat())?;
    let scripts = workspace_root().join("xtask/src/scenarios");
    let with_grpc = setup::from_pypi("grpc", "grpcio==1.86.1")?;
    let others = [
        ("FRONT", scripts.join("acme_front.py")),
        ("GRPC_PEER", scripts.join("grpc_peer.py")),
        ("GRPC_PYTHON", with_grpc.join("python")),
    ];
    let paths = [&tiny_guest()?[..], &others].concat();
    run("domains", include_str!("domains.sh"), &paths)
}

/// Tests imported VMs, CDs, Secure Boot and the TPM with Debian guests.
pub fn hardware() -> Result<()> {
    prepare(setup::HARDWARE)?;
    run_with_debian(
        "hardware",
        include_str!("hardware.sh"),
        &["linux-image-amd64", "tpm2-tools"],
    )
}

/// Reaches two tiny guests with Ansible, through the output of `blixard inventory`.
pub fn ansible() -> Result<()> {
    prepare(setup::ANSIBLE)?;
    run("ansible", include_str!("ansible.sh"), &tiny_guest()?)
}

/// Tests snapshots and backups of tiny guests with killed processes, full disks, and two real S3 servers.
pub fn backups() -> Result<()> {
    prepare(&[setup::BACKUPS, setup::BUCKETS].concat())?;
    let weed = match process::find("weed") {
        Some(found) => found,
        None => setup::from_conda_forge("seaweedfs", "weed")?,
    };
    run("buckets", include_str!("buckets.sh"), &[("WEED", weed)])?;

    let tools = [
        ("RCLONE", rclone()?),
        ("EXTRACT", workspace_root().join("docs/extract-backup.sh")),
    ];
    run(
        "backups",
        &[DISKS, include_str!("backups.sh")].concat(),
        &[tiny_guest()?, tools].concat(),
    )
}

/// Copies files from attached backups and snapshots in a Debian guest, while their sources fail.
pub fn single_files() -> Result<()> {
    prepare(&[setup::SCENARIOS, setup::BACKUPS].concat())?;
    let image = cloud::image(cloud::RELEASE, &[])?;
    let others = [("IMAGE", image.disk), ("RCLONE", rclone()?)];
    run(
        "single-files",
        &[DISKS, NODES, include_str!("single_files.sh")].concat(),
        &[tiny_guest()?, others].concat(),
    )
}

/// Tests replicas and failovers of a tiny guest with killed processes, full disks and a slow link.
pub fn replicas() -> Result<()> {
    prepare(setup::BACKUPS)?;
    let paths = [&tiny_guest()?[..], &[("RCLONE", rclone()?)]].concat();
    run(
        "replicas",
        &[DISKS, NODES, include_str!("replicas.sh")].concat(),
        &paths,
    )
}

/// Tests tiny guests beside a pool that hangs for minutes, and then gives errors.
pub(crate) fn pool_faults() -> Result<()> {
    prepare(&[setup::BOOT, &[setup::Tool::Bindfs]].concat())?;
    run(
        "pool-faults",
        &[DISKS, NODES, include_str!("pool_faults.sh")].concat(),
        &tiny_guest()?,
    )
}

/// Tests replicas, a failover and restores on a host that loses its power. That host is a VM.
pub fn power() -> Result<()> {
    with_power_cuts("power", include_str!("power.sh"))
}

/// Cuts the power of the hosts of a VM with `--rpo 0`.
pub(crate) fn power_lossless() -> Result<()> {
    with_power_cuts("power-lossless", include_str!("power_lossless.sh"))
}

fn with_power_cuts(name: &str, steps: &str) -> Result<()> {
    prepare(setup::POWER)?;
    let paths = [&tiny_guest()?[..], &[("BUSYBOX", guest::busybox()?)]].concat();
    run(
        name,
        &[DISKS, NODES, include_str!("power_host.sh"), steps].concat(),
        &paths,
    )
}

/// Moves guests between neighbouring versions of QEMU, and between UEFI firmwares.
pub(crate) fn crossings() -> Result<()> {
    prepare(&[setup::POWER, &[setup::Tool::Mtools]].concat())?;
    let paths = [
        ("INITRD", guest::initrd_with_agent()?),
        ("KERNEL", guest::folder().join(guest::KERNEL)),
        ("QEMU_5", Qemu::V5_2.install()?),
        ("QEMU_7", Qemu::V7_2.install()?),
        ("QEMU_10", Qemu::V10_0.install()?),
        ("QEMU_NEWEST", Qemu::NEWEST.install()?),
        ("OVMF", Qemu::V7_2.install()?.join("../root/usr/share/OVMF")),
    ];
    run(
        "crossings",
        &[DISKS, NODES, include_str!("crossings.sh")].concat(),
        &paths,
    )
}

/// Returns the files of the tiny guest that has an ssh server.
fn tiny_guest() -> Result<[(&'static str, PathBuf); 2]> {
    guest::run(false, false)?;
    Ok([("KERNEL", guest::KERNEL), ("INITRD", guest::LOGIN_INITRD)]
        .map(|(variable, file)| (variable, guest::folder().join(file))))
}

/// Returns an rclone that can serve S3. That of Debian is too old, so the one of conda-forge is installed if necessary.
pub fn rclone() -> Result<PathBuf> {
    let serves_s3 = |program: &PathBuf| {
        process::text(Command::new(program).args(["serve", "s3", "--help"]))
            .is_ok_and(|help| help.contains("--auth-key"))
    };
    match process::find("rclone").filter(serves_s3) {
        Some(found) => Ok(found),
        None => setup::from_conda_forge("rclone", "rclone"),
    }
}

fn prepare(tools: &[setup::Tool]) -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "this task makes namespaces, which needs root"
    );
    setup::install_missing(tools)
}

/// Runs a scenario that has Debian's image with further packages, and Debian's servers.
fn run_with_debian(name: &str, script: &str, further: &[&str]) -> Result<()> {
    prepare(setup::SCENARIOS)?;
    let image = cloud::image(cloud::RELEASE, further)?;
    let packages = guest::bootable_packages()?;
    run(
        name,
        &[SERVERS, script].concat(),
        &[
            ("IMAGE", image.disk),
            ("MIRROR", image.mirror),
            ("PACKAGES", packages),
        ],
    )
}

/// Runs a scenario, which gets the paths as variables.
fn run(name: &str, script: &str, paths: &[(&str, PathBuf)]) -> Result<()> {
    let program = cluster::blixard(Profile::Dev)?;
    let folder = tempfile::Builder::new()
        .prefix("blixard-")
        .tempdir()
        .context("make a temporary folder")?;

    let started = Instant::now();
    let mut shell = Command::new("unshare");
    shell.args([
        "--net",
        "--mount",
        "--pid",
        "--mount-proc",
        "--kill-child",
        "sh",
        "-euc",
    ]);
    shell
        .args([&[PRELUDE, script].concat(), name])
        .current_dir(folder.path());
    shell
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .env("PROGRAM", program);
    shell.envs(paths.iter().cloned());
    ensure!(
        shell.status().context("start unshare")?.success(),
        "a check of the scenario `{name}` failed"
    );
    println!("{name}: passed in {} s", started.elapsed().as_secs());
    Ok(())
}
