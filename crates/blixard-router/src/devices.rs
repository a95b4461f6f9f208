//! Configures the router's network namespace, and waits for its devices.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use blixard_hypervisor::devices::run;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a descriptor with the present runtime, to wait until it is readable.
#[allow(unsafe_code)]
pub fn watch(descriptor: OwnedFd) -> io::Result<Arc<AsyncFd<OwnedFd>>> {
    // SAFETY: the result owns the descriptor, and no user of it replaces that.
    Ok(Arc::new(unsafe {
        AsyncFd::register_with_interest(descriptor, Interest::READABLE)
    }?))
}

/// Runs commands of `ip` for IPv6.
pub(crate) fn ip_v6(commands: &str) -> io::Result<()> {
    run("ip", "iproute2", &["-6", "-batch", "-"], commands).map(drop)
}

/// Writes a setting below `/proc/sys/net`, for the calling thread's namespace.
pub(crate) fn sysctl(path: &str, value: u32) -> anyhow::Result<()> {
    let path = format!("/proc/sys/net/{path}");
    let written = OpenOptions::new()
        .write(true)
        .open(&path)
        .and_then(|mut file| file.write_all(value.to_string().as_bytes()));
    written.map_err(|error| {
        anyhow::anyhow!(
            "{path} cannot be written ({error}): let the node write below /proc/sys/net"
        )
    })
}
