//! Networks for tests and benchmarks: hosts, NATs, firewalls and slow links, made of network namespaces.
//!
//! A [`Lab`] has segments and hosts. The hosts on a segment reach each other as on one switch. A home is a segment
//! behind a host that translates addresses. Everything is in namespaces of the lab: it does not change the machine's
//! own network, and no packet leaves the lab. Creating it requires root and the programs `ip`, `nft` and `tc`, and
//! `miniupnpd` for routers that open ports. A thread of this process delays and drops frames (`link.rs`), because not
//! every kernel can.
//!
//! ```no_run
//! # fn main() -> anyhow::Result<()> {
//! use blixard_lab::{Family, Lab, Link, Nat};
//!
//! let mut lab = Lab::new()?;
//! let internet = lab.segment(Family::Both)?;
//! let server = lab.host(internet, Link::default())?;
//! let home = lab.home(internet, Nat::PortDependent)?;
//! let guest = lab.host(home.inside, Link::default())?;
//! let output = lab.on(guest, || std::process::Command::new("ping").arg("-c1").arg(lab.ipv4(server)?.to_string()).output().map_err(anyhow::Error::from))??;
//! # drop(output);
//! # Ok(())
//! # }
//! ```
//!
//! A lab removes itself when it is dropped, even during a panic. After a process was killed, the next lab of any
//! process removes the namespaces that it left, with the processes in them.
//!
//! [`cluster`] runs nodes as processes, on this machine or in a lab. The other items are further equipment that
//! tests and benchmarks share.

pub mod browser;
pub mod child;
pub mod cluster;
mod firewall;
mod host;
mod link;
mod nat;
mod port_mapping;
mod ports;
mod session;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, bail, ensure};

pub use child::KillOnDrop;
pub use firewall::{Cut, Firewall};
pub use link::Link;
pub use nat::{Home, Nat};
pub use ports::free_port;
pub use session::enter_own_session;

use link::EmulatedLink;
use port_mapping::Daemon;

/// Kernel arguments that shorten the boot of the test guest on an emulated processor by a third. No test needs what they
/// turn off.
pub const QUICK_BOOT: &str = "quiet nopti mitigations=off nokaslr ipv6.disable=1 cryptomgr.notests audit=0 rodata=off \
    init_on_alloc=0 lsm=capability initcall_blacklist=tracer_init_tracefs,trace_eval_init,init_blk_tracer,\
    init_kprobe_trace,slab_sysfs_init,crypto_kdf108_init,init_encrypted,init_ima";

/// Code for a boot sector that starts the watchdog of a VM, through the BIOS. The watchdog expires two seconds later.
pub const START_WATCHDOG: &[u8] = &[
    0xb8, 0x02, 0xb1, 0xb9, 0xab, 0x25, // mov ax, find a PCI device; mov cx, 6300ESB
    0xba, 0x86, 0x80, 0x31, 0xf6, 0xcd, 0x1a, // mov dx, Intel; xor si, si; int 0x1a
    0xb8, 0x0c, 0xb1, 0xbf, 0x60, 0x00, // mov ax, write a word; mov di, configuration
    0xb9, 0x07, 0x00, 0xcd, 0x1a, // mov cx, 1 MHz and no interrupt; int 0x1a
    0xb8, 0x0b, 0xb1, 0xbf, 0x68, 0x00, // mov ax, write a byte; mov di, lock
    0xb1, 0x02, 0xcd, 0x1a, // mov cl, enable; int 0x1a
];

/// Folder in which `ip netns` keeps its namespaces.
const NAMESPACES: &str = "/run/netns";
/// Prefix of the namespaces' names. The process id, the lab's number, and the host's number or `hub` follow.
const PREFIX: &str = "blixard-lab-";
/// Maximum number of hosts on a segment, so that one byte of the address identifies a host.
const HOSTS_MAX: usize = 250;
/// Maximum number of segments in a lab, for the same reason.
const SEGMENTS_MAX: usize = 250;

/// IP versions of the addresses on a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// IPv4 only.
    V4,
    /// IPv6 only.
    V6,
    /// One IPv4 and one IPv6 address per host.
    Both,
}

/// Segment of a lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment(usize);

/// Host of a lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(usize);

/// Test network, which exists as long as this value.
#[derive(Debug)]
pub struct Lab {
    name: String,
    segments: Vec<SegmentState>,
    hosts: Vec<HostPosition>,
    emulated_links: Vec<(Host, EmulatedLink)>,
    daemons: Vec<Daemon>,
}

