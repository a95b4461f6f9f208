//! Installs the tools that the other tasks call, from the distribution's packages.
//!
//! The C compiler is not among them: without one, cargo could not have built this program (`.ci/run` installs it).
//! Tools that are already installed stay as they are, no matter which package they came from. Every command is printed
//! before it runs.

use crate::distribution::{self, Distribution};
use crate::{backports, process, workspace_root};
use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// A program that some task runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// `qemu-system-x86_64`: runs the guests.
    Qemu,
    /// `qemu-img`: makes and inspects disk images.
    QemuImg,
    /// `gzip`: packs the initramfs.
    Gzip,
    /// `zstd`: unpacks kernel modules and disks.
    Zstd,
    /// `xz`: packs and unpacks disks in tests.
    Xz,
    /// `bzip2`: packs and unpacks disks in tests.
    Bzip2,
    /// `zip`: packs disks in tests.
    Zip,
    /// `ssh-keygen`, with `ssh-agent`: makes and holds keys in tests.
    Ssh,
    /// `cpio`: unpacks rpm packages.
    Cpio,
    /// `groff`: formats manual pages.
    Groff,
    /// `ip`: makes network namespaces for tests.
    Ip,
    /// `nft`: makes the NAT of network tests.
    Nft,
    /// `dnsmasq`: DNS server for tests.
    Dnsmasq,
    /// `miniupnpd`: opens ports on the simulated routers of network tests.
    Miniupnpd,
    /// `faketime`: gives a node in a test a wrong clock.
    Faketime,
    /// `c++`: builds libFuzzer.
    Cxx,
    /// `prometheus`: scrapes nodes in tests, and runs the queries of the dashboard.
    Prometheus,
    /// `dpkg`, with `dpkg-deb`: builds and tests the package.
    Dpkg,
    /// `rpmbuild`, with `rpm`: builds and tests the RPM.
    Rpm,
    /// `fakeroot`: simulates root for `dpkg` when another user runs the task.
    Fakeroot,
    /// `shellcheck`: checks all shell scripts.
    Shellcheck,
    /// `objdump`, with `strip`: inspects the program and removes its debug symbols.
    Binutils,
    /// `systemd-analyze`: checks the unit of the package.
    SystemdAnalyze,
    /// `lintian`: checks the package against Debian's rules.
    Lintian,
    /// `python3`, with the module for virtual environments: runs schemathesis and Zig.
    Python,
    /// UEFI firmware for guests. It is a file and no program.
    Ovmf,
    /// `mmdebstrap`: installs Debian into a folder.
    Mmdebstrap,
    /// `mke2fs`: makes a file system from a folder.
    Mke2fs,
    /// `sfdisk`: writes partition tables.
    Sfdisk,
    /// `mformat`, with `mcopy`: makes a FAT file system without a mount.
    Mtools,
    /// `openssl`: makes the certificate of a local HTTPS server.
    Openssl,
    /// `curl`: downloads a release, and creates the buckets of a local S3 server.
    Curl,
    /// `chromium`: shows the web dashboard in tests.
    Chromium,
    /// `chromedriver`: lets tests control Chromium.
    Chromedriver,
    /// `pngquant`: shrinks the pictures of the manual.
    Pngquant,
    /// `ansible`: reads the inventory and reaches guests.
    Ansible,
    /// `age`: decrypts backups without Blixard.
    Age,
    /// `restic` and `borg`: comparators of the benchmark `backup`.
    Restic,
    /// See [`Tool::Restic`].
    Borg,
    /// `pasta` of passt, and `wireguard-go` with `wg`: comparators of the benchmark `guest-net`.
    Pasta,
    /// See [`Tool::Pasta`].
    WireguardGo,
    /// See [`Tool::Pasta`].
    Wg,
    /// `mkfs.xfs`: makes a file system with reflinks.
    MkfsXfs,
    /// `swtpm`: the TPM of guests.
    Swtpm,
    /// `virt-install`: prints the XML of a libvirt domain.
    VirtInstall,
    /// `fio`: measures the disk of a guest.
    Fio,
    /// `strace`: counts the system calls of a node.
    Strace,
    /// `qemu-system-aarch64`, and the UEFI firmware for its guests.
    ArmQemu,
    /// See [`Tool::ArmQemu`].
    ArmFirmware,
    /// `aarch64-linux-gnu-strip`: removes the debug symbols of the program for ARM64.
    ArmBinutils,
    /// `depmod`, with `modprobe`: lists the modules that a kernel needs.
    Kmod,
    /// `xorriso`: makes a bootable CD.
    Xorriso,
    /// `fdtput`: changes the device tree of an emulated host.
    Fdtput,
    /// `bindfs`: shows a folder through FUSE, as a pool that a test can stop.
    Bindfs,
    /// `pebble`: a CA for tests, from the makers of Let's Encrypt.
    Pebble,
    /// `wrk` and `h2load`: the clients of the benchmark `proxy`.
    Wrk,
    /// See [`Tool::Wrk`].
    H2load,
    /// `docker-registry`: serves the images of containers.
    Registry,
    /// `umoci`: builds and unpacks them.
    Umoci,
    /// `skopeo`: pushes them.
    Skopeo,
    /// A second identity provider.
    Glewlwyd,
}

