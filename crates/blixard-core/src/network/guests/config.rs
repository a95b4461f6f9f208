//! Turns the state into the configuration of one node's router, and into its routes to other nodes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use serde::{Deserialize, Serialize};

use crate::access::Rights;
use crate::cluster::ClientRole;
use crate::network::addresses::Subnet;
use crate::vm::{
    Allow, DomainProtocol, Listeners, Outbound, Ports, Protocol, PublishedPort, Vm, VmDefinition,
};
use crate::{EndpointId, NodeId, ProjectName, State, VmId};

/// All that the router of one node knows about the cluster. Routers outlive an upgrade, so a new field needs a default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouterConfig {
    /// Subnet of the private network.
    pub subnet: Subnet,
    /// Number of this node.
    #[serde(default)]
    pub node: u64,
    /// VMs and clients of this node.
    pub guests: Vec<RoutedGuest>,
    /// Addresses of those guests that still run elsewhere. Their taps stay off until their migration is committed.
    #[serde(default)]
    pub arriving: BTreeSet<Ipv4Addr>,
    /// Addresses of all VMs by their names, without the domain.
    pub names: BTreeMap<String, Ipv4Addr>,
    /// Published ports on which this node listens.
    pub ports: Vec<ListenedPort>,
    /// Ports of guests to which the proxy of this node may connect.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub backends: BTreeSet<Backend>,
}

/// Port of a guest that serves a domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Backend {
    /// Address and port of the guest.
    pub address: SocketAddrV4,
    /// True if the guest sees the address of each client, instead of the proxy's.
    pub sees_clients: bool,
}

/// VM or client of a router's own node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RoutedGuest {
    /// The VM. A client has none.
    pub vm: Option<VmId>,
    /// Its address.
    pub address: Ipv4Addr,
    /// Destinations outside that it may reach.
    pub outbound: Outbound,
    /// Connections that other VMs may open to it. Without a value, all.
    pub grants: Option<Vec<Grant>>,
    /// Its ports for which other nodes may listen.
    pub remote_ports: BTreeSet<(Protocol, u16)>,
    /// True if it has a card in a LAN.
    #[serde(default)]
    pub has_lan: bool,
    /// True if the guest's default route is through a LAN. The router's DHCP then offers no default route.
    #[serde(default)]
    pub has_lan_gateway: bool,
    /// Names that it may resolve. Without a value, all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<NameScope>,
}

/// Names of VMs that a guest or client resolves, in a cluster with projects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NameScope {
    /// Project in which a name without a project is looked up.
    pub home: ProjectName,
    /// Projects whose names it resolves.
    pub projects: BTreeSet<ProjectName>,
    /// Names of the VMs in other projects that have an `allow` rule for this guest.
    pub others: BTreeSet<String>,
}

impl RouterConfig {
    /// Returns the configuration for one guest that reaches nothing, for a test of the host.
    pub fn for_one_guest(vm: VmId) -> Self {
        let mut config = Self::default();
        config.guests.push(RoutedGuest {
            vm: Some(vm),
            address: config.subnet.address(2),
            outbound: Outbound::None,
            grants: None,
            remote_ports: BTreeSet::new(),
            has_lan: false,
            has_lan_gateway: false,
            scope: None,
        });
        config
    }

    /// Returns true if the node carries connections from the outside, whether or not it has guests.
    pub fn listens(&self) -> bool {
        !self.ports.is_empty() || !self.backends.is_empty()
    }

    /// Returns the address of a VM for the guest at `asker`. The name is `VM` or `VM.PROJECT`.
    pub fn resolve(&self, asker: Ipv4Addr, name: &str) -> Option<Ipv4Addr> {
        let scope = self.scope_of(asker);
        let home = scope.map_or(ProjectName::DEFAULT, |scope| scope.home.as_str());
        let (base, project) = name.split_once('.').unwrap_or((name, home));
        let full_name = match project {
            ProjectName::DEFAULT => base.to_owned(),
            _ => format!("{base}.{project}"),
        };
        let address = self.names.get(&full_name)?;
        if scope.is_some_and(|scope| !scope.contains(&full_name)) {
            return None;
        }
        Some(*address)
    }

