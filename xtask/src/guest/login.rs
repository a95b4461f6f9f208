//! Additional content of the guest's initramfs: the distribution's ssh server with its libraries, for the demo and the
//! benchmarks. It boots in seconds, where a cloud image takes minutes without KVM.

use super::cpio::{self, Entry, Tree};
use super::{packages, unpacked_program};
use crate::process;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Folders of libraries, and of the programs that newer servers start for each connection.
const LIBRARY_FOLDERS: [&str; 5] = [
    "usr/lib/x86_64-linux-gnu",
    "lib/x86_64-linux-gnu",
    "usr/lib64",
    "usr/lib",
    "lib",
];
const HELPER_FOLDERS: [&str; 3] = ["usr/lib/openssh", "usr/libexec/openssh", "usr/lib/ssh"];
/// The usual exchange of keys takes seconds in an emulated guest.
const CONFIG: &str =
    "HostKey /etc/ssh/key\nKexAlgorithms curve25519-sha256\nSubsystem sftp internal-sftp\n";
const USERS: &str = "root:x:0:0:root:/root:/bin/sh\nsshd:x:100:65534::/run/sshd:/bin/false\n";

/// Builds the uncompressed archive from packages that it keeps in `folder`.
pub(super) fn archive(folder: &Path, refresh: bool) -> Result<Vec<u8>> {
    let root = packages::fetch(packages::for_logins, folder, refresh)?.root;
    let in_guest = |path: &Path| Path::new("/").join(path.strip_prefix(&root).unwrap_or(path));
    let server = unpacked_program(&root, &["sshd"])?;
    let helpers = HELPER_FOLDERS
        .iter()
        .flat_map(|folder| ["sshd-session", "sshd-auth"].map(|name| root.join(folder).join(name)));
    let mut tree = Tree::new();
    for program in helpers
        .filter(|path| path.is_file())
        .chain([server.clone()])
    {
        for file in libraries(&program, &root)?.into_iter().chain([program]) {
            add(
                &mut tree,
                &in_guest(&file),
                0o755,
                fs::read(&file).with_context(|| format!("read {}", file.display()))?,
            );
        }
    }
    let key = root.join("key");
    process::output(
        Command::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", "", "-f"])
            .arg(&key),
    )?;
    add(
        &mut tree,
        Path::new("/etc/ssh/key"),
        0o600,
        fs::read(&key).context("read the host key")?,
    );
    let program = in_guest(&server).display().to_string();
    let texts = [
        ("ssh/sshd_config", CONFIG),
        ("ssh/program", &program),
        ("passwd", USERS),
    ];
    for (name, text) in texts
        .into_iter()
        .chain([("rc.local", include_str!("files/rc.local"))])
    {
        add(&mut tree, &Path::new("/etc").join(name), 0o644, text.into());
    }
    cpio::archive(&tree)
}

/// Builds an archive with a program of this machine, and a script that the guest runs at the end of its boot.
pub fn archive_with(program: &Path, script: &str) -> Result<Vec<u8>> {
    let mut tree = Tree::new();
    for file in libraries(program, Path::new("/"))?
        .into_iter()
        .chain([program.to_owned()])
    {
        add(
            &mut tree,
            &file,
            0o755,
            fs::read(&file).with_context(|| format!("read {}", file.display()))?,
        );
    }
    add(&mut tree, Path::new("/etc/rc.local"), 0o644, script.into());
    cpio::archive(&tree)
}

/// Returns the loader and the libraries of a program, from the unpacked packages or from this machine.
fn libraries(program: &Path, root: &Path) -> Result<Vec<PathBuf>> {
    let folders = std::env::join_paths(LIBRARY_FOLDERS.map(|folder| root.join(folder)))?;
    let text = process::text(
        Command::new("ldd")
            .arg(program)
            .env("LD_LIBRARY_PATH", folders),
    )?;
    ensure!(
        !text.contains("not found"),
        "install the missing libraries of {}:\n{text}",
        program.display()
    );
    let path = |line: &str| Some(PathBuf::from(&line[line.find('/')?..line.rfind(" (")?]));
    Ok(text.lines().filter_map(path).collect())
}

/// Adds a file and its folders.
fn add(tree: &mut Tree, path: &Path, mode: u32, contents: Vec<u8>) {
    let mut names = path.ancestors().map(|path| {
        path.display()
            .to_string()
            .trim_start_matches('/')
            .to_owned()
    });
    tree.extend(
        names
            .next()
            .map(|name| (name, Entry::File { mode, contents })),
    );
    tree.extend(
        names
            .filter(|name| !name.is_empty())
            .map(|name| (name, Entry::Folder)),
    );
}