/// Tools for the task `guest`.
pub const GUEST: &[Tool] = &[Tool::QemuImg, Tool::Gzip, Tool::Zstd, Tool::Cpio, Tool::Ssh];
/// Tools for booting a guest.
pub const BOOT: &[Tool] = &[Tool::Qemu, Tool::Ip, Tool::Nft, Tool::QemuImg];
/// Tools for `cargo xtask test` and the gate.
pub const TESTS: &[Tool] = &[
    Tool::Shellcheck,
    Tool::Qemu,
    Tool::QemuImg,
    Tool::Gzip,
    Tool::Zstd,
    Tool::Xz,
    Tool::Bzip2,
    Tool::Zip,
    Tool::Sfdisk,
    Tool::Mke2fs,
    Tool::Ssh,
    Tool::Curl,
    Tool::Cpio,
    Tool::Groff,
    Tool::Ip,
    Tool::Nft,
    Tool::Dnsmasq,
    Tool::Miniupnpd,
    Tool::Faketime,
    Tool::Prometheus,
    Tool::Ovmf,
    Tool::ArmQemu,
    Tool::ArmFirmware,
    Tool::Swtpm,
    Tool::Chromium,
    Tool::Chromedriver,
];
/// Tools for building and checking the package.
pub const PACKAGE: &[Tool] = &[
    Tool::Gzip,
    Tool::Ssh,
    Tool::Dpkg,
    Tool::Rpm,
    Tool::Fakeroot,
    Tool::Binutils,
    Tool::ArmBinutils,
    Tool::SystemdAnalyze,
    Tool::Lintian,
];
/// Tools for the task `fuzz`.
pub const FUZZ: &[Tool] = &[Tool::Cxx];
/// Tools for the task `schema`.
pub const SCHEMA: &[Tool] = &[Tool::Python];
/// Tools for building the Debian image.
pub const CLOUD_IMAGE: &[Tool] = &[
    Tool::Mmdebstrap,
    Tool::Mke2fs,
    Tool::Sfdisk,
    Tool::Mtools,
    Tool::QemuImg,
];
/// Tools for the tasks `boot` and `access`.
pub const SCENARIOS: &[Tool] = &[
    Tool::Qemu,
    Tool::Nft,
    Tool::Ovmf,
    Tool::Ssh,
    Tool::Ip,
    Tool::Dnsmasq,
    Tool::Openssl,
    Tool::Python,
];
/// Further tools for the task `hardware`.
pub const HARDWARE: &[Tool] = &[Tool::Swtpm, Tool::VirtInstall];
/// Tools for the task `ansible`.
pub const ANSIBLE: &[Tool] = &[
    Tool::Qemu,
    Tool::QemuImg,
    Tool::Ssh,
    Tool::Ip,
    Tool::Ansible,
];
/// Tools for the benchmark `backup`.
pub const BACKUP_COMPARATORS: &[Tool] = &[Tool::Restic, Tool::Borg];
/// Tools for the flag `--counts` of the benchmarks.
pub const COUNTS: &[Tool] = &[Tool::Strace];
/// Tools for the benchmark `guest-net`.
pub const NETWORK_COMPARATORS: &[Tool] = &[Tool::Pasta, Tool::WireguardGo, Tool::Wg];
/// Tools for the tasks `backups` and `replicas`.
pub const BACKUPS: &[Tool] = &[
    Tool::Qemu,
    Tool::Nft,
    Tool::QemuImg,
    Tool::Ssh,
    Tool::Ip,
    Tool::Zstd,
    Tool::Age,
];
/// Further tools for the task `backups`.
pub const BUCKETS: &[Tool] = &[Tool::Openssl, Tool::Curl];
/// Tools for the task `power`.
pub const POWER: &[Tool] = &[
    Tool::Qemu,
    Tool::Nft,
    Tool::QemuImg,
    Tool::Ssh,
    Tool::Ip,
    Tool::Gzip,
    Tool::Mke2fs,
    Tool::Binutils,
];
/// Tools for the tasks `tutorial` and `provision`.
pub const MACHINES: &[Tool] = &[
    Tool::Qemu,
    Tool::QemuImg,
    Tool::Ssh,
    Tool::Ip,
    Tool::Nft,
    Tool::Gzip,
    Tool::Dpkg,
    Tool::Binutils,
];
/// Further tools for the task `arm`.
pub const ARM: &[Tool] = &[
    Tool::ArmQemu,
    Tool::ArmFirmware,
    Tool::ArmBinutils,
    Tool::Kmod,
    Tool::Xorriso,
    Tool::Fdtput,
    Tool::Mtools,
    Tool::Sfdisk,
    Tool::Swtpm,
];
/// Further tools for building, serving and running the images of containers.
pub const CONTAINERS: &[Tool] = &[
    Tool::Registry,
    Tool::Umoci,
    Tool::Skopeo,
    Tool::Mke2fs,
    Tool::Curl,
];
/// Tools for all tasks.
pub const ALL_TOOLS: &[&[Tool]] = &[
    TESTS,
    PACKAGE,
    FUZZ,
    SCHEMA,
    CLOUD_IMAGE,
    SCENARIOS,
    HARDWARE,
    ANSIBLE,
    BACKUPS,
    BUCKETS,
    POWER,
    MACHINES,
    ARM,
];

