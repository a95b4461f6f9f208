//! Items that release 0.2.0 has added to `blixard_node` and `blixard_api`, and those of `blixard_core` that they use.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::{Debug, Display};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use blixard_api::console::{self, ConsolePosition, ConsoleQuery};
use blixard_api::ssh::{self, Key, PublicKey};
use blixard_api::{
    AdjustedView, AuditView, ChangeView, Client, ClientError, DashboardLinkView, Fault, FaultKind,
    Followed, HistoryView, ImageView, LevelView, LocalApi, LogIn, LogLevel, LogLine, LogPage,
    LogSearch, LoginView, Proxy, RecipientView, SampleView, TransferOrder, Tunnel, VmOptionsView,
    VmView, bootstrap, headers,
};
use blixard_core::{
    AuditOperation, BootMode, CloudInitReport, EndpointId, FeatureLevel, Firmware, GuestReport,
    GuestSize, ImageId, LevelObstacle, NameError, NodeId, PublishedPort, Recipient, RecipientKind,
    RecipientName, Rejection, Release, RequestId, Resize, RestartPolicy, State, Topic, UnixMs, Vm,
    VmChange, VmId, VmName, VmOptions, VmPhase,
};
use blixard_node::config::{LogsConfig, NodeConfig, Redacted, UiConfig};
use blixard_node::transport::{self, AccessList, Connection, TicketKind};
use blixard_node::user::UserState;
use blixard_node::{StoredLog, choose_node_id, decode_text, system_time, without_tickets};
use futures::stream::BoxStream;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};

built! {
    LogIn { key: String }
    Recipient { kind: RecipientKind, url: String, topics: BTreeSet<Topic> }
}

fields! {
    AdjustedView { not_resized: Option<String> }
    AuditView { deed: AuditOperation }
    BootMode { firmware: Firmware, cdrom: bool }
    ChangeView { of: Followed }
    CloudInitReport { is_finished: bool, error: Option<String> }
    ConsolePosition { output: u64, input: u64 }
    ConsoleQuery { console: Option<RequestId>, shown: Option<u64> }
    DashboardLinkView { link: String, valid_s: u64, fingerprint: Option<String> }
    GuestReport { addresses: Vec<IpAddr>, cloud_init: Option<CloudInitReport>, size: Option<GuestSize> }
    GuestSize { vcpus: u32, memory_mib: u64 }
    HistoryView { step_s: u32, now: UnixMs, samples: Vec<SampleView> }
    ImageView { boot_mode: BootMode }
    LevelView { level: u8 }
    LogLine {
        number: u64, at: UnixMs, level: LogLevel, guest: Option<VmName>, message: String,
        fields: BTreeMap<String, String>,
    }
    LogPage { node: NodeId, now: UnixMs, lines: Vec<LogLine>, next: u64, newest: u64 }
    LogSearch {
        after: u64, since: Option<UnixMs>, level: Option<LogLevel>, vm: Option<VmName>, text: Option<String>,
        wait: bool,
    }
    LoginView { certificate: String }
    LogsConfig { max_mib: u64, forward: Option<String>, authorization_file: Option<PathBuf>, unit: Option<String> }
    NodeConfig { qemu: Option<PathBuf>, logs: LogsConfig, ui: UiConfig }
    RecipientView {
        name: RecipientName, kind: RecipientKind, address: String, topics: BTreeSet<Topic>, waiting: usize,
        failure: Option<String>,
    }
    Resize { last_run: u64, from: GuestSize, to: GuestSize }
    SampleView {
        at: UnixMs, cpu_permille: u64, memory_bytes: u64, disk_bytes: u64, sent_bytes_per_s: Option<u64>,
        received_bytes_per_s: Option<u64>,
    }
    State {
        level: FeatureLevel, vm_options: BTreeMap<VmId, VmOptions>, boot_modes: BTreeMap<ImageId, BootMode>,
        guests: BTreeMap<VmId, GuestReport>,
    }
    UiConfig { listen: Option<String>, url: Option<String>, certificate: Option<PathBuf>, key: Option<PathBuf> }
    VmChange {
        name: Option<VmName>, vcpus: Option<u32>, memory_mib: Option<u64>, disk_mib: Option<u64>,
        publish: Vec<PublishedPort>, unpublish: Vec<u16>, restart: Option<RestartPolicy>,
        labels: BTreeMap<String, Option<String>>, description: Option<String>, firmware: Option<Firmware>,
        cdrom: Option<bool>, screen: Option<bool>, login: Option<bool>,
    }
    VmOptions {
        labels: BTreeMap<String, String>, description: String, firmware: Option<Firmware>, cdrom: bool, screen: bool,
        no_login: bool, resize: Option<Resize>,
    }
    VmOptionsView {
        labels: BTreeMap<String, String>, description: String, boot_mode: BootMode, screen: bool,
        size_until_restart: Option<GuestSize>,
    }
    VmView { options: VmOptionsView, guest: Option<GuestReport> }
}

