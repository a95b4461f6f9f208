//! Measures the data that a node receives for a new version of an image when it has the old one.
//!
//! The image is a Debian installation from the mirror, on an ext4 file system in a raw file of 1 GiB. The old version
//! is the release, and the new one follows after an upgrade of its packages, with a newly built file system. Both are
//! built once and kept in `target/bench/update`. Building them needs root, debootstrap and a mirror; without these the
//! benchmark returns an error.
//!
//! The sender counts the sent data, including the index and the hashes for verification. The reference is the size of
//! the changed chunks, which are in the new version's index but not in the old one's, plus the size of the index
//! itself. The compared programs also use the old file: rsync from a daemon on loopback, and zsync from nginx, with its
//! table of the new file built beforehand.

use super::Request;
use super::limit::sent_mib;
use super::samples::{Goal, Results, Samples};
use super::transfer::{rsync_daemon, start_daemon};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::mirror::Archive;
use xtask::{process, workspace_root};

const RELEASE: &str = "bookworm";
/// Installed packages besides the essential ones, as on a typical server.
const PACKAGES: &str = "openssh-server,python3,nginx-light,curl,vim-tiny,git,ca-certificates,linux-image-cloud-amd64,systemd-sysv,sudo,\
                        perl,openssl";
/// UUID of both file systems, so that the versions differ only in their content.
const UUID: &str = "6d1ba0f4-6a4c-4a0e-8bb8-1f43a8a3b0de";
const DISK: &str = "1G";
/// Largest allowed amount of sent data, as a multiple of the changed chunks and the index.
const GOAL: f64 = 1.15;
/// Longest time for a copy. Only bytes are measured, and a development build on a busy host is slow.
const COPY_MAX: Duration = Duration::from_secs(600);
const MIB: f64 = (1 << 20) as f64;

pub(super) fn run(request: &Request) -> Result<Results> {
    let (old, new) = versions()
        .context("build both versions of the disk, which needs root, debootstrap and a mirror")?;
    let rsync = process::find("rsync");
    let zsync = ["zsync", "zsyncmake", "nginx"].map(process::find);
    if rsync.is_none() || zsync.contains(&None) {
        println!("bench: rsync, or zsync and nginx, are not on the PATH: measured without them");
    }
    let [
        mut sent,
        mut changed,
        mut zeros,
        mut whole,
        mut by_rsync,
        mut by_zsync,
    ] = [
        "sent",
        "changed chunks and index",
        "zeros",
        "the complete disk",
        "rsync",
        "zsync, with its table",
    ]
    .map(|what| Samples::of(what, "MiB"));
    for run in 1..=request.runs {
        let mut cluster = Cluster::new(request.binary, request.interrupt)?;
        cluster.set("BLIXARD_CLUSTER_COPIES", "2");
        cluster.set("BLIXARD_HYPERVISOR", "fake");
        cluster.start(1, &JoinMode::NewCluster)?;
        cluster.start(2, &JoinMode::Peer(1))?;
        // A cluster of two nodes has one voter.
        cluster.wait_for_voters(1, 1, 1)?;
        cluster.ask(
            1,
            &[
                "image",
                "import",
                "--name",
                "old",
                &old.display().to_string(),
            ],
        )?;
        wait_for_copy(&mut cluster, "old")?;
        let before = sent_mib(&cluster)?;
        let import = [
            "image",
            "import",
            "--name",
            "new",
            &new.display().to_string(),
            "--base",
            "old",
        ];
        let imported = cluster.ask_json(1, &import)?;
        wait_for_copy(&mut cluster, "new")?;
        sent.add(sent_mib(&cluster)? - before);
        let part = |name: &str| -> Result<f64> {
            let bytes = imported["compared"][name].as_f64();
            Ok(bytes.with_context(|| format!("the import reports no {name}"))? / MIB)
        };
        let index = imported
            .pointer("/manifest/disk/chunks/bytes")
            .and_then(Value::as_f64);
        let index = index.context("the import reports no index")? / MIB;
        changed.add(part("fresh_bytes")? + part("repeated_bytes")? + index);
        zeros.add(part("zero_bytes")?);
        whole.add(fs::metadata(&new)?.len() as f64 / MIB);
        if let Some(rsync) = &rsync {
            by_rsync.add(with_rsync(&mut cluster, rsync, &old, &new)?);
        }
        if let [Some(zsync), Some(zsyncmake), Some(nginx)] = &zsync {
            by_zsync.add(with_zsync(
                &mut cluster,
                [zsync, zsyncmake, nginx],
                &old,
                &new,
            )?);
        }
        cluster.shut_down()?;
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[&sent, &changed, &zeros, &whole, &by_rsync, &by_zsync])
        );
    }
    let goal = Goal::at_most(
        "sent, as a multiple of changed chunks and index",
        sent.ratio(&changed),
        GOAL,
    );
    Ok(Results {
        all: vec![sent, changed, zeros, whole, by_rsync, by_zsync],
        goals: goal.into_iter().collect(),
    })
}

