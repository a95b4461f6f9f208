//! Content of the package: the files as they lie on the host, and the control files.

use crate::cross::Architecture;
use crate::{process, workspace_root};
use anyhow::{Context, Result};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Maintainer of the package.
const MAINTAINER: &str = "The Blixard developers <packages@blixard.invalid>";
const DESCRIPTION: &str = "virtual machines on a cluster of Linux hosts anywhere
 Blixard makes one cluster for virtual machines out of Linux hosts anywhere: in
 a rack, at home behind a NAT, in several clouds. It is one program on each
 host; there is no VPN, no shared storage, no image registry and no control
 plane to host.";
/// Folders of the manual, and the kinds of their files that a package has.
const MANUAL_FOLDERS: [&str; 3] = ["docs", "docs/internals", "docs/pictures"];
const MANUAL_ENDINGS: [&str; 2] = [".md", ".png"];
/// Folders in which shells search for completions.
const COMPLETIONS: &[(&str, &str)] = &[
    ("bash", "usr/share/bash-completion/completions/blixard"),
    ("zsh", "usr/share/zsh/vendor-completions/_blixard"),
    ("fish", "usr/share/fish/vendor_completions.d/blixard.fish"),
];
/// Configuration file that the user edits and that upgrades keep.
pub(super) const CONFIGURATION: &str = "etc/blixard/blixard.toml";

/// Effort of the compression.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Packing {
    /// For users.
    Small,
    /// For packages that are only checked. It saves minutes.
    Quick,
    /// For emulated guests, which would take long to unpack even those.
    None,
}

impl Packing {
    fn dpkg_options(self) -> [&'static str; 2] {
        match self {
            Self::Small => ["-Zxz", "-z6"],
            Self::Quick => ["-Zgzip", "-z1"],
            Self::None => ["-Znone", "-z0"],
        }
    }

    pub(super) fn gzip_level(self) -> u8 {
        match self {
            Self::Small => 9,
            Self::Quick | Self::None => 1,
        }
    }
}

/// The files of a program, ready to be packed.
pub(crate) struct Package {
    pub(super) version: String,
    pub(super) architecture: Architecture,
    /// Folder with the files as they lie on the host, and with Debian's control files.
    pub(super) tree: PathBuf,
    /// Time of all files, in seconds since 1970.
    pub(super) commit_time: String,
    pub(super) packing: Packing,
}

impl Package {
    /// Writes the files of a program and its source tree below `scratch`.
    pub(crate) fn write(
        source: &Path,
        binary: &Path,
        scratch: &Path,
        packing: Packing,
    ) -> Result<Self> {
        let version = version(source)?;
        let commit_time = commit_time()?;
        let tree = Tree {
            root: scratch.join("tree"),
        };
        write_files(&tree, source, binary, &version, &commit_time)?;
        write_control(&tree, source, &version, Architecture::AMD64)?;
        Ok(Self {
            version,
            architecture: Architecture::AMD64,
            tree: tree.root,
            commit_time,
            packing,
        })
    }

    /// Writes the same files with the program for ARM64, which cannot print its manual pages here.
    pub(crate) fn for_arm(&self, binary: &Path) -> Result<Self> {
        let tree = Tree {
            root: self.tree.with_file_name("arm"),
        };
        process::check(Command::new("cp").arg("-a").args([&self.tree, &tree.root]))?;
        fs::remove_dir_all(tree.root.join("DEBIAN"))?;
        tree.put_program(binary, "aarch64-linux-gnu-strip")?;
        write_control(&tree, &workspace_root(), &self.version, Architecture::ARM64)?;
        Ok(Self {
            version: self.version.clone(),
            architecture: Architecture::ARM64,
            tree: tree.root,
            commit_time: self.commit_time.clone(),
            packing: self.packing,
        })
    }

    pub(super) fn program(&self) -> PathBuf {
        self.tree.join("usr/bin/blixard")
    }

    /// Builds the Debian package in a folder, and returns its path.
    pub(crate) fn build_deb(&self, folder: &Path) -> Result<PathBuf> {
        let file = folder.join(format!(
            "blixard_{}_{}.deb",
            self.version, self.architecture.debian
        ));
        let mut command = Command::new("dpkg-deb");
        // The same content at the same commit gives an identical package on every machine.
        command
            .args(self.packing.dpkg_options())
            .args(["--root-owner-group", "--build"])
            .arg(&self.tree)
            .arg(&file)
            .env("SOURCE_DATE_EPOCH", &self.commit_time);
        process::output(&mut command)?;
        Ok(file)
    }
}

/// Builds the uncompressed Debian package of a program and its source tree as this file.
pub(crate) fn write_test_deb(source: &Path, program: &Path, file: &Path) -> Result<()> {
    let scratch = tempfile::tempdir_in(workspace_root().join("target"))?;
    let package = Package::write(source, program, scratch.path(), Packing::None)?;
    let built = package.build_deb(file.parent().context("the file has no folder")?)?;
    Ok(fs::rename(built, file)?)
}