variants! {
    Firmware { Bios, Uefi }
    Followed { Cluster, Documents, Transfers, Limits, Paths, Figures }
    LevelObstacle { Version, Label }
    LogLevel { Trace, Debug, Info, Warn, Error }
    RecipientKind { Webhook, Email, Ntfy }
    Rejection { RecipientNameTaken(RecipientName), UnknownRecipient(RecipientName) }
    TicketKind { Cluster, Share, Document }
    Topic { NodeLost, QuorumThin, DiskFull, VmFailed }
    VmPhase { Pending, Preparing, Running, Stopping, Stopped, Failed, Deleting }
}

implements! {
    AsyncRead + AsyncWrite: Tunnel;
    Clone: LocalApi;
    Clone + Debug + Default + DeserializeOwned + Eq + JsonSchema: LogSearch;
    Clone + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize: GuestReport VmChange VmOptionsView;
    Clone + Debug + Default + DeserializeOwned + Eq + Serialize: UiConfig VmOptions;
    Clone + Debug + DeserializeOwned + Eq + JsonSchema + Serialize:
        AdjustedView CloudInitReport HistoryView LogIn LogLine LogPage LoginView RecipientView;
    Clone + Debug + DeserializeOwned + Eq + Serialize: LogsConfig;
    Clone + DeserializeOwned + Eq + JsonSchema + Serialize: DashboardLinkView Recipient;
    Copy + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize: BootMode Firmware;
    Copy + Debug + DeserializeOwned + Eq + JsonSchema + Serialize:
        ChangeView Followed GuestSize LevelView RecipientKind SampleView;
    Copy + Debug + DeserializeOwned + Eq + Serialize: Resize;
    Copy + Debug + DeserializeOwned + JsonSchema: ConsoleQuery;
    Copy + Debug + DeserializeOwned + JsonSchema + Ord + Serialize: LogLevel Topic;
    Copy + Debug + DeserializeOwned + Ord + Serialize: FeatureLevel;
    Copy + Debug + Eq: ConsolePosition LevelObstacle PublicKey VmPhase;
    Copy + Debug + Ord: Release;
    Debug: Key;
    Display: RecipientName;
}

parsed! { PublicKey: String, RecipientName: NameError }

const _: [&str; 4] = [
    headers::REQUEST_HEADER,
    headers::CLIENT_HEADER,
    headers::LOG_POSITION_HEADER,
    headers::VM_HEADER,
];
const _: [&str; 4] = [
    headers::CONSOLE_UPGRADE,
    headers::TUNNEL_UPGRADE,
    ssh::USER,
    transport::KEY_LOST,
];
const _: StoredLog = StoredLog;
const _: fn(String) -> Redacted<String> = Redacted;

const _: fn(&[u8]) -> Option<String> = decode_text;
const _: fn(&str) -> String = without_tickets;
const _: fn(UnixMs) -> SystemTime = system_time;
const _: fn(IpAddr) -> bool = transport::is_private;
const _: fn(&Connection) -> Option<String> = transport::no_room;
const _: fn(&Connection) -> Option<SocketAddr> = transport::address_of_peer;

const _: fn(&str) -> Option<(&str, u16)> = bootstrap::split_host_port;
const _: fn(&VecDeque<u8>, usize) -> &[u8] = console::bytes_after;
const _: fn(ConsoleQuery, &str) -> String = ConsoleQuery::path;
const _: fn(ConsolePosition) -> [(HeaderName, HeaderValue); 2] = ConsolePosition::headers;
const _: fn(&HeaderMap) -> Option<ConsolePosition> = ConsolePosition::of;
const _: fn(FaultKind) -> StatusCode = FaultKind::status;
const _: fn() -> Fault = Fault::wrong_answer;
const _: fn(Client) -> Client = Client::for_running_node;
const _: fn(axum::Router, AccessList) -> LocalApi = LocalApi::new;