impl Tool {
    /// Returns the program's name on the PATH.
    fn program(self) -> &'static str {
        match self {
            Self::Qemu => "qemu-system-x86_64",
            Self::QemuImg => "qemu-img",
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
            Self::Xz => "xz",
            Self::Bzip2 => "bzip2",
            Self::Zip => "zip",
            Self::Ssh => "ssh-keygen",
            Self::Cpio => "cpio",
            Self::Groff => "groff",
            Self::Ip => "ip",
            Self::Nft => "nft",
            Self::Dnsmasq => "dnsmasq",
            Self::Miniupnpd => "miniupnpd",
            Self::Faketime => "faketime",
            Self::Cxx => "c++",
            Self::Prometheus => "prometheus",
            Self::Dpkg => "dpkg",
            Self::Rpm => "rpmbuild",
            Self::Fakeroot => "fakeroot",
            Self::Shellcheck => "shellcheck",
            Self::Binutils => "objdump",
            Self::SystemdAnalyze => "systemd-analyze",
            Self::Lintian => "lintian",
            Self::Python => "python3",
            Self::Ovmf => "OVMF",
            Self::Mmdebstrap => "mmdebstrap",
            Self::Mke2fs => "mke2fs",
            Self::Sfdisk => "sfdisk",
            Self::Mtools => "mformat",
            Self::Openssl => "openssl",
            Self::Curl => "curl",
            Self::Chromium => "chromium",
            Self::Chromedriver => "chromedriver",
            Self::Pngquant => "pngquant",
            Self::Ansible => "ansible",
            Self::Age => "age",
            Self::Restic => "restic",
            Self::Borg => "borg",
            Self::Pasta => "pasta",
            Self::WireguardGo => "wireguard-go",
            Self::Wg => "wg",
            Self::MkfsXfs => "mkfs.xfs",
            Self::Swtpm => "swtpm",
            Self::VirtInstall => "virt-install",
            Self::Fio => "fio",
            Self::Strace => "strace",
            Self::ArmQemu => "qemu-system-aarch64",
            Self::ArmFirmware => "AAVMF",
            Self::ArmBinutils => "aarch64-linux-gnu-strip",
            Self::Kmod => "depmod",
            Self::Xorriso => "xorriso",
            Self::Fdtput => "fdtput",
            Self::Bindfs => "bindfs",
            Self::Pebble => "pebble",
            Self::Wrk => "wrk",
            Self::H2load => "h2load",
            Self::Registry => "docker-registry",
            Self::Umoci => "umoci",
            Self::Skopeo => "skopeo",
            Self::Glewlwyd => "glewlwyd",
        }
    }

    fn is_installed(self) -> bool {
        let has_any = |folders: &[&str]| {
            folders
                .iter()
                .any(|folder| std::path::Path::new(folder).is_dir())
        };
        if self == Self::Ovmf {
            return has_any(&["/usr/share/OVMF", "/usr/share/edk2"]);
        }
        if self == Self::ArmFirmware {
            return has_any(&["/usr/share/AAVMF", "/usr/share/edk2/aarch64"]);
        }
        // Fedora and Ubuntu have another name for the program.
        if self == Self::Chromium && process::find("chromium-browser").is_some() {
            return true;
        }
        process::find(self.program()).is_some()
            // Debian has the interpreter and these modules in separate packages.
            && (self != Self::Python
                || process::output(Command::new(self.program()).args(["-c", "import ensurepip, venv"])).is_ok())
    }

    /// Returns the package that contains the program, or `None` when the distribution has none or does not need it.
    fn package(self, distribution: Distribution) -> Option<&'static str> {
        use Distribution::{Alpine, Arch, Debian, Fedora, Ubuntu};
        Some(match (self, distribution) {
            (Self::Qemu, Debian | Ubuntu) => "qemu-system-x86",
            (Self::Qemu, Fedora) => "qemu-system-x86-core",
            (Self::Qemu, Arch) => "qemu-system-x86",
            (Self::Qemu, Alpine) => "qemu-system-x86_64",
            (Self::QemuImg, Debian | Ubuntu) => "qemu-utils",
            (Self::QemuImg, Fedora | Arch | Alpine) => "qemu-img",
            (Self::Gzip, _) => "gzip",
            (Self::Zstd, _) => "zstd",
            (Self::Xz, Debian | Ubuntu) => "xz-utils",
            (Self::Xz, _) => "xz",
            (Self::Bzip2, _) => "bzip2",
            (Self::Zip, _) => "zip",
            (Self::Age, _) => "age",
            (Self::MkfsXfs, _) => "xfsprogs",
            (Self::Swtpm, _) => "swtpm",
            (Self::VirtInstall, Debian | Ubuntu) => "virtinst",
            (Self::VirtInstall, _) => "virt-install",
            (Self::Fio, _) => "fio",
            (Self::Strace, _) => "strace",
            (Self::Bindfs, _) => "bindfs",
            (Self::Pebble, _) => "pebble",
            (Self::Wrk, _) => "wrk",
            (Self::H2load, Debian | Ubuntu) => "nghttp2-client",
            (Self::H2load, _) => "nghttp2",
            (Self::Registry, _) => "docker-registry",
            (Self::Umoci, _) => "umoci",
            (Self::Skopeo, _) => "skopeo",
            (Self::Glewlwyd, Debian | Ubuntu) => "glewlwyd",
            (Self::Glewlwyd, _) => return None,
            (Self::Restic, _) => "restic",
            (Self::Pasta, _) => "passt",
            (Self::WireguardGo, Fedora | Arch) => return None,
            (Self::WireguardGo, _) => "wireguard-go",
            (Self::Wg, _) => "wireguard-tools",
            (Self::Borg, Arch) => "borg",
            (Self::Borg, _) => "borgbackup",
            (Self::Ssh, Debian | Ubuntu | Alpine) => "openssh-client",
            (Self::Ssh, Fedora) => "openssh-clients",
            (Self::Ssh, Arch) => "openssh",
            (Self::Cpio, Fedora) => "cpio",
            (Self::Cpio, _) => return None,
            (Self::Groff, Debian | Ubuntu | Fedora) => "groff-base",
            (Self::Groff, Arch | Alpine) => "groff",
            (Self::Ip, Fedora) => "iproute",
            (Self::Ip, _) => "iproute2",
            (Self::Nft, _) => "nftables",
            // Debian's package `dnsmasq` starts it as a service.
            (Self::Dnsmasq, Debian | Ubuntu) => "dnsmasq-base",
            (Self::Dnsmasq, _) => "dnsmasq",
            // Debian's package `miniupnpd` starts it as a service.
            (Self::Miniupnpd, Debian | Ubuntu) => "miniupnpd-nftables",
            (Self::Miniupnpd, Alpine) => "miniupnpd",
            // These distributions have no package. Build it from source, or skip the tests of port mapping.
            (Self::Miniupnpd, Fedora | Arch) => return None,
            (Self::Faketime, Debian | Ubuntu) => "faketime",
            (Self::Faketime, _) => "libfaketime",
            (Self::Cxx, Debian | Ubuntu | Alpine) => "g++",
            (Self::Cxx, Fedora) => "gcc-c++",
            (Self::Cxx, Arch) => "gcc",
            (Self::Prometheus, Fedora) => "golang-github-prometheus",
            (Self::Prometheus, _) => "prometheus",
            (Self::Dpkg, _) => "dpkg",
            (Self::Rpm, Fedora) => "rpm-build",
            (Self::Rpm, Arch) => "rpm-tools",
            (Self::Rpm, _) => "rpm",
            (Self::Fakeroot, _) => "fakeroot",
            (Self::Shellcheck, Fedora) => "ShellCheck",
            (Self::Shellcheck, _) => "shellcheck",
            (Self::Binutils, _) => "binutils",
            (Self::Python, Debian | Ubuntu) => "python3-venv",
            (Self::Python, Fedora | Alpine) => "python3",
            (Self::Python, Arch) => "python",
            (Self::SystemdAnalyze, Alpine) => return None,
            (Self::SystemdAnalyze, _) => "systemd",
            (Self::Lintian, Debian | Ubuntu) => "lintian",
            (Self::Lintian, _) => return None,
            (Self::Ovmf, Fedora | Arch) => "edk2-ovmf",
            (Self::Ovmf, _) => "ovmf",
            (Self::Mmdebstrap, Debian | Ubuntu) => "mmdebstrap",
            (Self::Mmdebstrap, _) => return None,
            (Self::Mke2fs, _) => "e2fsprogs",
            (Self::Sfdisk, Debian | Ubuntu) => "fdisk",
            (Self::Sfdisk, Alpine) => "sfdisk",
            (Self::Sfdisk, Fedora | Arch) => "util-linux",
            (Self::Mtools, _) => "mtools",
            (Self::Openssl, _) => "openssl",
            (Self::Curl, _) => "curl",
            (Self::Pngquant, _) => "pngquant",
            (Self::Chromium, _) | (Self::Chromedriver, Arch) => "chromium",
            (Self::Chromedriver, Debian) => "chromium-driver",
            (Self::Chromedriver, Ubuntu | Alpine) => "chromium-chromedriver",
            (Self::Chromedriver, Fedora) => "chromedriver",
            (Self::Ansible, _) => "ansible-core",
            (Self::ArmQemu, Debian | Ubuntu) => "qemu-system-arm",
            (Self::ArmQemu, _) => "qemu-system-aarch64",
            (Self::ArmFirmware, Debian | Ubuntu) => "qemu-efi-aarch64",
            (Self::ArmFirmware, Fedora | Arch) => "edk2-aarch64",
            (Self::ArmFirmware, Alpine) => "aavmf",
            (Self::ArmBinutils, Arch) => "aarch64-linux-gnu-binutils",
            // Its programs have the name of another C library.
            (Self::ArmBinutils, Alpine) => return None,
            (Self::ArmBinutils, _) => "binutils-aarch64-linux-gnu",
            (Self::Kmod, _) => "kmod",
            (Self::Fdtput, Debian | Ubuntu) => "device-tree-compiler",
            (Self::Fdtput, _) => "dtc",
            (Self::Xorriso, Arch) => "libisoburn",
            (Self::Xorriso, _) => "xorriso",
        })
    }
}

