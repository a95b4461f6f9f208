//! Messages of nodes on the local network, in the format of DNS. Nodes are a DNS-SD service (RFC 6763) named
//! `_blixard._udp.local`, so programs that list the services of a network show them too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::Context;
use blixard_core::limits::ADDRESSES_MAX;
use blixard_core::{ClusterId, EndpointId, NodeId};
use data_encoding::BASE32_NOPAD;
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde::Serialize;

/// Name of the service.
const SERVICE: &str = "_blixard._udp.local.";
/// Name under which programs find all services of a network.
const SERVICES: &str = "_services._dns-sd._udp.local.";
/// Lifetime of an answer to a resolver without mDNS, in seconds. Such a resolver does not receive changes.
const UNICAST_TTL_S: u32 = 10;
/// Lifetime of an answer, in seconds. This is the usual value for addresses of hosts.
pub(super) const TTL_S: u32 = 120;

/// A node that announces itself on the local network. The data is not verified. Only a connection to the node proves
/// that it has the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Neighbour {
    /// Its cluster.
    pub cluster_id: ClusterId,
    /// Its id in the cluster.
    pub node_id: NodeId,
    /// Its key.
    pub endpoint_id: EndpointId,
    /// Its addresses.
    pub addresses: Vec<SocketAddr>,
}

/// A query for nodes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Question {
    /// Id of the DNS message. An answer to a resolver without mDNS repeats it.
    id: u16,
    /// The original queries. An answer to a resolver without mDNS repeats them.
    queries: Vec<Query>,
    /// Nodes that the sender already knows, and whose records it will keep for a while.
    knows: Vec<EndpointId>,
    /// True when the sender also knows that the network has this service.
    knows_service: bool,
}

impl Question {
    /// Returns true when the sender needs no answer from this node.
    pub(super) fn is_answered(&self, own: EndpointId) -> bool {
        self.queries
            .iter()
            .map(Query::name)
            .all(|asked| match asked {
                _ if *asked == name(SERVICE) => self.knows.contains(&own),
                _ if *asked == name(SERVICES) => self.knows_service,
                _ => !is_about_nodes(asked),
            })
    }
}

/// A decoded message.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// A query for the list of nodes or for their addresses.
    Question(Question),
    /// Announcements of nodes.
    Neighbours(Vec<Neighbour>),
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).expect("it has short labels of letters, digits, hyphens and underscores")
}

/// Encodes a query for all nodes.
pub(super) fn question() -> anyhow::Result<Vec<u8>> {
    let mut message = Message::new(0, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(name(SERVICE), RecordType::PTR));
    message.to_vec().context("encode a query")
}

/// Encodes the announcement of a node. With `question`, it is an answer to a resolver that does not use the port of
/// mDNS.
pub(super) fn answer(node: &Neighbour, question: Option<&Question>) -> anyhow::Result<Vec<u8>> {
    let mut message = Message::response(question.map_or(0, |question| question.id), OpCode::Query);
    message.metadata.authoritative = true;
    if let Some(question) = question {
        message.add_queries(question.queries.iter().cloned());
    }

    let ttl_s = if question.is_some() {
        UNICAST_TTL_S
    } else {
        TTL_S
    };
    let record = |name: &Name, data| Record::from_rdata(name.clone(), ttl_s, data);
    message.add_answer(record(&name(SERVICES), RData::PTR(PTR(name(SERVICE)))));
    let label = BASE32_NOPAD
        .encode(&node.endpoint_id.0)
        .to_ascii_lowercase();
    let instance = name(&format!("{label}.{SERVICE}"));
    message.add_answer(record(&name(SERVICE), RData::PTR(PTR(instance.clone()))));
    let attributes = [
        format!("cluster={}", node.cluster_id),
        format!("node={}", node.node_id),
    ];
    let attributes = TXT::try_new(attributes.into_iter().map(String::into_bytes))
        .context("encode the attributes of a node")?;
    message.add_answer(record(&instance, RData::TXT(attributes)));

    let mut ports = BTreeSet::new();
    for address in &node.addresses {
        // Each port has its own host name, because the real host name belongs to the host.
        let host = name(&format!("{label}-{}.local.", address.port()));
        if ports.insert(address.port()) {
            message.add_answer(record(
                &instance,
                RData::SRV(SRV::new(0, 0, address.port(), host.clone())),
            ));
        }
        let data = match address.ip() {
            IpAddr::V4(ip) => RData::A(A(ip)),
            IpAddr::V6(ip) => RData::AAAA(AAAA(ip)),
        };
        message.add_additional(record(&host, data));
    }
    message.to_vec().context("encode an answer")
}

/// Decodes a message. None when it is not about nodes, like most messages.
pub fn read(message: &[u8]) -> Option<Received> {
    let message = Message::from_vec(message).ok()?;
    if message.metadata.message_type == MessageType::Query {
        return read_question(message).map(Received::Question);
    }
    let found = read_neighbours(&message);
    if found.is_empty() {
        return None;
    }
    Some(Received::Neighbours(found))
}

