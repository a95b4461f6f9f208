//! Makes a folder of packages a release: adds the installer, the checksums and their signature.

use crate::{process, workspace_root};
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::fs;
use std::path::Path;
use std::process::Command;

const SETTINGS: &str = "packaging/release.toml";
const INSTALLER: &str = include_str!("../../../packaging/install.sh");
/// Purpose of the signature, which ssh-keygen checks. A signature that the key made for another purpose is refused.
const NAMESPACE: &str = "blixard-release";

/// Content of `packaging/release.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Publication {
    address: String,
    key: String,
}

impl Publication {
    pub(super) fn read() -> Result<Self> {
        let text = fs::read_to_string(workspace_root().join(SETTINGS));
        let publication: Self = toml::from_str(&text.context(SETTINGS)?).context(SETTINGS)?;
        ensure!(
            publication.address.is_empty() || !publication.key.is_empty(),
            "{SETTINGS} has an address: give it the key that signs releases too"
        );
        ensure!(
            !publication.address.contains(['\'', '\n']) && !publication.key.contains(['\'', '\n']),
            "the values of {SETTINGS} must have no quote and no line break"
        );
        Ok(publication)
    }

    /// Completes the release in a folder. With the project's key, the holder of that key has to sign it.
    pub(crate) fn complete(&self, folder: &Path, version: &str) -> Result<()> {
        if !self.key.is_empty() {
            self.write_installer(folder, version, &self.key)?;
            write_checksums(folder)?;
            println!("dist: sign it with: ssh-keygen -Y sign -f KEY -n {NAMESPACE} SHA256SUMS");
            return Ok(());
        }

        // This key signs nothing else, and is deleted.
        let scratch = tempfile::tempdir()?;
        let key = scratch.path().join("key");
        let mut generate = Command::new("ssh-keygen");
        generate.args(["-q", "-t", "ed25519", "-N", "", "-C", "", "-f"]);
        process::output(generate.arg(&key))?;
        let public = fs::read_to_string(key.with_extension("pub"))?;
        self.write_installer(folder, version, public.trim())?;
        write_checksums(folder)?;

        let mut sign = Command::new("ssh-keygen");
        sign.args(["-q", "-Y", "sign", "-n", NAMESPACE, "-f"]);
        process::output(sign.arg(&key).arg(folder.join("SHA256SUMS"))).map(drop)
    }

    fn write_installer(&self, folder: &Path, version: &str, key: &str) -> Result<()> {
        let installer = INSTALLER
            .replace("@VERSION@", version)
            .replace("@ADDRESS@", &self.address.replace("{version}", version))
            .replace("@KEY@", key);
        fs::write(folder.join("install.sh"), installer).context("write install.sh")
    }
}

fn write_checksums(folder: &Path) -> Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        names.push(entry?.file_name());
    }
    names.sort();
    let sums = process::output(Command::new("sha256sum").args(names).current_dir(folder))?;
    fs::write(folder.join("SHA256SUMS"), sums).context("write SHA256SUMS")
}

#[cfg(test)]
mod tests;
