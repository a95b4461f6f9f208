//! Nodes that a client connects to, as users name them.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, anyhow};
use blixard_core::{ClusterId, EndpointId};

use super::bootstrap;
use blixard_transport::{Domain, PeerAddress, Registry, Ticket, TicketKind};

/// UDP port of a node without the setting `bind`.
const DEFAULT_PORT: u16 = 7001;

/// Names the nodes to connect to, in any of the forms that `--addr` accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// Address and UDP port of a node. Its key is fetched over HTTP.
    HostPort(String),
    /// Name in DNS at which a cluster publishes the addresses of its nodes.
    Domain(Domain),
    /// Path of a registry file.
    Registry(PathBuf),
    /// A ticket.
    Ticket(Box<Ticket>),
    /// Public key of a node. [`resolve`](Self::resolve) looks up its address among the `known` ones.
    Endpoint(EndpointId),
}

impl FromStr for Target {
    type Err = anyhow::Error;
    fn from_str(text: &str) -> anyhow::Result<Self> {
        if TicketKind::is_meant(text) {
            return Ok(Self::Ticket(Box::new(text.parse()?)));
        }
        if Domain::is_meant(text) {
            return Ok(Self::Domain(text.parse()?));
        }
        if let Ok(endpoint) = text.parse() {
            return Ok(Self::Endpoint(endpoint));
        }
        // People copy addresses from browsers, and leave out the usual port of an IP address.
        let bare = text
            .strip_prefix("http://")
            .unwrap_or(text)
            .trim_end_matches('/');
        if let Ok(host) = bare
            .trim_start_matches('[')
            .trim_end_matches(']')
            .parse::<IpAddr>()
        {
            return Ok(Self::HostPort(
                SocketAddr::new(host, DEFAULT_PORT).to_string(),
            ));
        }
        if !bare.contains('/') && bootstrap::split_host_port(bare).is_some() {
            return Ok(Self::HostPort(bare.to_owned()));
        }
        if text.contains('/') || text.ends_with(".json") {
            return Ok(Self::Registry(text.into()));
        }
        Err(anyhow!(
            "{text:?} is not an address of a node: give HOST:PORT, a registry file, a ticket, an endpoint id or dns:NAME"
        ))
    }
}

impl Target {
    /// Returns the nodes that may respond, best first, and the cluster that they must belong to, if it is known.
    ///
    /// # Errors
    /// When the source of the addresses cannot be read, or does not know the node.
    pub async fn resolve(
        &self,
        known: &[PeerAddress],
    ) -> anyhow::Result<(Vec<PeerAddress>, Option<ClusterId>)> {
        match self {
            Self::HostPort(peer) => {
                let facts = bootstrap::fetch(peer).await?;
                Ok((vec![facts.address()], Some(facts.cluster_id)))
            }
            Self::Domain(domain) => {
                let (cluster, nodes) = domain.look_up().await?;
                Ok((nodes, Some(cluster)))
            }
            Self::Registry(path) => {
                let registry = Registry::read(path)?;
                Ok((vec![registry.address()], Some(registry.cluster_id)))
            }
            Self::Ticket(ticket) => Ok((ticket.peers.clone(), Some(ticket.cluster))),
            Self::Endpoint(endpoint) => {
                let peer = known.iter().find(|peer| peer.endpoint == *endpoint);
                let peer = peer.with_context(|| {
                    format!(
                        "the addresses of {} are not known on this host: give HOST:PORT, a registry file or a ticket",
                        endpoint.short()
                    )
                })?;
                Ok((vec![peer.clone()], None))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_people_write_them() {
        for (text, expected) in [
            ("::1", "[::1]:7001"),
            ("[::1]", "[::1]:7001"),
            ("[::1]:7002", "[::1]:7002"),
            ("10.0.0.1", "10.0.0.1:7001"),
            ("http://127.0.0.1:7002", "127.0.0.1:7002"),
            ("node.example:7002/", "node.example:7002"),
        ] {
            assert_eq!(
                text.parse::<Target>().ok(),
                Some(Target::HostPort(expected.to_owned())),
                "{text}"
            );
        }
        assert_eq!(
            "./a:1".parse::<Target>().ok(),
            Some(Target::Registry("./a:1".into()))
        );
    }
}