fn version(source: &Path) -> Result<String> {
    let manifest: toml::Table = fs::read_to_string(source.join("Cargo.toml"))?.parse()?;
    let version = manifest
        .get("workspace")
        .and_then(|workspace| workspace.get("package"))
        .and_then(|package| package.get("version"));
    Ok(version
        .and_then(toml::Value::as_str)
        .context("Cargo.toml has no version")?
        .to_owned())
}

/// Returns the time of the last commit in seconds since 1970, or the value of SOURCE_DATE_EPOCH.
fn commit_time() -> Result<String> {
    if let Ok(seconds) = std::env::var("SOURCE_DATE_EPOCH") {
        return Ok(seconds);
    }
    let mut command = Command::new("git");
    command
        .args(["log", "-1", "--format=%ct"])
        .current_dir(workspace_root());
    let text = process::text(&mut command).context(
        "read the time of the last commit; set SOURCE_DATE_EPOCH if there is no git history",
    )?;
    Ok(text.trim().to_owned())
}

/// Files of the package, as they lie on the host.
struct Tree {
    root: PathBuf,
}

impl Tree {
    /// Writes a file with a mode, and creates its folders.
    fn put(&self, path: &str, content: impl AsRef<[u8]>, mode: u32) -> Result<()> {
        let target = self.root.join(path);
        let write = || -> std::io::Result<()> {
            let mut dir = self.root.clone();
            fs::create_dir_all(target.parent().unwrap_or(&dir))?;
            // All users may read system folders, independently of the umask of the build.
            for part in Path::new(path)
                .parent()
                .into_iter()
                .flat_map(Path::components)
            {
                dir.push(part);
                fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
            }
            fs::write(&target, content)?;
            fs::set_permissions(&target, fs::Permissions::from_mode(mode))
        };
        write().with_context(|| format!("write {}", target.display()))
    }

    /// Writes the program without its debug symbols, which are most of the file. Returns its path.
    fn put_program(&self, binary: &Path, strip: &str) -> Result<PathBuf> {
        self.put("usr/bin/blixard", fs::read(binary)?, 0o755)?;
        let program = self.root.join("usr/bin/blixard");
        let mut strip = Command::new(strip);
        process::check(
            strip
                .args(["--strip-unneeded", "--remove-section=.comment"])
                .arg(&program),
        )?;
        Ok(program)
    }

    /// Writes a compressed file, without the time and name that would differ between builds.
    fn put_packed(&self, path: &str, content: impl AsRef<[u8]>) -> Result<()> {
        self.put(path, content, 0o644)?;
        process::check(Command::new("gzip").args(["-9n"]).arg(self.root.join(path)))
    }
}

fn write_files(
    tree: &Tree,
    source: &Path,
    binary: &Path,
    version: &str,
    commit_time: &str,
) -> Result<()> {
    let read = |path: &str| fs::read(source.join(path)).with_context(|| format!("read {path}"));
    let program = tree.put_program(binary, "strip")?;
    tree.put(
        "usr/lib/systemd/system/blixard.service",
        read("packaging/blixard.service")?,
        0o644,
    )?;
    // Earlier releases have neither this folder nor the drop-in.
    if source.join("packaging/apparmor").is_dir() {
        for name in [
            "apparmor/blixard",
            "apparmor/swtpm",
            "apparmor/configure.sh",
        ] {
            tree.put(
                &format!("usr/share/blixard/{name}"),
                read(&format!("packaging/{name}"))?,
                0o644,
            )?;
        }
    }
    if source.join("packaging/passthrough.conf").is_file() {
        let drop_in = read("packaging/passthrough.conf")?;
        tree.put("usr/share/blixard/passthrough.conf", drop_in, 0o644)?;
    }
    // The file may contain a ticket, which is a secret.
    tree.put(CONFIGURATION, read("packaging/blixard.toml")?, 0o600)?;
    for (shell, path) in COMPLETIONS {
        tree.put(
            path,
            process::output(Command::new(&program).args(["completions", shell]))?,
            0o644,
        )?;
    }
    let pages = tempfile::tempdir()?;
    process::output(Command::new(&program).arg("man").arg(pages.path()))?;
    for page in fs::read_dir(pages.path())? {
        let page = page?;
        let name = page.file_name();
        let name = name.to_str().context("a manual page's name is not UTF-8")?;
        tree.put_packed(
            &format!("usr/share/man/man1/{name}"),
            fs::read(page.path())?,
        )?;
    }
    let licences = [read("LICENSE-MIT")?, read("packaging/deb/copyright")?];
    let copyright =
        String::from_utf8(licences[1].clone())?.replace("@MIT@", &indented(&licences[0])?);
    tree.put("usr/share/doc/blixard/copyright", copyright, 0o644)?;
    tree.put("usr/share/doc/blixard/README.md", read("README.md")?, 0o644)?;
    for folder in MANUAL_FOLDERS {
        // Earlier releases have only the first folder.
        if !source.join(folder).is_dir() {
            continue;
        }
        for file in fs::read_dir(source.join(folder))? {
            let file = file?;
            let name = file.file_name().to_string_lossy().into_owned();
            if MANUAL_ENDINGS.iter().any(|ending| name.ends_with(ending)) {
                let path = format!("usr/share/doc/blixard/{folder}/{name}");
                tree.put(&path, fs::read(file.path())?, 0o644)?;
            }
        }
    }
    tree.put_packed("usr/share/doc/blixard/CHANGELOG.md", read("CHANGELOG.md")?)?;
    let date =
        process::text(Command::new("date").args(["-u", "-R", "-d", &format!("@{commit_time}")]))?;
    let changes = format!(
        "blixard ({version}) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- {MAINTAINER}  {}\n",
        date.trim()
    );
    tree.put_packed("usr/share/doc/blixard/changelog", changes)
}

