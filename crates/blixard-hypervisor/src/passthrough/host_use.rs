//! Finds the disks, network cards and video cards behind a device that the host itself uses.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::libc;
use nix::sys::socket::SockaddrStorage;

use super::sysfs::{ALLOW_ADVICE, HostDevices, attribute, names_in};

impl HostDevices {
    /// Checks that the host uses no disk, network card or video card behind a device.
    pub(super) fn check_unused(&self, device: &Path) -> io::Result<()> {
        let device = fs::canonicalize(device)?;
        for disk in self.behind(&device, "class/block") {
            self.check_disk_unused(&shared_name(&disk))?;
        }
        for card in self.behind(&device, "class/net") {
            let links = names_in(&self.sys("class/net").join(&card));
            let is_member = links
                .iter()
                .any(|link| link == "master" || link.starts_with("upper_"));
            if is_member || has_address(&card)? {
                return Err(io::Error::other(format!(
                    "the host uses its network card {card}: first remove its addresses, and take it out of bridges"
                )));
            }
        }
        if let Some(program) = self.user_of(&self.video_files(&device)) {
            return Err(io::Error::other(format!(
                "the host's program {program} uses its video card: first end that program"
            )));
        }
        Ok(())
    }

    /// Returns the files through which programs use a video card.
    fn video_files(&self, device: &Path) -> Vec<PathBuf> {
        let names = self.behind(device, "class/drm");
        let mut files = Vec::from_iter(names.iter().map(|name| self.dev("dri").join(name)));
        // NVIDIA's driver has files of its own.
        let cards = self.root.join("proc/driver/nvidia/gpus");
        let description = cards
            .join(device.file_name().unwrap_or_default())
            .join("information");
        for line in fs::read_to_string(description).unwrap_or_default().lines() {
            if let Some(number) = line.strip_prefix("Device Minor:") {
                files.push(self.dev(&format!("nvidia{}", number.trim())));
            }
        }
        files
    }

    /// Returns the name of a process that has one of `files` open. A node that runs as the systemd service cannot see
    /// the open files of every process, so it may miss a user.
    fn user_of(&self, files: &[PathBuf]) -> Option<String> {
        if files.is_empty() {
            return None;
        }
        let processes = self.root.join("proc");
        for id in names_in(&processes) {
            let process = processes.join(&id);
            if id.parse::<u32>().is_ok()
                && has_open(&process, files)
                && let Some(name) = attribute(&process, "comm")
            {
                return Some(format!("{name} (process {id})"));
            }
        }
        None
    }

    /// Returns the names in a sysfs class, such as `class/block`, whose devices are below `device` in the device tree.
    fn behind(&self, device: &Path, class: &str) -> Vec<String> {
        let folder = self.sys(class);
        let mut names = names_in(&folder);
        names.retain(|name| {
            fs::canonicalize(folder.join(name)).is_ok_and(|member| member.starts_with(device))
        });
        names
    }

    /// The kernel refuses exclusive access to a disk that is mounted, is swap space, or belongs to LVM, RAID or ZFS.
    fn check_disk_unused(&self, disk: &str) -> io::Result<()> {
        let flags = libc::O_EXCL | libc::O_NONBLOCK;
        let Err(error) = OpenOptions::new()
            .read(true)
            .custom_flags(flags)
            .open(self.dev(disk))
        else {
            return Ok(());
        };
        let text = match error.raw_os_error() {
            Some(libc::ENOMEDIUM | libc::ENXIO) => return Ok(()),
            Some(libc::EBUSY) => {
                format!("the host uses its disk {disk}: first unmount it, and stop its LVM or RAID")
            }
            Some(libc::EPERM | libc::EACCES) => {
                format!(
                    "the node may not check whether the host uses its disk {disk}: {ALLOW_ADVICE}"
                )
            }
            _ => format!("cannot check whether the host uses its disk {disk}: {error}"),
        };
        Err(io::Error::other(text))
    }
}

/// Returns true if a process, given by its folder in `/proc`, has one of some files open.
fn has_open(process: &Path, files: &[PathBuf]) -> bool {
    let descriptors = process.join("fd");
    names_in(&descriptors).iter().any(|number| {
        fs::read_link(descriptors.join(number)).is_ok_and(|target| files.contains(&target))
    })
}

/// Returns the name under which the host uses a disk. With multipath, `nvme0c1n2` is a hidden path to `nvme0n2`.
pub(super) fn shared_name(disk: &str) -> String {
    if let Some(rest) = disk.strip_prefix("nvme")
        && let Some((subsystem, rest)) = rest.split_once('c')
        && let Some((_, namespace)) = rest.split_once('n')
    {
        return format!("nvme{subsystem}n{namespace}");
    }
    disk.to_owned()
}

/// Returns true if a card has an IP address that is not link-local.
fn has_address(card: &str) -> io::Result<bool> {
    for interface in nix::ifaddrs::getifaddrs()? {
        // An address may have a label such as `eth0:1`.
        let name = interface.interface_name.split(':').next();
        if name == Some(card) && interface.address.is_some_and(is_assigned) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_assigned(address: SockaddrStorage) -> bool {
    match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
        (Some(v4), _) => !v4.ip().is_link_local(),
        (_, Some(v6)) => !v6.ip().is_unicast_link_local(),
        _ => false,
    }
}
