//! Builds a tiny bootable Linux guest in `target/guest`, for tests and the demo.
//!
//! The folder contains `vmlinuz` (the distribution's kernel), `initrd.gz` (busybox, drivers and a few scripts),
//! `disk.qcow2` (both, with a boot loader), `disk-gfxterm.qcow2` (the same, with a graphical terminal),
//! `initrd-login.gz` and `disk-login.qcow2` (with an ssh server), and `guest.json` (a record of the sources).
//! Packages are downloaded and unpacked, never installed. Nothing is built when the same recipe has made the
//! existing files.
//!
//! ```text
//! packages -> unpacked/ -> modules -> initramfs -> cpio -> initrd.gz -+-> disk.qcow2
//!                 +------> vmlinuz ----------------------------------+
//! ```
//!
//! `files/rc` defines the behaviour of the guest and the lines that it prints. `boot_check` tests them.

pub mod archive;
mod boot_check;
pub(crate) mod cloud;
// xtask is compiled before all other crates, so it shares this file instead of using its crate.
#[path = "../../../crates/blixard-containers/src/runtime/cpio.rs"]
mod cpio;
mod disk;
mod initramfs;
mod login;
mod modules;
mod packages;
pub mod qmp;

pub(crate) use boot_check::page;
pub use login::archive_with;

use crate::{process, setup, workspace_root};
use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// Prefix of all lines that the guest's scripts print.
pub const GUEST_PREFIX: &str = "blixard-guest:";
/// Line that the guest prints when it has booted.
pub const READY: &str = "blixard-guest: ready";
const RECORD: &str = "guest.json";
/// File name of the guest's kernel, below [`folder`].
pub const KERNEL: &str = "vmlinuz";
/// File name of the guest's initial ramdisk, below [`folder`].
pub const INITRD: &str = "initrd.gz";
/// File name of the initial ramdisk that also has an ssh server, below [`folder`].
pub const LOGIN_INITRD: &str = "initrd-login.gz";
/// File name of the bootable disk, below [`folder`].
pub(crate) const DISK: &str = "disk.qcow2";
const GRAPHICAL_DISK: &str = "disk-gfxterm.qcow2";
const LOGIN_DISK: &str = "disk-login.qcow2";

/// Sources that determine the output. A change in one of them makes the existing files stale.
const RECIPE: &[&str] = &[
    include_str!("mod.rs"),
    include_str!("../../../crates/blixard-containers/src/runtime/cpio.rs"),
    include_str!("disk.rs"),
    include_str!("initramfs.rs"),
    include_str!("login.rs"),
    include_str!("modules.rs"),
    include_str!("packages.rs"),
    include_str!("files/inittab"),
    include_str!("files/rc"),
    include_str!("files/rc.local"),
    include_str!("files/profile"),
    include_str!("files/udhcpc.script"),
    include_str!("files/power-button"),
];

/// Content of `guest.json`: the sources of the output files.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// Hash of the recipe, which detects stale files.
    recipe: u64,
    kernel_release: String,
    /// File names of the packages, which contain their versions.
    packages: Vec<String>,
    /// Modules in loading order.
    modules: Vec<String>,
    outputs: Vec<Output>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Output {
    name: String,
    bytes: u64,
}

/// Writes the guest's disk as a raw image, and extends it to `bytes` with random data that a boot never reads.
pub fn write_long_disk(path: &Path, bytes: u64) -> Result<()> {
    let mut convert = Command::new("qemu-img");
    process::output(
        convert
            .args(["convert", "-O", "raw"])
            .arg(folder().join(DISK))
            .arg(path),
    )?;
    let mut file = File::options()
        .append(true)
        .open(path)
        .with_context(|| format!("open {}", path.display()))?;
    let missing = bytes.saturating_sub(file.metadata()?.len());
    let random = File::open("/dev/urandom").context("open /dev/urandom")?;
    io::copy(&mut random.take(missing), &mut file)
        .with_context(|| format!("write {}", path.display()))?;
    Ok(())
}

/// Returns the folder of the guest that [`run`] builds.
pub fn folder() -> PathBuf {
    workspace_root().join("target/guest")
}

