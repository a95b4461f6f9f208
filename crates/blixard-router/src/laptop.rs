//! Gives the host of a client a device in the private network, with its route and its DNS domain. All calls block.
//!
//! Only `ip` and `resolvectl` run as root. All that they set up ends with the device, and that ends with this process.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use anyhow::Context;
use blixard_hypervisor::devices::{self, Kind, run};
use nix::unistd::geteuid;

use crate::DOMAIN;

/// Returns the name of the device. It differs between most clusters, so a host can connect to several.
pub fn device_name(address: Ipv4Addr) -> String {
    format!("blixard{}", address.octets()[1])
}

/// Creates the device for an address of a /16.
pub fn create_device(address: Ipv4Addr) -> anyhow::Result<OwnedFd> {
    let name = device_name(address);
    // Without access to the driver, the device would be left behind.
    devices::open_driver()?;
    let commands = format!(
        "tuntap add dev {name} mode tun user {} vnet_hdr\naddress add {address}/16 dev {name}\nlink set {name} up\n",
        geteuid()
    );
    let configured = as_root("ip", "iproute2", &["-batch", "-"], &commands);
    // The device is opened even if `ip` has failed halfway. From then on it ends with the descriptor, so a
    // half-configured device is removed.
    let device = nix::net::if_::if_nametoindex(&*name)
        .is_ok()
        .then(|| devices::create(&name, Kind::TunWithOffloads));
    configured.with_context(|| format!("create the device {name}"))?;
    Ok(device.context("the new device has vanished")??)
}

/// Has systemd-resolved send the queries for the names of VMs, and no others, to the gateway.
pub fn resolve_names(address: Ipv4Addr, gateway: Ipv4Addr) -> io::Result<()> {
    let name = device_name(address);
    let gateway = gateway.to_string();
    let domain = format!("~{DOMAIN}");
    // A query without root comes first, so that `sudo` asks for no password on a host without systemd-resolved.
    run("resolvectl", "systemd-resolved", &["dns", &name], "")?;
    for arguments in [["domain", &name, &domain], ["dns", &name, &gateway]] {
        as_root("resolvectl", "systemd-resolved", &arguments, "")?;
    }
    Ok(())
}

fn as_root(program: &str, package: &str, arguments: &[&str], input: &str) -> io::Result<String> {
    if geteuid().is_root() {
        return run(program, package, arguments, input);
    }
    run(
        "sudo",
        "sudo",
        &[&["--", program], arguments].concat(),
        input,
    )
}
