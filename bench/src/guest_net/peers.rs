//! Other ways to connect a namespace to the outside, or two hosts to each other.

use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use blixard_lab::KillOnDrop;

use crate::site::{End, Site};
use xtask::process;

/// Part of a script that waits for a condition, for at most ten seconds.
fn until(condition: &str) -> String {
    format!("for try in $(seq 100); do {condition} && break; sleep 0.1; done; {condition}")
}

pub(super) fn print_versions() {
    for program in ["qemu-system-x86_64", "wireguard-go", "pasta"] {
        let version = process::text(Command::new(program).arg("--version")).unwrap_or_default();
        println!(
            "bench: comparing with {}",
            version.lines().next().unwrap_or(program)
        );
    }
}

/// Puts a namespace behind the kernel's NAT on the first host.
pub(super) fn kernel_nat(site: &Site) -> Result<End> {
    let host = site.spare[2];
    let address = Ipv4Addr::new(192, 168, 77, 2);
    let rules = "table ip bench { chain out { type nat hook postrouting priority 100; ip saddr 192.168.77.2 masquerade; }; }";
    let outer = format!(
        "ip link add nat0 type veth peer name eth0 netns {}; ip address add 192.168.77.1/24 dev nat0
         ip link set nat0 up; echo 1 >/proc/sys/net/ipv4/ip_forward; nft '{rules}'",
        site.namespace(host)?
    );
    site.shell(site.hosts[0], &outer)?;
    site.shell(
        host,
        &format!("ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default via 192.168.77.1"),
    )?;
    Ok(End { host, address })
}

/// Connects a namespace through pasta on the first host, with the defaults of that program.
pub(super) fn pasta(site: &Site) -> Result<(End, KillOnDrop)> {
    let host = site.spare[3];
    let address = site.host(0)?.address;
    // It copies the host's default route, whose gateway must not be the server.
    let gateway = Ipv4Addr::from_bits(address.to_bits() & !0xff | 0xfe);
    site.shell(
        site.hosts[0],
        &format!("ip route replace default via {gateway}"),
    )?;
    let mut command = site.lab.command(site.hosts[0], "pasta".as_ref());
    command.args([
        "--foreground",
        "--quiet",
        "--config-net",
        "--runas",
        "0",
        "-4",
        "-t",
        "none",
        "-u",
        "none",
        "-T",
        "none",
        "-U",
        "none",
    ]);
    command.args(["--netns", &format!("/run/netns/{}", site.namespace(host)?)]);
    let process = KillOnDrop(command.spawn().context("start pasta")?);
    site.shell(host, &until("ip route | grep -q default"))?;
    Ok((End { host, address }, process))
}

/// Tunnel between both hosts. Its ends are on the hosts themselves, which saves it the hop that a guest has.
pub(super) struct WireGuard {
    pub(super) ends: [End; 2],
    devices: [String; 2],
    _processes: Vec<KillOnDrop>,
}

impl WireGuard {
    pub(super) fn start(site: &Site) -> Result<Self> {
        let ends = [0, 1].map(|index| End {
            host: site.hosts[index],
            address: Ipv4Addr::new(192, 168, 78, index as u8 + 1),
        });
        // All namespaces share the folder of its control sockets.
        let devices = [0, 1].map(|index| format!("wg{}-{index}", std::process::id()));
        let key = |index: usize| {
            site.cluster
                .dir()
                .join(format!("wg{index}.key"))
                .display()
                .to_string()
        };
        site.shell(
            site.hosts[0],
            &format!("umask 077; wg genkey >{}; wg genkey >{}", key(0), key(1)),
        )?;

        let mut processes = Vec::new();
        for (own, other) in [(0, 1), (1, 0)] {
            let device = &devices[own];
            let End { host, address } = ends[own];
            let mut command = site.lab.command(host, "wireguard-go".as_ref());
            command
                .args(["-f", device])
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            processes.push(KillOnDrop(command.spawn().context("start wireguard-go")?));
            let script = format!(
                "{}; wg set {device} listen-port 51820 private-key {} peer $(wg pubkey <{}) allowed-ips {} endpoint {}:51820
                 ip address add {address}/24 dev {device}; ip link set {device} up",
                until(&format!("wg show {device} >/dev/null 2>&1")),
                key(own),
                key(other),
                ends[other].address,
                site.host(other)?.address
            );
            site.shell(host, &script)?;
        }
        Ok(Self {
            ends,
            devices,
            _processes: processes,
        })
    }
}

impl Drop for WireGuard {
    fn drop(&mut self) {
        // A killed process leaves its socket.
        self.devices.iter().for_each(|device| {
            drop(std::fs::remove_file(format!(
                "/var/run/wireguard/{device}.sock"
            )))
        });
    }
}
