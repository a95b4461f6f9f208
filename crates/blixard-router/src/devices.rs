//! Creates tun and tap devices, and runs the programs that configure a network namespace.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, bail};
use nix::libc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const DRIVER: &str = "/dev/net/tun";

#[allow(unsafe_code, unreachable_pub)]
mod ioctl {
    nix::ioctl_write_ptr_bad!(set_interface, nix::libc::TUNSETIFF, super::InterfaceRequest);
    nix::ioctl_write_int_bad!(set_offloads, nix::libc::TUNSETOFFLOAD);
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

/// Creates a device in the calling thread's namespace. It ends with its last descriptor.
#[allow(unsafe_code)]
pub fn create(name: &str, kind: Kind) -> anyhow::Result<OwnedFd> {
    let opened = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(DRIVER);
    let device = opened.map_err(|error| {
        anyhow::anyhow!("{DRIVER} cannot be opened ({error}): run `modprobe tun`, and give this user access to it")
    })?;
    let flags = match kind {
        Kind::Tap => libc::IFF_TAP | libc::IFF_VNET_HDR,
        Kind::Tun => libc::IFF_TUN,
        Kind::TunWithOffloads => libc::IFF_TUN | libc::IFF_VNET_HDR,
    };
    let mut request = InterfaceRequest { name: [0; _], flags: (flags | libc::IFF_NO_PI) as u16, rest: [0; _] };
    request.name.iter_mut().take(libc::IFNAMSIZ - 1).zip(name.bytes()).for_each(|(to, byte)| *to = byte);

    // SAFETY: the request has the size and layout of `ifreq`, and outlives the call.
    unsafe { ioctl::set_interface(device.as_raw_fd(), &raw mut request) }
        .with_context(|| format!("create the device {name}"))?;
    if kind == Kind::TunWithOffloads {
        let offloads = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO_ECN;
        // SAFETY: the request takes a number.
        unsafe { ioctl::set_offloads(device.as_raw_fd(), offloads as i32) }.context("switch offloads on")?;
    }
    Ok(device.into())
}

/// Registers a descriptor with the present runtime, to wait until it is readable.
#[allow(unsafe_code)]
pub fn watch(descriptor: OwnedFd) -> io::Result<Arc<AsyncFd<OwnedFd>>> {
    // SAFETY: the result owns the descriptor, and no user of it replaces that.
    Ok(Arc::new(unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }?))
}

/// Runs commands of `ip`, one a line.
pub fn ip(commands: &str) -> anyhow::Result<()> {
    run("ip", "iproute2", &["-batch", "-"], commands)
}

/// Runs commands of `ip` for IPv6.
pub(crate) fn ip_v6(commands: &str) -> anyhow::Result<()> {
    run("ip", "iproute2", &["-6", "-batch", "-"], commands)
}

/// Loads a script of `nft` in one transaction.
pub(crate) fn nft(script: &str) -> anyhow::Result<()> {
    run("nft", "nftables", &["-f", "-"], script)
}

/// Writes a setting below `/proc/sys/net`, for the calling thread's namespace.
pub(crate) fn sysctl(path: &str, value: u32) -> anyhow::Result<()> {
    let path = format!("/proc/sys/net/{path}");
    let written =
        OpenOptions::new().write(true).open(&path).and_then(|mut file| file.write_all(value.to_string().as_bytes()));
    written
        .map_err(|error| anyhow::anyhow!("{path} cannot be written ({error}): let the node write below /proc/sys/net"))
}

fn run(program: &str, package: &str, arguments: &[&str], input: &str) -> anyhow::Result<()> {
    // `nft` opens its input again by path, which works for a file in memory whatever the user.
    let mut file = std::fs::File::from(rustix::fs::memfd_create(program, rustix::fs::MemfdFlags::CLOEXEC)?);
    file.write_all(input.as_bytes())?;
    io::Seek::rewind(&mut file)?;

    let output = match Command::new(program).args(arguments).stdin(file).stdout(Stdio::null()).output() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            bail!("the program `{program}` is missing: install the package {package}")
        }
        output => output.with_context(|| format!("run `{program}`"))?,
    };
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> = text.lines().take(2).map(str::trim).collect();
        bail!("`{program}` has failed: {}", lines.join(": "));
    }
    Ok(())
}
