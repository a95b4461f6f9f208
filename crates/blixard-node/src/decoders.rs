//! Decoders of external bytes, collected for fuzzing and property tests.
//!
//! Each function returns either the error text, or the decoded value in an encoded form that decodes to the same value.
//! The result is empty for values without such a form.

use std::io;
use std::path::Path;

use blixard_core::chunks::ChunkIndex;
use blixard_core::{Command, EndpointId, State};
use bytes::BytesMut;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::api::join::{JoinReply, JoinRequest};
use crate::api::routing::router;
use crate::api::{
    ClusterView, DocumentView, EntryView, EventView, ExplainView, Fault, ImageView, LiveView,
    TokenView, VmView,
};
use crate::catalogs::PublishedImage;
use crate::config::Layers;
use blixard_api::bootstrap::Bootstrap;
use blixard_consensus::GroupView;
use blixard_runtime::trace::TraceContext;
use blixard_transport::http::{Caller, serve_stream};
use blixard_transport::{Registry, Ticket, hop, read_neighbours};

pub use blixard_sharing::decoders::{
    document_answer, document_key, document_request, document_ticket, share_listing, share_request,
    share_ticket,
};

fn message(error: anyhow::Error) -> String {
    format!("{error:#}")
}

fn json<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain data always encodes into memory")
}

fn postcard<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("plain data always encodes into memory")
}

/// Runs a future on a runtime of this thread. All input is in memory, so it ends soon.
fn block_on<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    thread_local! {
        static RUNTIME: io::Result<tokio::runtime::Runtime> =
            tokio::runtime::Builder::new_current_thread().enable_time().build();
    }
    RUNTIME.with(|runtime| match runtime {
        Ok(runtime) => runtime.block_on(work),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    })
}

/// Decodes the text of a ticket.
pub fn ticket(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let ticket: Ticket = String::from_utf8_lossy(bytes)
        .parse()
        .map_err(|error| message(anyhow::Error::from(error)))?;
    Ok(ticket.to_string().into_bytes())
}

/// Decodes the content of a ticket, without its checksum. An attacker can compute a valid checksum for any content.
pub fn ticket_content(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let ticket = Ticket::decode(bytes).map_err(|error| error.to_string())?;
    Ok(postcard(&ticket))
}

/// Decodes the header with a trace context.
pub fn trace(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
    let context: TraceContext = text.parse().map_err(|_| "not a trace context".to_owned())?;
    Ok(context.to_string().into_bytes())
}

/// Decodes a registry file.
pub fn registry(bytes: &[u8]) -> Result<Vec<u8>, String> {
    Registry::decode(bytes)
        .map(|registry| json(&registry))
        .map_err(message)
}

/// Decodes a response of `/bootstrap`.
pub fn bootstrap(bytes: &[u8]) -> Result<Vec<u8>, String> {
    Bootstrap::decode(bytes)
        .map(|bootstrap| json(&bootstrap))
        .map_err(message)
}

/// Decodes a configuration file.
pub fn config(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
    let layers = Layers::defaults()
        .text(text, Path::new("blixard.toml"))
        .map_err(message)?;
    let config = layers.config().map_err(message)?;
    toml::to_string(&config)
        .map(String::into_bytes)
        .map_err(|error| error.to_string())
}

/// Decodes a stream of Raft requests.
pub fn raft_stream(bytes: &[u8]) -> Result<Vec<u8>, String> {
    block_on(blixard_consensus::reread_requests(bytes)).map_err(|error| error.to_string())
}

/// Decodes a request with compressed log entries. A node lets them expand to 16 MiB. The limit here is lower, so that
/// the expansion does not hide other large allocations from the tests.
pub fn raft_append(bytes: &[u8]) -> Result<Vec<u8>, String> {
    blixard_consensus::reread_append(bytes, 16 << 10).map_err(|error| error.to_string())
}

/// Decodes a pull of the log from another member, and the answer to it.
pub fn raft_feed(bytes: &[u8]) -> Result<Vec<u8>, String> {
    blixard_consensus::reread_feed(bytes).map_err(|error| error.to_string())
}

/// Decodes the requests of a hypervisor to the server of its disk. A malicious guest may control the hypervisor.
pub fn disk_client(bytes: &[u8]) -> Result<Vec<u8>, String> {
    /// Size of the buffer between client and server, similar to that of a socket.
    const BUFFER_BYTES: usize = 4096;
    let (client, mut server) = tokio::io::duplex(BUFFER_BYTES);
    let exchange = async {
        let (mut client_read, mut client_write) = tokio::io::split(client);
        let sent = async {
            // The write fails when the server closes the connection early.
            let _ = client_write.write_all(bytes).await;
            let _ = client_write.shutdown().await;
        };
        // Reads the answers. Otherwise the server would block on a full buffer.
        let drained = async {
            tokio::io::copy(&mut client_read, &mut tokio::io::sink())
                .await
                .map(drop)
        };
        let served = async {
            let served = blixard_agent::nbd::answer_with_errors(&mut server).await;
            drop(server);
            served
        };
        let ((), served, _) = tokio::join!(sent, served, drained);
        served
    };
    block_on(exchange)
        .map(|()| vec![])
        .map_err(|error| error.to_string())
}

/// Decodes an image in a catalog, as another cluster wrote it.
pub fn catalog_record(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let image = PublishedImage::decode(bytes).ok_or("not an image of a catalog")?;
    Ok(image.encode())
}