/// Returns the static busybox of the guest.
pub(crate) fn busybox() -> Result<PathBuf> {
    static_busybox(&packages::fetch(packages::for_booting, &folder(), false)?.root)
}

/// Builds an initial ramdisk with the ssh server and the distribution's agent of QEMU, and returns its file.
pub(crate) fn initrd_with_agent() -> Result<PathBuf> {
    run(false, false)?;
    let home = folder().join("agent");
    let root = packages::fetch(|_| Ok(vec!["qemu-guest-agent".to_owned()]), &home, false)?.root;
    let agent = unpacked_program(&root, &["qemu-ga"])?;
    // The agent keeps its path, which the guest's own /tmp may hide.
    let script = format!(
        "{}umount /tmp\n'{}' --daemonize --path /dev/vport*\n",
        include_str!("files/rc.local"),
        agent.display()
    );

    let mut initrd = fs::read(folder().join(LOGIN_INITRD))?;
    initrd.resize(initrd.len().next_multiple_of(4), 0);
    initrd.extend(archive_with(&agent, &script)?);
    publish(&home, "initrd", &initrd)?;
    Ok(home.join("initrd"))
}

/// Returns a folder with the unpacked packages of systems that boot by themselves, and of a web server.
pub(crate) fn bootable_packages() -> Result<PathBuf> {
    Ok(packages::fetch(packages::for_scenarios, &folder().join("bootable"), false)?.root)
}

/// Returns a folder with the unpacked packages of an ssh server and of sudo.
pub(crate) fn login_packages() -> Result<PathBuf> {
    let wanted: packages::Wanted =
        |distribution| Ok([packages::for_logins(distribution)?, vec!["sudo".to_owned()]].concat());
    Ok(packages::fetch(wanted, &folder().join("sudo"), false)?.root)
}

/// `cargo xtask guest`: builds missing or stale files, and boots the guest if `check` is set.
pub fn run(refresh: bool, check: bool) -> Result<()> {
    let folder = folder();
    fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
    // Two concurrent builds would unpack into the same folder. The second one waits here, and then finds the guest
    // complete.
    let lock = File::create(folder.join("lock")).context("open the lock of target/guest")?;
    lock.lock().context("lock target/guest")?;
    if !refresh && is_up_to_date(&folder) {
        println!("guest: {} is up to date", folder.display());
    } else {
        build(&folder, refresh).context("build the guest")?;
    }
    if check {
        boot_check::run(&folder)?;
    }
    Ok(())
}

fn recipe() -> u64 {
    let mut hasher = DefaultHasher::new();
    RECIPE.hash(&mut hasher);
    hasher.finish()
}

fn is_up_to_date(folder: &Path) -> bool {
    let Ok(text) = fs::read_to_string(folder.join(RECORD)) else {
        return false;
    };
    let Ok(record) = serde_json::from_str::<Record>(&text) else {
        return false;
    };
    let is_whole = |output: &Output| {
        fs::metadata(folder.join(&output.name)).is_ok_and(|file| file.len() == output.bytes)
    };
    record.recipe == recipe() && record.outputs.iter().all(is_whole)
}

