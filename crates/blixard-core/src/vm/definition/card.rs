//! Network card of a VM: its network, its published ports and its rules.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::domain::DomainRoute;
use super::hardware::CardModel;
use super::lan_address::{LanAddress, MacAddress};
use super::text::{self, Text, shortened, traits_from_text};
use super::{VmDefinition, is_default};
use crate::cluster::Node;
use crate::names::TEXT_PATTERN;
use crate::vm::record::{Protocol, PublishedPort, VmName};
use crate::{LanName, NodeId, ProjectName, VmId, limits};

const PUBLICATION_PATTERN: &str = "^([0-9.]+:)?[0-9]{1,5}:[0-9]{1,5}(/tcp|/udp)?(@.+)?$";

/// Network card of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CardDefinition {
    /// `private` for the network of all guests, `user` for a NAT of the guest's own, or the name of a LAN. Without a value,
    /// a new VM gets `private`, and an existing VM keeps its network.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(
        with = "Option<String>",
        regex(pattern = "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")
    )]
    pub network: Option<Network>,
    /// Published ports of the guest, each as `[ADDRESS:]HOST_PORT:GUEST_PORT[/tcp|/udp][@NODE|@KEY=VALUE|@all]`. Without
    /// `@`, the VM's own host listens.
    #[serde(skip_serializing_if = "is_default", with = "text::list")]
    #[schemars(!skip_serializing_if, with = "Vec<String>", length(max = limits::PUBLISH_MAX), inner(regex(pattern = PUBLICATION_PATTERN)))]
    pub publish: Vec<Publication>,
    /// True to refuse connections from other VMs, except those in `allow`.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub isolate: bool,
    /// VMs that may connect to an isolated VM, each as `NAME` or `KEY=VALUE` of a label, then `[:PORT[-PORT][/tcp|/udp]]`.
    /// `NAME.PROJECT` admits a VM of another project.
    #[serde(skip_serializing_if = "is_default", with = "text::list")]
    #[schemars(!skip_serializing_if, with = "Vec<String>", length(max = limits::RULES_MAX), inner(regex(pattern = TEXT_PATTERN)))]
    pub allow: Vec<Allow>,
    /// Destinations outside the private network that the guest may reach: `all`, `internet` or `none`.
    #[serde(skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "String", regex(pattern = "^(all|internet|none)$"))]
    pub outbound: Outbound,
    /// Static address of a card in a LAN, as `ADDRESS/BITS`, which cloud-init configures. Without a value, it uses DHCP.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = "^[0-9.]+/[0-9]{1,2}$"))]
    pub ip: Option<LanAddress>,
    /// Default gateway of a card with a static address.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: Option<Ipv4Addr>,
    /// Hardware address. Without a value, a random one that stays as long as the VM.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(
        with = "Option<String>",
        regex(pattern = "^([0-9a-f]{2}:){5}[0-9a-f]{2}$")
    )]
    pub mac: Option<MacAddress>,
    /// Model of the card: `virtio`, or `e1000e` for a guest without that driver.
    #[serde(skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "String", regex(pattern = "^(virtio|e1000e)$"))]
    pub model: CardModel,
    /// Domains under which hosts serve the guest with HTTPS, each as `NAME[:PORT][/h2c|/tls]`, then `@NODE`, `@KEY=VALUE`
    /// or `@all`.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, length(max = limits::DOMAINS_PER_VM_MAX))]
    pub domains: Vec<DomainRoute>,
}

/// Network that a card is connected to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Network {
    /// The network of all guests of the cluster.
    Private,
    /// QEMU's user-mode network: a NAT for this guest alone.
    User,
    /// A LAN of the host, through its bridge.
    Lan(LanName),
}

/// Destinations outside the private network that a guest may reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Outbound {
    /// The internet and the networks of its host.
    #[default]
    All,
    /// Public addresses only.
    Internet,
    /// Nothing, and no names but those of guests.
    None,
}

/// Published port, with the nodes that listen for it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Publication {
    /// The ports of host and guest.
    pub port: PublishedPort,
    /// Nodes that listen. Without a value, the VM's own host does.
    pub at: Option<Listeners>,
}

/// Nodes that listen for a published port, wherever its VM runs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Listeners {
    /// One node.
    Node(NodeId),
    /// The nodes with this label.
    Label(String, String),
    /// All nodes.
    All,
}

/// Rule that lets VMs connect to an isolated one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Allow {
    pub(crate) from: Selector,
    /// Without a value, all ports and protocols.
    pub(crate) ports: Option<Ports>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Selector {
    /// A VM of the same project, by its name without the project.
    Name(VmName),
    /// A VM of the given project, by its name without the project.
    InProject(VmName, ProjectName),
    /// The VMs of the same project that have a label.
    Label(String, String),
}

