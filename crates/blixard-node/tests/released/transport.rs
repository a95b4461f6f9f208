//! Connections between nodes and clients, and the keys, addresses and tickets that they need.

use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, Response};
use blixard_core::{ClientRole, ClusterId, EndpointId, NodeId, SecretHash, TokenId, UnixMs};
use blixard_node::transport::http::{Caller, Requests};
use blixard_node::transport::relay::{Certificate, Door};
use blixard_node::transport::{
    AccessList, BUSY, ConnectError, Connection, Domain, Handler, Neighbour, PathKind, PeerAddress,
    Protocol, REFUSED, RecvStream, Registry, SecretKey, SendStream, Ticket, TicketError,
    TicketSecret, Transport, TransportConfig, dns_record, handler, http, load_or_create_key,
    look_around, refusal, relay, write_private,
};
use hyper::body::Incoming;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;

newtypes! {
    Caller(EndpointId)
}

built! {
    Door { listener: Arc<TcpListener>, certificate: Option<Certificate> }
    PeerAddress { endpoint: EndpointId, addresses: Vec<SocketAddr>, relay_url: Option<String> }
    Ticket { cluster: ClusterId, peers: Vec<PeerAddress>, secret: Option<TicketSecret> }
    TicketSecret { token: TokenId, secret: [u8; 32] }
    TransportConfig { key: SecretKey, bind: Vec<SocketAddr>, uses_relays: bool }
}

fields! {
    Neighbour { cluster_id: ClusterId, node_id: NodeId, endpoint_id: EndpointId, addresses: Vec<SocketAddr> }
    Registry {
        cluster_node_id: NodeId, endpoint_id: EndpointId, direct_addresses: Vec<SocketAddr>, relay_url: Option<String>,
        cluster_id: ClusterId,
    }
}

variants! {
    ConnectError {
        BadKey(EndpointId), BackingOff { peer: String, reason: String }, Refused { peer: String, reason: String },
        Unreachable { peer: String, reason: String },
    }
    PathKind { Lan, DirectV6, DirectV4, PeerRelay, Relay, None }
    Protocol { Raft, Peer, Hop, Api, Join, Share, Blobs, Documents, Values, SharedDocuments, Published }
    TicketError { Prefix, Kind(&'static str), Checksum, Format(u8), Content }
}

implements! {
    Clone + Debug: Certificate Door SecretKey Transport;
    Clone + Debug + Default: AccessList;
    Clone + Debug + DeserializeOwned + Display + Eq + Serialize: Ticket;
    Clone + Debug + DeserializeOwned + Eq + Serialize: PeerAddress Registry TicketSecret;
    Clone + Debug + Display + Eq: Domain;
    Clone + Debug + Eq + Serialize: Neighbour;
    Clone + Eq + Error: TicketError;
    Copy + Debug: Caller;
    Copy + Debug + DeserializeOwned + Hash + JsonSchema + Ord + Serialize: PathKind;
    Copy + Debug + Hash + Ord: Protocol;
    Debug: Requests TransportConfig;
    Error: ConnectError;
}

parsed! { Domain: anyhow::Error, Ticket: TicketError }

const _: u32 = BUSY;
const _: u32 = REFUSED;
const _: fn(PathKind) -> &'static str = PathKind::word;
const _: fn(Protocol) -> &'static [u8] = Protocol::alpn;
const _: fn(&TicketSecret) -> SecretHash = TicketSecret::hash;

const _: fn() -> SecretKey = SecretKey::generate;
const _: fn(&SecretKey) -> EndpointId = SecretKey::id;
const _: fn(&Path) -> anyhow::Result<SecretKey> = load_or_create_key;
const _: fn(&Path, &[u8]) -> anyhow::Result<()> = write_private;

const _: fn(&str) -> bool = Domain::is_meant;
const _: fn(&Domain) -> String = Domain::record_name;
const _: fn(ClusterId, PeerAddress) -> String = dns_record;

const _: fn(&Path, NodeId) -> PathBuf = Registry::path;
const _: fn(&Registry, &Path) -> anyhow::Result<()> = Registry::write;
const _: fn(&Path) -> anyhow::Result<Registry> = Registry::read;
const _: fn(&[u8]) -> anyhow::Result<Registry> = Registry::decode;
const _: fn(&Registry) -> PeerAddress = Registry::address;

const _: fn(&AccessList, Vec<EndpointId>) = AccessList::set_members;
const _: fn(&AccessList, Vec<EndpointId>) = AccessList::add_members;
const _: fn(&AccessList, Vec<EndpointId>) = AccessList::set_group;
const _: fn(&AccessList, Vec<(EndpointId, ClientRole)>) = AccessList::set_clients;
const _: fn(&AccessList, Vec<(String, Option<UnixMs>)>) = AccessList::set_passes;
const _: fn(&AccessList, &EndpointId) -> bool = AccessList::is_member;

const _: fn(&Transport, Vec<(Protocol, Handler)>) = Transport::serve;
const _: fn(&Transport) -> EndpointId = Transport::id;
const _: fn(&Transport) -> &AccessList = Transport::access;
const _: fn(&Transport) -> PeerAddress = Transport::address;
const _: fn(&Transport, &PeerAddress) = Transport::learn;
const _: fn(&Transport) -> u64 = Transport::incarnation;
const _: fn(&Transport, EndpointId, u64) = Transport::met;
const _: fn(usize) -> Arc<Requests> = Requests::new;
const _: fn(&Connection) -> Option<String> = refusal;

fn serve(transport: &Transport, app: Router) {
    let requests = Requests::new(8);
    let serve_api =
        move |connection: Connection| http::serve(requests.clone(), connection, app.clone());
    transport.serve(vec![(Protocol::Api, handler(serve_api))]);
}

async fn connect(config: TransportConfig, peer: EndpointId) -> anyhow::Result<()> {
    let _: Vec<Neighbour> = look_around(Duration::from_secs(1)).await?;
    let transport: Transport = Transport::open(config).await?;
    let connected: Result<Connection, ConnectError> = transport.connect(peer, Protocol::Api).await;
    let connection = connected?;
    let _: Response<Incoming> = http::send(&connection, Request::new(Body::empty())).await?;
    let _: (SendStream, RecvStream) = connection.open_bi().await?;
    transport.close().await;
    Ok(())
}

async fn serve_relay(chain: PathBuf, key: PathBuf, access: AccessList) -> anyhow::Result<()> {
    let certificate: Certificate = Certificate::read(chain, key).await?;
    let listener: TcpListener = relay::listen(IpAddr::from([127, 0, 0, 1]), 443).await?;
    relay::serve(
        vec![Door {
            listener: Arc::new(listener),
            certificate: Some(certificate),
        }],
        access,
    )
    .await;
    Ok(())
}