/// Waits until both nodes have an image.
pub(super) fn wait_for_copy(cluster: &mut Cluster, image: &str) -> Result<()> {
    cluster.wait_at_most(
        COPY_MAX,
        &format!("a second copy of image {image}"),
        |cluster| {
            let image = cluster.ask_json(1, &["image", "show", image])?;
            ensure!(
                cluster::array(&image, "/holders")?.len() == 2,
                "node 2 does not have it"
            );
            Ok(())
        },
    )
}

/// Updates a copy of the old disk with rsync, and returns the received data in MiB.
fn with_rsync(cluster: &mut Cluster, rsync: &Path, old: &Path, new: &Path) -> Result<f64> {
    let folder = new.parent().context("the new disk is in a folder")?;
    let (port, _daemon) = rsync_daemon(cluster, rsync, folder)?;
    let copy = cluster.dir().join("copy.raw");
    fs::copy(old, &copy).context("copy the old disk")?;
    let from = format!(
        "rsync://127.0.0.1:{port}/bulk/{}",
        new.file_name().unwrap_or_default().display()
    );
    let flags = [
        "--no-whole-file",
        "--inplace",
        "--ignore-times",
        "--stats",
        "--no-human-readable",
    ];
    let output = process::text(Command::new(rsync).args(flags).arg(&from).arg(&copy))?;
    let bytes = output.lines().find_map(|line| {
        line.strip_prefix("Total bytes received: ")?
            .trim()
            .parse::<f64>()
            .ok()
    });
    ensure!(
        fs::read(&copy)? == fs::read(new)?,
        "the disk updated by rsync differs"
    );
    Ok(bytes.with_context(|| format!("rsync reports no received bytes: {output}"))? / MIB)
}

/// Builds the new disk from the old one with zsync, and returns the received data in MiB, including the table.
fn with_zsync(
    cluster: &mut Cluster,
    programs: [&PathBuf; 3],
    old: &Path,
    new: &Path,
) -> Result<f64> {
    let [zsync, zsyncmake, nginx] = programs;
    let port = cluster.free_port()?;
    let dir = cluster.dir().to_owned();
    let config = dir.join("nginx.conf");
    let table = dir.join("new.zsync");
    let copy = dir.join("zsynced.raw");
    let folder = new.parent().context("the new disk is in a folder")?;
    let name = new.file_name().unwrap_or_default();
    let text = format!(
        "user root;\ndaemon off;\nmaster_process off;\npid {}/nginx.pid;\nerror_log stderr;\nevents {{}}\nhttp {{ access_log off; \
         server {{ listen 127.0.0.1:{port}; root {}; }} }}\n",
        dir.display(),
        folder.display()
    );
    fs::write(&config, text).context("write the configuration of nginx")?;
    let mut command = Command::new(nginx);
    command
        .args(["-e", "stderr", "-c"])
        .arg(&config)
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let _daemon = start_daemon(&mut command, port).context("start nginx")?;
    process::output(
        Command::new(zsyncmake)
            .args(["-C", "-u"])
            .arg(name)
            .arg("-o")
            .arg(&table)
            .arg(new),
    )?;
    let base = format!("http://127.0.0.1:{port}/");
    let output = process::text(
        Command::new(zsync)
            .args(["-u", &base, "-i"])
            .arg(old)
            .arg("-o")
            .arg(&copy)
            .arg(&table)
            .current_dir(&dir),
    )?;
    let fetched = output
        .rsplit_once("fetched ")
        .and_then(|(_, bytes)| bytes.split_whitespace().next()?.parse::<f64>().ok());
    ensure!(
        fs::read(&copy)? == fs::read(new)?,
        "the disk updated by zsync differs"
    );
    fs::remove_file(&copy).context("remove zsync's copy")?;
    let fetched = fetched.with_context(|| format!("zsync reports no fetched bytes: {output}"))?;
    Ok((fetched + fs::metadata(&table)?.len() as f64) / MIB)
}

