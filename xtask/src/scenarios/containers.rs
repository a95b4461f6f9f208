//! `cargo xtask containers` and `databases`: run images that umoci has built from Debian's packages, and that Debian's
//! registry serves for tokens.

use super::{DISKS, NODES, prepare};
use crate::cross::Architecture;
use crate::{guest, mirror, setup, workspace_root};
use anyhow::Result;
use std::path::{Path, PathBuf};

/// Shell functions that build images.
pub const IMAGES: &str = include_str!("images.sh");
const REGISTRY: &str = include_str!("registry.sh");
const POSTGRES_IMAGE: &str = include_str!("postgres_image.sh");

/// Compares imported images with the files that umoci unpacks. Runs nginx, an ARM container and a containerDisk, and
/// updates a container with OpenTofu.
pub fn run() -> Result<()> {
    prepare(&[setup::SCENARIOS, setup::CONTAINERS, &[setup::Tool::ArmQemu]].concat())?;
    guest::run(false, false)?;
    guest::archive::provide(Architecture::AMD64)?;

    let paths = [
        ("ARCHIVE", guest::archive::provide(Architecture::ARM64)?),
        ("NGINX", root_with(&["nginx"])?),
        ("DISK", guest::folder().join(guest::DISK)),
        ("TOFU", setup::from_conda_forge("opentofu", "tofu")?),
    ];
    let script = [NODES, IMAGES, REGISTRY, include_str!("containers.sh")];
    super::run("containers", &script.concat(), &paths)
}

/// Runs PostgreSQL through an update and losses of its host, and Redis with another command.
pub fn databases() -> Result<()> {
    prepare(&[setup::SCENARIOS, setup::CONTAINERS].concat())?;

    let paths = [
        ("ARCHIVE", guest::archive::provide(Architecture::AMD64)?),
        ("POSTGRESQL", root_with(&["postgresql-17", "util-linux"])?),
        ("REDIS", root_with(&["redis-server"])?),
    ];
    let script = [
        DISKS,
        NODES,
        IMAGES,
        REGISTRY,
        POSTGRES_IMAGE,
        include_str!("databases.sh"),
    ];
    super::run("databases", &script.concat(), &paths)
}

/// Applies the Compose file of Miniflux with PostgreSQL and Redis, through an update, a way back, a backup and a lost host.
pub(crate) fn stack() -> Result<()> {
    prepare(&[setup::SCENARIOS, setup::CONTAINERS].concat())?;

    let paths = [
        ("ARCHIVE", guest::archive::provide(Architecture::AMD64)?),
        ("POSTGRESQL", root_with(&["postgresql-17", "util-linux"])?),
        ("REDIS", root_with(&["redis-server"])?),
        ("MINIFLUX", root_with(&["miniflux"])?),
    ];
    let script = [
        DISKS,
        NODES,
        IMAGES,
        REGISTRY,
        POSTGRES_IMAGE,
        include_str!("stack.sh"),
    ];
    super::run("stack", &script.concat(), &paths)
}

/// Lets a container mount shares of Samba and NFS-Ganesha, and gives it a card in their LAN.
pub(crate) fn file_servers() -> Result<()> {
    prepare(&[setup::SCENARIOS, setup::CONTAINERS].concat())?;

    let paths = [
        ("ARCHIVE", guest::archive::provide(Architecture::AMD64)?),
        ("SERVERS", root_with(&["samba", "nfs-ganesha-vfs"])?),
    ];
    let script = [NODES, IMAGES, REGISTRY, include_str!("file_servers.sh")];
    super::run("file-servers", &script.concat(), &paths)
}

/// Writes `kernel`, `initrd`, `root` and `cmdline` of a container into a new folder, for a host that is too slow to pull it.
pub(crate) fn write_parts(folder: &Path) -> Result<()> {
    prepare(&[setup::SCENARIOS, setup::CONTAINERS].concat())?;
    std::fs::create_dir(folder)?;

    let paths = [
        ("ARCHIVE", guest::archive::provide(Architecture::AMD64)?),
        ("PARTS", folder.to_owned()),
    ];
    let script = [
        DISKS,
        NODES,
        IMAGES,
        REGISTRY,
        include_str!("container_parts.sh"),
    ];
    super::run("container-parts", &script.concat(), &paths)
}

/// Returns a folder with packages of Debian, their dependencies and a shell. Unpacks them only the first time.
pub fn root_with(packages: &[&str]) -> Result<PathBuf> {
    let target = workspace_root().join("target");
    let root = target.join(format!("{}-root", packages.join("-")));
    if root.is_dir() {
        return Ok(root);
    }

    // An interrupted download must not leave a folder that looks complete.
    let scratch = tempfile::tempdir_in(target)?;
    let fresh = scratch.path().join("root");
    let packages = [&["base-files", "coreutils", "dash"], packages].concat();
    mirror::unpack("trixie", Architecture::AMD64, &packages, &fresh)?;
    std::fs::rename(fresh, &root)?;
    Ok(root)
}
