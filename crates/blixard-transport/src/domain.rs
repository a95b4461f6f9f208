//! Clusters that publish the addresses of their nodes in DNS.
//!
//! The TXT records of `cluster.example.org` have the name `_blixard.cluster.example.org`, with one record for each
//! published node. Each value is a ticket without a secret. Other TXT records of that name are ignored.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use blixard_core::ClusterId;
use iroh::dns::{Builder, DnsResolver, NameserverConfig};

use super::{PeerAddress, Ticket, is_private};

/// Prefix of a name that is looked up in DNS.
const PREFIX: &str = "dns:";
/// Label that separates these records from others of the domain.
const LABEL: &str = "_blixard";
/// Port of name servers.
const PORT: u16 = 53;
/// Maximum length of a name, which leaves enough for the label.
const NAME_BYTES_MAX: usize = 240;
const LABEL_BYTES_MAX: usize = 63;
/// Maximum length of one string in a TXT record. Not every DNS provider accepts several strings.
const VALUE_BYTES_MAX: usize = 255;
/// Time limit for a lookup.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of nodes that are used from one name. Any of them can admit a joining node.
const PEERS_MAX: usize = 16;

/// Configures a resolver with the name servers of this host. It does not fall back to public ones, because the names
/// of relays and clusters may be private.
pub(super) fn host_resolver() -> Builder {
    DnsResolver::builder()
        .with_system_defaults()
        .disable_fallback()
}

/// A DNS name that publishes the nodes of a cluster, written `dns:cluster.example.org`. With `@ADDRESS` after it,
/// only the name server at that address is asked. This helps while a change has not reached all name servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain {
    name: String,
    server: Option<SocketAddr>,
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.name)?;
        if let Some(server) = self.server {
            write!(f, "@{server}")?;
        }
        Ok(())
    }
}

impl FromStr for Domain {
    type Err = anyhow::Error;
    fn from_str(text: &str) -> anyhow::Result<Self> {
        let expected = || {
            format!(
                "{text:?} is not a DNS name to look up: expected dns:NAME, such as dns:cluster.example.org, or dns:NAME@ADDRESS to ask \
                 one name server"
            )
        };
        let rest = text.strip_prefix(PREFIX).with_context(expected)?;
        let (name, server) = match rest.split_once('@') {
            None => (rest, None),
            Some((name, server)) => {
                let server = match server.parse::<IpAddr>() {
                    Ok(ip) => SocketAddr::new(ip, PORT),
                    Err(_) => server.parse().with_context(expected)?,
                };
                (name, Some(server))
            }
        };

        let name = name.strip_suffix('.').unwrap_or(name);
        ensure!(
            name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label),
            expected()
        );
        Ok(Self {
            name: name.to_owned(),
            server,
        })
    }
}

impl Domain {
    /// Returns true for text with the prefix `dns:`, valid or not.
    pub fn is_meant(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    /// Full name of the TXT records.
    pub fn record_name(&self) -> String {
        format!("{LABEL}.{}.", self.name)
    }

    /// Looks up the cluster and the addresses of its nodes.
    ///
    /// # Errors
    /// When no name server answers, there is no record, or the records belong to several clusters.
    pub async fn look_up(&self) -> anyhow::Result<(ClusterId, Vec<PeerAddress>)> {
        let name = self.record_name();
        let resolver = match self.server {
            Some(server) => DnsResolver::builder()
                .disable_fallback()
                .add_nameserver_config(NameserverConfig::udp(server.ip()).with_port(server.port())),
            None => host_resolver(),
        };
        let resolver = resolver.build();
        let records = resolver.lookup_txt(&name, LOOK_UP_TIMEOUT).await;
        let records = records.with_context(|| format!("look up the TXT records of {name}"))?;
        let tickets: Vec<Ticket> = records
            .filter_map(|record| record.to_string().parse().ok())
            .collect();
        let Some(cluster) = tickets.first().map(|ticket| ticket.cluster) else {
            bail!(
                "no TXT record of {name} names a cluster: publish what `blixard cluster dns-record` prints"
            );
        };
        ensure!(
            tickets.iter().all(|ticket| ticket.cluster == cluster),
            "the TXT records of {name} belong to several clusters: keep only those of one cluster"
        );
        Ok((
            cluster,
            tickets
                .into_iter()
                .flat_map(|ticket| ticket.peers)
                .take(PEERS_MAX)
                .collect(),
        ))
    }
}

fn is_label(label: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&label.len())
        && label
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
}

