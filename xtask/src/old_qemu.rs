//! Unpacks QEMU 7.2 from the packages of Debian 12, beside the QEMU that this machine has installed.
//!
//! apt downloads with lists of its own, so the machine's packages stay as they are. `target/qemu-7.2` links to a folder
//! with the program.

use crate::distribution::Distribution;
use crate::mirror::Archive;
use crate::{package_cache, process, workspace_root};
use anyhow::{Context, Result, ensure};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

const NAME: &str = "qemu-7.2";
const SUITE: &str = "bookworm";
const PROGRAM: &str = "qemu-system-x86_64";
/// Cache of root. The guests of root run as other users, which cannot enter its home folder.
const SHARED_CACHE: &str = "/var/cache/blixard-xtask";
/// Starts the unpacked program with the libraries of its suite. QEMU finds its modules and firmware by its own path.
const LAUNCHER: &str = r#"#!/bin/sh
root=$(dirname "$(readlink -f "$0")")/../root
export LD_LIBRARY_PATH="$root/usr/lib/x86_64-linux-gnu:$root/lib/x86_64-linux-gnu"
exec "$root/usr/bin/qemu-system-x86_64" "$@"
"#;

/// Returns the folder with the program, and unpacks it unless an earlier run has.
pub fn install() -> Result<PathBuf> {
    let link = workspace_root().join("target").join(NAME);
    if !link.join(PROGRAM).is_file() {
        ensure!(
            Distribution::of_this_machine()? == Distribution::Debian,
            "only Debian can download QEMU 7.2: put that version at {}, then try again",
            link.join(PROGRAM).display()
        );
        let cache = if nix::unistd::geteuid().is_root() {
            SHARED_CACHE.into()
        } else {
            package_cache::user_folder()?
        };
        let folder = cache.join(NAME);
        if !folder.is_dir() {
            fs::create_dir_all(&cache).with_context(|| format!("create {}", cache.display()))?;
            unpack(&cache, &folder).context("unpack QEMU 7.2")?;
        }

        fs::create_dir_all(workspace_root().join("target"))?;
        // The link may point to a cache that was deleted.
        let _ = fs::remove_file(&link);
        symlink(folder.join("bin"), &link).with_context(|| format!("create {}", link.display()))?;
    }
    Ok(link.canonicalize()?)
}

/// Fills `folder`, which appears only when it is complete.
fn unpack(cache: &Path, folder: &Path) -> Result<()> {
    println!("setup: unpacking QEMU 7.2 into {}", folder.display());
    let scratch = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o755))
        .tempdir_in(cache)?;
    let fresh = scratch.path().join(NAME);
    fs::create_dir_all(fresh.join("bin"))?;

    for package in download(scratch.path())? {
        process::output(
            Command::new("dpkg")
                .arg("-x")
                .arg(package)
                .arg(fresh.join("root")),
        )?;
    }
    let launcher = fresh.join("bin").join(PROGRAM);
    fs::write(&launcher, LAUNCHER)?;
    fs::set_permissions(&launcher, Permissions::from_mode(0o755))?;
    process::output(Command::new(&launcher).arg("--version"))?;
    Ok(fs::rename(fresh, folder)?)
}

/// Downloads QEMU with its dependencies, and returns the files.
fn download(scratch: &Path) -> Result<Vec<PathBuf>> {
    for folder in ["lists/partial", "archives/partial", "sources.list.d"] {
        fs::create_dir_all(scratch.join(folder))?;
    }
    fs::write(scratch.join("sources.list"), Archive::Main.source(SUITE)?)?;
    // With an empty status, apt takes no package for installed.
    fs::write(scratch.join("status"), "")?;

    let paths = [
        ("Etc::SourceList", "sources.list"),
        ("Etc::SourceParts", "sources.list.d"),
        ("State::Lists", "lists"),
        ("State::Status", "status"),
        ("Cache", "."),
    ];
    let options =
        paths.map(|(name, path)| format!("--option=Dir::{name}={}", scratch.join(path).display()));
    let apt = |arguments: &[&str]| {
        process::output(Command::new("apt-get").args(&options).args(arguments))
    };
    apt(&["update", "--error-on=any"])?;
    apt(&[
        "install",
        "--download-only",
        "--yes",
        "--no-install-recommends",
        "qemu-system-x86",
    ])?;

    let mut packages = Vec::new();
    for entry in fs::read_dir(scratch.join("archives"))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // The C library must be the one of this machine's loader.
        if name.ends_with(".deb") && !name.starts_with("libc6_") {
            packages.push(entry.path());
        }
    }
    Ok(packages)
}
