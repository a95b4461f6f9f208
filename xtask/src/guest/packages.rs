//! Downloads packages of the distribution, and unpacks them below `target/guest` without installing them.
//!
//! Downloads are kept. The next build reuses them without a network, unless `refresh` is set.

use crate::distribution::{self, Distribution};
use crate::process;
use anyhow::{Context, Result, bail};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// List of the downloaded files, one per line. It is written last, so an interrupted download has none.
const COMPLETE: &str = "complete";

/// Function that returns the names of the packages to download.
pub(super) type Wanted = fn(Distribution) -> Result<Vec<String>>;

/// The unpacked packages.
#[derive(Debug)]
pub(super) struct Packages {
    /// Folder that contains the unpacked files.
    pub(super) root: PathBuf,
    /// File names of the packages, which contain their versions.
    pub(super) files: Vec<String>,
}

/// Downloads missing packages (all of them with `refresh`), and unpacks them into an empty folder.
pub(super) fn fetch(wanted: Wanted, folder: &Path, refresh: bool) -> Result<Packages> {
    let distribution = Distribution::of_this_machine()?;
    let downloads = folder.join("packages");
    let files = match earlier_download(&downloads) {
        Some(files) if !refresh => files,
        _ => download(distribution, wanted, &downloads)?,
    };
    let root = folder.join("unpacked");
    remove(&root)?;
    fs::create_dir_all(&root).with_context(|| format!("create {}", root.display()))?;
    for file in &files {
        unpack(distribution, &downloads.join(file), &root)
            .with_context(|| format!("unpack {file}"))?;
    }
    Ok(Packages { root, files })
}

/// Returns the files of an earlier download, if all of them still exist.
fn earlier_download(downloads: &Path) -> Option<Vec<String>> {
    let list = fs::read_to_string(downloads.join(COMPLETE)).ok()?;
    let files: Vec<String> = list.lines().map(str::to_owned).collect();
    files
        .iter()
        .all(|file| downloads.join(file).is_file())
        .then_some(files)
}

/// Downloads all packages. An earlier download is replaced only when the new one is complete.
fn download(distribution: Distribution, wanted: Wanted, downloads: &Path) -> Result<Vec<String>> {
    let part = downloads.with_extension("part");
    remove(&part)?;
    fs::create_dir_all(&part).with_context(|| format!("create {}", part.display()))?;
    let files = download_to(distribution, wanted, &part)?;
    remove(downloads)?;
    fs::rename(&part, downloads).with_context(|| format!("rename {}", part.display()))?;
    Ok(files)
}

fn download_to(
    distribution: Distribution,
    wanted: Wanted,
    downloads: &Path,
) -> Result<Vec<String>> {
    if let Err(error) = run_download(distribution, wanted, downloads) {
        let Some(update) = distribution.update_command() else {
            return Err(error);
        };
        println!("guest: {error:#}; trying again with fresh package lists");
        distribution::as_root(&update)?;
        run_download(distribution, wanted, downloads)?;
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(downloads)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if is_package(&name) {
            files.push(name);
        }
    }
    files.sort();
    if files.is_empty() {
        bail!(
            "the package tool downloaded nothing to {}",
            downloads.display()
        );
    }
    fs::write(downloads.join(COMPLETE), files.join("\n"))
        .context("record that the download is complete")?;
    Ok(files)
}

/// Returns true for a package, but not for the signatures that some tools store beside it.
fn is_package(name: &str) -> bool {
    name.ends_with(".deb")
        || name.ends_with(".rpm")
        || name.ends_with(".apk")
        || (name.contains(".pkg.tar") && !name.ends_with(".sig"))
}

fn run_download(distribution: Distribution, wanted: Wanted, downloads: &Path) -> Result<()> {
    let packages = wanted(distribution)?;
    println!("guest: downloading {}", packages.join(", "));
    let mut command = match distribution {
        Distribution::Debian | Distribution::Ubuntu => {
            let mut command = Command::new("apt-get");
            command.args(["--quiet", "download"]);
            command
        }
        Distribution::Fedora => {
            let mut command = Command::new("dnf");
            command.args(["download", "--arch", "x86_64", "--arch", "noarch"]);
            command
        }
        Distribution::Alpine => {
            let mut command = Command::new("apk");
            command.arg("fetch");
            command
        }
        // pacman creates its lock even for a download, so it needs root.
        Distribution::Arch => {
            let cache = format!("--cachedir={}", downloads.display());
            let words = ["pacman", "-Swdd", "--noconfirm", &cache].map(str::to_owned);
            return distribution::as_root(&[words.as_slice(), &packages].concat());
        }
    };
    command.args(&packages).current_dir(downloads);
    process::output(&mut command)?;
    Ok(())
}

