//! Translates an entry of `ports`.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use blixard_core::limits::PUBLISH_MAX;
use blixard_core::{Protocol, Publication, PublishedPort, VmDefinition};

use super::findings::{Findings, Translated};
use super::tree::{Node, Value};

const EXPECTED: &str = "a port, such as 8080:80 or 127.0.0.1:53:53/udp";

/// The parts of an entry. A part that the entry lacks is empty.
#[derive(Default)]
struct Parts<'a> {
    address: &'a str,
    published: &'a str,
    target: &'a str,
    protocol: &'a str,
}

pub(super) fn translate(
    definition: &mut VmDefinition,
    item: &Node,
    findings: &mut Findings,
) -> Translated {
    let parts = match &item.value {
        Value::Text(text) => short_form(text),
        _ => long_form(item, findings)?,
    };
    let invalid = item.is_not(EXPECTED);
    let protocol = match parts.protocol.to_ascii_lowercase().as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        _ => return Err(item.finding("only TCP and UDP ports can be published")),
    };
    let host_address = match parts.address.trim_matches(['[', ']']) {
        "" => None,
        address => Some(address.parse::<IpAddr>().map_err(|_| invalid.clone())?),
    };
    let host_address = host_address.filter(|address| *address != Ipv4Addr::UNSPECIFIED);

    let targets = range(parts.target).ok_or_else(|| invalid.clone())?;
    let published = match parts.published {
        "" | "0" => None,
        text => Some(range(text).ok_or(invalid)?),
    };
    let Some(published) = published.filter(|published| published.len() == targets.len()) else {
        return Err(item.finding("Blixard chooses no port of the host: name one, as in 8080:80"));
    };

    let publish = &mut definition.card_mut().publish;
    for (host_port, guest_port) in published.zip(targets) {
        let port = Publication::from(PublishedPort {
            host_address,
            host_port,
            guest_port,
            protocol,
        });
        // An override file may repeat a port.
        if publish.contains(&port) {
            continue;
        }
        if publish.len() == PUBLISH_MAX {
            return Err(item.finding(format!("a VM can publish at most {PUBLISH_MAX} ports")));
        }
        publish.push(port);
    }
    Ok(())
}

/// Splits `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`.
fn short_form(text: &str) -> Parts<'_> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, ""));
    let mut parts = ports.rsplitn(3, ':');
    Parts {
        target: parts.next().unwrap_or_default(),
        published: parts.next().unwrap_or_default(),
        address: parts.next().unwrap_or_default(),
        protocol,
    }
}

fn long_form<'a>(item: &'a Node, findings: &mut Findings) -> Translated<Parts<'a>> {
    let mut parts = Parts::default();
    for (key, value) in item.fields()? {
        match key {
            "host_ip" => parts.address = value.text()?,
            "published" => parts.published = value.text()?,
            "target" => parts.target = value.text()?,
            "protocol" => parts.protocol = value.text()?,
            "app_protocol" | "mode" | "name" => {
                findings.note(value.ignored(key, "a published port has no such property"));
            }
            _ => return Err(value.unknown_key(key, "`ports`")),
        }
    }
    Ok(parts)
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first @ 1..), Ok(last)) if first <= last => Some(first..=last),
        _ => None,
    }
}
