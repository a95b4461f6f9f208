//! Detection of the Linux distribution, and the commands of its package tool.
//!
//! The modules `setup` and `guest` choose the packages.

use crate::process;
use anyhow::{Context, Result, bail};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

/// Longest wait for apt's lock, in seconds. A machine that was just started updates itself, and apt would otherwise
/// fail.
const APT_LOCK_TIMEOUT: &str = "--option=DPkg::Lock::Timeout=300";

/// A family of distributions that share a package tool and package names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distribution {
    /// Debian and distributions with its package names.
    Debian,
    /// Ubuntu: Debian's tools, but other kernel packages.
    Ubuntu,
    /// Fedora and its relatives with dnf.
    Fedora,
    /// Arch Linux.
    Arch,
    /// Alpine Linux.
    Alpine,
}

impl Distribution {
    /// Detects the distribution of this machine from os-release. The error names the supported distributions.
    pub fn of_this_machine() -> Result<Self> {
        let text = os_release()?;
        Self::from_os_release(&text).with_context(|| {
            let name = field(&text, "PRETTY_NAME").unwrap_or_else(|| "this system".to_owned());
            format!("{name} is not supported: only Debian, Ubuntu, Fedora, Arch and Alpine are")
        })
    }

    /// Returns the family of an os-release file. Its own ID comes first, then the related distributions in their order.
    fn from_os_release(text: &str) -> Option<Self> {
        let id = field(text, "ID").unwrap_or_default();
        let like = field(text, "ID_LIKE").unwrap_or_default();
        std::iter::once(id.as_str())
            .chain(like.split_whitespace())
            .find_map(|word| match word {
                "debian" => Some(Self::Debian),
                "ubuntu" => Some(Self::Ubuntu),
                "fedora" | "rhel" | "centos" => Some(Self::Fedora),
                "arch" => Some(Self::Arch),
                "alpine" => Some(Self::Alpine),
                _ => None,
            })
    }

    /// Returns the command that installs packages without questions.
    pub fn install_command(self, packages: &[&str]) -> Vec<String> {
        let words: &[&str] = match self {
            // Without --no-remove, apt may remove other packages to resolve conflicts.
            Self::Debian | Self::Ubuntu => &[
                "apt-get",
                APT_LOCK_TIMEOUT,
                "install",
                "--yes",
                "--no-install-recommends",
                "--no-remove",
            ],
            Self::Fedora => &[
                "dnf",
                "install",
                "--assumeyes",
                "--setopt=install_weak_deps=False",
            ],
            Self::Arch => &["pacman", "-S", "--noconfirm", "--needed"],
            Self::Alpine => &["apk", "add"],
        };
        words
            .iter()
            .chain(packages)
            .map(|&word| word.to_owned())
            .collect()
    }

    /// Returns the command that updates the package lists, or `None` for tools that do so themselves.
    pub fn update_command(self) -> Option<Vec<String>> {
        let words: &[&str] = match self {
            Self::Debian | Self::Ubuntu => &["apt-get", "update"],
            Self::Arch => &["pacman", "-Sy"],
            Self::Alpine => &["apk", "update"],
            Self::Fedora => return None,
        };
        Some(words.iter().map(|&word| word.to_owned()).collect())
    }
}

fn os_release() -> Result<String> {
    fs::read_to_string("/etc/os-release")
        .or_else(|_| fs::read_to_string("/usr/lib/os-release"))
        .context("read /etc/os-release to detect the distribution")
}

/// Returns the codename of this machine's release, as in the paths of Debian's archives.
pub(crate) fn codename() -> Result<String> {
    field(&os_release()?, "VERSION_CODENAME").context("/etc/os-release has no VERSION_CODENAME")
}

/// Returns one value of an os-release file, without its quotes.
fn field(text: &str, name: &str) -> Option<String> {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
    Some(value.trim().trim_matches(['"', '\'']).to_owned())
}

/// Prints a command and runs it as root, directly or with sudo. If neither is possible, the error contains the command
/// to run by hand.
pub fn as_root(words: &[String]) -> Result<()> {
    if !can_be_root()? {
        bail!(
            "this needs root, and sudo is not installed: run `{}` as root, then try again",
            words.join(" ")
        );
    }
    let mut command = if is_root()? {
        Command::new(&words[0])
    } else {
        let mut command = Command::new("sudo");
        command.arg(&words[0]);
        command
    };
    // Without this variable, apt could ask questions through debconf.
    command
        .args(&words[1..])
        .env("DEBIAN_FRONTEND", "noninteractive");
    println!("running: {}", process::shown(&command));
    process::check(&mut command)
}

/// Returns true when [`as_root`] can become root.
pub fn can_be_root() -> Result<bool> {
    Ok(is_root()? || process::find("sudo").is_some())
}

fn is_root() -> Result<bool> {
    Ok(fs::metadata("/proc/self")
        .context("read the user of this process from /proc/self")?
        .uid()
        == 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn distributions_are_detected_by_id_before_id_like() {
        let cases = [
            (
                "PRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\nID=debian\n",
                Some(Distribution::Debian),
            ),
            ("ID=ubuntu\nID_LIKE=debian\n", Some(Distribution::Ubuntu)),
            (
                "ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n",
                Some(Distribution::Ubuntu),
            ),
            (
                "ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n",
                Some(Distribution::Fedora),
            ),
            ("ID=arch\n", Some(Distribution::Arch)),
            ("VERSION_ID=3.20\nID=alpine\n", Some(Distribution::Alpine)),
            ("ID=nixos\n", None),
            ("", None),
        ];
        for (text, expected) in cases {
            assert_eq!(Distribution::from_os_release(text), expected, "{text}");
        }
    }

    #[test]
    fn install_commands_ask_no_questions() {
        assert_eq!(
            Distribution::Debian
                .install_command(&["qemu-utils"])
                .join(" "),
            "apt-get --option=DPkg::Lock::Timeout=300 install --yes --no-install-recommends --no-remove qemu-utils"
        );
        assert_eq!(
            Distribution::Arch.install_command(&["a", "b"]).join(" "),
            "pacman -S --noconfirm --needed a b"
        );
        assert_eq!(
            Distribution::Alpine.install_command(&["a"]).join(" "),
            "apk add a"
        );
    }
}