fn build(folder: &Path, refresh: bool) -> Result<()> {
    if std::env::consts::ARCH != "x86_64" {
        bail!(
            "the guest is built from x86_64 packages of this machine's distribution, and this machine is {}",
            std::env::consts::ARCH
        );
    }
    let started = Instant::now();
    setup::install_missing(setup::GUEST)?;
    let packages = packages::fetch(packages::for_booting, folder, refresh)?;
    let kernel = Kernel::find(&packages.root)?;
    let busybox = static_busybox(&packages.root)?;
    let modules = modules::collect(&kernel.modules, &busybox)?;
    let initrd = gzip(&initramfs::archive(&busybox, &modules)?)?;
    let image =
        fs::read(&kernel.image).with_context(|| format!("read {}", kernel.image.display()))?;
    // The record is deleted first and written last, so an interrupted build has none.
    let _ = fs::remove_file(folder.join(RECORD));
    publish(folder, KERNEL, &image)?;
    publish(folder, INITRD, &initrd)?;
    // The kernel unpacks the second archive over the first.
    let login =
        gzip(&login::archive(&folder.join("login"), refresh).context("add an ssh server")?)?;
    let login = [&initrd[..], &login].concat();
    publish(folder, LOGIN_INITRD, &login)?;
    let serial = disk::Terminal::Serial;
    let graphical = disk::Terminal::Graphical;
    for (name, initrd, terminal) in [
        (DISK, &initrd, serial),
        (GRAPHICAL_DISK, &initrd, graphical),
        (LOGIN_DISK, &login, serial),
    ] {
        disk::make(&packages.root, &image, initrd, terminal, &folder.join(name))
            .with_context(|| format!("build {name}"))?;
    }
    let mut outputs = Vec::new();
    for name in [
        KERNEL,
        INITRD,
        LOGIN_INITRD,
        DISK,
        GRAPHICAL_DISK,
        LOGIN_DISK,
    ] {
        outputs.push(Output {
            name: name.to_owned(),
            bytes: fs::metadata(folder.join(name))?.len(),
        });
    }
    let record = Record {
        recipe: recipe(),
        kernel_release: kernel.release,
        packages: packages.files,
        modules: modules.into_iter().map(|module| module.file_name).collect(),
        outputs,
    };
    publish(folder, RECORD, &serde_json::to_vec_pretty(&record)?)?;
    let sizes: Vec<String> = record
        .outputs
        .iter()
        .map(|output| format!("{} {} KiB", output.name, output.bytes / 1024))
        .collect();
    let seconds = started.elapsed().as_secs_f32();
    println!(
        "guest: built {} in {seconds:.1} s: kernel {}, {}",
        folder.display(),
        record.kernel_release,
        sizes.join(", ")
    );
    Ok(())
}

/// A kernel in the unpacked packages.
struct Kernel {
    image: PathBuf,
    modules: PathBuf,
    release: String,
}

impl Kernel {
    fn find(root: &Path) -> Result<Self> {
        for modules in ["lib/modules", "usr/lib/modules"].map(|path| root.join(path)) {
            let Ok(entries) = fs::read_dir(&modules) else {
                continue;
            };
            for entry in entries {
                let entry = entry?;
                let release = entry.file_name().to_string_lossy().into_owned();
                // Alpine names the image after the flavour, which is the last part of the release.
                let flavour = release.rsplit('-').next().unwrap_or_default();
                let images = [
                    root.join(format!("boot/vmlinuz-{release}")),
                    entry.path().join(KERNEL),
                    root.join(format!("boot/vmlinuz-{flavour}")),
                ];
                if let Some(image) = images.into_iter().find(|image| image.is_file()) {
                    return Ok(Self {
                        image,
                        modules: entry.path(),
                        release,
                    });
                }
            }
        }
        bail!(
            "the packages unpacked in {} contain no kernel with modules",
            root.display()
        );
    }
}

/// Returns busybox from the packages. It must be static, because the guest has no libraries.
fn static_busybox(root: &Path) -> Result<PathBuf> {
    let paths = [
        "bin/busybox",
        "usr/bin/busybox",
        "bin/busybox.static",
        "usr/bin/busybox.static",
        "sbin/busybox",
        "usr/sbin/busybox",
    ];
    let busybox = paths
        .into_iter()
        .map(|path| root.join(path))
        .find(|file| file.is_file())
        .with_context(|| {
            format!(
                "the packages unpacked in {} contain no busybox",
                root.display()
            )
        })?;
    let contents = fs::read(&busybox).with_context(|| format!("read {}", busybox.display()))?;
    // A dynamic program contains the path of its loader, which begins like this on every x86_64 Linux.
    if [&b"/lib64/ld-linux"[..], b"/lib/ld-musl"]
        .iter()
        .any(|name| contents.windows(name.len()).any(|part| part == *name))
    {
        bail!(
            "{} needs shared libraries; the guest needs a static busybox",
            busybox.display()
        );
    }
    Ok(busybox)
}

fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
    // -n leaves out name and time, so that equal content gives equal bytes.
    let mut child = Command::new("gzip")
        .args(["-n", "-6"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("start gzip")?;
    let mut input = child.stdin.take().expect("stdin was piped just now");
    let output = std::thread::scope(|scope| {
        let writer = scope.spawn(move || input.write_all(bytes));
        let output = child.wait_with_output().context("wait for gzip")?;
        writer
            .join()
            .expect("writing does not panic")
            .context("write to gzip")?;
        anyhow::Ok(output)
    })?;
    if !output.status.success() {
        bail!("gzip ended with {}", output.status);
    }
    Ok(output.stdout)
}

/// Writes a file atomically, so that no guest boots from an incomplete one.
fn publish(folder: &Path, name: &str, contents: &[u8]) -> Result<()> {
    let part = folder.join(format!("{name}.part"));
    fs::write(&part, contents).with_context(|| format!("write {}", part.display()))?;
    fs::rename(&part, folder.join(name)).with_context(|| format!("rename {}", part.display()))
}

/// Finds a program in the unpacked packages. Its folder and name depend on the distribution.
fn unpacked_program(root: &Path, names: &[&str]) -> Result<PathBuf> {
    let folders = ["usr/bin", "usr/sbin", "bin", "sbin"];
    let mut paths = names
        .iter()
        .flat_map(|name| folders.map(|folder| root.join(folder).join(name)));
    paths
        .find(|file| file.is_file())
        .with_context(|| format!("the unpacked packages contain no {}", names.join(" or ")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn outputs_are_stale_when_recipe_or_sizes_differ() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        assert!(!is_up_to_date(path));
        let write_record = |recipe| {
            let outputs = vec![Output {
                name: KERNEL.to_owned(),
                bytes: 3,
            }];
            let record = Record {
                recipe,
                kernel_release: "6".into(),
                packages: vec![],
                modules: vec![],
                outputs,
            };
            publish(path, RECORD, &serde_json::to_vec(&record).unwrap()).unwrap();
        };
        write_record(recipe());
        assert!(!is_up_to_date(path), "the kernel is missing");
        publish(path, KERNEL, b"abc").unwrap();
        assert!(is_up_to_date(path));
        publish(path, KERNEL, b"ab").unwrap();
        assert!(!is_up_to_date(path), "the kernel was cut short");
        publish(path, KERNEL, b"abc").unwrap();
        write_record(recipe() ^ 1);
        assert!(!is_up_to_date(path), "the recipe has changed");
    }

    #[test]
    fn gzip_is_reproducible() {
        let text = vec![b'x'; 1 << 20];
        let packed = gzip(&text).unwrap();
        assert!(packed.starts_with(&[0x1f, 0x8b]) && packed.len() < 10_000);
        assert_eq!(packed, gzip(&text).unwrap());
    }

    #[test]
    fn dynamic_busybox_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        assert!(
            static_busybox(root.path())
                .unwrap_err()
                .to_string()
                .contains("no busybox")
        );
        fs::create_dir_all(root.path().join("bin")).unwrap();
        fs::write(
            root.path().join("bin/busybox"),
            "\x7fELF /lib64/ld-linux-x86-64.so.2\0",
        )
        .unwrap();
        assert!(
            static_busybox(root.path())
                .unwrap_err()
                .to_string()
                .contains("static")
        );
        fs::write(root.path().join("bin/busybox"), "\x7fELF").unwrap();
        assert!(static_busybox(root.path()).is_ok());
    }

    #[test]
    fn kernels_of_all_distributions_are_found() {
        let layouts = [
            (
                "lib/modules/6.1.0-1-cloud-amd64",
                "boot/vmlinuz-6.1.0-1-cloud-amd64",
            ),
            (
                "usr/lib/modules/6.9.7-arch1-1",
                "usr/lib/modules/6.9.7-arch1-1/vmlinuz",
            ),
            ("lib/modules/6.12.3-0-virt", "boot/vmlinuz-virt"),
        ];
        for (modules, image) in layouts {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir_all(root.path().join(modules)).unwrap();
            assert!(Kernel::find(root.path()).is_err());
            let image = root.path().join(image);
            fs::create_dir_all(image.parent().unwrap()).unwrap();
            fs::write(&image, "kernel").unwrap();
            let kernel = Kernel::find(root.path()).unwrap();
            assert_eq!(
                (kernel.image, kernel.modules),
                (image, root.path().join(modules))
            );
        }
    }
}
