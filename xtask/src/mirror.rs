//! Finds Debian's package archives in the settings of this machine's apt.

use crate::distribution::{self, Distribution};
use crate::process;
use anyhow::{Context, Result};
use std::process::Command;

/// Keys of Debian's archives, from the package `debian-archive-keyring` of every Debian.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// An archive of Debian, which has all of its releases.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Archive {
    Main,
    Security,
}

impl Archive {
    /// Returns the URL from which apt gets this archive.
    pub(crate) fn url(self) -> Result<String> {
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