/// Reads a query. None when it does not ask for nodes.
fn read_question(message: Message) -> Option<Question> {
    let mut queries = message.queries.iter();
    if !queries.any(|query| is_about_nodes(query.name())) {
        return None;
    }

    // A query lists the answers that its sender has. They count while at least half of their lifetime is left.
    let mut known: Vec<&Name> = Vec::new();
    for record in &message.answers {
        if let RData::PTR(PTR(instance)) = &record.data
            && record.ttl >= TTL_S / 2
        {
            known.push(instance);
        }
    }
    let service = name(SERVICE);
    let knows = known
        .iter()
        .filter_map(|instance| read_key(instance, &service))
        .collect();
    let knows_service = known.contains(&&service);
    Some(Question {
        id: message.metadata.id,
        queries: message.queries,
        knows,
        knows_service,
    })
}

/// Reads the nodes that a response announces with at least one reachable address.
fn read_neighbours(message: &Message) -> Vec<Neighbour> {
    let service = name(SERVICE);
    let records = message.answers.iter().chain(&message.additionals);

    let mut hosts: BTreeMap<&Name, Vec<IpAddr>> = BTreeMap::new();
    let mut attributes = BTreeMap::new();
    for record in records.clone() {
        let ip = match &record.data {
            RData::A(A(ip)) => IpAddr::V4(*ip),
            RData::AAAA(AAAA(ip)) => IpAddr::V6(*ip),
            RData::TXT(text) => {
                attributes.extend(read_attributes(text).map(|found| (&record.name, found)));
                continue;
            }
            _ => continue,
        };
        if is_reachable(ip) {
            hosts.entry(&record.name).or_default().push(ip);
        }
    }

    let mut found: BTreeMap<EndpointId, Neighbour> = BTreeMap::new();
    for record in records {
        let RData::SRV(place) = &record.data else {
            continue;
        };
        let (Some(endpoint_id), Some(attributes)) = (
            read_key(&record.name, &service),
            attributes.get(&record.name),
        ) else {
            continue;
        };
        let (cluster_id, node_id) = *attributes;
        let neighbour = found.entry(endpoint_id).or_insert(Neighbour {
            cluster_id,
            node_id,
            endpoint_id,
            addresses: vec![],
        });
        let ips = hosts
            .get(&place.target)
            .into_iter()
            .flatten()
            .take(ADDRESSES_MAX);
        let addresses = &mut neighbour.addresses;
        addresses.extend(ips.map(|ip| SocketAddr::new(*ip, place.port)));
        addresses.truncate(ADDRESSES_MAX);
    }
    found
        .into_values()
        .filter(|node| !node.addresses.is_empty())
        .collect()
}

/// Returns true for an address that another host can have and that needs no interface to be used.
fn is_reachable(ip: IpAddr) -> bool {
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast() && !is_link_local
}

/// Returns true for the name of a record that a node may have.
fn is_about_nodes(asked: &Name) -> bool {
    name(SERVICE).zone_of(asked) || *asked == name(SERVICES) || is_host_of_node(asked)
}

/// Returns true for the host name of a node, which consists of its key and a port.
fn is_host_of_node(host: &Name) -> bool {
    let label = host
        .iter()
        .next()
        .and_then(|label| std::str::from_utf8(label).ok());
    let key = label
        .and_then(|label| label.split_once('-'))
        .map(|(key, _)| key);
    host.num_labels() == 2 && key.is_some_and(|key| key_of_label(key.as_bytes()).is_some())
}

/// Reads the key at the start of a service name.
fn read_key(instance: &Name, service: &Name) -> Option<EndpointId> {
    let label = instance.iter().next()?;
    if instance.base_name() != *service {
        return None;
    }
    key_of_label(label)
}

fn key_of_label(label: &[u8]) -> Option<EndpointId> {
    let key: [u8; 32] = BASE32_NOPAD
        .decode(&label.to_ascii_uppercase())
        .ok()?
        .try_into()
        .ok()?;
    // Not all 32 bytes are a public key.
    iroh::EndpointId::from_bytes(&key).ok()?;
    Some(EndpointId(key))
}

fn read_attributes(text: &TXT) -> Option<(ClusterId, NodeId)> {
    Some((
        read_attribute(text, "cluster")?.parse().ok()?,
        read_attribute(text, "node")?.parse().ok()?,
    ))
}

