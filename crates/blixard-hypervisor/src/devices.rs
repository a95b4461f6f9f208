//! Creates tun and tap devices, and runs the programs that configure a network.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::libc;

use crate::process;

/// Descriptor of the router's tap in a hypervisor, above those of its files. The taps on bridges follow it.
pub(crate) const TAP_FD: i32 = 200;
/// Descriptor of the first vhost-net device in a hypervisor, above those of all taps.
pub(crate) const FIRST_VHOST_FD: i32 = 220;
const DRIVER: &str = "/dev/net/tun";

#[allow(unsafe_code, unreachable_pub)]
mod ioctl {
    nix::ioctl_write_ptr_bad!(set_interface, nix::libc::TUNSETIFF, super::InterfaceRequest);
    nix::ioctl_write_int_bad!(set_offloads, nix::libc::TUNSETOFFLOAD);
    nix::ioctl_write_int_bad!(set_persistent, nix::libc::TUNSETPERSIST);
}

/// The kernel's `ifreq`, with a name and flags.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; libc::IFNAMSIZ],
    flags: u16,
    rest: [u8; 22],
}

/// Kind of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Ethernet frames with virtio-net headers, for a hypervisor.
    Tap,
    /// IP packets.
    Tun,
    /// IP packets with virtio-net headers. TCP moves in segments of up to 64 KiB, without checksums.
    TunWithOffloads,
}

/// Opens the driver of all such devices.
pub fn open_driver() -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(DRIVER).map_err(|error| {
        io::Error::other(format!(
            "{DRIVER} cannot be opened ({error}): run `modprobe tun`, and give this user access to it"
        ))
    })
}

/// Opens a new vhost-net device, with which the kernel moves the packets of one card.
pub(crate) fn open_vhost() -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/vhost-net")
}

/// Creates a device in the calling thread's namespace, or takes one that `ip tuntap add` has made for this user. The
/// kernel deletes the device when its last descriptor is closed.
#[allow(unsafe_code)]
pub fn create(name: &str, kind: Kind) -> io::Result<OwnedFd> {
    let device = open_driver()?;
    let flags = match kind {
        Kind::Tap => libc::IFF_TAP | libc::IFF_VNET_HDR,
        Kind::Tun => libc::IFF_TUN,
        Kind::TunWithOffloads => libc::IFF_TUN | libc::IFF_VNET_HDR,
    };
    let mut request = InterfaceRequest {
        name: [0; _],
        flags: (flags | libc::IFF_NO_PI) as u16,
        rest: [0; _],
    };
    request
        .name
        .iter_mut()
        .take(libc::IFNAMSIZ - 1)
        .zip(name.bytes())
        .for_each(|(to, byte)| *to = byte);
    let failed = |error: nix::Error| context(&format!("create the device {name}"), error.into());

    // SAFETY: the request has the size and layout of `ifreq`, and outlives the call.
    unsafe { ioctl::set_interface(device.as_raw_fd(), &raw mut request) }.map_err(failed)?;
    // SAFETY: the request takes a number.
    unsafe { ioctl::set_persistent(device.as_raw_fd(), 0) }.map_err(failed)?;
    if kind == Kind::TunWithOffloads {
        let offloads = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO_ECN;
        // SAFETY: the request takes a number.
        unsafe { ioctl::set_offloads(device.as_raw_fd(), offloads as i32) }.map_err(failed)?;
    }
    Ok(device.into())
}

/// Runs commands of `ip`, one a line.
pub fn ip(commands: &str) -> io::Result<()> {
    run("ip", "iproute2", &["-batch", "-"], commands).map(drop)
}

/// Returns the value of `PATH` with the folders of the system's programs, which a user's own often lacks.
pub fn program_path() -> String {
    let own = std::env::var("PATH").unwrap_or_default();
    format!("{own}:/usr/sbin:/sbin:/usr/bin:/bin")
        .trim_start_matches(':')
        .to_owned()
}

/// Runs a program of a package, and returns its output.
pub fn run(program: &str, package: &str, arguments: &[&str], input: &str) -> io::Result<String> {
    // `nft` opens its input again by path, which works for a file in memory whatever the user.
    let mut file = File::from(rustix::fs::memfd_create(
        program,
        rustix::fs::MemfdFlags::CLOEXEC,
    )?);
    file.write_all(input.as_bytes())?;
    file.rewind()?;

    let output = match process::output_with_input(program, arguments, &program_path(), file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let text = format!("the program `{program}` is missing: install the package {package}");
            return Err(io::Error::new(error.kind(), text));
        }
        output => output.map_err(|error| context(&format!("run `{program}`"), error))?,
    };
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> = text.lines().take(2).map(str::trim).collect();
        return Err(io::Error::other(format!(
            "`{program}` has failed: {}",
            lines.join(": ")
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn context(doing: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{doing}: {error}"))
}