/// Returns the packages with the kernel and its modules, a static busybox, GRUB, and the program that builds GRUB
/// images.
pub(super) fn for_booting(distribution: Distribution) -> Result<Vec<String>> {
    let fixed: &[&str] = match distribution {
        Distribution::Debian => {
            let kernel = current_kernel("linux-image-cloud-amd64")?;
            return Ok(owned(&[
                &kernel,
                "busybox-static",
                "grub-pc-bin",
                "grub-common",
                "libdevmapper1.02.1",
            ]));
        }
        Distribution::Ubuntu => {
            let kernel = current_kernel("linux-image-virtual")?;
            let modules = kernel.replace("linux-image-", "linux-modules-");
            let rest = [
                "busybox-static",
                "grub-pc-bin",
                "grub-common",
                "libdevmapper1.02.1",
            ];
            return Ok([owned(&[&kernel, &modules]), owned(&rest)].concat());
        }
        Distribution::Fedora => &[
            "kernel-core",
            "kernel-modules-core",
            "kernel-modules",
            "busybox",
            "grub2-common",
            "grub2-pc-modules",
            "grub2-tools-minimal",
            "device-mapper-libs",
        ],
        Distribution::Arch => &["linux", "busybox", "grub", "device-mapper"],
        Distribution::Alpine => &[
            "linux-virt",
            "busybox-static",
            "grub-bios",
            "grub",
            "device-mapper-libs",
        ],
    };
    Ok(owned(fixed))
}

/// Returns the packages with OpenSSH's server, and on Debian those with its libraries that this machine lacks.
pub(super) fn for_logins(distribution: Distribution) -> Result<Vec<String>> {
    Ok(match distribution {
        Distribution::Debian | Distribution::Ubuntu => {
            let mut plan = Command::new("apt-get");
            let plan = process::text(plan.args([
                "install",
                "--simulate",
                "--no-install-recommends",
                "openssh-server",
            ]))?;
            let missing = plan
                .lines()
                .filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
            missing
                .filter(|name| name.starts_with("lib"))
                .chain(["openssh-server"])
                .map(str::to_owned)
                .collect()
        }
        Distribution::Fedora | Distribution::Alpine => owned(&["openssh-server"]),
        Distribution::Arch => owned(&["openssh"]),
    })
}

/// Returns Debian's installer, its packages with bootable CDs, and nginx.
pub(super) fn for_scenarios(distribution: Distribution) -> Result<Vec<String>> {
    if distribution != Distribution::Debian {
        bail!("this task boots packages of Debian, and runs only there");
    }
    let names = process::text(Command::new("apt-cache").args(["pkgnames", "debian-installer-"]))?;
    let installer = names
        .lines()
        .filter(|name| name.ends_with("-netboot-amd64"))
        .max();
    Ok(owned(&[
        installer.context("apt knows no Debian installer")?,
        "grub-rescue-pc",
        "ipxe",
        "memtest86+",
        "nginx",
    ]))
}

fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|&name| name.to_owned()).collect()
}

/// Returns the kernel package on which a Debian metapackage currently depends.
fn current_kernel(metapackage: &str) -> Result<String> {
    let text = process::text(
        Command::new("apt-cache")
            .args(["depends", "--important", metapackage])
            .env("LC_ALL", "C"),
    )?;
    dependency(&text, "linux-image-").with_context(|| {
        format!("{metapackage} depends on no kernel: is its section in the apt sources?")
    })
}

/// Returns the first dependency with a prefix in the output of `apt-cache depends`.
fn dependency(text: &str, prefix: &str) -> Option<String> {
    let names = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Depends: "));
    names
        .map(str::trim)
        .find(|name| name.starts_with(prefix))
        .map(str::to_owned)
}

fn unpack(distribution: Distribution, file: &Path, root: &Path) -> Result<()> {
    let mut command = match distribution {
        Distribution::Debian | Distribution::Ubuntu => {
            let mut command = Command::new("dpkg");
            command.arg("-x").arg(file).arg(root);
            command
        }
        Distribution::Fedora => {
            let mut command = Command::new("sh");
            let script = r#"rpm2cpio "$1" | (cd "$2" && cpio --extract --make-directories --quiet --unconditional)"#;
            command.args(["-c", script, "unpack"]).arg(file).arg(root);
            command
        }
        Distribution::Arch => {
            let mut command = Command::new("bsdtar");
            command.arg("-xf").arg(file).arg("-C").arg(root);
            command
        }
        Distribution::Alpine => {
            let mut command = Command::new("tar");
            command.arg("-xzf").arg(file).arg("-C").arg(root);
            command
        }
    };
    process::output(&mut command)?;
    Ok(())
}

fn remove(folder: &Path) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn kernel_package_is_read_from_its_metapackage() {
        let text = "linux-image-cloud-amd64\n  Depends: firmware\n  Depends: linux-image-6.1.0-56-cloud-amd64\n";
        assert_eq!(
            dependency(text, "linux-image-").as_deref(),
            Some("linux-image-6.1.0-56-cloud-amd64")
        );
        assert_eq!(
            dependency("linux-image-cloud-amd64\n", "linux-image-"),
            None
        );
    }

    #[test]
    fn incomplete_downloads_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        fs::write(path.join("a.deb"), "").unwrap();
        assert_eq!(earlier_download(path), None);
        fs::write(path.join(COMPLETE), "a.deb\nb.deb").unwrap();
        assert_eq!(earlier_download(path), None);
        fs::write(path.join("b.deb"), "").unwrap();
        assert_eq!(
            earlier_download(path),
            Some(vec!["a.deb".to_owned(), "b.deb".to_owned()])
        );
    }

    #[test]
    fn signatures_are_not_packages() {
        for name in ["a_1.deb", "a.rpm", "a.apk", "linux-6.pkg.tar.zst"] {
            assert!(is_package(name), "{name}");
        }
        for name in [COMPLETE, "linux-6.pkg.tar.zst.sig", "lock"] {
            assert!(!is_package(name), "{name}");
        }
    }
}