    /// Returns the name under which the guest at `asker` resolves an address.
    pub fn name_of(&self, asker: Ipv4Addr, address: Ipv4Addr) -> Option<String> {
        let (name, _) = self.names.iter().find(|(_, own)| **own == address)?;
        match self.scope_of(asker) {
            Some(scope) if !scope.contains(name) => None,
            Some(scope) if !scope.home.is_default() && !name.contains('.') => {
                Some(format!("{name}.{}", ProjectName::DEFAULT))
            }
            _ => Some(name.clone()),
        }
    }

    fn scope_of(&self, asker: Ipv4Addr) -> Option<&NameScope> {
        let guest = self.guests.iter().find(|guest| guest.address == asker)?;
        guest.scope.as_ref()
    }
}

impl NameScope {
    fn contains(&self, name: &str) -> bool {
        self.projects.contains(ProjectName::of_name(name)) || self.others.contains(name)
    }
}

/// Permission to connect to a guest: an `allow` rule or the default of a project, resolved to source addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Grant {
    /// Addresses that may connect; at least one.
    pub sources: Vec<Ipv4Addr>,
    /// Without a value, all ports and protocols.
    pub ports: Option<Ports>,
}

/// Published port on which a node listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ListenedPort {
    /// The ports of host and guest.
    pub port: PublishedPort,
    /// Address of the guest.
    pub guest: Ipv4Addr,
    /// True if the guest must not see the addresses of clients. It has a card in a LAN, and would send its replies to
    /// such an address through that card instead of the router.
    #[serde(default)]
    pub hides_clients: bool,
}

/// Nodes that packets of guests go to and come from.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct MeshRoutes {
    /// Subnet of the private network.
    pub subnet: Subnet,
    /// Node of each VM that runs elsewhere.
    pub hosts: BTreeMap<Ipv4Addr, EndpointId>,
    /// Other nodes that listen for a port of one of this node's VMs.
    pub listeners: BTreeMap<(Ipv4Addr, Protocol, u16), BTreeSet<EndpointId>>,
    /// Addresses of this node's VMs.
    pub local: BTreeSet<Ipv4Addr>,
    /// Ports of VMs for which this node listens.
    pub listened: BTreeSet<(Ipv4Addr, Protocol, u16)>,
}

/// VM in the private network.
struct Member<'a> {
    vm: &'a Vm,
    definition: Cow<'a, VmDefinition>,
    address: Ipv4Addr,
}

/// Client in the private network.
struct Client<'a> {
    name: &'a str,
    rights: Rights,
    address: Ipv4Addr,
}

/// VMs and clients that may connect to a guest.
struct Sources<'a> {
    members: &'a [Member<'a>],
    clients: Vec<Client<'a>>,
    /// Addresses of the VMs of each project. Empty if the cluster has only the project `default`.
    by_project: BTreeMap<&'a str, Vec<Ipv4Addr>>,
    /// VMs with a rule that names a project.
    crossing: Vec<&'a Member<'a>>,
}

