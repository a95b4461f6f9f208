//! Settings of the relays that a node uses, and of its own relay.

use anyhow::bail;
use serde::{Deserialize, Serialize};

use blixard_runtime::secret::Redacted;

/// Relays through which a node may be reachable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RelayMode {
    /// None. The node does not reach peers through relays either.
    Off,
    /// The public relays of iroh's makers, and those of other members.
    Default,
    /// The relays in `urls`, and those of other members.
    #[default]
    Custom,
}

/// Relay settings of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RelayConfig {
    /// Relays through which the node may be reachable.
    pub mode: RelayMode,
    /// URLs of relays.
    pub urls: Vec<String>,
    /// URL at which other nodes reach this node as a relay. Without one, the node is not a relay.
    pub serve: Option<String>,
}

/// Returns the host and port of a relay's URL.
///
/// # Errors
/// When it is not a URL with `http` or `https` and a host.
fn host_port(url: &str) -> anyhow::Result<(String, u16)> {
    let found = url.parse::<http::Uri>().ok().and_then(|uri| {
        let default_port = match uri.scheme_str()? {
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        let host = uri.host().filter(|host| !host.is_empty())?.to_owned();
        Some((host, uri.port_u16().unwrap_or(default_port)))
    });
    match found {
        Some(found) => Ok(found),
        None => bail!(
            "{:?} is not the URL of a relay, such as https://relay.example.org",
            Redacted(url)
        ),
    }
}

impl RelayConfig {
    /// Returns the TCP port of this node's relay, if it is one.
    pub fn port(&self) -> Option<u16> {
        let (_, port) = host_port(self.serve.as_deref()?).ok()?;
        Some(port)
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        for url in self.urls.iter().chain(&self.serve) {
            host_port(url)?;
        }
        if self.mode != RelayMode::Custom && !self.urls.is_empty() {
            bail!(
                "relay.urls is only used with relay.mode = \"custom\": set that mode, or remove relay.urls"
            );
        }
        let Some(serve) = &self.serve else {
            return Ok(());
        };
        if self.mode != RelayMode::Custom || !self.urls.is_empty() {
            bail!(
                "relay.serve: a node that is a relay uses no other relays: remove relay.urls, and set relay.mode to \
                 \"custom\""
            );
        }
        if !serve.starts_with("http://") {
            bail!(
                "relay.serve: a node has no certificate, so the URL of its relay must begin with http://: found {:?}",
                Redacted(serve)
            );
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn contradictory_relay_settings_are_rejected() {
        let some = vec!["https://relay.example".to_owned()];
        let own = Some("http://192.0.2.1:3340".to_owned());
        let config = |mode, urls: &[String], serve: &Option<String>| {
            let config = RelayConfig {
                mode,
                urls: urls.to_vec(),
                serve: serve.clone(),
            };
            config
                .check()
                .map(|()| config.port())
                .map_err(|error| error.to_string())
        };
        assert_eq!(config(RelayMode::Custom, &some, &None), Ok(None));
        assert_eq!(config(RelayMode::Custom, &[], &own), Ok(Some(3340)));
        assert_eq!(
            config(
                RelayMode::Custom,
                &[],
                &Some("http://relay.example".to_owned())
            ),
            Ok(Some(80))
        );
        for mode in [RelayMode::Off, RelayMode::Default] {
            assert_eq!(config(mode, &[], &None), Ok(None));
            assert!(
                config(mode, &some, &None)
                    .unwrap_err()
                    .contains("relay.mode"),
                "{mode:?}"
            );
            assert!(
                config(mode, &[], &own).unwrap_err().contains("relay.serve"),
                "{mode:?}"
            );
        }
        assert!(
            config(RelayMode::Custom, &some, &own)
                .unwrap_err()
                .contains("relay.urls")
        );
    }
}
