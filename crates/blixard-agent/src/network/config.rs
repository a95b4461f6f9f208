//! Settings of the router of this host's guests.

use std::net::SocketAddr;

use anyhow::Context;
use serde::{Deserialize, Serialize};

/// Settings of the guests' router.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RouterSettings {
    /// Destinations as `ADDRESS:PORT` that guests may reach although the router would refuse them.
    pub allow: Vec<String>,
    /// DNS servers for guests, as `ADDRESS` or `ADDRESS:PORT`. Without any, those of the host.
    pub resolvers: Vec<String>,
}

/// Reads the address of a DNS server, whose port is 53 unless the text has one.
fn parse_resolver(text: &str) -> Option<SocketAddr> {
    match text.parse() {
        Ok(address) => Some(address),
        Err(_) => Some(SocketAddr::new(text.parse().ok()?, 53)),
    }
}

impl RouterSettings {
    /// Checks that all addresses can be read.
    ///
    /// # Errors
    /// The setting that cannot.
    #[doc(hidden)]
    pub fn check(&self) -> anyhow::Result<()> {
        self.exceptions().and(self.resolver_addresses()).map(drop)
    }

    pub(crate) fn exceptions(&self) -> anyhow::Result<Vec<SocketAddr>> {
        let expected = "router.allow: expected ADDRESS:PORT, as in 127.0.0.1:5432";
        self.allow
            .iter()
            .map(|text| text.parse().ok().context(expected))
            .collect()
    }

    pub(crate) fn resolver_addresses(&self) -> anyhow::Result<Vec<SocketAddr>> {
        let expected = "router.resolvers: expected ADDRESS or ADDRESS:PORT, as in 192.168.1.1";
        self.resolvers
            .iter()
            .map(|text| parse_resolver(text).context(expected))
            .collect()
    }
}