/// State of a segment.
#[derive(Debug)]
struct SegmentState {
    family: Family,
    /// First three bytes of its IPv4 addresses.
    v4: [u8; 3],
    /// Number of addresses in use. The first one is reserved for the gateway of a home.
    addresses_used: usize,
    /// Default gateway of its hosts, if it has one.
    gateway: Option<Ipv4Addr>,
}

/// Position of a host: its first segment, and its number there.
#[derive(Debug)]
struct HostPosition {
    segment: Segment,
    number: usize,
}

impl Lab {
    /// Creates an empty network.
    ///
    /// # Errors
    /// Fails without root privileges, or when a namespace cannot be created.
    pub fn new() -> Result<Self> {
        static LABS: AtomicUsize = AtomicUsize::new(0);
        if !nix::unistd::geteuid().is_root() {
            bail!("a lab needs network namespaces, which only root can create: run this as root");
        }
        enter_own_session();
        host::remove_leftovers();
        let number = LABS.fetch_add(1, Ordering::Relaxed);
        let name = format!("{PREFIX}{}-{number}", std::process::id());
        let lab = Self {
            name,
            segments: Vec::new(),
            hosts: Vec::new(),
            emulated_links: Vec::new(),
            daemons: Vec::new(),
        };
        ip(&format!("netns add {}", lab.hub()))?;
        host::disable_bridge_filters(&lab.hub())?;
        Ok(lab)
    }

    /// Adds a segment with addresses that count as public.
    ///
    /// # Errors
    /// Fails when the segment cannot be created.
    pub fn segment(&mut self, family: Family) -> Result<Segment> {
        // Range that is reserved for network benchmarks.
        let number = self.next_segment()?;
        self.add_segment(SegmentState {
            family,
            v4: [198, 18, number],
            addresses_used: 1,
            gateway: None,
        })
    }

    fn next_segment(&self) -> Result<u8> {
        ensure!(
            self.segments.len() < SEGMENTS_MAX,
            "a lab has at most {SEGMENTS_MAX} segments"
        );
        Ok(u8::try_from(self.segments.len())?)
    }

    fn add_segment(&mut self, state: SegmentState) -> Result<Segment> {
        let hub = self.hub();
        let number = self.segments.len();
        ip(&format!("-n {hub} link add s{number} type bridge"))?;
        ip(&format!("-n {hub} link set s{number} up"))?;
        self.segments.push(state);
        Ok(Segment(number))
    }

    /// Adds a host to a segment.
    ///
    /// # Errors
    /// Fails when the host cannot be created.
    pub fn host(&mut self, segment: Segment, link: Link) -> Result<Host> {
        let state = &mut self.segments[segment.0];
        ensure!(
            state.addresses_used < HOSTS_MAX,
            "a segment has at most {HOSTS_MAX} hosts"
        );
        state.addresses_used += 1;
        let number = state.addresses_used;
        let host = Host(self.hosts.len());
        // Recorded before its creation, so that a partly created host is removed too.
        self.hosts.push(HostPosition { segment, number });
        let namespace = self.namespace(host);
        ip(&format!("netns add {namespace}"))?;
        ip(&format!("-n {namespace} link set lo up"))?;
        self.connect(host, "eth0", &format!("p{}", host.0), segment, link)?;
        self.add_addresses(host)?;
        Ok(host)
    }

    /// Creates a network device of a host, with a link to a segment.
    fn connect(
        &mut self,
        host: Host,
        device: &str,
        port: &str,
        segment: Segment,
        link: Link,
    ) -> Result<()> {
        let hub = self.hub();
        let namespace = self.namespace(host);
        if link.is_emulated() {
            let seed = u64::try_from(self.emulated_links.len())?;
            let emulated = EmulatedLink::start((&namespace, device), (&hub, port), link, seed)?;
            self.emulated_links.push((host, emulated));
        } else {
            ip(&format!(
                "-n {hub} link add {port} type veth peer name {device} netns {namespace}"
            ))?;
        }
        ip(&format!(
            "-n {hub} link set {port} master s{} up",
            segment.0
        ))?;
        ip(&format!("-n {namespace} link set {device} up"))?;
        if let Some(limit) = link.rate_limit() {
            for (namespace, device) in [(&namespace, device), (&hub, port)] {
                call(
                    "ip",
                    &format!("netns exec {namespace} tc qdisc add dev {device} root tbf {limit}"),
                )?;
            }
        }
        Ok(())
    }

