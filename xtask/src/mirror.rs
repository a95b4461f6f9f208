//! Finds Debian's package archives in the settings of this machine's apt, and unpacks packages from them.

use crate::cross::Architecture;
use crate::distribution::{self, Distribution};
use crate::process;
use anyhow::{Context, Result};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Keys of Debian's archives, from the package `debian-archive-keyring` of every Debian.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// An archive of Debian, which has all of its releases.
#[derive(Debug, Clone, Copy)]
pub enum Archive {
    /// Releases and their backports.
    Main,
    /// Security updates.
    Security,
}

impl Archive {
    /// Returns the URL from which apt gets this archive.
    pub fn url(self) -> Result<String> {
        if let Some(url) = self.find(&known_lists()?) {
            return Ok(url);
        }

        // apt learns the label of an archive when it fetches the lists.
        distribution::as_root(&Distribution::Debian.update_command().unwrap_or_default())?;
        let advice = format!(
            "apt has no archive with the label {}: add one to its sources",
            self.label()
        );
        self.find(&known_lists()?).context(advice)
    }

    /// Returns the line of a `sources.list` for one suite of this archive.
    pub(crate) fn source(self, suite: &str) -> Result<String> {
        Ok(format!(
            "deb [signed-by={KEYRING}] {} {suite} main\n",
            self.url()?
        ))
    }

    fn label(self) -> &'static str {
        match self {
            Self::Main => "Debian",
            Self::Security => "Debian-Security",
        }
    }

    fn find(self, lists: &str) -> Option<String> {
        let mut archives = lists.lines().filter_map(|line| line.split_once(' '));
        let (url, _) = archives.find(|(_, label)| *label == self.label())?;
        Some(url.to_owned())
    }
}

/// Returns a line with URL and label for each package list of apt.
fn known_lists() -> Result<String> {
    let mut command = Command::new("apt-get");
    command.args([
        "indextargets",
        "--format=$(REPO_URI) $(LABEL)",
        "Created-By: Packages",
    ]);
    process::text(&mut command).context("list the archives of apt")
}

/// Unpacks packages of one of Debian's suites with their dependencies into `root`. apt downloads them with lists of its
/// own, so the machine's packages stay as they are.
pub(crate) fn unpack(
    suite: &str,
    architecture: Architecture,
    packages: &[&str],
    root: &Path,
) -> Result<()> {
    let scratch = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o755))
        .tempdir_in(root.parent().context("the folder has no parent")?)?;
    let scratch = scratch.path();
    for folder in ["lists/partial", "archives/partial", "sources.list.d"] {
        fs::create_dir_all(scratch.join(folder))?;
    }
    fs::write(scratch.join("sources.list"), Archive::Main.source(suite)?)?;
    // With an empty status, apt takes no package for installed.
    fs::write(scratch.join("status"), "")?;

    let paths = [
        ("Etc::SourceList", "sources.list"),
        ("Etc::SourceParts", "sources.list.d"),
        ("State::Lists", "lists"),
        ("State::Status", "status"),
        ("Cache", "."),
    ];
    let mut options = Vec::from(
        paths.map(|(name, path)| format!("--option=Dir::{name}={}", scratch.join(path).display())),
    );
    options.extend(
        ["Architecture", "Architectures"]
            .map(|name| format!("--option=APT::{name}={}", architecture.debian)),
    );
    let apt = |arguments: &[&str]| {
        process::output(Command::new("apt-get").args(&options).args(arguments))
    };
    apt(&["update", "--error-on=any"])?;
    apt(&[
        &[
            "install",
            "--download-only",
            "--yes",
            "--no-install-recommends",
        ],
        packages,
    ]
    .concat())?;

    for entry in fs::read_dir(scratch.join("archives"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|ending| ending == "deb") {
            process::output(Command::new("dpkg").arg("-x").arg(path).arg(root))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_are_found_by_their_label() {
        let lists = "http://other.invalid/ Debian Backports\n\
                     http://mirror.invalid/security/ Debian-Security\n\
                     http://mirror.invalid/debian/ Debian\n";
        assert_eq!(
            Archive::Main.find(lists).as_deref(),
            Some("http://mirror.invalid/debian/")
        );
        assert_eq!(
            Archive::Security.find(lists).as_deref(),
            Some("http://mirror.invalid/security/")
        );
        assert_eq!(Archive::Main.find("http://other.invalid/ Ubuntu\n"), None);
    }
}