impl Sources<'_> {
    /// Returns the connections that a VM accepts, or `None` for all.
    fn grants(&self, member: &Member<'_>) -> Option<Vec<Grant>> {
        let card = member.definition.card();
        let project = member.vm.name.project();
        let clients: Vec<_> = self
            .clients
            .iter()
            .filter(|client| client.rights.in_project(project) >= Some(ClientRole::Operator))
            .collect();

        let mut grants = Vec::new();
        if !card.isolate {
            // Without projects, `by_project` is empty, and `?` returns `None`: all connections are accepted.
            let mut sources = self.by_project.get(project)?.clone();
            sources.extend(clients.iter().map(|client| client.address));
            grants.push(Grant {
                sources,
                ports: None,
            });
        }
        for rule in &card.allow {
            let mut sources = Vec::new();
            for other in self.members {
                if rule.admits(project, &other.definition) {
                    sources.push(other.address);
                }
            }
            for client in &clients {
                if rule.admits_client(client.name) {
                    sources.push(client.address);
                }
            }
            if !sources.is_empty() {
                grants.push(Grant {
                    sources,
                    ports: rule.ports,
                });
            }
        }
        Some(grants)
    }

    fn scope(&self, member: &Member<'_>) -> Option<NameScope> {
        if self.by_project.is_empty() {
            return None;
        }
        let others = self.crossing.iter().filter(|other| {
            let mut rules = other.definition.card().allow.iter();
            rules.any(|rule| rule.admits(other.vm.name.project(), &member.definition))
        });
        Some(NameScope {
            home: member.vm.name.project_name(),
            projects: [member.vm.name.project_name()].into(),
            others: others.map(|other| other.vm.name.to_string()).collect(),
        })
    }
}

/// Returns the names that a client resolves: those of the projects in which it has a role.
fn scope_of_client(rights: &Rights) -> Option<NameScope> {
    rights.in_cluster().is_none().then(|| NameScope {
        home: rights.only_project().cloned().unwrap_or_default(),
        projects: rights.projects().cloned().collect(),
        others: BTreeSet::new(),
    })
}

impl RouterConfig {
    /// Returns a configuration with one isolated guest, `sample`, with which a router tests its host.
    pub fn sample(subnet: Subnet) -> Self {
        let address = subnet.address(0);
        let guests = vec![RoutedGuest::client(address)];
        let names = [("sample".to_owned(), address)].into();
        Self {
            subnet,
            guests,
            names,
            ..Self::default()
        }
    }
}

impl RoutedGuest {
    /// Describes a client. It reaches only VMs, and none of them can connect to it.
    fn client(address: Ipv4Addr) -> Self {
        let grants = Some(Vec::new());
        let remote_ports = BTreeSet::new();
        Self {
            vm: None,
            address,
            outbound: Outbound::None,
            grants,
            remote_ports,
            has_lan: false,
            has_lan_gateway: false,
            scope: None,
        }
    }
}

impl Member<'_> {
    fn node(&self) -> Option<NodeId> {
        self.vm.placement.map(|placement| placement.node)
    }
}

impl State {
    /// Returns the configuration of a node's router and its routes, or `None` while the cluster has no private network.
    pub fn network_of(&self, me: NodeId) -> Option<(RouterConfig, MeshRoutes)> {
        let subnet = self.network.subnet()?;
        let node = self.nodes.get(&me)?;
        let members = network_members(self);
        let sources = sources_among(self, &members);
        let mut config = RouterConfig {
            subnet,
            node: me.0,
            ..RouterConfig::default()
        };
        let mut routes = MeshRoutes {
            subnet,
            ..MeshRoutes::default()
        };
        for member in &members {
            let address = member.address;
            let is_here = member.node() == Some(me);
            config.names.insert(member.vm.name.to_string(), address);
            if is_here {
                config.guests.push(routed_guest(member, &sources));
                routes.local.insert(address);
            } else if let Some(host) = member.node().and_then(|host| self.nodes.get(&host)) {
                routes.hosts.insert(address, host.endpoint);
            }

            if let Some(migration) = self.moves.active.get(&member.vm.id)
                && migration.is_live
                && migration.to == me
                && !is_here
            {
                config.guests.push(routed_guest(member, &sources));
                config.arriving.insert(address);
            }

            // For the mesh, the proxy of a node is one more client of a published port.
            for route in &member.definition.card().domains {
                let target = (address, Protocol::Tcp, route.port);
                if route.at.include(node) {
                    let has_lan = member.definition.lan_cards().next().is_some();
                    config.backends.insert(Backend {
                        address: SocketAddrV4::new(address, route.port),
                        sees_clients: route.protocol == DomainProtocol::Tls && !has_lan,
                    });
                    routes.listened.insert(target);
                }
                if is_here {
                    let listeners = routes.listeners.entry(target).or_default();
                    listeners.extend(other_endpoints(self, me, &route.at));
                }
            }

            // A guest that shuts down still serves its clients.
            if !member.vm.should_run() && !member.vm.may_have_guest() {
                continue;
            }
            for published in &member.definition.card().publish {
                let target = (address, published.port.protocol, published.port.guest_port);
                let listens_here = match &published.at {
                    Some(nodes) => nodes.include(node),
                    None => is_here,
                };
                if listens_here {
                    let hides_clients = member.definition.lan_cards().next().is_some();
                    config.ports.push(ListenedPort {
                        port: published.port,
                        guest: address,
                        hides_clients,
                    });
                    routes.listened.insert(target);
                }
                if is_here && let Some(nodes) = &published.at {
                    let listeners = routes.listeners.entry(target).or_default();
                    listeners.extend(other_endpoints(self, me, nodes));
                }
            }
        }

        for (key, client) in self.network.clients() {
            if client.node == me {
                let mut guest = RoutedGuest::client(client.address);
                guest.scope = scope_of_client(&self.recorded_rights_of(*key));
                config.guests.push(guest);
                routes.local.insert(client.address);
            } else if let Some(host) = self.nodes.get(&client.node) {
                routes.hosts.insert(client.address, host.endpoint);
            }
        }
        Some((config, routes))
    }
}