/// Range of ports of one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Ports {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// Lowest port.
    pub first: u16,
    /// Highest port.
    pub last: u16,
}

impl CardDefinition {
    /// Returns true if the card is in the private network.
    pub fn is_private(&self) -> bool {
        self.network == Some(Network::Private)
    }

    /// Returns the LAN that the card is in.
    pub fn lan(&self) -> Option<&LanName> {
        if let Some(Network::Lan(name)) = &self.network {
            Some(name)
        } else {
            None
        }
    }

    /// Returns the hardware address that a VM has with this card in a LAN.
    pub fn lan_mac(&self, vm: VmId) -> MacAddress {
        self.mac.unwrap_or_else(|| {
            let hash =
                blake3::hash(&[&vm.0, self.lan().map_or("", LanName::as_str).as_bytes()].concat());
            let [a, b, c, d, e, ..] = *hash.as_bytes();
            // A locally administered address of one card.
            MacAddress([0x52, a, b, c, d, e])
        })
    }

    /// Returns true if the card restricts connections, which only a router can do.
    pub fn has_rules(&self) -> bool {
        self.isolate || self.outbound != Outbound::All
    }

    /// Returns true if the card cannot work as it is defined in the user-mode network.
    pub fn needs_router(&self) -> bool {
        self.has_rules()
            || self.publish.iter().any(|published| published.at.is_some())
            || !self.domains.is_empty()
    }
}

impl Listeners {
    /// Reads the part after the `@` of a published port or a domain.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.eq_ignore_ascii_case("all") {
            return Some(Self::All);
        }
        if let Ok(node) = text.parse() {
            return Some(Self::Node(node));
        }
        let (key, value) = label(text)?;
        Some(Self::Label(key, value))
    }

    /// Returns true if a node is one of these.
    pub fn include(&self, node: &Node) -> bool {
        match self {
            Self::Node(id) => node.id == *id,
            Self::Label(key, value) => node.labels.get(key) == Some(value),
            Self::All => true,
        }
    }
}

impl Publication {
    /// Returns true if the two may meet on one host, and cannot both listen there. A VM can move to any host.
    pub(crate) fn collides_with(&self, other: &Self) -> bool {
        let are_apart = match (&self.at, &other.at) {
            (Some(Listeners::Node(one)), Some(Listeners::Node(other))) => one != other,
            (Some(Listeners::Label(key, one)), Some(Listeners::Label(other_key, other))) => {
                key == other_key && one != other
            }
            _ => false,
        };
        !are_apart && self.port.collides_with(&other.port)
    }
}

impl From<PublishedPort> for Publication {
    fn from(port: PublishedPort) -> Self {
        Self { port, at: None }
    }
}

/// Key with which a rule names a client, in place of a label.
const CLIENT_KEY: &str = "client";

impl Allow {
    /// Returns true if the rule is for the client with this name. A rule names a client as `client=NAME`.
    pub(crate) fn admits_client(&self, name: &str) -> bool {
        matches!(&self.from, Selector::Label(key, value) if key == CLIENT_KEY && value == name)
    }

    /// Returns true if the rule names the project of its VM. Releases before 0.4.0 cannot read such a rule.
    pub fn names_project(&self) -> bool {
        matches!(self.from, Selector::InProject(..))
    }

    /// Returns true if the rule, on a VM of `project`, admits another VM.
    pub(crate) fn admits(&self, project: &str, vm: &VmDefinition) -> bool {
        let base = vm.name.as_str().split('.').next();
        match &self.from {
            Selector::InProject(name, project) => {
                base == Some(name.as_str()) && vm.name.project() == project.as_str()
            }
            _ if vm.name.project() != project => false,
            Selector::Name(name) => base == Some(name.as_str()),
            // `client=NAME` admits a client, never a VM. Otherwise an operator could give a VM that label, and so get
            // the client's access.
            Selector::Label(key, _) if key == CLIENT_KEY => false,
            Selector::Label(key, value) => vm.labels.get(key) == Some(value),
        }
    }
}

impl Ports {
    pub(crate) fn contain(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.first <= other.first && other.last <= self.last
    }
}

fn label(text: &str) -> Option<(String, String)> {
    let (key, value) = text.split_once('=')?;
    let are_words = [key, value]
        .iter()
        .all(|word| !word.is_empty() && word.len() <= limits::WORD_CHARS_MAX * 4);
    if !are_words || text.contains(char::is_control) {
        return None;
    }
    Some((key.to_owned(), value.to_owned()))
}

impl fmt::Display for Listeners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "{node}"),
            Self::Label(key, value) => write!(f, "{key}={value}"),
            Self::All => f.write_str("all"),
        }
    }
}

