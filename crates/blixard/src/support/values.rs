//! Parsers for values on the command line: sizes, durations, labels and others. Each error shows a correct value.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use blixard_api::Target;
use blixard_core::limits::REPLICAS_MAX;
use blixard_core::{Mebibytes, NodeId, RestartPolicy};
use blixard_transport::{Domain, Ticket};

use super::times;

/// Word for "no limit", for all limits that can be removed.
const UNLIMITED: &str = "unlimited";
/// Word for "no limit" of a rate. Rates take [`UNLIMITED`], too.
const NO_RATE: &str = "none";

/// Number of nodes that may join with a token; `None` for any number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Uses(pub(crate) Option<u32>);

/// Lifetime of a token; `None` if it is valid until it is revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ttl(pub(crate) Option<Duration>);

/// Rate in bytes per second; `None` for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rate(pub(crate) Option<u64>);

/// Label, written as `KEY=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) key: String,
    pub(crate) value: String,
}

/// Parses the number of a node.
pub(crate) fn node_id(text: &str) -> Result<NodeId, String> {
    match text.parse() {
        Ok(id @ 1..) => Ok(NodeId(id)),
        _ => Err("a node's number is 1 or higher".to_owned()),
    }
}

/// Parses an address of this host, with a port.
pub(crate) fn bind(text: &str) -> Result<SocketAddr, String> {
    text.parse()
        .map_err(|_| "expected ADDRESS:PORT, such as 0.0.0.0:7001 or [::]:7001".to_owned())
}

/// Parses the host and port of another node, or a DNS name under which nodes are published.
pub(crate) fn peer(text: &str) -> Result<String, String> {
    match text.parse() {
        Ok(Target::HostPort(peer)) if peer == text => Ok(peer),
        Ok(Target::Domain(domain)) => Ok(domain.to_string()),
        Err(error) if Domain::is_meant(text) => Err(error.to_string()),
        _ => {
            let expected = "expected HOST:PORT of the other host's --bind, such as 10.0.0.1:7001, or dns:cluster.example.org";
            Err(expected.to_owned())
        }
    }
}

/// Parses the DNS name of a cluster. The prefix `dns:` may be left out.
pub(crate) fn domain(text: &str) -> Result<Domain, String> {
    let text = if Domain::is_meant(text) {
        text.to_owned()
    } else {
        format!("dns:{text}")
    };
    text.parse()
        .map_err(|error: anyhow::Error| error.to_string())
}

/// Parses a ticket. Drops the quotes and line breaks that were copied with it.
pub(crate) fn ticket(text: &str) -> Result<String, String> {
    text.parse::<Ticket>()
        .map(|ticket| ticket.to_string())
        .map_err(|error| error.to_string())
}

/// Parses the URL of a relay.
pub(crate) fn relay(text: &str) -> Result<String, String> {
    let is_url = ["https://", "http://"]
        .iter()
        .any(|scheme| text.len() > scheme.len() && text.starts_with(scheme));
    if !is_url || text.contains([',', ' ']) {
        return Err("expected the URL of a relay, such as https://relay.example.org".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses a label.
pub(crate) fn label(text: &str) -> Result<Label, String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok(Label {
            key: key.to_owned(),
            value: value.to_owned(),
        }),
        _ => Err("expected KEY=VALUE, such as zone=home".to_owned()),
    }
}

/// Parses a label for the setting of a node. It may not contain a comma, because the setting separates labels by
/// commas.
pub(crate) fn node_label(text: &str) -> Result<Label, String> {
    if text.contains(',') {
        return Err(
            "a label cannot contain a comma here: repeat the flag, or set the label in the configuration file".into()
        );
    }
    label(text)
}

/// Parses a duration.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    if text
        .split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
    {
        return Err("M is ambiguous: write 30m for minutes, or 3months".to_owned());
    }
    humantime::parse_duration(text.trim())
        .map_err(|_| "expected a number with a unit, such as 500ms, 30s, 5m or 1h".to_owned())
}

