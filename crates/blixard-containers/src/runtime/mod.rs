//! The runtime: the kernel and the few programs that start a workload in its VM. All of them come from Debian.
//!
//! ```text
//! index.rs, signature.rs   the packages of the archive, verified by Debian's key
//! packages.txt             the packages that are needed, and the files that are taken from each
//! build.rs, cpio.rs        turns them into a kernel, an initial ramdisk and an archive of programs
//! modules.rs               the modules of the kernel, and their order
//! files/                   the scripts of the guest
//! ```
//!
//! The result stays in the cache until the archive or the recipe changes.

mod build;
mod cpio;
mod index;
mod modules;
mod signature;

use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::path::Path;

use anyhow::Context;
use blixard_core::Architecture;
use blixard_images::Downloader;
use blixard_images::container::SSH_PORT;
use blixard_images::registry::Digest;

use crate::archive::Metadata;
use crate::layer;
use crate::spool::Spool;
use crate::tree::{Inode, Kind, Tree};
use index::Mirror;

/// Files in the cache. `SOURCES` identifies the recipe and the package index from which the other files were built. It
/// is missing while they are replaced.
const KERNEL: &str = "kernel";
const INITRD: &str = "initrd";
const PROGRAMS: &str = "programs.tar";
const SOURCES: &str = "sources";

/// The scripts of the guest by their names in `/usr/libexec`. The workload sees `/usr` as `/.blixard`.
///
/// Each image has them, and a host passes its own to each guest that it starts. So the scripts must also work with the
/// programs of all earlier images, and with the seed disks of all earlier hosts.
pub const INIT_SCRIPTS: [(&str, &str); 14] = [
    ("init", include_str!("files/init.sh")),
    ("config", include_str!("files/config.sh")),
    ("network", include_str!("files/network.sh")),
    ("volumes", include_str!("files/volumes.sh")),
    ("shares", include_str!("files/shares.sh")),
    ("health", include_str!("files/health.sh")),
    ("dhcp", include_str!("files/dhcp.sh")),
    ("login", include_str!("files/login.sh")),
    ("enter", include_str!("files/enter.sh")),
    ("in-workload", include_str!("files/in-workload.sh")),
    ("shell", include_str!("files/shell.sh")),
    ("as-user", include_str!("files/as-user.sh")),
    ("sftp", include_str!("files/sftp.sh")),
    ("stop", include_str!("files/stop.sh")),
];
const ACCOUNTS: [(&str, &str); 3] = [
    (
        "etc/passwd",
        "root:*:0:0::/root:/usr/libexec/login\nsshd:*:100:65534::/run/sshd:/bin/false\n",
    ),
    // The SFTP server does not start without its user, whom an image may lack.
    ("usr/share/passwd", "root:*:0:0::/:/bin/sh\n"),
    ("usr/share/group", "root:*:0:\n"),
];
const LINKS: [(&str, &str); 8] = [
    ("bin", "usr/bin"),
    ("sbin", "usr/sbin"),
    // The kernel runs it to load a module on demand.
    ("usr/sbin/modprobe", "../bin/busybox"),
    ("lib", "usr/lib"),
    ("lib64", "usr/lib64"),
    ("usr/bin/sh", "busybox"),
    // The guard sets the clock with it.
    ("usr/bin/date", "busybox"),
    // acpid runs this one for the power button.
    ("etc/acpi/PWRF/00000080", "/usr/libexec/stop"),
];
const FOLDERS: [&str; 5] = ["dev", "proc", "root/.ssh", "run", "sys"];

/// The runtime for one architecture.
pub struct Runtime {
    /// The kernel.
    pub kernel: File,
    /// The initial ramdisk.
    pub initrd: File,
    programs: File,
}

impl Runtime {
    /// Returns the runtime from the cache, after it has brought that up to date with a mirror of Debian.
    ///
    /// # Errors
    /// When the mirror fails or lacks Debian's signature, and the cache has no earlier runtime.
    pub async fn provide(
        downloader: &Downloader,
        mirror: &str,
        architecture: Architecture,
    ) -> anyhow::Result<Self> {
        let folder = downloader.folder(&format!("runtimes/{architecture}"))?;
        // A second import waits here, and then finds the runtime complete.
        let lock = File::open(&folder).with_context(|| format!("open {}", folder.display()))?;
        let _lock = tokio::task::spawn_blocking(move || lock.lock().map(|()| lock)).await??;

        let mirror = Mirror::new(downloader, mirror, architecture);
        if let Err(error) = update(&mirror, &folder).await {
            let error = error.context("get the kernel for containers from Debian");
            // The cached runtime can stand in only if it is complete and was built by the same recipe.
            if !sources_of(&folder).starts_with(&recipe()) {
                return Err(error);
            }
            downloader.note(&format!(
                "warning: the kernel of an earlier import is used: {error:#}"
            ));
        }

        Ok(Self {
            kernel: open(&folder, KERNEL)?,
            initrd: open(&folder, INITRD)?,
            programs: open(&folder, PROGRAMS)?,
        })
    }