/// Decodes a member's request to forward packets.
pub fn hop_request(bytes: &[u8]) -> Result<Vec<u8>, String> {
    hop::Request::decode(bytes)
        .map(|request| postcard(&request))
        .map_err(message)
}

/// Decodes a member's list of the nodes that it reaches.
pub fn hop_answer(bytes: &[u8]) -> Result<Vec<u8>, String> {
    hop::ReachResponse::decode(bytes)
        .map(|answer| postcard(&answer))
        .map_err(message)
}

/// Decodes a stream of forwarded packets.
pub fn hop_frames(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut input = BytesMut::from(bytes);
    let mut frames = vec![];
    while let Some(frame) = hop::Frame::take(&mut input).map_err(message)? {
        frames.extend_from_slice(frame.bytes());
    }
    Ok(frames)
}

/// Decodes the index of a blob's chunks, as another member stores it.
pub fn chunk_index(bytes: &[u8]) -> Result<Vec<u8>, String> {
    ChunkIndex::decode(bytes)
        .map(|index| index.encode())
        .map_err(|error| error.to_string())
}

/// Decodes a command in the log.
pub fn command(bytes: &[u8]) -> Result<Vec<u8>, String> {
    Command::decode(bytes)
        .map(|command| command.encode())
        .map_err(|error| error.to_string())
}

/// Decodes a log entry with one command or several.
#[doc(hidden)]
pub fn batch(bytes: &[u8]) -> Result<Vec<u8>, String> {
    blixard_consensus::Batch::decode(bytes)
        .map(|batch| batch.encode().into())
        .map_err(|error| error.to_string())
}

/// Decodes a state in a snapshot.
pub fn state(bytes: &[u8]) -> Result<Vec<u8>, String> {
    State::decode(bytes)
        .map(|state| state.encode())
        .map_err(|error| error.to_string())
}

/// Decodes an mDNS packet from the local network.
pub fn neighbours(bytes: &[u8]) -> Result<Vec<u8>, String> {
    read_neighbours(bytes)
        .map(|_| vec![])
        .ok_or_else(|| "not about nodes".to_owned())
}

/// Decodes the join request of an unknown node.
pub fn join_request(bytes: &[u8]) -> Result<Vec<u8>, String> {
    JoinRequest::decode(bytes)
        .map(|(request, _uptime)| postcard(&request))
        .map_err(message)
}

/// Decodes a member's answer to a join request.
pub fn join_answer(bytes: &[u8]) -> Result<Vec<u8>, String> {
    JoinReply::decode(bytes)
        .map(|answer| postcard(&answer))
        .map_err(message)
}

/// Decodes an answer of a node to a node or client. The first byte selects the type of the answer.
pub fn answer(bytes: &[u8]) -> Result<Vec<u8>, String> {
    fn reencode<T: Serialize + DeserializeOwned>(
        kind: u8,
        bytes: &[u8],
    ) -> Result<Vec<u8>, String> {
        let value: T = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        Ok([&[kind][..], &json(&value)].concat())
    }
    let Some((kind, bytes)) = bytes.split_first() else {
        return Err("the input is empty".to_owned());
    };
    match kind {
        b'c' => reencode::<ClusterView>(*kind, bytes),
        b'd' => reencode::<DocumentView>(*kind, bytes),
        b'e' => reencode::<EventView>(*kind, bytes),
        b'f' => reencode::<Fault>(*kind, bytes),
        b'g' => reencode::<GroupView>(*kind, bytes),
        b'i' => reencode::<ImageView>(*kind, bytes),
        b'k' => reencode::<EntryView>(*kind, bytes),
        b'l' => reencode::<LiveView>(*kind, bytes),
        b't' => reencode::<TokenView>(*kind, bytes),
        b'v' => reencode::<VmView>(*kind, bytes),
        b'x' => reencode::<ExplainView>(*kind, bytes),
        _ => Err("the type is unknown".to_owned()),
    }
}

/// Decodes a request on a stream, with its path, query and body. An invalid request returns the response that the
/// client gets.
pub fn request(bytes: &[u8]) -> Result<Vec<u8>, String> {
    thread_local! {
        static ROUTES: axum::Router = router::readers();
    }
    let app = ROUTES.with(axum::Router::clone);
    let exchange = async {
        let (mut ours, theirs) = tokio::io::duplex(bytes.len().max(1));
        ours.write_all(bytes).await?;
        ours.shutdown().await?;
        let mut answer = vec![];
        // The response shows the result, so the server's own result is not needed.
        let (_, got) = tokio::join!(
            serve_stream(theirs, Caller(EndpointId([0; 32])), app),
            ours.read_to_end(&mut answer)
        );
        got.map(|_| answer)
    };
    let answer = block_on(exchange).map_err(|error| error.to_string())?;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    if answer.starts_with("HTTP/1.1 200") {
        Ok(vec![])
    } else {
        Err(format!("answer: {answer}"))
    }
}

/// Decodes a request of the protocol for replicas, moves and the trash.
pub fn replica_request(bytes: &[u8]) -> Result<Vec<u8>, String> {
    blixard_storage::reread_request(bytes).map_err(|error| error.to_string())
}

/// Decodes an answer of that protocol.
pub fn replica_answer(bytes: &[u8]) -> Result<Vec<u8>, String> {
    blixard_storage::reread_answer(bytes).map_err(|error| error.to_string())
}