fn read_attribute<'a>(text: &'a TXT, wanted: &str) -> Option<&'a str> {
    let (_, value) = text
        .txt_data
        .iter()
        .filter_map(|attribute| std::str::from_utf8(attribute).ok()?.split_once('='))
        .find(|(key, _)| *key == wanted)?;
    Some(value)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::SecretKey;

    fn node(addresses: &[&str]) -> Neighbour {
        Neighbour {
            cluster_id: ClusterId([3; 32]),
            node_id: NodeId(300),
            endpoint_id: SecretKey::generate().id(),
            addresses: addresses
                .iter()
                .map(|address| address.parse().unwrap())
                .collect(),
        }
    }

    #[test]
    fn queries_and_announcements_round_trip() {
        let Some(Received::Question(asked)) = read(&question().unwrap()) else {
            panic!("it is a question")
        };
        let node = node(&["192.0.2.1:7001", "[2001:db8::1]:7001", "192.0.2.9:7002"]);
        assert!(!asked.is_answered(node.endpoint_id));
        let said = answer(&node, None).unwrap();
        assert!(
            said.len() < 1200,
            "{} bytes do not fit into one packet on every network",
            said.len()
        );
        assert_eq!(read(&said), Some(Received::Neighbours(vec![node])));
    }

    #[test]
    fn answers_to_other_programs_follow_the_rfcs() {
        let node = node(&["192.0.2.1:7001"]);
        let said = Message::from_vec(&answer(&node, None).unwrap()).unwrap();
        let instance = said
            .answers
            .iter()
            .find(|record| record.name == name(SERVICE))
            .unwrap()
            .clone();
        let host = said.additionals[0].name.clone();
        let asked = |asked: Name, known: Option<Record>| {
            let mut message = Message::new(7, MessageType::Query, OpCode::Query);
            message.add_query(Query::query(asked, RecordType::PTR));
            message.add_answers(known);
            match read(&message.to_vec().unwrap()) {
                Some(Received::Question(question)) => question,
                other => panic!("{other:?}"),
            }
        };
        // RFC 6763, section 9: programs first query for all services.
        let types = asked(name(SERVICES), None);
        assert!(!types.is_answered(node.endpoint_id));
        assert!(
            said.answers
                .iter()
                .any(|record| record.name == name(SERVICES))
        );
        assert!(
            !asked(host, None).is_answered(node.endpoint_id),
            "a query for the host name of a node got no answer"
        );
        // RFC 6762, section 7.1: an answer that the sender knows is not repeated, unless it expires soon.
        assert!(asked(name(SERVICE), Some(instance.clone())).is_answered(node.endpoint_id));
        let old = Record::from_rdata(instance.name.clone(), TTL_S / 2 - 1, instance.data.clone());
        assert!(!asked(name(SERVICE), Some(old)).is_answered(node.endpoint_id));
        // Section 6.7: the answer to a resolver without mDNS repeats its id and its query, and has a short lifetime.
        let reply = Message::from_vec(&answer(&node, Some(&types)).unwrap()).unwrap();
        assert_eq!(
            (reply.metadata.id, reply.queries[0].name()),
            (7, &name(SERVICES))
        );
        assert!(reply.answers.iter().all(|record| record.ttl <= 10));
    }

    #[test]
    fn answers_that_the_sender_knows_are_not_repeated() {
        let node = node(&["192.0.2.1:7001"]);
        let said = Message::from_vec(&answer(&node, None).unwrap()).unwrap();
        let is_answered = |asked: &[&str], known: &str| {
            let mut message = Message::new(0, MessageType::Query, OpCode::Query);
            message.add_queries(
                asked
                    .iter()
                    .map(|asked| Query::query(name(asked), RecordType::PTR)),
            );
            message.add_answers(
                said.answers
                    .iter()
                    .filter(|record| record.name == name(known))
                    .cloned(),
            );
            let Some(Received::Question(asked)) = read(&message.to_vec().unwrap()) else {
                panic!("it is a question")
            };
            asked.is_answered(node.endpoint_id)
        };
        assert!(is_answered(&[SERVICES], SERVICES));
        assert!(!is_answered(&[SERVICES], SERVICE) && !is_answered(&[SERVICE], SERVICES));
        assert!(!is_answered(&[SERVICE, SERVICES], SERVICE));
        assert!(
            is_answered(&[SERVICE, "_ipp._tcp.local."], SERVICE),
            "queries for other services must be ignored"
        );
    }

    #[test]
    fn unreachable_addresses_and_invalid_keys_are_ignored() {
        let useless = [
            "127.0.0.1:7001",
            "0.0.0.0:7001",
            "224.0.0.251:7001",
            "[fe80::1]:7001",
            "[::1]:7001",
        ];
        assert_eq!(read(&answer(&node(&useless), None).unwrap()), None);
        let many: Vec<String> = (1..=200)
            .map(|host| format!("192.0.2.{host}:7001"))
            .collect();
        let many = node(&many.iter().map(String::as_str).collect::<Vec<_>>());
        let Some(Received::Neighbours(found)) = read(&answer(&many, None).unwrap()) else {
            panic!("expected a neighbour")
        };
        assert_eq!(found[0].addresses, many.addresses[..ADDRESSES_MAX]);
        let invalid = Neighbour {
            endpoint_id: EndpointId([2; 32]),
            ..node(&["192.0.2.1:7001"])
        };
        assert_eq!(
            read(&answer(&invalid, None).unwrap()),
            None,
            "the key is invalid"
        );
    }

    #[test]
    fn messages_of_other_services_are_ignored() {
        let mut message = Message::new(0, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(name("_ipp._tcp.local."), RecordType::PTR));
        assert_eq!(read(&message.to_vec().unwrap()), None);
        assert_eq!(read(b"hello"), None);
    }
}
