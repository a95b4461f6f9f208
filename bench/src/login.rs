//! Measures the time from `blixard run` to the answer of a command in the new guest, compared with the same guest under
//! bare QEMU and under libvirt.
//!
//! Both comparators start ssh at the moment at which the console says that the guest is ready, which no user can beat.
//!
//! An emulated boot varies by seconds, with or without Blixard. So the difference is also shown without the guest's own
//! uptime at the end of its boot.

use super::Request;
use super::access::PlainSsh;
use super::boot::{OutputReader, Qemu, SEED, USER_NETWORK, VM};
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result, ensure};
use std::cell::Cell;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Instant;
use xtask::cluster::{Cluster, JoinMode};
use xtask::{guest, process};

/// Longest time that `blixard run` may add, in milliseconds.
const GOAL_MS: f64 = 300.0;

pub(super) fn run(request: &Request) -> Result<Results> {
    let [mut own, mut bare, mut libvirt, mut over] = [
        "`blixard run`",
        "bare QEMU and ssh",
        "`virt-install --import` and ssh",
        "`blixard run` minus bare QEMU",
    ]
    .map(|what| Samples::of(what, "ms"));
    let mut outside = Samples::of("the same, without the guests' uptimes", "ms");
    let has_libvirt = process::find("virt-install").is_some()
        && process::output(Command::new("virsh").arg("list")).is_ok();
    if !has_libvirt {
        println!("bench: virt-install or its daemon is missing: measured without it");
    }
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    let ssh = PlainSsh::new(&mut cluster)?;
    let create = [
        &["run", "tiny", "--name", VM, "--memory", "256M"],
        &USER_NETWORK[..],
        &ssh.flags()[..],
        &["--", "true"],
    ]
    .concat();
    let elapsed_ms = |started: Instant| started.elapsed().as_secs_f64() * 1000.0;
    for run in 1..=request.runs {
        let started = Instant::now();
        process::output(&mut cluster.command_to(1, &create))?;
        let own_ms = elapsed_ms(started);
        let qemu = Qemu::of(&cluster)?;
        let own_uptime_ms = cluster
            .ask(1, &["vm", "logs", VM])?
            .lines()
            .find_map(uptime_ms);
        cluster.ask(1, &["vm", "delete", VM])?;

        let started = Instant::now();
        let mut console = OutputReader::start(qemu.command())?;
        let bare_uptime_ms = Cell::new(None);
        console.wait_for("the guest's ready line", request, |line| {
            bare_uptime_ms.update(|known| known.or(uptime_ms(line)));
            line == guest::READY
        })?;
        process::output(&mut ssh.exec("true"))?;
        let bare_ms = elapsed_ms(started);
        drop(console);
        own.add(own_ms);
        bare.add(bare_ms);
        over.add(own_ms - bare_ms);
        let uptimes_ms = own_uptime_ms
            .zip(bare_uptime_ms.get())
            .context("a guest printed no uptime")?;
        outside.add((own_ms - uptimes_ms.0) - (bare_ms - uptimes_ms.1));
        if has_libvirt {
            libvirt.add(with_libvirt(&mut cluster, &ssh, &qemu)?);
        }
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[&own, &bare, &libvirt, &outside])
        );
    }
    cluster.shut_down()?;
    let goals = Goal::at_most(
        "extra time of `blixard run`, median",
        over.median(),
        GOAL_MS,
    )
    .into_iter()
    .collect();
    Ok(Results {
        all: vec![own, bare, libvirt, over, outside],
        goals,
    })
}

/// Reads the console line with the guest's uptime.
fn uptime_ms(line: &str) -> Option<f64> {
    let seconds: f64 = line
        .trim()
        .strip_prefix("blixard-guest: uptime ")?
        .strip_suffix(" s")?
        .parse()
        .ok()?;
    Some(seconds * 1000.0)
}

/// Returns the milliseconds until the guest answers in a transient domain.
fn with_libvirt(cluster: &mut Cluster, ssh: &PlainSsh, qemu: &Qemu) -> Result<f64> {
    // libvirt runs QEMU as another user, and changes the owner of its files.
    let folder = tempfile::tempdir().context("make a temporary folder")?;
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755))?;
    let path = |name: &str| folder.path().join(name).display().to_string();
    fs::copy(cluster.dir().join(SEED), path(SEED))?;
    for name in [guest::KERNEL, guest::LOGIN_INITRD] {
        fs::copy(guest::folder().join(name), path(name))?;
    }
    let name = format!("blixard-bench-{}", std::process::id());
    let kernel = path(guest::KERNEL);
    let initrd = path(guest::LOGIN_INITRD);
    let console = path("console");
    let network = format!(
        "-netdev user,id=n,hostfwd=tcp:127.0.0.1:{}-:22 -device virtio-net-pci,netdev=n,addr=16",
        ssh.port
    );
    let mut install = Command::new("virt-install");
    install.args([
        "--import",
        "--transient",
        "--noautoconsole",
        "--name",
        &name,
        "--memory",
        "256",
    ]);
    install.args([
        "--virt-type",
        if qemu.option("-accel") == "kvm" {
            "kvm"
        } else {
            "qemu"
        },
    ]);
    install.args([
        "--osinfo",
        "linux2020",
        "--graphics",
        "none",
        "--network",
        "none",
    ]);
    install.args([
        "--boot",
        &format!(
            "kernel={kernel},initrd={initrd},kernel_args={}",
            qemu.option("-append")
        ),
    ]);
    install.args([
        "--disk",
        &format!("{},format=raw,bus=virtio", path(SEED)),
        "--serial",
        &format!("file,path={console}"),
    ]);
    let started = Instant::now();
    process::output(install.arg(format!("--qemu-commandline={network}")))?;
    let is_ready = |_: &Cluster| {
        ensure!(
            String::from_utf8_lossy(&fs::read(&console)?).contains(guest::READY),
            "the guest still boots"
        );
        Ok(())
    };
    let answered = cluster
        .wait_for("the guest under libvirt", is_ready)
        .and_then(|()| process::output(&mut ssh.exec("true")));
    let ms = started.elapsed().as_secs_f64() * 1000.0;
    let destroyed = process::output(Command::new("virsh").args(["destroy", &name]));
    answered.and(destroyed).map(|_| ms)
}