/// Formats a licence as a field of the copyright file: each line begins with a blank, and an empty line with a dot.
fn indented(text: &[u8]) -> Result<String> {
    let line = |line: &str| {
        if line.trim().is_empty() {
            " .".to_owned()
        } else {
            format!(" {line}")
        }
    };
    Ok(std::str::from_utf8(text)?
        .trim()
        .lines()
        .map(line)
        .collect::<Vec<_>>()
        .join("\n"))
}

/// Writes the control files: description, dependencies, scripts, and checksums of all files.
fn write_control(
    tree: &Tree,
    source: &Path,
    version: &str,
    architecture: Architecture,
) -> Result<()> {
    let Architecture {
        debian,
        qemu,
        firmware,
        ..
    } = architecture;
    let mut sums = String::new();
    let mut bytes = 0;
    for path in files(&tree.root)? {
        let name = path.strip_prefix(&tree.root)?.display().to_string();
        bytes += fs::metadata(&path)?.len();
        let sum = process::text(Command::new("md5sum").arg(&path))?;
        let sum = sum
            .split_whitespace()
            .next()
            .context("md5sum printed no checksum")?;
        sums.push_str(&format!("{sum}  {name}\n"));
    }
    let libc = libc_version(&tree.root.join("usr/bin/blixard"))?;
    let text = format!(
        "Package: blixard\nVersion: {version}\nArchitecture: {debian}\nMaintainer: {MAINTAINER}\nInstalled-Size: {}\n\
         Depends: libc6 (>= {libc}), libgcc-s1, iproute2, nftables, {qemu}, qemu-utils\n\
         Recommends: bzip2, ca-certificates, openssh-client, {firmware}, swtpm, xz-utils, zstd\n\
         Section: admin\nPriority: optional\nDescription: {DESCRIPTION}\n",
        bytes.div_ceil(1024)
    );
    tree.put("DEBIAN/control", text, 0o644)?;
    tree.put("DEBIAN/md5sums", sums, 0o644)?;
    tree.put("DEBIAN/conffiles", format!("/{CONFIGURATION}\n"), 0o644)?;
    for script in ["postinst", "prerm", "postrm"] {
        tree.put(
            &format!("DEBIAN/{script}"),
            fs::read(source.join("packaging/deb").join(script))?,
            0o755,
        )?;
    }
    Ok(())
}

/// Returns all files below a folder, sorted.
fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path)
            } else {
                found.push(path)
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the oldest C library that the program runs with: the newest version among its required symbols.
pub(super) fn libc_version(program: &Path) -> Result<String> {
    let symbols = process::text(Command::new("objdump").arg("-T").arg(program))?;
    newest_libc(&symbols).context("the program uses no symbol of the C library")
}

fn newest_libc(symbols: &str) -> Option<String> {
    let versions = symbols.split("GLIBC_").skip(1).filter_map(|rest| {
        let text = rest
            .split(|c: char| !c.is_ascii_digit() && c != '.')
            .next()?;
        text.split('.')
            .map(|part| part.parse().ok())
            .collect::<Option<Vec<u32>>>()
    });
    let newest = versions.max()?;
    Some(
        newest
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("."),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn required_libc_version_is_that_of_the_newest_symbol() {
        let symbols = "0 DF *UND* 0 (GLIBC_2.2.5) free\n0 DF *UND* 0 (GLIBC_2.34) pthread_create\n0 (GLIBC_2.9) pipe2\n";
        assert_eq!(newest_libc(symbols).as_deref(), Some("2.34"));
        assert_eq!(newest_libc("0 DF .text main"), None);
    }
}