/// Returns the disks before and after the upgrade, and builds them if necessary.
fn versions() -> Result<(PathBuf, PathBuf)> {
    let folder = workspace_root().join("target/bench/update");
    let old = folder.join("old.raw");
    let new = folder.join("new.raw");
    let root = folder.join("root");
    if old.exists() && new.exists() {
        return Ok((old, new));
    }
    ensure!(
        nix::unistd::geteuid().is_root(),
        "building the disks needs root"
    );
    let debootstrap =
        process::find("debootstrap").context("debootstrap is not on the PATH: install it")?;
    println!(
        "bench: building a Debian system in {}, which takes minutes",
        folder.display()
    );
    let _ = fs::remove_dir_all(&root);
    fs::create_dir_all(&folder)?;
    let mirror = Archive::Main.url()?;
    let security = Archive::Security.url()?;
    let include = format!("--include={PACKAGES}");
    process::output(
        Command::new(debootstrap)
            .args(["--variant=minbase", &include, RELEASE])
            .arg(&root)
            .arg(&mirror),
    )?;
    let inside = |words: &[&str]| {
        let mut command = Command::new("chroot");
        process::output(
            command
                .arg(&root)
                .args(words)
                .env("DEBIAN_FRONTEND", "noninteractive"),
        )
    };
    inside(&["apt-get", "clean"])?;
    disk_of(&root, &old)?;
    let sources = format!(
        "deb {mirror} {RELEASE} main\ndeb {mirror} {RELEASE}-updates main\ndeb {security} {RELEASE}-security main\n"
    );
    fs::write(root.join("etc/apt/sources.list"), sources)?;
    fs::copy("/etc/resolv.conf", root.join("etc/resolv.conf"))?;
    inside(&["apt-get", "update"])?;
    inside(&["apt-get", "-y", "upgrade"])?;
    inside(&["apt-get", "clean"])?;
    inside(&["sh", "-c", "rm -rf /var/lib/apt/lists/*"])?;
    disk_of(&root, &new)?;
    fs::remove_dir_all(&root)?;
    Ok((old, new))
}

/// Builds a file system from a folder. The file appears only when it is complete.
fn disk_of(root: &Path, disk: &Path) -> Result<()> {
    let mke2fs = process::find("mke2fs").context("mke2fs is not on the PATH: install e2fsprogs")?;
    let fresh = disk.with_extension("part");
    let _ = fs::remove_file(&fresh);
    let mut command = Command::new(mke2fs);
    command.args([
        "-q",
        "-t",
        "ext4",
        "-U",
        UUID,
        "-E",
        "lazy_itable_init=0,root_owner=0:0",
        "-d",
    ]);
    process::output(command.arg(root).arg(&fresh).arg(DISK))?;
    // An import refuses a disk without the signature of a boot sector. ext4 does not use that sector.
    let file = fs::File::options().write(true).open(&fresh)?;
    file.write_all_at(&[0x55, 0xaa], 510)?;
    fs::rename(&fresh, disk).with_context(|| format!("rename to {}", disk.display()))
}
