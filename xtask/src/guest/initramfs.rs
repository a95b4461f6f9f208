//! Content of the guest's initramfs: busybox with all its applets, the kernel modules in loading order, and the few
//! scripts of `files/`.

use super::cpio::{self, Entry, Tree};
use super::modules::Module;
use crate::process;
use anyhow::{Context, Result};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Files of the guest: path, permissions, content.
const FILES: &[(&str, u32, &str)] = &[
    ("etc/inittab", 0o644, include_str!("files/inittab")),
    ("etc/rc", 0o755, include_str!("files/rc")),
    ("etc/profile", 0o644, include_str!("files/profile")),
    (
        "etc/udhcpc.script",
        0o755,
        include_str!("files/udhcpc.script"),
    ),
    (
        "etc/acpi/PWRF/00000080",
        0o755,
        include_str!("files/power-button"),
    ),
    ("etc/passwd", 0o644, "root:x:0:0:root:/root:/bin/sh\n"),
    ("etc/group", 0o644, "root:x:0:\n"),
];
/// Folders that are empty in the archive: mount points, and folders that programs write to.
const FOLDERS: &[&str] = &[
    "bin",
    "dev",
    "etc",
    "etc/acpi",
    "etc/acpi/PWRF",
    "lib",
    "lib/modules",
    "proc",
    "root",
    "run",
    "seed",
    "sys",
    "tmp",
    "var",
    "var/log",
    "www",
];

/// Builds the uncompressed archive.
pub(super) fn archive(busybox: &Path, modules: &[Module]) -> Result<Vec<u8>> {
    let mut tree = Tree::new();
    for folder in FOLDERS {
        tree.insert((*folder).to_owned(), Entry::Folder);
    }
    for (path, mode, contents) in FILES {
        tree.insert(
            (*path).to_owned(),
            Entry::File {
                mode: *mode,
                contents: contents.as_bytes().to_vec(),
            },
        );
    }
    tree.insert("sbin".to_owned(), Entry::Link("bin".to_owned()));
    tree.insert("var/run".to_owned(), Entry::Link("/run".to_owned()));
    // The kernel opens the console for init before /dev is mounted.
    tree.insert(
        "dev/console".to_owned(),
        Entry::Device { major: 5, minor: 1 },
    );
    add_busybox(&mut tree, busybox)?;
    let mut order = String::new();
    let mut load_volumes = String::from("#!/bin/sh\n");
    for module in modules {
        match module.is_for_volumes {
            true => load_volumes += &format!("insmod /lib/modules/{}\n", module.file_name),
            false => order += &format!("{}\n", module.file_name),
        }
        let file = Entry::File {
            mode: 0o644,
            contents: module.contents.clone(),
        };
        tree.insert(format!("lib/modules/{}", module.file_name), file);
    }
    tree.insert(
        "lib/modules/order".to_owned(),
        Entry::File {
            mode: 0o644,
            contents: order.into_bytes(),
        },
    );
    tree.insert(
        "bin/load-volumes".to_owned(),
        Entry::File {
            mode: 0o755,
            contents: load_volumes.into_bytes(),
        },
    );
    cpio::archive(&tree)
}

/// Adds busybox and a link for each of its applets. `init` is also busybox, which reads /etc/inittab.
fn add_busybox(tree: &mut Tree, busybox: &Path) -> Result<()> {
    let contents = fs::read(busybox).with_context(|| format!("read {}", busybox.display()))?;
    tree.insert(
        "bin/busybox".to_owned(),
        Entry::File {
            mode: 0o755,
            contents,
        },
    );
    let applets = process::text(Command::new(busybox).arg("--list"))
        .context("list the applets of busybox")?;
    for applet in applets
        .split_whitespace()
        .filter(|applet| *applet != "busybox")
    {
        tree.insert(format!("bin/{applet}"), Entry::Link("busybox".to_owned()));
    }
    tree.insert("init".to_owned(), Entry::Link("bin/busybox".to_owned()));
    for needed in [
        "acpid", "cttyhack", "dd", "httpd", "init", "insmod", "ip", "poweroff", "udhcpc",
    ] {
        if !tree.contains_key(&format!("bin/{needed}")) {
            anyhow::bail!(
                "the distribution's busybox lacks the applet {needed}, which the guest needs"
            );
        }
    }
    Ok(())
}