/// Parses the lifetime of a ticket: a duration, or the time at which it ends.
pub(crate) fn ttl(text: &str) -> Result<Ttl, String> {
    if text == UNLIMITED {
        return Ok(Ttl(None));
    }
    if let Some(end) = times::parse(text) {
        let ttl = end
            .duration_since(SystemTime::now())
            .map_err(|_| "that time has passed".to_owned())?;
        return Ok(Ttl(Some(Duration::from_secs(ttl.as_secs() + 1))));
    }
    match duration(text) {
        Ok(Duration::ZERO) => Err("the time must be longer than 0s".to_owned()),
        Ok(ttl) => Ok(Ttl(Some(ttl))),
        Err(error) => Err(format!(
            "{error}, a time such as \"2030-05-01 14:00\", or {UNLIMITED}"
        )),
    }
}

/// Parses the number of nodes that may join with a token.
pub(crate) fn uses(text: &str) -> Result<Uses, String> {
    match text.parse() {
        _ if text == UNLIMITED => Ok(Uses(None)),
        Ok(0) => Ok(Uses(None)),
        Ok(uses) => Ok(Uses(Some(uses))),
        Err(_) => Err(format!("expected a number of hosts, or {UNLIMITED}")),
    }
}

/// Parses an amount of memory or disk, in whole MiB.
pub(crate) fn mebibytes(text: &str) -> Result<u64, String> {
    match text.parse()? {
        Mebibytes(0) => Err("it must be at least 1M".to_owned()),
        Mebibytes(mib) => Ok(mib),
    }
}

/// Parses a transfer rate.
pub(crate) fn rate(text: &str) -> Result<Rate, String> {
    if text == NO_RATE || text == UNLIMITED {
        return Ok(Rate(None));
    }
    let expected = format!(
        "expected a whole number with a unit, such as 500KiB/s, 20MiB/s or 1GiB/s, or {NO_RATE}"
    );

    let digits = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let Ok(number) = number.parse::<u64>() else {
        return Err(expected);
    };
    let unit = unit.trim().to_ascii_lowercase();
    let unit = unit.strip_suffix("/s").unwrap_or(&unit);
    let shift = match unit.strip_suffix("ib").unwrap_or(unit) {
        "k" => 10,
        "m" => 20,
        "g" => 30,
        _ => return Err(expected),
    };

    let rate = number
        .checked_mul(1 << shift)
        .ok_or("the rate is too high")?;
    if rate == 0 {
        Err(format!(
            "the rate must be higher than 0; {NO_RATE} removes the limit"
        ))
    } else {
        Ok(Rate(Some(rate)))
    }
}

/// Parses the restart policy of a guest that ends by itself.
pub(crate) fn restart_policy(text: &str) -> Result<RestartPolicy, String> {
    // These are Docker's words. No policy of Blixard restarts a VM that a user has stopped.
    let text = match text {
        "unless-stopped" => "always",
        "no" => "never",
        other => other,
    };
    match text.parse()? {
        RestartPolicy::OnFailure { limit: 0 } => {
            Err("the limit must be at least 1; `never` restarts no guest".to_owned())
        }
        policy => Ok(policy),
    }
}

