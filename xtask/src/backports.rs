//! Debian's backports of QEMU.
//!
//! Packages of QEMU depend on the exact version of each other, so they must all come from one archive. On a host with
//! `qemu-utils` from backports, apt would replace it by an older version in order to install `qemu-system-x86`.

use crate::distribution::{self, Distribution};
use crate::mirror::Archive;
use crate::process;
use anyhow::{Context, Result};
use std::fs;
use std::process::Command;

/// All packages of QEMU that the tasks install.
const QEMU: [&str; 3] = ["qemu-system-arm", "qemu-system-x86", "qemu-utils"];
/// Text in the version of every backported package.
const BACKPORT_MARK: &str = "~bpo";

/// Returns the packages that must come from backports, because an installed package of QEMU does.
pub(crate) fn needed_from_backports<'a>(
    distribution: Distribution,
    packages: &[&'a str],
) -> Vec<&'a str> {
    let is_backport = |package: &&str| {
        let version = process::text(Command::new("dpkg-query").args([
            "--show",
            "--showformat=${Version}",
            package,
        ]));
        version.is_ok_and(|version| version.contains(BACKPORT_MARK))
    };
    if distribution != Distribution::Debian || !QEMU.iter().any(is_backport) {
        return Vec::new();
    }
    packages
        .iter()
        .copied()
        .filter(|package| QEMU.contains(package))
        .collect()
}

/// Installs packages from the archive of backports, even when apt's own lists do not contain it.
pub(crate) fn install(packages: &[&str]) -> Result<()> {
    let release = distribution::codename()?;
    let source = Archive::Main.source(&format!("{release}-backports"))?;
    let list = tempfile::Builder::new()
        .suffix(".list")
        .tempfile()
        .context("create a list of archives")?;
    // apt reads this list instead of its main one, so the list includes the lines of that.
    let own = fs::read_to_string("/etc/apt/sources.list").unwrap_or_default();
    fs::write(list.path(), format!("{own}\n{source}")).context("write a list of archives")?;
    // apt reads the list as another user.
    fs::set_permissions(
        list.path(),
        std::os::unix::fs::PermissionsExt::from_mode(0o644),
    )
    .context("make the list readable")?;
    let source_list = format!("--option=Dir::Etc::SourceList={}", list.path().display());
    for mut command in [
        Distribution::Debian.update_command().unwrap_or_default(),
        install_command(packages, &release),
    ] {
        command.insert(1, source_list.clone());
        distribution::as_root(&command)?;
    }
    Ok(())
}

/// Builds the command that installs packages from backports. With `PACKAGE/RELEASE`, apt would look for their
/// dependencies in the main archive, whose firmware for QEMU is too old.
fn install_command(packages: &[&str], release: &str) -> Vec<String> {
    let mut command = Distribution::Debian.install_command(packages);
    command.insert(1, format!("--target-release={release}-backports"));
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_come_from_backports_too_and_nothing_is_removed() {
        let command = install_command(&["qemu-system-x86"], "bookworm").join(" ");
        assert!(
            command.starts_with("apt-get --target-release=bookworm-backports "),
            "{command}"
        );
        assert!(
            command.ends_with("--no-remove qemu-system-x86"),
            "{command}"
        );
    }
}
