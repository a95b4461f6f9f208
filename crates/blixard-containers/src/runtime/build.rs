//! Takes the files of the runtime out of Debian's packages, whose hashes are verified.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use anyhow::{Context, ensure};
use blixard_images::Download;
use tar::{EntryType, Header};

use super::cpio;
use super::index::KERNEL_PACKAGE;
use super::modules::Modules;
use crate::archive::{self, Archive, EntryKind};

pub(super) const PACKAGES: &str = include_str!("packages.txt");
pub(super) const EARLY_INIT: &str = include_str!("files/early-init.sh");
/// Drivers for the disks, the network, entropy, the balloon, the power button and the seed disk. If the package of the
/// kernel has no file for a module, that driver is built in.
pub(super) const MODULES: [&str; 10] = [
    "virtio_mmio",
    "virtio_blk",
    "virtio_net",
    "virtio_rng",
    "virtio_balloon",
    "button",
    "evdev",
    "vfat",
    "nls_cp437",
    "nls_ascii",
];
/// Drivers for volumes. They are on the root disk, so that only a VM with volumes spends time on them.
pub(super) const VOLUME_MODULES: [&str; 2] = ["virtio_scsi", "sd_mod"];
const BUSYBOX: &str = "usr/bin/busybox";

pub(super) struct Built {
    pub(super) kernel: Vec<u8>,
    pub(super) initrd: Vec<u8>,
    /// A tar archive with the programs and libraries of the root disk.
    pub(super) programs: Vec<u8>,
}

/// File of a package.
enum Content {
    File(Vec<u8>),
    Link(String),
}

/// Returns each package with the names of its files.
fn packages() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = PACKAGES.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(' '))
}

pub(super) fn package_names() -> Vec<&'static str> {
    packages().map(|(package, _)| package).collect()
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn has_name(path: &str, pattern: &str) -> bool {
    let name = file_name(path);
    let is_match = match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    };
    // Skips manuals, settings and service scripts, which have the same file names as their programs.
    is_match && path.starts_with("usr/") && !path.starts_with("usr/share/")
}

pub(super) fn build(files: &BTreeMap<&str, Download>) -> anyhow::Result<Built> {
    let mut programs = BTreeMap::new();
    for (package, patterns) in packages() {
        let found = read_package(files[package].path(), |path| {
            patterns.split(' ').any(|pattern| has_name(path, pattern))
        })
        .with_context(|| format!("read the package {package}"))?;
        for pattern in patterns.split(' ') {
            ensure!(
                found.keys().any(|path| has_name(path, pattern)),
                "the package {package} lacks {pattern}"
            );
        }
        programs.extend(found);
    }
    let Some(Content::File(busybox)) = programs.get(BUSYBOX) else {
        anyhow::bail!("no package has /{BUSYBOX}");
    };

    let of_kernel = read_package(files[KERNEL_PACKAGE].path(), |path| {
        file_name(path).starts_with("vmlinuz") || path.contains(".ko")
    });
    let mut kernel = None;
    let mut modules = Modules::default();
    for (path, content) in of_kernel.context("read the package of the kernel")? {
        match content {
            Content::File(content) if path.contains(".ko") => modules.add(&path, content),
            Content::File(content) => kernel = Some(content),
            Content::Link(_) => {}
        }
    }

    let mut loaded = BTreeSet::new();
    let initrd = initrd(busybox, modules.numbered(&MODULES, &mut loaded)?)?;
    for (name, content) in modules.numbered(&VOLUME_MODULES, &mut loaded)? {
        programs.insert(format!("usr/lib/modules/{name}"), Content::File(content));
    }
    for (path, content) in modules.on_demand()? {
        programs.insert(format!("usr/lib/modules/{path}"), Content::File(content));
    }
    Ok(Built {
        kernel: kernel.context("the package of the kernel has none")?,
        initrd,
        programs: archive_of(&programs)?,
    })
}

/// Returns the wanted files and links of a package by their paths.
fn read_package(
    path: &Path,
    is_wanted: impl Fn(&str) -> bool,
) -> anyhow::Result<BTreeMap<String, Content>> {
    let mut archive = Archive::new(archive::decompressed(data_of(File::open(path)?)?)?);
    let mut found = BTreeMap::new();
    while let Some(entry) = archive.next_entry()? {
        let path = entry.path.trim_start_matches("./");
        let content = match entry.kind {
            EntryKind::File { .. } if is_wanted(path) => {
                let mut content = Vec::new();
                archive.read_to_end(&mut content)?;
                Content::File(content)
            }
            EntryKind::Link(target) if is_wanted(path) => Content::Link(target),
            _ => continue,
        };
        found.insert(path.to_owned(), content);
    }
    Ok(found)
}

/// Returns the member `data.tar` of a package. In the format `ar`, a header of 60 bytes has a member's name and size.
fn data_of(mut package: File) -> anyhow::Result<impl Read> {
    let mut position = b"!<arch>\n".len() as u64;
    loop {
        let mut header = [0; 60];
        package.seek(SeekFrom::Start(position))?;
        package.read_exact(&mut header)?;
        let bytes: u64 = std::str::from_utf8(&header[48..58])?.trim().parse()?;
        if header.starts_with(b"data.tar") {
            return Ok(package.take(bytes));
        }
        position += header.len() as u64 + bytes.next_multiple_of(2);
    }
}

fn archive_of(files: &BTreeMap<String, Content>) -> anyhow::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = Header::new_gnu();
        header.set_mode(0o755);
        match content {
            Content::File(content) => {
                header.set_size(content.len() as u64);
                builder.append_data(&mut header, path, &content[..])?;
            }
            Content::Link(target) => {
                header.set_size(0);
                header.set_entry_type(EntryType::Symlink);
                builder.append_link(&mut header, path, target)?;
            }
        }
    }
    Ok(builder.into_inner()?)
}

fn executable(contents: Vec<u8>) -> cpio::Entry {
    cpio::Entry::File {
        mode: 0o755,
        contents,
    }
}

/// Returns an initial ramdisk. Neither it nor its modules are compressed, which saves an emulated guest a second.
fn initrd(busybox: &[u8], modules: Vec<(String, Vec<u8>)>) -> anyhow::Result<Vec<u8>> {
    let mut tree = cpio::Tree::from([
        ("busybox".to_owned(), executable(busybox.to_vec())),
        ("init".to_owned(), executable(EARLY_INIT.into())),
        ("sh".to_owned(), cpio::Entry::Link("busybox".to_owned())),
        (
            "dev/console".to_owned(),
            cpio::Entry::Device { major: 5, minor: 1 },
        ),
    ]);
    tree.extend(
        ["dev", "disk", "modules", "proc"].map(|folder| (folder.to_owned(), cpio::Entry::Folder)),
    );
    for (name, content) in modules {
        tree.insert(format!("modules/{name}"), executable(content));
    }
    cpio::archive(&tree)
}