/// Installs the tools that are missing on this machine. Does nothing when all are present.
pub fn install_missing(tools: &[Tool]) -> Result<()> {
    let absent: Vec<Tool> = tools
        .iter()
        .copied()
        .filter(|tool| !tool.is_installed())
        .collect();
    if absent.is_empty() {
        return Ok(());
    }
    let distribution = Distribution::of_this_machine().with_context(|| {
        let programs: Vec<&str> = absent.iter().map(|tool| tool.program()).collect();
        format!("install {} by hand and run this again", programs.join(", "))
    })?;
    let packages: Vec<&str> = absent
        .iter()
        .filter_map(|tool| tool.package(distribution))
        .collect();
    if packages.is_empty() {
        return Ok(());
    }
    println!("setup: missing {}", packages.join(", "));
    let backports = backports::needed_from_backports(distribution, &packages);
    if !backports.is_empty() {
        backports::install(&backports)?;
    }
    let others: Vec<&str> = packages
        .into_iter()
        .filter(|package| !backports.contains(package))
        .collect();
    if others.is_empty() {
        Ok(())
    } else {
        install(distribution, &others)
    }
}

/// Installs packages, and updates the package lists only when that fails: an update takes long and is rarely needed.
fn install(distribution: Distribution, packages: &[&str]) -> Result<()> {
    let command = distribution.install_command(packages);
    if !distribution::can_be_root()? {
        return distribution::as_root(&command);
    }
    let Err(error) = distribution::as_root(&command) else {
        return Ok(());
    };
    let Some(update) = distribution.update_command() else {
        return Err(error);
    };
    println!("setup: {error:#}; trying again with fresh package lists");
    distribution::as_root(&update)?;
    distribution::as_root(&command)
}

