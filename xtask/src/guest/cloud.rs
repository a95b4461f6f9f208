//! Builds a cloud image of Debian from its packages, after the recipe of Debian's own images: `files/debian-image.sh`.

use super::folder;
use crate::mirror::Archive;
use crate::{process, setup};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Release of the catalog's entry `debian`.
pub(crate) const RELEASE: &str = "trixie";
const SCRIPT: &str = include_str!("files/debian-image.sh");
/// Copy of the script that made the files beside it. It is written last.
const RECORD: &str = "recipe.sh";

/// Files of a built image.
pub(crate) struct CloudImage {
    /// Disk that boots by BIOS, and from Debian 13 on by UEFI. It has no guest agent.
    pub(crate) disk: PathBuf,
    /// Package archive with `qemu-guest-agent` and `hello`. The image looks for it at `http://archive.test/debian`.
    pub(crate) mirror: PathBuf,
}

/// Returns the image of a release with further packages. Builds it unless an earlier run has, with the same recipe.
pub(crate) fn image(release: &str, packages: &[&str]) -> Result<CloudImage> {
    let folder = folder().join([&["debian", release], packages].concat().join("-"));
    let image = CloudImage {
        disk: folder.join("disk.qcow2"),
        mirror: folder.join("mirror"),
    };
    if fs::read_to_string(folder.join(RECORD)).is_ok_and(|recipe| recipe == SCRIPT) {
        return Ok(image);
    }

    ensure!(
        nix::unistd::geteuid().is_root(),
        "building the Debian image needs root"
    );
    setup::install_missing(setup::CLOUD_IMAGE)?;
    println!(
        "guest: building {}, which takes minutes",
        image.disk.display()
    );
    // An interrupted build may have left its folder.
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;

    let sources = [
        Archive::Main.source(release)?,
        Archive::Main.source(&format!("{release}-updates"))?,
        Archive::Security.source(&format!("{release}-security"))?,
    ];
    let mut build = Command::new("unshare");
    build.env("SOURCES", sources.concat());
    process::output(
        build
            .args(["--mount", "sh", "-euc", SCRIPT, "sh", release])
            .arg(&folder)
            .args(packages),
    )?;
    fs::write(folder.join(RECORD), SCRIPT).context("record the recipe")?;
    Ok(image)
}