const _: [fn(&[u8]) -> Key; 2] = [Key::of_authority, Key::of_client];
const _: fn(&Key) -> PublicKey = Key::public_key;
const _: fn(&Key) -> String = Key::private_file;
const _: fn(&Key, PublicKey, &str, UnixMs, [u8; 32]) -> String = Key::certificate;

const _: fn(Followed) -> &'static str = Followed::word;
const _: fn(LogLevel) -> &'static str = LogLevel::word;
const _: fn(RecipientKind) -> &'static str = RecipientKind::word;
const _: fn(Topic) -> &'static str = Topic::word;
const _: fn(TransferOrder) -> &'static str = TransferOrder::word;
const _: fn(VmPhase) -> &'static str = VmPhase::word;
const _: fn(&str) -> Option<VmPhase> = VmPhase::from_word;

const _: fn(&str) -> Option<Release> = Release::of;
const _: fn(FeatureLevel) -> u8 = FeatureLevel::number;
const _: fn(FeatureLevel) -> Option<FeatureLevel> = FeatureLevel::next;
const _: fn(FeatureLevel) -> Release = FeatureLevel::first_release;
const _: fn(FeatureLevel, &str) -> bool = FeatureLevel::is_readable_by;
const _: fn(FeatureLevel, &str, &BTreeMap<String, String>) -> Option<LevelObstacle> =
    FeatureLevel::obstacle;

const _: fn(&State, &Vm) -> VmOptions = State::options_of;
const _: fn(&State, &Vm) -> BootMode = State::boot_mode;
const _: fn(&State, &Vm, u64) -> GuestSize = State::size_in_run;
const _: fn(&State, VmId, &VmChange) -> Result<(Vm, VmOptions), Rejection> = State::changed_vm;

/// Checks that the paths in `blixard_node::api` name the same types as those of `blixard_api`.
const _: fn(blixard_node::api::Client) -> Client = |client| client;
const _: fn(blixard_api::user::UserState) -> UserState = |user| user;

async fn start(
    config: &NodeConfig,
    user: &UserState,
    client: &mut Client,
) -> anyhow::Result<NodeId> {
    client.switch_node().await;
    let _: LevelView = client.feature_level(false).await?;
    choose_node_id(config, user).await
}

async fn guests(client: &Client, name: &VmName, login: &LogIn) -> Result<(), ClientError> {
    let _: VmView = client.change_vm(name, &VmChange::default()).await?;
    let _: AdjustedView = client.adjust_vm(name).await?;
    let _: LoginView = client.log_in(name, login).await?;
    let _: Tunnel = client.tunnel_to_port(name, 22).await?;
    let _: Tunnel = client.tunnel_to_screen(name).await?;
    Ok(())
}

async fn monitoring(
    client: &Client,
    node: NodeId,
    vm: &VmName,
    span: Duration,
) -> Result<(), ClientError> {
    let _: BoxStream<'static, anyhow::Result<ChangeView>> =
        client.watch_changes(Followed::Cluster, Some(node)).await?;
    let _: DashboardLinkView = client.dashboard_link(node).await?;
    let _: HistoryView = client.node_history(node, span).await?;
    let _: HistoryView = client.vm_history(vm, span).await?;
    let _: LogPage = client.node_log(node, &LogSearch::default()).await?;
    Ok(())
}

async fn notifications(
    client: &Client,
    name: &RecipientName,
    recipient: &Recipient,
) -> Result<(), ClientError> {
    client.add_recipient(name, recipient).await?;
    let _: Vec<RecipientView> = client.recipients().await?;
    client.test_recipient(name).await?;
    client.remove_recipient(name).await
}

async fn forwarding(
    proxy: &Proxy,
    api: &LocalApi,
    client: EndpointId,
    vm: &VmName,
) -> Result<(), ClientError> {
    let _: Response<Body> = proxy.forward(Request::new(Body::empty())).await;
    let _: Response<Body> = api.forward(client, Request::new(Body::empty())).await;
    let _: Tunnel = api.vm_console(client, vm).await?;
    let _: Tunnel = api.tunnel_to_screen(client, vm).await?;
    api.revoked(client).await;
    Ok(())
}