    /// Returns the files of the root disk beside those of the container. `settings` are those of its workload.
    pub(crate) fn system(&self, settings: &str, spool: &mut Spool) -> anyhow::Result<Tree> {
        let mut tree = Tree::default();
        let programs = BufReader::new(&self.programs);
        layer::apply(programs, &mut tree, &mut |content, bytes| {
            spool.add(content, bytes)
        })?;

        for path in FOLDERS {
            tree.add(path, system_inode(0o755, Kind::empty_folder()))?;
        }
        for (path, target) in LINKS {
            tree.add(path, system_inode(0o777, Kind::Link(target.to_owned())))?;
        }

        let sshd_config = format!("Port {SSH_PORT}\n{}", include_str!("files/sshd_config"));
        let configs = [
            ("etc/ssh/sshd_config", sshd_config.as_str()),
            ("etc/workload", settings),
        ];
        for (path, text) in ACCOUNTS.into_iter().chain(configs) {
            tree.add(path, system_file(0o644, text, spool)?)?;
        }
        for (name, text) in INIT_SCRIPTS {
            tree.add(
                &format!("usr/libexec/{name}"),
                system_file(0o755, text, spool)?,
            )?;
        }
        Ok(tree)
    }
}

fn system_file(mode: u16, text: &str, spool: &mut Spool) -> anyhow::Result<Inode> {
    let extent = spool.add(&mut text.as_bytes(), text.len() as u64)?;
    Ok(system_inode(mode, Kind::File(extent)))
}

fn system_inode(mode: u16, kind: Kind) -> Inode {
    // libnss_wrapper does not read a file whose time is 0.
    let metadata = Metadata {
        mtime: (1, 0),
        ..Metadata::with_mode(mode)
    };
    Inode { metadata, kind }
}

fn open(folder: &Path, name: &str) -> anyhow::Result<File> {
    File::open(folder.join(name)).with_context(|| format!("open {name} in {}", folder.display()))
}

/// Returns a digest of all inputs of the cached runtime, except for the downloaded packages.
fn recipe() -> String {
    let parts = [
        env!("CARGO_PKG_VERSION"),
        build::PACKAGES,
        build::EARLY_INIT,
        &build::MODULES.concat(),
        &build::VOLUME_MODULES.concat(),
        &modules::ON_DEMAND.concat(),
    ];
    Digest::of(parts.concat().as_bytes()).to_string()
}

fn sources_of(folder: &Path) -> String {
    fs::read_to_string(folder.join(SOURCES)).unwrap_or_default()
}

async fn update(mirror: &Mirror<'_>, folder: &Path) -> anyhow::Result<()> {
    let index = mirror.index().await?;
    let sources = format!("{} {}\n", recipe(), index.sha256);
    if sources_of(folder) == sources {
        return Ok(());
    }

    let packages = mirror
        .download_packages(&index, &build::package_names())
        .await?;
    let folder = folder.to_owned();
    tokio::task::spawn_blocking(move || {
        let built = build::build(&packages)?;
        // Without `SOURCES`, a cache that is replaced only in part is never used. Before the first build, there is no
        // file to remove.
        let _ = fs::remove_file(folder.join(SOURCES));
        replace(&folder, KERNEL, &built.kernel)?;
        replace(&folder, INITRD, &built.initrd)?;
        replace(&folder, PROGRAMS, &built.programs)?;
        replace(&folder, SOURCES, sources.as_bytes())?;
        for package in packages.into_values() {
            package.remove();
        }
        anyhow::Ok(())
    })
    .await?
}

/// Replaces a file as a whole. An earlier import may still read the old one.
fn replace(folder: &Path, name: &str, content: &[u8]) -> anyhow::Result<()> {
    let new = folder.join("new");
    write_flushed(&new, content)
        .and_then(|()| fs::rename(&new, folder.join(name)))
        .with_context(|| format!("write {name} in {}", folder.display()))
}

fn write_flushed(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}