/// Returns the value of a node's TXT record, with as many addresses as fit. If the node has public addresses, the
/// others are left out: unknown peers need not know them.
pub fn dns_record(cluster: ClusterId, mut node: PeerAddress) -> String {
    let is_public = |address: &SocketAddr| !is_private(address.ip());
    if node.addresses.iter().any(is_public) {
        node.addresses.retain(is_public);
    }
    loop {
        let value = Ticket {
            cluster,
            peers: vec![node.clone()],
            secret: None,
        }
        .to_string();
        if value.len() <= VALUE_BYTES_MAX || (node.addresses.is_empty() && node.relay_url.is_none())
        {
            return value;
        }
        // A long relay URL may leave no space for even one address. Drop the URL then, because most peers use an
        // address.
        if node.addresses.len() < 2 && node.relay_url.is_some() {
            node.relay_url = None;
        } else {
            node.addresses.pop();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::EndpointId;

    use super::*;

    #[test]
    fn names_round_trip_and_invalid_names_are_refused() {
        for text in [
            "dns:cluster.example.org",
            "dns:cluster.example.org@192.0.2.53:5300",
            "dns:lab@[2001:db8::1]:53",
        ] {
            assert_eq!(text.parse::<Domain>().unwrap().to_string(), text);
        }
        let domain: Domain = "dns:cluster.example.org.@192.0.2.53".parse().unwrap();
        assert_eq!(domain.to_string(), "dns:cluster.example.org@192.0.2.53:53");
        assert_eq!(domain.record_name(), "_blixard.cluster.example.org.");
        let long = format!("dns:{}", "a.".repeat(121));
        for text in [
            "cluster.example.org",
            "dns:",
            "dns:a..b",
            "dns:a b",
            "dns:a@",
            "dns:a@ns.example.org",
            &long,
        ] {
            assert!(
                text.parse::<Domain>()
                    .unwrap_err()
                    .to_string()
                    .contains("dns:cluster.example.org"),
                "{text}"
            );
        }
    }

    #[test]
    fn a_record_fits_into_one_string_and_prefers_public_addresses() {
        let node = |addresses: &[String], relay_url: Option<String>| PeerAddress {
            endpoint: EndpointId([7; 32]),
            addresses: addresses
                .iter()
                .map(|address| address.parse().unwrap())
                .collect(),
            relay_url,
        };
        let published = |node| {
            let value = dns_record(ClusterId([3; 32]), node);
            assert!(value.len() <= VALUE_BYTES_MAX, "{} bytes", value.len());
            value.parse::<Ticket>().unwrap().peers.pop().unwrap()
        };
        let private: Vec<String> = ["10.0.0.1:7001", "100.64.0.1:7001", "[fd00::1]:7001"]
            .map(str::to_owned)
            .into();
        let relay = Some("https://relay.example.org".to_owned());
        assert_eq!(
            published(node(&private, relay.clone())),
            node(&private, relay.clone())
        );
        let public: Vec<String> = (1..=16)
            .map(|host| format!("[2001:db8::{host}]:7001"))
            .collect();
        let found = published(node(&[private, public.clone()].concat(), relay.clone()));
        assert!(
            found.addresses.len() > 1 && found == node(&public[..found.addresses.len()], relay),
            "{found:?}"
        );
        let found = published(node(
            &public,
            Some(format!("https://{}.example.org", "a".repeat(200))),
        ));
        assert!(
            !found.addresses.is_empty() && found.relay_url.is_none(),
            "{found:?}"
        );
    }
}
