//! Connects the taps of guests to bridges that the host has already. A bridge and its other ports never change.

mod problems;

use std::io;
use std::os::fd::OwnedFd;

use blixard_core::MacAddress;
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};

use crate::devices::{self, Kind, ip, run};
pub use problems::Problem;

/// Tap of a guest on a bridge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Descriptor of the tap in the hypervisor.
    pub(crate) descriptor: i32,
    pub(crate) tap: String,
    pub(crate) bridge: String,
    pub(crate) vlan: Option<u16>,
    /// Hardware address of the guest's card.
    pub(crate) mac: [u8; 6],
}

/// Network devices of this host.
#[derive(Debug, Deserialize)]
pub struct Links(Vec<Link>);

/// Device as `ip` describes it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Link {
    ifname: String,
    flags: Vec<String>,
    mtu: u32,
    master: Option<String>,
    linkinfo: LinkInfo,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LinkInfo {
    info_kind: String,
    /// Its fields depend on the kind, and on the kernel's options.
    info_data: serde_json::Value,
}

impl Link {
    fn has_flag(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own == flag)
    }

    fn setting(&self, name: &str) -> u64 {
        self.linkinfo.info_data[name].as_u64().unwrap_or(0)
    }
}

impl Links {
    /// Reads the devices of the calling thread's namespace.
    pub fn read() -> io::Result<Self> {
        Ok(serde_json::from_str(&run(
            "ip",
            "iproute2",
            &["-json", "-details", "link", "show"],
            "",
        )?)?)
    }

    /// Returns true if there is a device of this name.
    pub fn has(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    /// Checks that this process can connect guests to a bridge.
    pub fn check(&self, bridge: &str, vlan: Option<u16>) -> Result<(), Problem> {
        self.usable(bridge, vlan)?;
        if !rustix::thread::capabilities(None)
            .is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN))
        {
            let advice = "run the node as root, with CAP_NET_ADMIN";
            return Err(Problem::new(
                format!("the node may not add ports to {bridge}"),
                advice,
            ));
        }
        devices::open_driver()
            .map(drop)
            .map_err(|error| Problem::new(error.to_string(), "then restart the node"))
    }

    /// Connects the taps of a running VM again that have lost their bridge, as when the host has recreated it. Returns
    /// the number of these taps.
    pub fn reconnect(&self, mut ports: Vec<Port>) -> io::Result<usize> {
        // A tap that is down is still being connected by its guard.
        let is_loose = |tap: &Link| tap.master.is_none() && tap.has_flag("UP");
        ports.retain(|port| {
            self.find(&port.tap).is_some_and(is_loose)
                && self.usable(&port.bridge, port.vlan).is_ok()
        });
        for port in &ports {
            // After a failure, the tap is loose again for the next attempt.
            self.connect(port)
                .inspect_err(|_| drop(ip(&format!("link set {} nomaster up\n", port.tap))))?;
        }
        Ok(ports.len())
    }

    fn find(&self, name: &str) -> Option<&Link> {
        self.0.iter().find(|link| link.ifname == name)
    }

    fn usable(&self, name: &str, vlan: Option<u16>) -> Result<&Link, Problem> {
        let create = "create a bridge that has the host's network card as a port";
        let bridge = self
            .find(name)
            .ok_or_else(|| Problem::new(format!("this host has no bridge {name}"), create))?;
        if bridge.linkinfo.info_kind != "bridge" {
            return Err(Problem::new(format!("{name} is no Linux bridge"), create));
        }
        if !bridge.has_flag("UP") {
            return Err(Problem::new(
                format!("bridge {name} is down"),
                format!("`ip link set {name} up`"),
            ));
        }
        match vlan {
            Some(vlan) if bridge.setting("vlan_filtering") == 0 => Err(Problem::new(
                format!(
                    "bridge {name} does not filter VLANs, so guests of VLAN {vlan} would reach all others"
                ),
                format!("`ip link set {name} type bridge vlan_filtering 1`"),
            )),
            _ => Ok(bridge),
        }
    }

    /// Makes a tap a port of its bridge. It is down until it is in no other VLAN than its own.
    fn connect(&self, port: &Port) -> io::Result<()> {
        let Port {
            tap, bridge: name, ..
        } = port;
        let bridge = self.usable(name, port.vlan).map_err(io::Error::other)?;
        // A bridge takes the lowest hardware address and the lowest MTU of its ports. Both must stay as they are.
        let [_, b, c, d, e, f] = port.mac;
        let mac = MacAddress([0xfe, !b, c, d, e, f]);
        let mtu = bridge.mtu;
        ip(&format!(
            "link set {tap} down\nlink set {tap} address {mac} mtu {mtu}\nlink set {tap} master {name}\n"
        ))?;

        if let Some(vlan) = port.vlan {
            let mut commands = format!("vlan add dev {tap} vid {vlan} pvid untagged\n");
            let default = bridge.setting("vlan_default_pvid");
            if ![0, vlan.into()].contains(&default) {
                commands += &format!("vlan del dev {tap} vid {default}\n");
            }
            run("bridge", "iproute2", &["-batch", "-"], &commands)?;
        }
        // The host would otherwise have an IPv6 address on the tap. A kernel without IPv6 refuses the command.
        let _ = ip(&format!("link set {tap} addrgenmode none\n"));
        ip(&format!("link set {tap} up\n"))
    }
}

impl Port {
    /// Returns the name of the tap on the host.
    pub fn tap(&self) -> &str {
        &self.tap
    }

    /// Creates the tap, and connects it.
    pub(crate) fn open(&self) -> io::Result<OwnedFd> {
        let links = Links::read()?;
        links
            .check(&self.bridge, self.vlan)
            .map_err(io::Error::other)?;
        let tap = devices::create(&self.tap, Kind::Tap)?;
        links.connect(self).map(|()| tap)
    }
}
