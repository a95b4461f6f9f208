//! Asks the host's resolvers, with the result that the C library would get.
//!
//! That library asks one after the other, and gives each five seconds. A guest would give up before the second one is
//! asked, so here the next one is asked while the first may still answer.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::Protocol;
use blixard_runtime::tasks;
use hickory_proto::op::{Message, ResponseCode};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::host::Resolver;
use super::{read_message, write_message};
use crate::router::Router;
use crate::sockets;

const UDP_ANSWER_BYTES_MAX: usize = 4096;
/// Time for one resolver to answer. It is a little less than a guest waits.
const RESOLVER_TIMEOUT: Duration = Duration::from_millis(4500);
/// Time after which the next resolver is asked too.
const NEXT_AFTER: Duration = Duration::from_secs(1);

/// Meaning of a resolver's answer.
enum Verdict {
    Found,
    /// The name or its records do not exist. An earlier resolver may know better, such as that of a company.
    Missing,
    /// The resolver cannot or will not answer.
    Refused,
}

impl Verdict {
    fn of(answer: &[u8]) -> Self {
        // The guest may know records that this decoder does not.
        let Ok(message) = Message::from_vec(answer) else {
            return Self::Found;
        };
        match message.metadata.response_code {
            ResponseCode::ServFail | ResponseCode::NotImp | ResponseCode::Refused => Self::Refused,
            _ if message.answers.is_empty() => Self::Missing,
            _ => Self::Found,
        }
    }
}

/// Returns the answer to a query, or `None` if each resolver fails or refuses.
pub(super) async fn ask(
    router: &Arc<Router>,
    resolvers: &[Resolver],
    query: &[u8],
    protocol: Protocol,
) -> Option<Vec<u8>> {
    let mut unasked = resolvers.iter().cloned().enumerate();
    let mut tries = JoinSet::new();
    let mut waiting = BTreeSet::new();
    // The negative answer of the earliest resolver so far, with that resolver's position in the list.
    let mut missing: Option<(usize, Vec<u8>)> = None;
    loop {
        if missing.is_none()
            && let Some((rank, resolver)) = unasked.next()
        {
            let asked = ask_one(router.clone(), resolver, query.to_vec(), protocol);
            tasks::spawn_in(&mut tries, async move {
                (rank, timeout(RESOLVER_TIMEOUT, asked).await)
            });
            waiting.insert(rank);
        }
        let Ok(ended) = timeout(NEXT_AFTER, tries.join_next()).await else {
            continue;
        };
        let (rank, result) = ended?.ok()?;
        waiting.remove(&rank);

        if let Ok(Ok(answer)) = result {
            match Verdict::of(&answer) {
                Verdict::Found => return Some(answer),
                Verdict::Missing if missing.as_ref().is_none_or(|(best, _)| rank < *best) => {
                    missing = Some((rank, answer));
                }
                Verdict::Missing | Verdict::Refused => {}
            }
        }
        // A missing name is final once no earlier resolver can answer any more.
        if let Some((_, answer)) =
            missing.take_if(|(best, _)| waiting.first().is_none_or(|first| *first > *best))
        {
            return Some(answer);
        }
    }
}

async fn ask_one(
    router: Arc<Router>,
    resolver: Resolver,
    query: Vec<u8>,
    protocol: Protocol,
) -> io::Result<Vec<u8>> {
    // Only the host's thread sees the host's devices.
    let (socket, address) = router
        .host
        .run(move || {
            let socket = sockets::new(resolver.address.ip(), protocol)?;
            Ok((socket, scoped(&resolver)?))
        })
        .await?;
    if protocol == Protocol::Tcp {
        let mut stream = sockets::connect(socket, address).await?;
        write_message(&mut stream, &query).await?;
        return read_message(&mut stream, u16::MAX.into()).await;
    }

    let socket = sockets::connected_udp(socket, address)?;
    socket.send(&query).await?;
    let mut answer = vec![0; UDP_ANSWER_BYTES_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        // The first two bytes are the id of the query.
        if answer[..length].starts_with(&query[..2]) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

/// Returns the address of a resolver with the number of its device.
fn scoped(resolver: &Resolver) -> io::Result<SocketAddr> {
    let (SocketAddr::V6(mut address), Some(device)) = (resolver.address, &resolver.device) else {
        return Ok(resolver.address);
    };
    let number = match device.parse() {
        Ok(number) => number,
        Err(_) => nix::net::if_::if_nametoindex(device.as_str())?,
    };
    address.set_scope_id(number);
    Ok(address.into())
}