    /// Limits the rate at which a host sends, like a home's modem with a buffer of half a second. A limit on the host's
    /// own device would not build up such a queue, because the kernel's TCP keeps a local queue short.
    ///
    /// # Errors
    /// Fails when the host's link has neither a delay nor losses.
    pub fn limit_uplink(&self, host: Host, rate_mbit: u32) -> Result<()> {
        let found = self.emulated_links.iter().find(|(owner, _)| *owner == host);
        let (_, link) = found.context("only a link with a delay has a modem")?;
        link.limit_uplink(rate_mbit);
        Ok(())
    }

    /// Sets the addresses of a host, and its default route if the segment has a gateway.
    fn add_addresses(&self, host: Host) -> Result<()> {
        let namespace = self.namespace(host);
        let gateway = self.segments[self.hosts[host.0].segment.0].gateway;
        if let Ok(address) = self.ipv4(host) {
            ip(&format!("-n {namespace} addr add {address}/24 dev eth0"))?;
        }
        if let Ok(address) = self.ipv6(host) {
            // The address is unique, so duplicate address detection is not needed.
            ip(&format!(
                "-n {namespace} addr add {address}/64 dev eth0 nodad"
            ))?;
        }
        if let Some(gateway) = gateway {
            ip(&format!(
                "-n {namespace} route replace default via {gateway}"
            ))?;
        }
        Ok(())
    }

    /// Returns the IPv4 address of a host.
    ///
    /// # Errors
    /// Fails when it has none.
    pub fn ipv4(&self, host: Host) -> Result<Ipv4Addr> {
        let (position, state) = self.locate(host);
        ensure!(state.family != Family::V6, "this host has no IPv4 address");
        let [a, b, c] = state.v4;
        Ok(Ipv4Addr::new(a, b, c, u8::try_from(position.number)?))
    }

    /// Returns the IPv6 address of a host.
    ///
    /// # Errors
    /// Fails when it has none.
    pub fn ipv6(&self, host: Host) -> Result<Ipv6Addr> {
        let (position, state) = self.locate(host);
        ensure!(state.family != Family::V4, "this host has no IPv6 address");
        // Range that is reserved for documentation.
        Ok(Ipv6Addr::new(
            0x2001,
            0xdb8,
            0,
            u16::from(state.v4[2]),
            0,
            0,
            0,
            u16::try_from(position.number)?,
        ))
    }

    fn locate(&self, host: Host) -> (&HostPosition, &SegmentState) {
        let position = &self.hosts[host.0];
        (position, &self.segments[position.segment.0])
    }

    fn hosts_of(&self, segment: Segment) -> impl Iterator<Item = Host> {
        (0..self.hosts.len())
            .filter(move |host| self.hosts[*host].segment == segment)
            .map(Host)
    }

    /// Replaces all addresses of a host by new ones, as when the host moves to another network port.
    ///
    /// # Errors
    /// Fails when the segment is full, or the addresses cannot be changed.
    pub fn renumber(&mut self, host: Host) -> Result<()> {
        let segment = self.hosts[host.0].segment;
        let state = &mut self.segments[segment.0];
        ensure!(
            state.addresses_used < HOSTS_MAX,
            "a segment has at most {HOSTS_MAX} hosts"
        );
        state.addresses_used += 1;
        let number = state.addresses_used;
        ip(&format!(
            "-n {} addr flush dev eth0 scope global",
            self.namespace(host)
        ))?;
        self.hosts[host.0].number = number;
        self.add_addresses(host)
    }

    /// Returns the name of the namespace with the bridges of all segments. Bridge `sN` is segment N, and port `pN`
    /// leads to host N.
    fn hub(&self) -> String {
        format!("{}-hub", self.name)
    }

    fn namespace(&self, host: Host) -> String {
        format!("{}-{}", self.name, host.0)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // Links and daemons are stopped before their devices are removed.
        self.emulated_links.clear();
        self.daemons.clear();
        for host in 0..self.hosts.len() {
            host::remove(&self.namespace(Host(host)));
        }
        host::remove(&self.hub());
    }
}

/// Runs a program that prints nothing on success, and returns its error output on failure.
fn call(program: &str, arguments: &str) -> Result<()> {
    let output = Command::new(program).args(arguments.split(' ')).output();
    let output = output.with_context(|| format!("start `{program}`, which labs need"))?;
    let error_output = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`{program} {arguments}` ended with {}: {}",
        output.status,
        error_output.trim()
    );
    Ok(())
}

fn ip(arguments: &str) -> Result<()> {
    call("ip", arguments)
}
