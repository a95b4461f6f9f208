//! Requests, responses and errors of the control API.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::{Debug, Display};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use axum::http::Method;
use axum::response::IntoResponse;
use blixard_core::{
    BlobHash, ClientRole, ClusterId, ConfigSource, Deed, Desired, DocumentKey, DocumentName,
    EndpointId, ImageId, ImageKind, ImageName, Manifest, NodeId, PublishedPort, RecoveryRefusal,
    Rejection, Resources, RestartPolicy, Seed, Settings, ShareId, Strategy, TokenId, UnixMs, VmId,
    VmName,
};
use blixard_node::Role;
use blixard_node::api::bootstrap::Bootstrap;
use blixard_node::api::{
    AddImage, AuditView, BlobView, BootView, CachedView, CandidateView, CatalogView, ClientError,
    ClientView, ClusterView, CollectedView, ComparedView, ConfigFileView, ConfinementView,
    CreateDocumentShare, CreateShare, CreateToken, CreateVm, CreatedDocumentShare, CreatedShare,
    CreatedToken, DocumentRight, DocumentShareView, DocumentTicket, DocumentView, EntryView,
    EventFilter, EventView, ExplainView, Fault, FaultKind, GrantClient, HopView, ImageSource,
    ImageView, JoinDocument, LimitsView, LiveView, LogStart, LostNodeView, NodeCacheView,
    NodeSharesView, NodeState, NodeTransfersView, NodeView, OriginView, PassView, PathKind,
    PathsView, PeerBytesView, PeerLimitsView, PeerView, PingView, PrefetchView, PrivilegesView,
    PublishImage, PublishedView, PullImage, PullView, QueuedState, QueuedView, RecoverCluster,
    RecoveryView, RelayedView, RemoveNode, Rule, SetLimits, ShareState, ShareView, StopVm, Target,
    TokenView, TransferLeader, TransferOrder, TransferStatsView, TransferView, VerdictView,
    VerificationView, VerifiedState, VmLog, VmView, ZoneView,
};
use blixard_node::doctor::{Checkup, Finding, Severity};
use blixard_node::transport::{Domain, PeerAddress, Ticket, TicketError};
use bytes::Bytes;
use futures::stream::BoxStream;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

built! {
    AddImage { name: ImageName, source: ImageSource }
    CreateDocumentShare { write: bool, ttl_ms: Option<u64> }
    CreateShare { listing: BlobHash, ttl_ms: Option<u64> }
    CreateToken { ttl_ms: Option<u64>, uses: Option<u32> }
    CreateVm {
        name: VmName, image: ImageName, vcpus: u32, memory_mib: u64, disk_mib: Option<u64>, publish: Vec<PublishedPort>,
        seed: Seed, require: BTreeMap<String, String>, anti_affinity: Option<String>, strategy: Strategy,
        node: Option<NodeId>, restart: RestartPolicy, config_files: Vec<ConfigSource>, lazy: Option<bool>, start: bool,
    }
    EventFilter { vm: Option<VmName>, node: Option<NodeId> }
    GrantClient { role: ClientRole, name: Option<String> }
    JoinDocument { ticket: String }
    PublishImage { note: Option<String> }
    PullImage { name: Option<ImageName>, again: bool }
    RecoverCluster { lost: Vec<NodeId> }
    RemoveNode { force: bool }
    SetLimits { peer: Option<NodeId>, up_bytes_per_s: Option<u64>, down_bytes_per_s: Option<u64> }
    StopVm { timeout_ms: Option<u64> }
    TransferLeader { to: Option<NodeId> }
}

