//! Names under which public hosts serve a VM with HTTPS.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::card::{Listeners, Publication};
use super::text::{self, Text, shortened, traits_from_text};
use crate::vm::record::{Protocol, PublishedPort};

/// Limits of DNS.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// Name in DNS, in lower case and without a final dot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DomainName(String);

/// Protocol between the proxy and the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DomainProtocol {
    /// HTTP/1.1.
    Http,
    /// HTTP/2 without TLS, as for gRPC.
    H2c,
    /// The client's own TLS connection. The guest has the certificate.
    Tls,
}

/// Domain of a VM, with the guest's port and the nodes that serve it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DomainRoute {
    /// The name.
    pub name: DomainName,
    /// Port of the guest.
    pub port: u16,
    /// Protocol on that port.
    pub protocol: DomainProtocol,
    /// Nodes that run a proxy for the name.
    pub at: Listeners,
}

/// Permission of a project to use a name and all names below it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DomainGrant {
    /// The name.
    pub name: DomainName,
    /// Nodes that may serve these names.
    pub at: Listeners,
}

impl DomainName {
    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name, and then each name above it.
    pub(crate) fn suffixes(&self) -> impl Iterator<Item = &str> {
        std::iter::successors(Some(self.as_str()), |name| Some(name.split_once('.')?.1))
    }

    /// Returns true if a text can be one of the [`Self::suffixes`] of a name.
    pub(crate) fn is_suffix(text: &str) -> bool {
        let has_capitals = text.bytes().any(|byte| byte.is_ascii_uppercase());
        text.len() <= NAME_BYTES_MAX && !has_capitals && text.split('.').all(is_label)
    }

    /// Returns true if `other` is this name, or a name below it.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        other.suffixes().any(|suffix| suffix == self.0)
    }
}

impl DomainRoute {
    /// Returns the ports of hosts that the proxy takes.
    pub(crate) fn host_ports(&self) -> [Publication; 2] {
        [HTTP_PORT, HTTPS_PORT].map(|host_port| Publication {
            port: PublishedPort {
                host_address: None,
                host_port,
                guest_port: self.port,
                protocol: Protocol::Tcp,
            },
            at: Some(self.at.clone()),
        })
    }
}

impl DomainGrant {
    pub(crate) fn permits(&self, route: &DomainRoute) -> bool {
        self.name.covers(&route.name) && (self.at == Listeners::All || self.at == route.at)
    }
}

fn is_label(label: &str) -> bool {
    let has_valid_bytes = label
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    has_valid_bytes
        && (1..=LABEL_BYTES_MAX).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Returns the reason why a text is no name of a domain.
fn problem_of(name: &str) -> Option<&'static str> {
    if !name.is_ascii() {
        return Some("write an international name in Punycode, as in xn--bcher-kva.example");
    }
    if name.contains('*') {
        return Some("give each name without a wildcard; its certificate may have one");
    }
    if name.len() > NAME_BYTES_MAX || !name.split('.').all(is_label) {
        return Some("use letters, digits and `-` between the dots, as in wiki.example.org");
    }
    match name.rsplit_once('.') {
        None => Some("give the whole name, as in wiki.example.org"),
        Some((_, last)) if last.bytes().all(|byte| byte.is_ascii_digit()) => {
            Some("an IP address needs a published port instead")
        }
        Some(_) => None,
    }
}

impl Text for DomainName {
    const EXPECTED: &str = "a domain such as \"wiki.example.org\"";

    fn parse(text: &str) -> Result<Self, String> {
        let name = text.strip_suffix('.').unwrap_or(text);
        match problem_of(name) {
            Some(problem) => Err(format!("{:?} is not a domain: {problem}", shortened(text))),
            None => Ok(Self(name.to_ascii_lowercase())),
        }
    }

    fn text(&self) -> String {
        self.0.clone()
    }
}

impl DomainProtocol {
    fn default_port(self) -> u16 {
        match self {
            Self::Http | Self::H2c => HTTP_PORT,
            Self::Tls => HTTPS_PORT,
        }
    }
}

impl Text for DomainProtocol {
    const EXPECTED: &str = "http, h2c or tls";

    fn parse(text: &str) -> Result<Self, String> {
        text::one_of([Self::Http, Self::H2c, Self::Tls], text)
    }

    fn text(&self) -> String {
        match self {
            Self::Http => "http",
            Self::H2c => "h2c",
            Self::Tls => "tls",
        }
        .to_owned()
    }
}

/// Splits a text at its `@`, and reads the nodes after it.
fn split_listeners(text: &str) -> Result<(&str, Listeners), String> {
    if text.contains("://") {
        return Err(format!(
            "{:?} is a URL: give only the name, as in wiki.example.org@all",
            shortened(text)
        ));
    }
    if let Some((before, nodes)) = text.split_once('@')
        && let Some(listeners) = Listeners::parse(nodes)
    {
        return Ok((before, listeners));
    }
    Err(format!(
        "{:?} names no public hosts: end it with @HOST, @KEY=VALUE or @all",
        shortened(text)
    ))
}

impl Text for DomainRoute {
    const EXPECTED: &str = "a domain such as \"wiki.example.org:3000@site=cloud\"";

    fn parse(text: &str) -> Result<Self, String> {
        let (target, at) = split_listeners(text)?;
        let (target, protocol) = match target.split_once('/') {
            Some((target, protocol)) => (target, DomainProtocol::parse(protocol)?),
            None => (target, DomainProtocol::Http),
        };

        let (name, port) = match target.split_once(':') {
            None => (target, protocol.default_port()),
            Some((name, port)) => match port.parse() {
                Ok(port @ 1..) => (name, port),
                _ => return Err(format!("{:?} is no port from 1 to 65535", shortened(port))),
            },
        };
        Ok(Self {
            name: DomainName::parse(name)?,
            port,
            protocol,
            at,
        })
    }

    fn text(&self) -> String {
        let Self { name, port, at, .. } = self;
        match self.protocol {
            DomainProtocol::Http => format!("{name}:{port}@{at}"),
            protocol => format!("{name}:{port}/{protocol}@{at}"),
        }
    }
}

impl Text for DomainGrant {
    const EXPECTED: &str = "a domain such as \"shop.example.org@site=cloud\"";

    fn parse(text: &str) -> Result<Self, String> {
        let (name, at) = split_listeners(text)?;
        let name = DomainName::parse(name)?;
        Ok(Self { name, at })
    }

    fn text(&self) -> String {
        format!("{}@{}", self.name, self.at)
    }
}

traits_from_text!(DomainName, DomainProtocol, DomainRoute, DomainGrant);

/// Encodes types by their text, which has this pattern.
macro_rules! encoded_as_text {
    ($($type:ident: $pattern:expr,)*) => {$(
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                text::one::serialize(self, to)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                text::one::deserialize(from)
            }
        }

        impl JsonSchema for $type {
            fn schema_name() -> Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": "string", "pattern": $pattern })
            }
        }
    )*};
}

encoded_as_text! {
    // The last label has more than digits. Without a lookahead, which few tools know, its length is not limited.
    DomainName: r"^([A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?\.)+[0-9]*([A-Za-z]|[0-9]-+[A-Za-z0-9])(-*[A-Za-z0-9])*\.?$",
    DomainRoute: "^[A-Za-z0-9.-]+(:[0-9]{1,5})?(/http|/h2c|/tls)?@.+$",
    DomainGrant: "^[A-Za-z0-9.-]+@.+$",
}
