//! Answers a guest's queries for the names of VMs, and resolves other names as its host does.
//!
//! ```text
//! host.rs       the host's resolvers, search list and file of names
//! upstream.rs   asks the resolvers
//! ```

mod host;
mod upstream;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{Outbound, Protocol, RouterConfig};
use blixard_runtime::tasks;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::router::{Guest, Router};
use crate::{DOMAIN, destinations, sockets};
use host::HostSettings;

pub(crate) const PORT: u16 = 53;
/// Short, because a name can pass to another VM, which has another address.
const TTL_S: u32 = 5;
/// Far more than a query needs. It bounds the work of the decoder.
const QUERY_BYTES_MAX: usize = 1024;
/// Addresses in an answer that the router composes. That many fit the 512 bytes of a plain answer.
const ADDRESSES_MAX: usize = 8;
/// Queries of one guest that wait for a resolver, and its open connections.
const WAITING_MAX: usize = 256;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Way in which a query is handled.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Answer(Vec<u8>),
    /// The query goes to the host's resolvers. Holds the answer to send if none of them gives one.
    Forward(Vec<u8>),
}

/// Serves queries over UDP. Never returns.
pub(crate) async fn serve_udp(socket: UdpSocket, router: Arc<Router>, guest: Guest) {
    let socket = Arc::new(socket);
    let waiting = Arc::new(Semaphore::new(WAITING_MAX));
    let mut buffer = [0; QUERY_BYTES_MAX];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        // The client repeats a query that gets no answer.
        let Ok(permit) = waiting.clone().try_acquire_owned() else {
            continue;
        };
        let query = buffer[..length].to_vec();
        let socket = socket.clone();
        let router = router.clone();
        let guest = guest.clone();
        tasks::spawn(async move {
            if let Some(answer) = answer(&router, &guest, &query, Protocol::Udp).await {
                let _ = socket.send_to(&answer, client).await;
            }
            drop(permit);
        });
    }
}

/// Serves queries over TCP. Never returns.
pub(crate) async fn serve_tcp(listener: TcpListener, router: Arc<Router>, guest: Guest) {
    let open = Arc::new(Semaphore::new(WAITING_MAX));
    loop {
        let (mut client, _) = sockets::accept(&listener).await;
        let Ok(permit) = open.clone().try_acquire_owned() else {
            continue;
        };
        let router = router.clone();
        let guest = guest.clone();
        tasks::spawn(async move {
            while let Ok(Some(())) =
                timeout(CONNECTION_TIMEOUT, exchange(&mut client, &router, &guest)).await
            {
            }
            drop(permit);
        });
    }
}

/// Answers one query on a connection. Returns `None` if the connection has to end.
async fn exchange(client: &mut TcpStream, router: &Arc<Router>, guest: &Guest) -> Option<()> {
    let query = read_message(client, QUERY_BYTES_MAX).await.ok()?;
    let answer = answer(router, guest, &query, Protocol::Tcp).await?;
    write_message(client, &answer).await.ok()
}

async fn answer(
    router: &Arc<Router>,
    guest: &Guest,
    query: &[u8],
    protocol: Protocol,
) -> Option<Vec<u8>> {
    let setup = router.setup();
    let failure = match decide(&setup.config, guest.address, guest.outbound(), query)? {
        Decision::Answer(answer) => return Some(answer),
        Decision::Forward(failure) => failure,
    };
    let settings = HostSettings::read(&setup.resolvers);
    let mut response = Message::from_vec(&failure).ok()?;
    let question = response.queries.first()?.clone();
    let name = question.name().to_ascii().to_ascii_lowercase();
    let name = name.trim_end_matches('.');

    if matches!(question.query_type(), RecordType::A | RecordType::AAAA) {
        let lookup = Lookup {
            router,
            settings: &settings,
            outbound: guest.outbound(),
            question: &question,
        };
        if let Some(addresses) = lookup.addresses_of(name).await {
            response.metadata.response_code = ResponseCode::NoError;
            add_addresses(&mut response, &question, &addresses);
            return response.to_vec().ok();
        }
        // `addresses_of` has already asked the resolvers for a name in the guests' domain, so the query is not
        // forwarded again.
        if without_domain(name).is_some() {
            return Some(failure);
        }
    }
    let answer = upstream::ask(router, &settings.resolvers, query, protocol).await;
    Some(answer.unwrap_or(failure))
}

/// Removes the guests' domain from a name. A guest adds it to each short name that it looks up.
fn without_domain(name: &str) -> Option<&str> {
    name.strip_suffix(DOMAIN)?.strip_suffix('.')
}

fn add_addresses(response: &mut Message, question: &Query, addresses: &[IpAddr]) {
    let records = addresses.iter().map(|address| match address {
        IpAddr::V4(address) => RData::A(A(*address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(*address)),
    });
    let asked = records.filter(|data| data.record_type() == question.query_type());
    for data in asked.take(ADDRESSES_MAX) {
        response.add_answer(Record::from_rdata(question.name().clone(), TTL_S, data));
    }
}

/// Lookup of a name in the host's `/etc/hosts`, and with the host's search domains. Forwarding the query would use
/// neither.
struct Lookup<'a> {
    router: &'a Arc<Router>,
    settings: &'a HostSettings,
    outbound: Outbound,
    question: &'a Query,
}