fields! {
    AuditView {
        number: u64, at: UnixMs, client: Option<EndpointId>, client_name: Option<String>, node: Option<NodeId>,
        deed: Deed, object: String, rejection: Option<String>,
    }
    BlobView { hash: BlobHash, bytes: u64 }
    BootView { bytes: u64, places: usize, is_whole: bool }
    Bootstrap {
        node_id: NodeId, p2p_node_id: EndpointId, p2p_addresses: Vec<SocketAddr>, p2p_relay_url: Option<String>,
        cluster_id: ClusterId,
    }
    CachedView {
        image: ImageName, image_id: ImageId, bytes: u64, used_at: UnixMs, pinned: bool, goes: Option<usize>,
        stays: Option<String>,
    }
    CandidateView {
        path: PathKind, address: String, is_used: bool, is_open: bool, round_trip_us: Option<u64>, sent_packets: u64,
        lost_packets: u64, sent_bytes: u64, received_bytes: u64, mtu_bytes: Option<u16>,
    }
    CatalogView { name: DocumentName, origin: Option<OriginView>, images: Vec<PublishedView> }
    Checkup { node: Option<NodeId>, findings: Vec<Finding> }
    ClientView { id: EndpointId, name: String, role: ClientRole, added_at: UnixMs }
    ClusterView {
        cluster_id: ClusterId, seen_by: NodeId, leader: Option<NodeId>, term: u64, voters: usize, voters_changing: bool,
        voters_reachable: Option<usize>, margin: String, settings: Settings, nodes: Vec<NodeView>, zones: Vec<ZoneView>,
        vms: usize, images: usize, state_digest: BlobHash, applied: u64,
    }
    CollectedView { node: NodeId, freed_bytes: u64, used_bytes: u64 }
    ComparedView { base: Option<ImageName>, zero_bytes: u64, known_bytes: u64, fresh_bytes: u64, repeated_bytes: u64 }
    ConfigFileView { source: ConfigSource, changed: Option<bool> }
    ConfinementView {
        privileges: Option<PrivilegesView>, shared_user: Option<String>, memory_mib: Option<u64>,
        processors: Option<u64>, unlimited: Option<String>,
    }
    CreatedDocumentShare { ticket: String, share: DocumentShareView }
    CreatedShare { ticket: String, share: ShareView }
    CreatedToken { ticket: String, token: TokenView }
    DocumentShareView { id: ShareId, write: bool, expired: bool, created_at: UnixMs, expires_at: Option<UnixMs> }
    DocumentTicket { nodes: Vec<PeerAddress>, secret: [u8; 32], name: DocumentName, right: DocumentRight }
    DocumentView { name: DocumentName, keys: usize, bytes: u64, origin: Option<OriginView> }
    EntryView {
        key: DocumentKey, bytes: u64, hash: BlobHash, written_at: UnixMs, written_by: EndpointId, node: Option<NodeId>,
        deleted: bool, latest: bool, here: bool,
    }
    EventView {
        number: u64, at: UnixMs, kind: String, vm: Option<VmName>, image: Option<ImageName>, node: Option<NodeId>,
        by: String, text: String,
    }
    ExplainView { vm: VmName, node: Option<NodeId>, verdicts: Vec<VerdictView> }
    Fault { kind: FaultKind, message: String }
    Finding { about: String, severity: Severity, says: String, advice: Option<String> }
    HopView { name: String, round_trip_us: Option<u64> }
    ImageView {
        id: ImageId, name: ImageName, kind: ImageKind, bytes: u64, manifest: Manifest, holders: Vec<NodeId>,
        unreachable: Vec<NodeId>, wanted: Vec<NodeId>, prefetches: Vec<PrefetchView>, used_by: Vec<VmName>,
        added_at: UnixMs, boot: Option<BootView>,
    }
    LimitsView { node: NodeId, up_bytes_per_s: Option<u64>, down_bytes_per_s: Option<u64>, peers: Vec<PeerLimitsView> }
    LiveView {
        transfer: Option<TransferView>, lazy: bool, last_exit: Option<String>, pid: Option<u32>,
        accelerator: Option<String>, confinement: Option<ConfinementView>,
    }
    LostNodeView { id: NodeId, vms: Vec<VmName> }
    NodeCacheView {
        node: NodeId, silent: Option<String>, used_bytes: u64, max_bytes: Option<u64>, images: Vec<CachedView>,
    }
    NodeSharesView { node: NodeId, silent: Option<String>, shares: Vec<ShareView> }
    NodeTransfersView { node: NodeId, silent: Option<String>, transfers: Vec<QueuedView>, stats: TransferStatsView }
    NodeView {
        id: NodeId, endpoint_id: EndpointId, addresses: Vec<SocketAddr>, relay_url: Option<String>, role: Option<Role>,
        state: NodeState, last_contact_ms: Option<u64>, capacity: Resources, used: Resources, vms: usize,
        labels: BTreeMap<String, String>, version: String,
    }
    OriginView { write: bool, met_at: Option<UnixMs>, failure: Option<String> }
    PassView { pass: String, expires_at: Option<UnixMs> }
    PathsView { node: NodeId, peer: NodeId, reason: Option<String>, paths: Vec<CandidateView>, hops: Vec<HopView> }
    PeerBytesView { peer: Option<NodeId>, endpoint_id: EndpointId, sent_bytes: u64, received_bytes: u64 }
    PeerLimitsView {
        peer: Option<NodeId>, endpoint_id: EndpointId, up_bytes_per_s: Option<u64>, down_bytes_per_s: Option<u64>,
    }
    PeerView {
        node: NodeId, endpoint_id: EndpointId, site: Option<String>, score: u32, reason: Option<String>, failures: u64,
        lies: u64, content_bytes: u64, path: PathKind, via: Vec<NodeId>, path_since: Option<UnixMs>,
        path_reason: Option<String>, lost_permille: Option<u32>, sent_bytes_per_s: u64, received_bytes_per_s: u64,
        round_trip_us: Option<u64>, sent_bytes: u64, received_bytes: u64,
    }
    PingView {
        node: NodeId, peer: NodeId, round_trip_us: u64, path: PathKind, address: Option<String>, clock_ahead_ms: i64,
    }
    PrefetchView { node: NodeId, reason: String, refused: bool }
    PrivilegesView {
        user: u32, group: u32, groups: Vec<u32>, capabilities: Vec<String>, no_new_privileges: bool,
        system_call_filter: bool,
    }
    PublishedView {
        name: ImageName, id: ImageId, kind: ImageKind, bytes: u64, manifest: Manifest, note: Option<String>,
        published_at: UnixMs, here_as: Option<ImageName>, coming: bool,
    }
    PullView { image: ImageId, here: bool, bytes_done: u64, bytes_total: u64, sources: usize, failure: Option<String> }
    QueuedView {
        image: ImageName, image_id: ImageId, priority: String, state: QueuedState, bytes_done: u64, bytes_total: u64,
        bytes_reused: u64, bytes_zero: u64, bytes_per_s: u64, eta_ms: Option<u64>, sources: usize, holders: Vec<NodeId>,
        failures: u32, failure: Option<String>, failure_class: Option<String>, retry_in_ms: Option<u64>,
        deadline_in_ms: Option<u64>,
    }
    RecoveryView {
        node: NodeId, survivors: Vec<NodeId>, lost: Vec<LostNodeView>, away: Vec<NodeId>, lost_images: Vec<ImageName>,
        last_index: u64, last_change: Option<UnixMs>, may_lose_changes: bool,
    }
    RelayedView { keys: Vec<EndpointId>, passes: Vec<PassView> }
    Rule { method: Method, path: &'static str, least: ClientRole }
    ShareView {
        id: ShareId, state: ShareState, name: String, is_folder: bool, files: usize, bytes: u64, created_at: UnixMs,
        expires_at: Option<UnixMs>,
    }
    TokenView { id: TokenId, state: String, uses_left: Option<u32>, expires_at: Option<UnixMs>, created_at: UnixMs }
    TransferStatsView {
        fetched_bytes: BTreeMap<String, u64>, reused_bytes: BTreeMap<String, u64>, done: u64,
        failed: BTreeMap<String, u64>, peers: Vec<PeerBytesView>,
    }
    TransferView { bytes_done: u64, bytes_total: u64, sources: usize, failure: Option<String> }
    VerdictView { node: NodeId, fits: bool, rank: Option<u32>, sort: Option<String>, text: String }
    VerificationView {
        image: ImageName, node: NodeId, state: VerifiedState, bytes_done: u64, bytes_total: u64, damaged: Vec<BlobHash>,
        refetched: bool, failure: Option<String>,
    }
    VmLog { vm: VmId, position: u64, content: BoxStream<'static, io::Result<Bytes>> }
    VmView {
        id: VmId, name: VmName, image: ImageName, image_id: ImageId, vcpus: u32, memory_mib: u64, disk_mib: u64,
        publish: Vec<PublishedPort>, restart: RestartPolicy, node: Option<NodeId>, epoch: u64, desired: Desired,
        phase: String, observed_run: u64, reason: Option<String>, retrying: bool, restarts: u32, since: Option<UnixMs>,
        created_at: UnixMs, config_files: Vec<ConfigFileView>, live: Option<LiveView>,
    }
    ZoneView { name: Option<String>, nodes: usize, voters: usize, is_spare: Option<bool> }
}

variants! {
    ClientError {
        Fault(Fault), Refused(String, EndpointId), Unreachable(anyhow::Error), Lost(anyhow::Error),
        Unreadable(anyhow::Error), Ambiguous(usize),
    }
    DocumentRight { Read([u8; 32]), Write([u8; 32]) }
    FaultKind { BadRequest, Forbidden, NotFound, Conflict, Unavailable, NoLeader, Unknown, Internal }
    ImageSource {
        Disk { disk: BlobHash },
        Kernel { kernel: BlobHash, initrd: Option<BlobHash>, root: Option<BlobHash>, cmdline: String },
    }
    LogStart { Last(u64), At(u64) }
    NodeState { Ready, Joining, Unreachable, Unknown }
    QueuedState { Queued, Running, Paused, Failed }
    Severity { Ok, Warning, Failure }
    ShareState { Ready, Expired, Lost }
    Target { HostPort(String), Domain(Domain), Registry(PathBuf), Ticket(Box<Ticket>), Endpoint(EndpointId) }
    TransferOrder { Fetch, Pause, Resume, Cancel }
    VerifiedState { Running, Sound, Damaged, Failed }
}

implements! {
    Clone + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize:
        ConfinementView CreateToken LiveView StopVm TransferStatsView;
    Clone + Debug + Default + Eq: EventFilter;
    Clone + Debug + DeserializeOwned + Display + Eq + Serialize: DocumentTicket;
    Clone + Debug + DeserializeOwned + Eq + JsonSchema + Serialize:
        AddImage AuditView BlobView CachedView CandidateView CatalogView Checkup ClientView ClusterView ComparedView
        ConfigFileView CreateVm CreatedDocumentShare CreatedShare CreatedToken DocumentShareView DocumentView EntryView
        EventView ExplainView Finding GrantClient HopView ImageSource ImageView JoinDocument LimitsView LostNodeView
        NodeCacheView NodeSharesView NodeTransfersView NodeView OriginView PassView PathsView PeerBytesView
        PeerLimitsView PeerView PingView PrefetchView PrivilegesView PublishImage PublishedView PullImage PullView
        QueuedView RecoverCluster RecoveryView RelayedView ShareView TokenView TransferView VerdictView
        VerificationView VmView ZoneView;
    Clone + Debug + DeserializeOwned + Eq + Serialize: Bootstrap;
    Clone + Debug + Eq: Rule Target;
    Clone + DeserializeOwned + Eq + Error + IntoResponse + JsonSchema + Serialize: Fault;
    Clone + DeserializeOwned + Eq + Serialize: DocumentRight;
    Copy + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize: RemoveNode SetLimits TransferLeader;
    Copy + Debug + DeserializeOwned + Eq + JsonSchema + Serialize:
        BootView CollectedView CreateDocumentShare CreateShare FaultKind NodeState QueuedState ShareState TransferOrder
        VerifiedState;
    Copy + Debug + DeserializeOwned + JsonSchema + Ord + Serialize: Severity;
    Copy + Debug + Eq: LogStart;
    Error: ClientError;
}

parsed! { DocumentTicket: TicketError, Target: anyhow::Error }

const _: fn(&[u8]) -> anyhow::Result<Bootstrap> = Bootstrap::decode;
const _: fn(&Bootstrap) -> PeerAddress = Bootstrap::address;
const _: fn(&DocumentRight) -> bool = DocumentRight::is_write;
const _: fn(&QueuedView) -> Option<String> = QueuedView::failed;
const _: fn(&VmView) -> Option<Result<(), String>> = VmView::settled;

const _: fn(FaultKind, String) -> Fault = Fault::new;
const _: fn(String) -> Fault = Fault::not_found;
const _: fn(String) -> Fault = Fault::bad_request;
const _: fn(anyhow::Error) -> Fault = Fault::from;
const _: fn(RecoveryRefusal) -> Fault = Fault::from;
const _: fn(Rejection) -> Fault = Fault::from;
const _: fn(Fault) -> ClientError = ClientError::from;
const _: fn(&ClientError) -> bool = ClientError::is_passing;

const _: fn(&str, String) -> Finding = Finding::ok;
const _: fn(&str, String, String) -> Finding = Finding::warning;
const _: fn(&str, String, String) -> Finding = Finding::failure;
const _: fn(Severity) -> &'static str = Severity::word;
