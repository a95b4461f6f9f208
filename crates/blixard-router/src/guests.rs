//! Configures the namespace: its routes and rules, and the tap and the services of each guest. All calls block.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use blixard_core::{Outbound as OutboundRule, Protocol, RoutedGuest, RouterConfig, Subnet, VmId};
use blixard_hypervisor::devices::{self, Kind, ip};
use blixard_runtime::tasks;
use nix::net::if_::if_nametoindex;
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use crate::advertisements::{self, GATEWAY, prefix};
use crate::control::Setup;
use crate::devices::{ip_v6, sysctl};
use crate::outbound::{self, Outbound};
use crate::router::{Guest, Router};
use crate::rules::{LOCAL_MARK, MESH_MARK, tap_name};
use crate::ruleset::Ruleset;
use crate::{dhcp, dns, sockets};

/// Hardware address of all taps on all hosts, so that the ARP cache of a guest stays right when it moves.
const GATEWAY_MAC: &str = "fe:62:6c:78:00:01";

/// The namespace with its guests.
pub(crate) struct Guests {
    router: Arc<Router>,
    subnet: Subnet,
    /// The loopback address of each address family that the kernel has.
    loopbacks: Vec<IpAddr>,
    /// `None` at the start and after a failed change. The next configuration then replaces all rules.
    ruleset: Option<Ruleset>,
    attached: BTreeMap<Ipv4Addr, Attached>,
    pub(crate) mesh: OwnedFd,
}

/// Tap that is up. Its tasks end with it.
struct Attached {
    interface: u32,
    rule: watch::Sender<OutboundRule>,
    _services: JoinSet<()>,
}

impl Guests {
    /// Sets up a new namespace, or takes over that of an earlier router, whose rules stay until the first configuration.
    pub(crate) fn open(router: Arc<Router>, subnet: Subnet, is_new: bool) -> anyhow::Result<Self> {
        let has_ipv6 = Path::new("/proc/sys/net/ipv6").exists();
        if is_new {
            prepare_namespace(subnet, has_ipv6)?;
        }

        let out = devices::create("out", Kind::Tun)?;
        let mesh = devices::create("mesh", Kind::TunWithOffloads)?;
        let ipv6_route = if has_ipv6 {
            "route replace ::/0 dev out"
        } else {
            ""
        };
        ip(&format!(
            "link set out txqueuelen 4096 up
             link set mesh txqueuelen 1024 up
             route replace default dev out
             route replace {subnet} dev mesh
             route replace default dev mesh table {MESH_MARK}
             {ipv6_route}\n"
        ))?;

        let mut loopbacks = vec![Ipv4Addr::LOCALHOST.into()];
        if has_ipv6 {
            loopbacks.push(IpAddr::V6(Ipv6Addr::LOCALHOST));
        }
        Outbound::start(router.clone(), out, &loopbacks)
            .context("listen for connections of guests")?;
        Ok(Self {
            router,
            subnet,
            loopbacks,
            ruleset: None,
            attached: BTreeMap::new(),
            mesh,
        })
    }

    /// Loads the rules, and then switches each tap on or off.
    pub(crate) fn configure(&mut self, setup: Setup) -> anyhow::Result<()> {
        anyhow::ensure!(
            setup.config.subnet == self.subnet,
            "the router serves {}: restart its guests",
            self.subnet
        );
        self.ruleset = Some(match self.ruleset.take() {
            Some(ruleset) => ruleset.update(&setup.config)?,
            None => Ruleset::load(&setup.config)?,
        });
        self.router.set_setup(setup);

        let setup = self.router.setup();
        for (address, _) in self
            .attached
            .extract_if(.., |address, _| !runs_here(&setup.config, *address))
        {
            self.router.guests().remove(&address);
            // Its VM now runs elsewhere. The command fails if the hypervisor has ended meanwhile.
            let _ = ip(&format!("link set {} down\n", tap_name(address)));
        }
        for guest in &setup.config.guests {
            self.attach(guest)?;
        }
        Ok(())
    }

    /// Creates the tap of a VM, and switches it on.
    pub(crate) fn create_tap(&mut self, vm: VmId) -> anyhow::Result<OwnedFd> {
        let guest = self.guest(vm)?;
        let tap = devices::create(&tap_name(guest.address), Kind::Tap)?;
        self.attach(&guest)?;
        Ok(tap)
    }

