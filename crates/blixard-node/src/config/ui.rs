//! Settings of the dashboard that a node serves.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use reqwest::Url;
use serde::{Deserialize, Serialize};

/// Settings of the web dashboard that a node serves with TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UiConfig {
    /// TCP address of the dashboard. Without one, the node serves none.
    pub listen: Option<String>,
    /// URL at which browsers reach it. Without one, links name an address of the node.
    pub url: Option<String>,
    /// File with a chain of certificates as PEM. Without one, the node makes a certificate of its own.
    pub certificate: Option<PathBuf>,
    /// File with the private key of that certificate as PEM.
    pub key: Option<PathBuf>,
}

impl UiConfig {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.url.as_deref().is_none_or(is_https_origin),
            "ui.url: expected https://HOST or https://HOST:PORT, without a path"
        );
        ensure!(
            self.certificate.is_some() == self.key.is_some(),
            "set both ui.certificate and ui.key, or neither"
        );
        self.address().map(drop)
    }

    pub(crate) fn address(&self) -> anyhow::Result<Option<SocketAddr>> {
        let Some(text) = &self.listen else {
            return Ok(None);
        };
        let address = text
            .parse()
            .ok()
            .context("ui.listen: expected ADDRESS:PORT, as in 0.0.0.0:8443")?;
        Ok(Some(address))
    }
}

/// Returns true for an HTTPS URL that has only a host and perhaps a port.
fn is_https_origin(text: &str) -> bool {
    let Ok(url) = Url::parse(text) else {
        return false;
    };
    text.starts_with("https://")
        && url.as_str() == format!("{}/", url.origin().ascii_serialization())
}
