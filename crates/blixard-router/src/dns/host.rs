//! The settings with which the host resolves names: `/etc/resolv.conf` and `/etc/hosts`.

use std::collections::HashMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::SystemTime;

use parking_lot::Mutex;

use super::PORT;

/// Limits of the C library.
const RESOLVERS_MAX: usize = 3;
const SEARCH_DOMAINS_MAX: usize = 6;
const HOSTS_FILE: &str = "/etc/hosts";

/// Addresses by their names in lower case.
type Hosts = HashMap<String, Vec<IpAddr>>;

/// Server that resolves names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Resolver {
    pub(super) address: SocketAddr,
    /// Name or number of the device of a link-local address.
    pub(super) device: Option<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HostSettings {
    pub(super) resolvers: Vec<Resolver>,
    pub(super) search_list: Vec<String>,
}

impl Resolver {
    fn at(address: SocketAddr) -> Self {
        Self {
            address,
            device: None,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (address, device) = match text.split_once('%') {
            Some((address, device)) => (address, Some(device.to_owned())),
            None => (text, None),
        };
        let address = SocketAddr::new(address.parse().ok()?, PORT);
        Some(Self { address, device })
    }
}

impl HostSettings {
    /// Reads the present settings. Resolvers that the node's own setting names replace those of the host.
    pub(super) fn read(own_resolvers: &[SocketAddr]) -> Self {
        let mut settings = Self::parse(&read_text("/etc/resolv.conf"));
        if !own_resolvers.is_empty() {
            settings.resolvers = own_resolvers.iter().copied().map(Resolver::at).collect();
        }
        settings.resolvers.truncate(RESOLVERS_MAX);
        settings
    }

    fn parse(text: &str) -> Self {
        let mut settings = Self::default();
        for line in text.lines() {
            let mut words = words_of(line);
            match words.next() {
                Some("nameserver") => settings
                    .resolvers
                    .extend(words.next().and_then(Resolver::parse)),
                // The last of these lines counts.
                Some("search" | "domain") => {
                    let domains = words.map(|word| word.trim_matches('.').to_owned());
                    let domains = domains.filter(|domain| !domain.is_empty());
                    settings.search_list = domains.take(SEARCH_DOMAINS_MAX).collect();
                }
                _ => {}
            }
        }
        // Without any, the C library asks the loopback address.
        if settings.resolvers.is_empty() {
            let loopback = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), PORT);
            settings.resolvers.push(Resolver::at(loopback));
        }
        settings
    }
}

/// Reads a file whose comments may have any encoding. A missing file is empty.
fn read_text(path: &str) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

fn words_of(line: &str) -> impl Iterator<Item = &str> {
    let before_comment = line.split(['#', ';']).next().unwrap_or_default();
    before_comment.split_whitespace()
}

/// Returns the addresses that the host's file has for a name in lower case.
pub(super) fn listed_addresses(name: &str) -> Vec<IpAddr> {
    // A file that blocks advertising has megabytes, so it is read only after a change.
    static KNOWN: Mutex<Option<(Option<SystemTime>, Hosts)>> = Mutex::new(None);

    let changed_at = fs::metadata(HOSTS_FILE)
        .and_then(|metadata| metadata.modified())
        .ok();
    let mut known = KNOWN.lock();
    known.take_if(|(read_version, _)| *read_version != changed_at);
    let (_, hosts) = known.get_or_insert_with(|| (changed_at, parse_hosts(&read_text(HOSTS_FILE))));
    hosts.get(name).cloned().unwrap_or_default()
}

fn parse_hosts(text: &str) -> Hosts {
    let mut hosts = Hosts::new();
    for line in text.lines() {
        let mut words = words_of(line);
        let Some(Ok(address)) = words.next().map(str::parse::<IpAddr>) else {
            continue;
        };
        // No guest reaches these, and a list of blocked names has hundreds of thousands.
        if address.is_unspecified() || address.is_loopback() {
            continue;
        }
        for name in words {
            hosts
                .entry(name.to_ascii_lowercase())
                .or_default()
                .push(address);
        }
    }
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_as_hosts_write_them() {
        let text = "# nameserver 10.9.9.9\r\ndomain old\nsearch lan corp.example. . # home\r\n \
                    nameserver\t127.0.0.53 # stub\r\nnameserver fe80::53%eth0\n";
        let settings = HostSettings::parse(text);
        let resolvers = settings.resolvers.iter();
        let resolvers = Vec::from_iter(
            resolvers.map(|resolver| (resolver.address.to_string(), resolver.device.as_deref())),
        );
        assert_eq!(
            resolvers,
            [
                ("127.0.0.53:53".to_owned(), None),
                ("[fe80::53]:53".to_owned(), Some("eth0"))
            ]
        );
        assert_eq!(settings.search_list, ["lan", "corp.example"]);
        assert!(
            HostSettings::parse("").resolvers[0]
                .address
                .ip()
                .is_loopback()
        );

        let hosts = parse_hosts(
            "127.0.1.1 attic\n192.0.2.5\tNAS nas.lan # disks\r\n2001:db8::5 nas\nnonsense\n",
        );
        assert_eq!(format!("{:?}", hosts["nas"]), "[192.0.2.5, 2001:db8::5]");
        assert_eq!(hosts.len(), 2);
    }
}