/// Parses a number of replicas.
pub(crate) fn replicas(text: &str) -> Result<u8, String> {
    match text.parse() {
        Ok(count) if usize::from(count) <= REPLICAS_MAX => Ok(count),
        _ => Err(format!("expected a number from 0 to {REPLICAS_MAX}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_whole_mebibytes() {
        for (text, mib) in [
            ("1M", 1),
            ("512m", 512),
            ("2048K", 2),
            ("10G", 10240),
            ("1GiB", 1024),
            ("3 MiB", 3),
            ("2T", 2 << 20),
            ("2GB", 2048),
            ("2Gi", 2048),
            ("1.5G", 1536),
        ] {
            assert_eq!(mebibytes(text), Ok(mib), "{text}");
        }
        for text in [
            "",
            "512",
            "M",
            "1.3G",
            "-1M",
            "0M",
            "512K",
            "1.2.3G",
            "1P",
            "10G5",
            "99999999999999999999M",
            "18446744073709551615T",
        ] {
            assert!(mebibytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("1h 30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        for text in ["", "30", "-1s", "soon", "1x"] {
            assert!(
                duration(text).is_err_and(|error| error.contains("30s")),
                "{text}"
            );
        }
        assert!(
            duration("1h 30M").is_err_and(|error| error.contains("30m"))
                && duration("1month").is_ok()
        );
        assert_eq!(ttl("1h"), Ok(Ttl(Some(Duration::from_secs(3600)))));
        assert_eq!(ttl("unlimited"), Ok(Ttl(None)));
        assert!(ttl("0s").is_err() && ttl("forever").is_err());
    }

    #[test]
    fn rates_are_bytes_per_second() {
        for (text, rate) in [
            ("20MiB/s", 20 << 20),
            ("500KiB/s", 500 << 10),
            ("1g", 1 << 30),
            ("7 m/s", 7 << 20),
        ] {
            assert_eq!(super::rate(text), Ok(Rate(Some(rate))), "{text}");
        }
        assert_eq!(
            (rate("none"), rate("unlimited")),
            (Ok(Rate(None)), Ok(Rate(None)))
        );
        for text in [
            "",
            "20",
            "20MB/s",
            "20Mbit/s",
            "0M",
            "-1M",
            "1.5M",
            "99999999999999G",
            "/s",
        ] {
            assert!(rate(text).is_err(), "{text}");
        }
    }

    #[test]
    fn uses_are_a_number_or_unlimited() {
        assert_eq!(uses("3"), Ok(Uses(Some(3))));
        assert_eq!(
            (uses("0"), uses("unlimited")),
            (Ok(Uses(None)), Ok(Uses(None)))
        );
        assert!(uses("-1").is_err() && uses("").is_err());
    }

    #[test]
    fn labels_have_a_key() {
        let pair = |key: &str, value: &str| {
            Ok(Label {
                key: key.to_owned(),
                value: value.to_owned(),
            })
        };
        assert_eq!(label("zone=a"), pair("zone", "a"));
        assert_eq!(label("gpu="), pair("gpu", ""));
        assert_eq!(label("a=b=c"), pair("a", "b=c"));
        assert!(label("zone").is_err() && label("=a").is_err());
        assert_eq!(label("zones=a,b"), pair("zones", "a,b"));
        assert!(node_label("zones=a,b").is_err());
    }

    #[test]
    fn peers_are_hosts_with_ports() {
        assert_eq!(peer("localhost:7001").as_deref(), Ok("localhost:7001"));
        assert_eq!(peer("[::1]:7001").as_deref(), Ok("[::1]:7001"));
        assert_eq!(
            peer("dns:cluster.example.org").as_deref(),
            Ok("dns:cluster.example.org")
        );
        assert_eq!(
            domain("cluster.example.org"),
            domain("dns:cluster.example.org")
        );
        for text in ["localhost", ":7001", "host:port", "./registry.json", "dns:"] {
            assert!(peer(text).is_err(), "{text}");
        }
        assert!(
            bind("7001").is_err() && bind("localhost:7001").is_err() && bind("[::]:7001").is_ok()
        );
        assert!(relay("https://relay.example.org").is_ok());
        assert!(
            relay("relay.example.org").is_err()
                && relay("https://").is_err()
                && relay("https://a,b").is_err()
        );
        assert!(ticket("blixardabc").is_err_and(|error| error.contains("copy it again")));
        assert!(node_id("0").is_err() && node_id("one").is_err() && node_id("3") == Ok(NodeId(3)));
    }

    #[test]
    fn restart_policies_are_parsed() {
        assert_eq!(restart_policy("always"), Ok(RestartPolicy::Always));
        assert_eq!(restart_policy("never"), Ok(RestartPolicy::Never));
        assert_eq!(restart_policy("on-failure"), Ok(RestartPolicy::default()));
        assert_eq!(
            restart_policy("on-failure:3"),
            Ok(RestartPolicy::OnFailure { limit: 3 })
        );
        for text in ["on-failure:", "on-failure:0", "on-failure:x", "sometimes"] {
            assert!(restart_policy(text).is_err(), "{text}");
        }
    }
}
