//! Settings of the stored log.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use reqwest::Url;
use serde::{Deserialize, Serialize};

/// Allowed sizes of the log in MiB. Even at the smallest size, the longest line fits into one segment file.
const SIZES_MIB: RangeInclusive<u64> = 2..=1 << 20;

const SYSLOG_PORT: u16 = 514;

/// Settings of the log that a node stores for `blixard logs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogsConfig {
    /// Disk space of the log in MiB: half for the node's lines, and half for those of its guests.
    pub max_mib: u64,
    /// Collector that gets all stored lines: `syslog://HOST`, `syslog+tcp://HOST`, `loki+URL` or `otlp+URL`.
    pub forward: Option<String>,
    /// File with the value of the `Authorization` header for Loki or OTLP.
    pub authorization_file: Option<PathBuf>,
    /// File with further headers for Loki or OTLP, one a line.
    pub headers_file: Option<PathBuf>,
    /// systemd unit that runs the node. If it is set, the log also has journald's entries about the node.
    pub unit: Option<String>,
}

impl Default for LogsConfig {
    fn default() -> Self {
        Self {
            max_mib: 128,
            forward: None,
            authorization_file: None,
            headers_file: None,
            unit: None,
        }
    }
}

impl LogsConfig {
    /// Checks the size and the collector. The error names the setting.
    pub fn check(&self) -> anyhow::Result<()> {
        let (least, most) = SIZES_MIB.into_inner();
        ensure!(
            SIZES_MIB.contains(&self.max_mib),
            "logs.max_mib must be between {least} and {most}"
        );
        self.collector().map(drop)
    }

    /// Returns the collector that `forward` names.
    pub(crate) fn collector(&self) -> anyhow::Result<Option<Collector>> {
        const EXPECTED: &str = "logs.forward: expected syslog://HOST, syslog+tcp://HOST, loki+https://HOST or \
                                otlp+https://HOST, each with an optional port";
        let Some(text) = &self.forward else {
            return Ok(None);
        };
        let (protocol, rest) = match text.split_once('+') {
            Some((protocol @ ("loki" | "otlp"), rest)) => (protocol, rest),
            _ => ("", text.as_str()),
        };

        // The URL must have no credentials, because settings appear in output and bug reports. A password with `/`
        // makes the URL invalid, so an invalid URL is checked for `@` too.
        let url = Url::parse(rest).ok().filter(Url::has_host);
        let has_secret = match &url {
            Some(url) => url.authority().contains('@'),
            None => rest.contains('@'),
        };
        ensure!(
            !has_secret,
            "logs.forward: write USER:PASSWORD into the file that logs.authorization_file names"
        );

        let url = url.context(EXPECTED)?;
        let address = format!(
            "{}:{}",
            url.host_str().unwrap_or_default(),
            url.port().unwrap_or(SYSLOG_PORT)
        );
        let is_http = matches!(url.scheme(), "http" | "https");
        Ok(Some(match (protocol, url.scheme()) {
            ("", "syslog") => Collector::SyslogUdp(address),
            ("", "syslog+tcp") => Collector::SyslogTcp(address),
            ("loki", _) if is_http => Collector::Loki(url),
            ("otlp", _) if is_http => Collector::Otlp(url),
            _ => bail!(EXPECTED),
        }))
    }
}

/// Service that collects log lines. A syslog server is named by HOST:PORT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Collector {
    SyslogUdp(String),
    SyslogTcp(String),
    Loki(Url),
    Otlp(Url),
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn collectors_get_their_usual_ports() {
        let parse = |text: &str| {
            LogsConfig {
                forward: Some(text.to_owned()),
                ..LogsConfig::default()
            }
            .collector()
        };
        for (text, expected) in [
            (
                "syslog://logs.example",
                Collector::SyslogUdp("logs.example:514".into()),
            ),
            (
                "syslog+tcp://[::1]:601",
                Collector::SyslogTcp("[::1]:601".into()),
            ),
            (
                "loki+http://logs:3100",
                Collector::Loki("http://logs:3100".parse().unwrap()),
            ),
            (
                "otlp+https://logs/otlp/v1/logs",
                Collector::Otlp("https://logs/otlp/v1/logs".parse().unwrap()),
            ),
        ] {
            assert_eq!(parse(text).unwrap(), Some(expected));
        }
        for text in [
            "logs.example",
            "https://logs",
            "loki+syslog://logs",
            "loki+https://u:secret/a@logs",
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(
                error.starts_with("logs.forward: ") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
