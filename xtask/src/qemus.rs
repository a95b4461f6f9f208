//! Unpacks the QEMUs of Debian's releases, beside the QEMU that this machine has installed.
//!
//! `target/qemu-VERSION` links to a folder with the program.

use crate::cross::Architecture;
use crate::distribution::Distribution;
use crate::{cache, mirror, process, workspace_root};
use anyhow::{Context, Result, ensure};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Age from which the newest QEMU is downloaded again.
const NEWEST_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Starts the unpacked program with the loader, libraries, modules and BIOS of its suite.
const LAUNCHER: &str = r#"#!/bin/sh
root=$(dirname "$(readlink -f "$0")")/../root
export QEMU_MODULE_DIR="$root/usr/lib/x86_64-linux-gnu/qemu"
exec "$root/usr/bin/qemu-system-x86-loader" --library-path "$root/usr/lib/x86_64-linux-gnu:$root/lib/x86_64-linux-gnu" \
    "$root/usr/bin/${0##*/}" -L "$root/usr/share/qemu" -L "$root/usr/share/seabios" "$@" "#;

/// A version of QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Qemu {
    name: &'static str,
    suite: &'static str,
    /// Architecture of its guests.
    architecture: Architecture,
    /// Arguments that each of its processes gets.
    arguments: &'static str,
}

impl Qemu {
    /// The oldest that Blixard runs. With 7.2, it stands in for the 6.2 of Ubuntu 22.04.
    pub(crate) const V5_2: Self = Self::new("qemu-5.2", "bullseye");
    /// That of Debian 12.
    pub const V7_2: Self = Self::new("qemu-7.2", "bookworm");
    pub(crate) const V10_0: Self = Self::new("qemu-10.0", "trixie");
    /// It aborts at a deprecated command, and leaves deprecated fields out of its answers.
    pub(crate) const NEWEST: Self = Self {
        arguments: "-compat deprecated-input=crash,deprecated-output=hide",
        ..Self::new("qemu-newest", "sid")
    };

    /// The oldest and the newest one for ARM guests.
    pub(crate) const ARM_7_2: Self = Self {
        name: "qemu-arm-7.2",
        architecture: Architecture::ARM64,
        ..Self::V7_2
    };
    pub(crate) const ARM_NEWEST: Self = Self {
        name: "qemu-arm-newest",
        architecture: Architecture::ARM64,
        ..Self::NEWEST
    };

    fn program(self) -> String {
        format!("qemu-system-{}", self.architecture.linux)
    }

    const fn new(name: &'static str, suite: &'static str) -> Self {
        Self {
            name,
            suite,
            architecture: Architecture::AMD64,
            arguments: "",
        }
    }

    /// Returns the folder with the program, and unpacks it unless an earlier run has.
    pub fn install(self) -> Result<PathBuf> {
        let link = workspace_root().join("target").join(self.name);
        if Distribution::of_this_machine()? != Distribution::Debian {
            ensure!(
                link.join(self.program()).is_file(),
                "only Debian can download {}: put that version at {}, then try again",
                self.name,
                link.join(self.program()).display()
            );
            return Ok(link.canonicalize()?);
        }

        let cache = cache::folder()?;
        let folder = cache.join(format!("{}-{}", self.architecture.qemu, self.suite));
        if self.suite == Self::NEWEST.suite
            && let Ok(facts) = folder.metadata()
            && facts.modified()?.elapsed().unwrap_or_default() > NEWEST_AGE_MAX
        {
            fs::remove_dir_all(&folder)?;
        }
        if !folder.is_dir() {
            self.unpack(&cache, &folder)
                .with_context(|| format!("unpack {}", self.name))?;
        }

        let programs = folder.join("bin");
        if !fs::read_link(&link).is_ok_and(|target| target == programs) {
            fs::create_dir_all(workspace_root().join("target"))?;
            // A new clone has no link.
            let _ = fs::remove_file(&link);
            symlink(&programs, &link).with_context(|| format!("create {}", link.display()))?;
        }
        Ok(programs)
    }

    /// Fills `folder`, which appears only when it is complete.
    fn unpack(self, cache: &Path, folder: &Path) -> Result<()> {
        println!("setup: unpacking {} into {}", self.name, folder.display());
        let scratch = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o755))
            .tempdir_in(cache)?;
        let fresh = scratch.path().join(self.name);
        let root = fresh.join("root");
        fs::create_dir_all(fresh.join("bin"))?;
        let packages = [self.architecture.qemu, self.architecture.firmware];
        mirror::unpack(self.suite, Architecture::AMD64, &packages, &root)?;

        // The process gets the name of its loader.
        let loader = ["usr/lib", "lib"]
            .into_iter()
            .map(|folder| {
                root.join(folder)
                    .join("x86_64-linux-gnu/ld-linux-x86-64.so.2")
            })
            .find(|path| path.is_file());
        fs::copy(
            loader.context("no package has the loader")?,
            root.join("usr/bin/qemu-system-x86-loader"),
        )?;

        let launcher = fresh.join("bin").join(self.program());
        fs::write(&launcher, format!("{LAUNCHER}{}\n", self.arguments))?;
        fs::set_permissions(&launcher, Permissions::from_mode(0o755))?;
        process::output(Command::new(&launcher).arg("--version"))?;
        Ok(fs::rename(fresh, folder)?)
    }
}
