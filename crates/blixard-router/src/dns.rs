//! Answers a guest's queries for the names of VMs, and forwards its other queries to the host's resolvers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{Outbound, Protocol, RouterConfig};
use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::router::{Guest, Router};
use crate::{DOMAIN, sockets};

pub(crate) const PORT: u16 = 53;
/// Names keep their addresses, but a name can pass to another VM.
const TTL_S: u32 = 5;
/// Far more than a query needs. It bounds the work of the decoder.
const QUERY_BYTES_MAX: usize = 1024;
const UDP_ANSWER_BYTES_MAX: usize = 4096;
/// Queries of one guest that wait for a resolver, and its open connections.
const WAITING_MAX: usize = 256;
/// Time for one resolver to answer.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(2);
const RESOLVERS_MAX: usize = 3;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Way in which a query is handled.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Answer(Vec<u8>),
    /// Has the answer for the case that no resolver gives one.
    Forward(Vec<u8>),
}

/// Serves queries over UDP. Never returns.
pub(crate) async fn serve_udp(socket: UdpSocket, router: Arc<Router>, guest: Guest) {
    let (socket, waiting) = (Arc::new(socket), Arc::new(Semaphore::new(WAITING_MAX)));
    let mut buffer = [0; QUERY_BYTES_MAX];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        // The client repeats a query that gets no answer.
        let Ok(permit) = waiting.clone().try_acquire_owned() else {
            continue;
        };
        let (query, socket, router, guest) = (
            buffer[..length].to_vec(),
            socket.clone(),
            router.clone(),
            guest.clone(),
        );
        tokio::spawn(async move {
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
        let (router, guest) = (router.clone(), guest.clone());
        tokio::spawn(async move {
            let mut exchange = async || {
                let query = read_message(&mut client, QUERY_BYTES_MAX).await.ok()?;
                write_message(
                    &mut client,
                    &answer(&router, &guest, &query, Protocol::Tcp).await?,
                )
                .await
                .ok()
            };
            while let Ok(Some(())) = timeout(CONNECTION_TIMEOUT, exchange()).await {}
            drop(permit);
        });
    }
}

async fn answer(
    router: &Router,
    guest: &Guest,
    query: &[u8],
    protocol: Protocol,
) -> Option<Vec<u8>> {
    let setup = router.setup();
    let failure = match decide(&setup.config, guest.outbound(), query)? {
        Decision::Answer(answer) => return Some(answer),
        Decision::Forward(failure) => failure,
    };
    let of_host = || resolvers(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    let resolvers = if setup.resolvers.is_empty() {
        of_host()
    } else {
        setup.resolvers.clone()
    };
    for resolver in resolvers.into_iter().take(RESOLVERS_MAX) {
        if let Ok(Ok(answer)) =
            timeout(RESOLVER_TIMEOUT, ask(router, resolver, query, protocol)).await
        {
            return Some(answer);
        }
    }
    Some(failure)
}

/// Decodes a query. Returns none for a message that gets no answer.
pub(crate) fn decide(config: &RouterConfig, outbound: Outbound, query: &[u8]) -> Option<Decision> {
    let message = Message::from_vec(query)
        .ok()
        .filter(|it| it.metadata.message_type == MessageType::Query)?;
    let mut response = Message::response(message.metadata.id, message.metadata.op_code);
    response.metadata.recursion_desired = message.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    // Resolvers trust the host's address, and might accept an update from it.
    let ([question], OpCode::Query) = (&message.queries[..], message.metadata.op_code) else {
        response.metadata.response_code = ResponseCode::NotImp;
        return response.to_vec().ok().map(Decision::Answer);
    };
    response.add_query(question.clone());

    let name = question.name().to_ascii().to_ascii_lowercase();
    let labels: Vec<&str> = name.trim_end_matches('.').split('.').collect();
    let found = match labels[..] {
        [DOMAIN] => Some(None),
        [vm, DOMAIN] => config
            .names
            .get(vm)
            .map(|address| Some(RData::A(A(*address)))),
        [.., DOMAIN] => None,
        [d, c, b, a, "in-addr", "arpa"]
            if let Ok(address) = format!("{a}.{b}.{c}.{d}").parse::<Ipv4Addr>()
                && config.subnet.contains(address) =>
        {
            let vm = config.names.iter().find(|(_, own)| **own == address);
            vm.map(|(vm, _)| {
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
    let is_asked =
        |data: &RData| [data.record_type(), RecordType::ANY].contains(&question.query_type());
    if let Some(data) = found.flatten().filter(is_asked) {
        response.add_answer(Record::from_rdata(question.name().clone(), TTL_S, data));
    }
    response.to_vec().ok().map(Decision::Answer)
}

/// Reads the servers of a `resolv.conf`. Without any, the C library asks the loopback address.
fn resolvers(text: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        line.trim()
            .strip_prefix("nameserver")?
            .split_whitespace()
            .next()?
            .parse::<IpAddr>()
            .ok()
    };
    let mut servers: Vec<IpAddr> = text.lines().filter_map(server).collect();
    if servers.is_empty() {
        servers.push(Ipv4Addr::LOCALHOST.into());
    }
    servers
        .into_iter()
        .map(|address| SocketAddr::new(address, PORT))
        .collect()
}

async fn ask(
    router: &Router,
    resolver: SocketAddr,
    query: &[u8],
    protocol: Protocol,
) -> io::Result<Vec<u8>> {
    let socket = router
        .host
        .run(move || sockets::new(resolver.ip(), protocol))
        .await?;
    if protocol == Protocol::Tcp {
        let mut stream = sockets::connect(socket, resolver).await?;
        write_message(&mut stream, query).await?;
        return read_message(&mut stream, u16::MAX.into()).await;
    }

    let socket = sockets::connected_udp(socket, resolver)?;
    socket.send(query).await?;
    let mut answer = vec![0; UDP_ANSWER_BYTES_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        if answer[..length].starts_with(&query[..2]) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolvers_are_read_as_hosts_write_them() {
        let text = "# nameserver 10.9.9.9\r\nsearch lan\r\n nameserver\t127.0.0.53 # stub\r\nnameserver 2001:db8::53\n";
        assert_eq!(
            format!("{:?}", resolvers(text)),
            "[127.0.0.53:53, [2001:db8::53]:53]"
        );
        assert_eq!(format!("{:?}", resolvers("")), "[127.0.0.1:53]");
    }
}