/// Returns a program of a package of conda-forge, which is installed into `target` if necessary.
pub fn from_conda_forge(package: &str, program: &str) -> Result<PathBuf> {
    file_of_conda_forge(package, &format!("bin/{program}"))
}

/// Returns any path of such a package, whose name may end with `=VERSION`.
pub(crate) fn file_of_conda_forge(package: &str, path: &str) -> Result<PathBuf> {
    let prefix = workspace_root()
        .join("target")
        .join(package.split('=').next().unwrap_or(package));
    let file = prefix.join(path);
    if file.exists() {
        return Ok(file);
    }

    let installer = process::find("micromamba")
        .with_context(|| format!("install a current {package}, or micromamba, which gets it"))?;
    let mut install = Command::new(installer);
    install.args(["create", "--yes", "--channel", "conda-forge", package]);
    install.arg("--prefix").arg(&prefix);
    println!("running: {}", process::shown(&install));
    process::output(&mut install)?;
    Ok(file)
}

/// Returns the folder of programs of a virtual environment in `target`, into which pip installs these requirements if
/// necessary.
pub(crate) fn from_pypi(name: &str, requirements: &str) -> Result<PathBuf> {
    let dir = workspace_root().join("target").join(name);
    let installed = dir.join("installed.txt");
    if fs::read_to_string(&installed).is_ok_and(|text| text == requirements) {
        return Ok(dir.join("bin"));
    }

    println!("setup: installing {name} into {}", dir.display());
    let mut create = Command::new("python3");
    process::check(create.args(["-m", "venv", "--clear"]).arg(&dir))
        .with_context(|| format!("create an environment for {name}"))?;
    let wanted = dir.join("requirements.txt");
    fs::write(&wanted, requirements).context("write the requirements")?;
    let mut pip = Command::new(dir.join("bin/python"));
    pip.args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
    ]);
    process::check(pip.arg("--requirement").arg(&wanted)).with_context(|| {
        format!("install {name}: this needs a package index that pip can reach")
    })?;
    // This file appears last, so an incomplete installation is repeated.
    fs::rename(wanted, installed).context("record the installed versions")?;
    Ok(dir.join("bin"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn required_tools_have_a_package_in_each_distribution() {
        use Distribution::{Alpine, Arch, Debian, Fedora, Ubuntu};
        for distribution in [Debian, Ubuntu, Fedora, Arch, Alpine] {
            for tool in ALL_TOOLS.concat() {
                let is_optional = matches!(
                    tool,
                    Tool::Zstd
                        | Tool::Cpio
                        | Tool::Miniupnpd
                        | Tool::SystemdAnalyze
                        | Tool::Lintian
                        | Tool::Mmdebstrap
                        | Tool::ArmBinutils
                );
                assert!(
                    is_optional || tool.package(distribution).is_some(),
                    "{tool:?} on {distribution:?}"
                );
            }
        }
    }
}