impl Text for Network {
    const EXPECTED: &str = "private, user or the name of a LAN";

    fn parse(text: &str) -> Result<Self, String> {
        let refusal = match text::one_of([Self::Private, Self::User], text) {
            Ok(network) => return Ok(network),
            Err(refusal) => refusal,
        };
        match text.to_ascii_lowercase().parse() {
            Ok(lan) => Ok(Self::Lan(lan)),
            Err(_) => Err(refusal),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Private => "private",
            Self::User => "user",
            Self::Lan(name) => name.as_str(),
        }
        .to_owned()
    }
}

impl Text for Outbound {
    const EXPECTED: &str = "all, internet or none";

    fn parse(text: &str) -> Result<Self, String> {
        text::one_of([Self::All, Self::Internet, Self::None], text)
    }

    fn text(&self) -> String {
        match self {
            Self::All => "all",
            Self::Internet => "internet",
            Self::None => "none",
        }
        .to_owned()
    }
}

impl Text for Publication {
    const EXPECTED: &str = "ports such as \"8080:80/tcp\"";

    fn parse(text: &str) -> Result<Self, String> {
        let (ports, nodes) = match text.split_once('@') {
            Some((ports, nodes)) => (ports, Some(nodes)),
            None => (text, None),
        };
        let port = PublishedPort::with_any_ports(&ports.to_ascii_lowercase());
        let port = port.ok_or_else(|| PublishedPort::refusal(&shortened(text)))?;
        let Some(nodes) = nodes else {
            return Ok(Self { port, at: None });
        };

        match Listeners::parse(nodes) {
            Some(at) => Ok(Self { port, at: Some(at) }),
            None => Err(format!(
                "{:?} names no nodes after the @: expected a number, KEY=VALUE or all",
                shortened(text)
            )),
        }
    }

    fn text(&self) -> String {
        match &self.at {
            None => self.port.to_string(),
            Some(nodes) => format!("{}@{nodes}", self.port),
        }
    }
}

impl FromStr for Publication {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = Self::parse(text)?;
        let has_ports = parsed.port.host_port != 0 && parsed.port.guest_port != 0;
        if has_ports {
            Ok(parsed)
        } else {
            Err(PublishedPort::refusal(text))
        }
    }
}

impl Text for Ports {
    const EXPECTED: &str = "PORT[-PORT][/tcp|/udp], with ports from 1 to 65535";

    fn parse(text: &str) -> Result<Self, String> {
        let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let protocol = [Protocol::Tcp, Protocol::Udp]
            .into_iter()
            .find(|known| known.word().eq_ignore_ascii_case(protocol));
        match (protocol, first.parse(), last.parse()) {
            (Some(protocol), Ok(first @ 1..), Ok(last)) if first <= last => Ok(Self {
                protocol,
                first,
                last,
            }),
            _ => Err(format!("{:?} is not {}", shortened(text), Self::EXPECTED)),
        }
    }

    fn text(&self) -> String {
        let last = if self.first == self.last {
            String::new()
        } else {
            format!("-{}", self.last)
        };
        format!("{}{last}/{}", self.first, self.protocol.word())
    }
}

impl Text for Allow {
    const EXPECTED: &str = "a rule such as \"web:5432\", \"tier=app:53/udp\" or \"web\"";

    fn parse(text: &str) -> Result<Self, String> {
        let (from, ports) = text
            .rsplit_once(':')
            .map_or((text, None), |(from, ports)| (from, Some(ports)));
        let (name, project) = from.split_once('.').unzip();
        let project = project.map(str::parse::<ProjectName>);
        let from = match (name.unwrap_or(from).parse(), project, label(from)) {
            (Ok(name), None, _) => Selector::Name(name),
            (Ok(name), Some(Ok(project)), _) => Selector::InProject(name, project),
            (_, _, Some((key, value))) => Selector::Label(key, value),
            _ => return Err(format!("{:?} is not {}", shortened(text), Self::EXPECTED)),
        };
        Ok(Self {
            from,
            ports: ports.map(Ports::parse).transpose()?,
        })
    }

    fn text(&self) -> String {
        let ports = self
            .ports
            .map(|ports| format!(":{ports}"))
            .unwrap_or_default();
        match &self.from {
            Selector::Name(name) => format!("{name}{ports}"),
            Selector::InProject(name, project) => format!("{name}.{project}{ports}"),
            Selector::Label(key, value) => format!("{key}={value}{ports}"),
        }
    }
}

impl fmt::Display for Publication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text())
    }
}

traits_from_text!(Network, Outbound, Ports, Allow, LanAddress, MacAddress);