/// Returns the keys of the nodes among `nodes`, without `me`.
fn other_endpoints(
    state: &State,
    me: NodeId,
    nodes: &Listeners,
) -> impl Iterator<Item = EndpointId> {
    let others = state.nodes.values();
    others
        .filter(move |other| other.id != me && nodes.include(other))
        .map(|other| other.endpoint)
}

fn network_members(state: &State) -> Vec<Member<'_>> {
    let mut members = Vec::new();
    for id in state.network.vms() {
        let (Some(vm), Some(address)) = (state.vms.get(id), state.network.address(*id)) else {
            continue;
        };
        let definition = state.definition(vm);
        if definition.card().is_private() {
            members.push(Member {
                vm,
                definition,
                address,
            });
        }
    }
    members
}

fn sources_among<'a>(state: &'a State, members: &'a [Member<'a>]) -> Sources<'a> {
    let clients = state.network.clients().iter().map(|(key, client)| Client {
        name: state.name_of_client(*key).unwrap_or_default(),
        rights: state.recorded_rights_of(*key),
        address: client.address,
    });
    let mut sources = Sources {
        members,
        clients: clients.collect(),
        by_project: BTreeMap::new(),
        crossing: Vec::new(),
    };
    if !state.teams.has_projects() {
        return sources;
    }
    for member in members {
        let addresses = sources.by_project.entry(member.vm.name.project());
        addresses.or_default().push(member.address);
        if member
            .definition
            .card()
            .allow
            .iter()
            .any(Allow::names_project)
        {
            sources.crossing.push(member);
        }
    }
    sources
}

fn routed_guest(member: &Member<'_>, sources: &Sources<'_>) -> RoutedGuest {
    let card = member.definition.card();
    let remote = card
        .publish
        .iter()
        .filter(|published| published.at.is_some());
    // Only the LAN cards before the main card can provide the default route. A card after the main one was added later,
    // and the guest may not have configured it yet.
    let mut leading = member
        .definition
        .network_cards
        .iter()
        .take_while(|card| card.lan().is_some());
    RoutedGuest {
        vm: Some(member.vm.id),
        address: member.address,
        outbound: card.outbound,
        grants: sources.grants(member),
        remote_ports: remote
            .map(|published| (published.port.protocol, published.port.guest_port))
            .chain(card.domains.iter().map(|route| (Protocol::Tcp, route.port)))
            .collect(),
        has_lan: member.definition.lan_cards().next().is_some(),
        has_lan_gateway: leading.any(|card| card.ip.is_none() || card.gateway.is_some()),
        scope: sources.scope(member),
    }
}