    /// Creates the device of a client, and switches it on. It has the name, the rules and the services of a tap.
    pub(crate) fn create_tun(&mut self, address: Ipv4Addr) -> anyhow::Result<OwnedFd> {
        let setup = self.router.setup();
        let client = setup
            .config
            .guests
            .iter()
            .find(|guest| guest.address == address && guest.vm.is_none());
        let client = client.context("the router does not know the client")?;
        let tun = devices::create(&tap_name(address), Kind::TunWithOffloads)?;
        self.attach(client)?;
        Ok(tun)
    }

    pub(crate) fn guest(&self, vm: VmId) -> anyhow::Result<RoutedGuest> {
        let found = self
            .router
            .setup()
            .config
            .guests
            .iter()
            .find(|guest| guest.vm == Some(vm))
            .cloned();
        found.context("the router does not know the VM")
    }

    /// Ends the services of the taps whose hypervisors have ended.
    pub(crate) fn forget_ended(&mut self) {
        let ended = self.attached.extract_if(.., |address, attached| {
            if_nametoindex(&*tap_name(*address)) != Ok(attached.interface)
        });
        for (address, _) in ended {
            self.router.guests().remove(&address);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.attached.is_empty()
    }

    /// Switches the tap of a guest on, if it has one and runs here.
    fn attach(&mut self, guest: &RoutedGuest) -> anyhow::Result<()> {
        let address = guest.address;
        let tap = tap_name(guest.address);
        if self.router.setup().config.arriving.contains(&address) {
            return Ok(());
        }
        let Ok(interface) = if_nametoindex(&*tap) else {
            return Ok(());
        };
        if let Some(attached) = self.attached.get(&address)
            && attached.interface == interface
        {
            attached
                .rule
                .send_if_modified(|rule| std::mem::replace(rule, guest.outbound) != guest.outbound);
            return Ok(());
        }

        let (rule, receiver) = watch::channel(guest.outbound);
        let sockets = Arc::new(Semaphore::new(self.router.sockets_max));
        let shared = Guest {
            address,
            tap: tap.as_str().into(),
            rule: receiver,
            sockets,
        };
        let services = match self
            .switch_on(guest, &tap)
            .and_then(|()| self.serve(guest, interface, &shared))
        {
            // The hypervisor has ended meanwhile.
            Err(_) if if_nametoindex(&*tap) != Ok(interface) => return Ok(()),
            services => services?,
        };
        self.router.guests().insert(address, shared);
        self.attached.insert(
            address,
            Attached {
                interface,
                rule,
                _services: services,
            },
        );
        Ok(())
    }

    fn switch_on(&self, guest: &RoutedGuest, tap: &str) -> anyhow::Result<()> {
        let address = guest.address;
        // A guest without a VM is a client, such as a laptop. Its device is a tun, which has no hardware address.
        if guest.vm.is_none() {
            return Ok(ip(&format!(
                "link set {tap} up\nroute replace {address} dev {tap}\n"
            ))?);
        }

        sysctl(&format!("ipv4/neigh/{tap}/proxy_delay"), 0)?;
        let mut commands =
            format!("link set {tap} address {GATEWAY_MAC} up\nroute replace {address} dev {tap}\n");
        if self.loopbacks.iter().any(IpAddr::is_ipv6) {
            commands += &format!("address replace {GATEWAY}/64 dev {tap} nodad\n");
            commands += &format!("route replace {}/64 dev {tap}\n", prefix(address));
        }
        Ok(ip(&commands)?)
    }

    fn serve(
        &self,
        routed: &RoutedGuest,
        interface: u32,
        guest: &Guest,
    ) -> anyhow::Result<JoinSet<()>> {
        let mut services = JoinSet::new();
        let router = &self.router;
        let tap = &*guest.tap;
        let name_server = SocketAddr::new(self.subnet.gateway().into(), dns::PORT);
        let socket = UdpSocket::from_std(sockets::on_tap(name_server, Protocol::Udp, tap)?.into())?;
        let udp_names = dns::serve_udp(socket, router.clone(), guest.clone());
        tasks::spawn_in(&mut services, udp_names);
        let listener = sockets::listener(sockets::on_tap(name_server, Protocol::Tcp, tap)?)?;
        let tcp_names = dns::serve_tcp(listener, router.clone(), guest.clone());
        tasks::spawn_in(&mut services, tcp_names);

        for loopback in &self.loopbacks {
            let listener = outbound::udp_listener(*loopback, tap)?;
            let datagrams = outbound::serve_udp(listener, router.clone(), guest.clone());
            tasks::spawn_in(&mut services, datagrams);
        }
        if routed.vm.is_none() {
            return Ok(services);
        }

        let socket = sockets::on_tap(
            (Ipv4Addr::UNSPECIFIED, dhcp::SERVER_PORT).into(),
            Protocol::Udp,
            tap,
        )?;
        socket.set_broadcast(true)?;
        let socket = UdpSocket::from_std(socket.into())?;
        let lease = dhcp::Lease::of(self.subnet, routed);
        tasks::spawn_in(&mut services, dhcp::serve(socket, lease));
        // A guest with a card in a LAN gets no advertisements. It would have two IPv6 routers, and might send packets
        // with its LAN address to this one, which drops them.
        if self.loopbacks.iter().any(IpAddr::is_ipv6) && !routed.has_lan {
            let socket = Socket::new(
                Domain::IPV6,
                Type::RAW.nonblocking(),
                Some(socket2::Protocol::ICMPV6),
            )?;
            socket.bind_device(Some(tap.as_bytes()))?;
            socket.set_multicast_hops_v6(255)?;
            socket.set_multicast_loop_v6(false)?;
            let socket = UdpSocket::from_std(socket.into())?;
            let advertising = advertisements::serve(socket, interface, routed.address);
            tasks::spawn_in(&mut services, advertising);
        }
        Ok(services)
    }
}

fn runs_here(config: &RouterConfig, address: Ipv4Addr) -> bool {
    config.guests.iter().any(|guest| guest.address == address)
        && !config.arriving.contains(&address)
}

fn prepare_namespace(subnet: Subnet, has_ipv6: bool) -> anyhow::Result<()> {
    // A new namespace inherits these settings of the host.
    sysctl("ipv4/ip_forward", 1)?;
    for devices in ["all", "default", "lo"] {
        for name in [
            "rp_filter",
            "arp_ignore",
            "arp_filter",
            "send_redirects",
            "accept_redirects",
            "src_valid_mark",
            "route_localnet",
            "accept_source_route",
            "log_martians",
        ] {
            sysctl(&format!("ipv4/conf/{devices}/{name}"), 0)?;
        }
    }
    sysctl("ipv4/conf/default/proxy_arp", 1)?;

    // While the router process is being replaced, the devices `out` and `mesh` and their routes are gone. The blackhole
    // routes then drop packets silently, where the kernel would otherwise answer with an error.
    let gateway = subnet.gateway();
    let mut commands = format!(
        "link set lo up
         address add {gateway}/32 dev lo
         route add blackhole {subnet} metric 9999
         route add blackhole default metric 9999
         route add local default dev lo table {LOCAL_MARK}
         rule add from 0.0.0.0/0 fwmark {LOCAL_MARK} lookup {LOCAL_MARK}
         rule add from 0.0.0.0/0 fwmark {MESH_MARK} lookup {MESH_MARK}\n"
    );
    if has_ipv6 {
        for (name, value) in [
            ("all/disable_ipv6", 0),
            ("all/forwarding", 1),
            ("default/addr_gen_mode", 1),
        ] {
            sysctl(&format!("ipv6/conf/{name}"), value)?;
        }
        commands += &format!("route add local ::/0 dev lo table {LOCAL_MARK}\n");
    }
    ip(&commands)?;
    if has_ipv6 {
        ip_v6(&format!(
            "rule add fwmark {LOCAL_MARK} lookup {LOCAL_MARK}\n"
        ))?;
    }

    // An isolated guest needs every kind of rule, so a kernel that lacks one is noticed now.
    let sample = Ruleset::load(&RouterConfig::sample(subnet));
    sample
        .map(drop)
        .context("the kernel lacks a part of nftables (tproxy, socket, conntrack or reject)")
}
