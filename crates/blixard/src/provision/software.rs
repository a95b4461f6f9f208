//! The software that hosts get: a release in a folder, or this program itself.

use std::io::Read;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use blixard_core::Release;
use clap::Args;
use tokio::fs::File;

use crate::failure::Failure;
use crate::support::output;

/// Most bytes of a release's installer that are searched for its version.
const INSTALLER_BYTES_MAX: u64 = 1 << 20;

/// Flag that chooses the software.
#[derive(Debug, Args)]
pub(crate) struct ReleaseFlag {
    /// Install the packages of the release in this folder, from `cargo xtask dist` or `sh install.sh --download DIR`.
    /// Default: copy this program to /usr/local on the host.
    #[arg(long, value_name = "DIR")]
    release: Option<PathBuf>,
}

/// A version of Blixard, and its files.
pub(crate) struct Software {
    pub(crate) version: String,
    pub(super) payload: Payload,
}

/// Files of a version.
pub(super) enum Payload {
    OwnProgram,
    Release(ReleaseFolder),
}

/// Folder with the files of a release.
pub(super) struct ReleaseFolder(PathBuf);

macro_rules! packaged {
    ($name:literal) => {
        (
            $name,
            include_str!(concat!("../../../../packaging/", $name)),
        )
    };
}

impl Payload {
    /// Name and content of the files that a release's tarball has beside the program.
    pub(super) const FILES_OF_PROGRAM: [(&str, &str); 7] = [
        packaged!("setup.sh"),
        packaged!("blixard.service"),
        packaged!("blixard.toml"),
        packaged!("passthrough.conf"),
        packaged!("apparmor/blixard"),
        packaged!("apparmor/swtpm"),
        packaged!("apparmor/configure.sh"),
    ];
    /// Files of a release that each host needs.
    pub(super) const FILES_OF_RELEASE: [&str; 3] = ["install.sh", "SHA256SUMS", "SHA256SUMS.sig"];
}

impl ReleaseFlag {
    pub(crate) fn software(&self) -> anyhow::Result<Software> {
        let Some(path) = &self.release else {
            return Ok(Software {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                payload: Payload::OwnProgram,
            });
        };
        let folder = ReleaseFolder(path.clone());
        let version = folder.version().map_err(|error| {
            Failure::usage(format!("{} is no release: {error:#}", path.display()))
                .next_step("name the folder that has install.sh and SHA256SUMS")
        })?;
        Ok(Software {
            version,
            payload: Payload::Release(folder),
        })
    }
}

impl Software {
    pub(crate) fn release(&self) -> Release {
        Release::of(&self.version).expect("the version was checked")
    }

    /// Returns the name of the script that installs the files.
    pub(super) fn installer(&self) -> &'static str {
        match self.payload {
            Payload::OwnProgram => "setup.sh",
            Payload::Release(_) => "install.sh",
        }
    }
}

impl ReleaseFolder {
    fn version(&self) -> anyhow::Result<String> {
        for name in Payload::FILES_OF_RELEASE {
            ensure!(self.0.join(name).is_file(), "it has no file {name}");
        }
        let mut text = String::new();
        std::fs::File::open(self.0.join("install.sh"))
            .and_then(|file| file.take(INSTALLER_BYTES_MAX).read_to_string(&mut text))
            .context("read install.sh")?;

        let mut lines = text.lines().map(str::trim);
        let version = lines.find_map(|line| line.strip_prefix("version='")?.strip_suffix('\''));
        let version = version.filter(|version| is_plain(version) && Release::of(version).is_some());
        Ok(version.context("its install.sh names no version")?.into())
    }

    pub(super) async fn open(&self, name: &str) -> anyhow::Result<File> {
        let path = self.0.join(name);
        let file = File::open(&path).await;
        file.with_context(|| format!("open {}", path.display()))
    }

    /// Opens the package that a host has asked for. A host must not get any other file of the user.
    pub(super) async fn open_package(&self, name: &str) -> anyhow::Result<File> {
        let is_package = [".deb", ".rpm", ".tar.gz"]
            .iter()
            .any(|ending| name.ends_with(ending));
        ensure!(
            is_package && name.starts_with("blixard") && is_plain(name),
            "the host asks for `{}`, which is no package",
            output::clean(name)
        );
        self.open(name).await
    }
}

fn is_plain(name: &str) -> bool {
    name.chars()
        .all(|c| c.is_ascii_alphanumeric() || "._-+".contains(c))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_host_gets_each_file_that_its_script_names() {
        let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../packaging");
        let sent = std::collections::BTreeMap::from(Payload::FILES_OF_PROGRAM);
        let words = sent["setup.sh"].split_whitespace();
        let files = Vec::from_iter(
            words.filter(|word| !word.starts_with('/') && folder.join(word).is_file()),
        );
        assert!(files.contains(&"blixard.service"), "{files:?}");
        for file in files {
            assert!(sent.contains_key(file), "{file} is not sent");
        }
    }

    #[tokio::test]
    async fn a_host_gets_only_packages() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("blixard")).unwrap();
        let folder = ReleaseFolder(dir.path().to_owned());
        for (name, is_sent) in [
            ("blixard_0.4.0_amd64.deb", true),
            ("blixard.key", false),
            ("photos.tar.gz", false),
            ("blixard/../photos.tar.gz", false),
        ] {
            std::fs::write(dir.path().join(name), "content").unwrap();
            assert_eq!(folder.open_package(name).await.is_ok(), is_sent, "{name}");
        }
    }
}