impl Lookup<'_> {
    /// Returns the addresses of a name that the guest may reach, or `None` if the search does not find the name.
    async fn addresses_of(&self, name: &str) -> Option<Vec<IpAddr>> {
        let short_name = without_domain(name);
        for listed in [name].into_iter().chain(short_name) {
            let addresses = self.reachable(host::listed_addresses(listed));
            if !addresses.is_empty() {
                return Some(addresses);
            }
        }

        let mut candidates = Vec::new();
        if short_name.is_some() {
            candidates.push(name.to_owned());
        }
        if short_name.is_some() || !name.contains('.') {
            let stem = short_name.unwrap_or(name);
            let domains = self.settings.search_list.iter();
            candidates.extend(domains.map(|domain| format!("{stem}.{domain}")));
        }
        for candidate in candidates {
            let answer = self.ask(&candidate).await?;
            if answer.metadata.response_code == ResponseCode::NoError {
                let records = answer.answers.iter();
                return Some(self.reachable(records.filter_map(|record| record.data.ip_addr())));
            }
        }
        None
    }

    fn reachable(&self, addresses: impl IntoIterator<Item = IpAddr>) -> Vec<IpAddr> {
        addresses
            .into_iter()
            .filter(|address| destinations::may_reach(self.outbound, *address))
            .collect()
    }

    async fn ask(&self, name: &str) -> Option<Message> {
        let name = Name::from_ascii(format!("{name}.")).ok()?;
        // A random id makes a forged answer harder.
        let id = getrandom::u32().ok()? as u16;
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(name, self.question.query_type()));
        let query = message.to_vec().ok()?;

        let resolvers = &self.settings.resolvers;
        let answer = upstream::ask(self.router, resolvers, &query, Protocol::Udp).await?;
        let answer = Message::from_vec(&answer).ok()?;
        if !answer.metadata.truncation {
            return Some(answer);
        }
        Message::from_vec(&upstream::ask(self.router, resolvers, &query, Protocol::Tcp).await?).ok()
    }
}

/// Decodes a query of the guest at `asker`. Returns `None` for a message that gets no answer.
pub(crate) fn decide(
    config: &RouterConfig,
    asker: Ipv4Addr,
    outbound: Outbound,
    query: &[u8],
) -> Option<Decision> {
    let message = Message::from_vec(query).ok()?;
    if message.metadata.message_type != MessageType::Query {
        return None;
    }

    let mut response = Message::response(message.metadata.id, message.metadata.op_code);
    response.metadata.recursion_desired = message.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    // Only plain queries with one question pass. A resolver may trust the host's address, and accept a guest's DNS
    // update from it.
    let ([question], OpCode::Query) = (&message.queries[..], message.metadata.op_code) else {
        response.metadata.response_code = ResponseCode::NotImp;
        return response.to_vec().ok().map(Decision::Answer);
    };
    response.add_query(question.clone());

    let name = question.name().to_ascii().to_ascii_lowercase();
    let labels: Vec<&str> = name.trim_end_matches('.').split('.').collect();
    // The outer option says whether the name exists, and the inner option has its record.
    let found = match labels[..] {
        [DOMAIN] => Some(None),
        [ref vm @ .., DOMAIN] if let Some(address) = config.resolve(asker, &vm.join(".")) => {
            Some(Some(RData::A(A(address))))
        }
        [.., DOMAIN] if outbound == Outbound::None => None,
        // No VM has this name. Companies and clouds use `.internal` too, so the host's resolvers may know it.
        [.., DOMAIN] => {
            response.metadata.response_code = ResponseCode::NXDomain;
            return response.to_vec().ok().map(Decision::Forward);
        }
        [d, c, b, a, "in-addr", "arpa"]
            if let Ok(address) = format!("{a}.{b}.{c}.{d}").parse::<Ipv4Addr>()
                && config.subnet.contains(address) =>
        {
            config.name_of(asker, address).map(|vm| {
                Name::from_ascii(format!("{vm}.{DOMAIN}."))
                    .ok()
                    .map(|name| RData::PTR(PTR(name)))
            })
        }
        _ if outbound == Outbound::None => {
            response.metadata.response_code = ResponseCode::Refused;
            return response.to_vec().ok().map(Decision::Answer);
        }
        _ => {
            response.metadata.response_code = ResponseCode::ServFail;
            return response.to_vec().ok().map(Decision::Forward);
        }
    };

    response.metadata.authoritative = true;
    response.metadata.response_code = if found.is_some() {
        ResponseCode::NoError
    } else {
        ResponseCode::NXDomain
    };
    if let Some(Some(data)) = found
        && [data.record_type(), RecordType::ANY].contains(&question.query_type())
    {
        response.add_answer(Record::from_rdata(question.name().clone(), TTL_S, data));
    }
    response.to_vec().ok().map(Decision::Answer)
}

async fn read_message(stream: &mut TcpStream, bytes_max: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > bytes_max {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}
