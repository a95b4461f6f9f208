//! Debian's backports of QEMU.
//!
//! Packages of QEMU depend on the exact version of each other, so they must all come from one archive. On a host with
//! `qemu-utils` from backports, apt would replace it by an older version in order to install `qemu-system-x86`.

use crate::distribution::{self, Distribution};
use crate::process;
use anyhow::{Context, Result};
use std::fs;
use std::process::Command;

/// All packages of QEMU that the tasks install.
const QEMU: [&str; 2] = ["qemu-system-x86", "qemu-utils"];
/// Keys of Debian's archives, from the package `debian-archive-keyring` of every Debian.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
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
    let format = "--format=$(CREATED_BY) $(REPO_URI) $(RELEASE)";
    let archives = process::text(Command::new("apt-get").args(["indextargets", format]))
        .context("list the archives of apt")?;
    let release = distribution::codename()?;
    let source = source(&archives, &release)
        .with_context(|| format!("apt has no archive of Debian {release}"))?;
    let list = tempfile::Builder::new()
        .suffix(".list")
        .tempfile()
        .context("create a list of archives")?;
    // apt reads this list instead of its main one, so the list includes the lines of that.
    let own = fs::read_to_string("/etc/apt/sources.list").unwrap_or_default();
    fs::write(list.path(), format!("{own}\n{source}\n")).context("write a list of archives")?;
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

/// Builds the line of apt's list for the backports of a release, with the same server as the release itself.
fn source(archives: &str, release: &str) -> Option<String> {
    archives.lines().find_map(|line| {
        let mut words = line.split(' ');
        let (created_by, uri, of) = (words.next()?, words.next()?, words.next()?);
        let is_it = created_by == "Packages" && of == release;
        is_it.then(|| format!("deb [signed-by={KEYRING}] {uri} {release}-backports main"))
    })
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

    #[test]
    fn backports_come_from_the_server_of_the_release() {
        let archives = "Translations http://mirror.invalid/debian/ trixie\nPackages http://other.invalid/ nodistro\n\
                        Packages http://mirror.invalid/debian/ trixie\n";
        let expected = format!(
            "deb [signed-by={KEYRING}] http://mirror.invalid/debian/ trixie-backports main"
        );
        assert_eq!(source(archives, "trixie"), Some(expected));
        assert_eq!(source(archives, "bookworm"), None);
    }
}
