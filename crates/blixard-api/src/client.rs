//! Client side of the control API.

mod access;
mod batches;
mod cache;
mod catalogs;
mod cluster;
mod connect;
mod console;
mod definitions;
mod devices;
mod documents;
mod domains;
mod guests;
mod local;
mod logins;
mod members;
mod monitoring;
mod moves;
mod networks;
mod notifications;
mod operations;
mod points;
mod policies;
mod pools;
mod reach;
mod recovery;
mod relays;
mod shares;
mod stale;
mod storage;
mod teams;
mod transfers;
mod trash;
mod uploads;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use axum::body::Body;
use blixard_core::{EndpointId, ErrorCode, ImageName, NodeId, RequestId, VmName};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt};
use tokio_util::task::AbortOnDropHandle;

use connect::Busy;
pub use console::Console;
pub use guests::{LogStart, Tunnel, VmLog};
pub use local::LocalApi;

use super::fault::{Fault, FaultKind};
use super::views::{
    AddImage, ComparedView, CreateVm, EventFilter, EventView, ExplainView, ImageView, StopVm,
    VmView,
};
use crate::headers::REQUEST_HEADER;
use blixard_runtime::trace::{self, TraceContext};
use blixard_transport::{
    Connection, PeerAddress, SecretKey, Transport, TransportConfig, http as wire,
};

/// Most attempts of a request whose connection failed. The node may be restarting, or another node of the ticket may
/// respond.
const ATTEMPTS_MAX: u32 = 3;
/// Wait between two attempts.
const RETRY_WAIT: Duration = Duration::from_millis(300);
/// Largest JSON response: a list of 100,000 VMs.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// Longest line of a followed stream. The largest possible VM takes a small part of it.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// Timeout of one attempt. The node itself reports a missing leader sooner.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Client of the control API. It is connected to one node at a time.
#[derive(Debug, Clone)]
pub struct Client {
    transport: Transport,
    peers: Vec<PeerAddress>,
    /// Members that the client has learned of after `peers` was set. Its copies share them.
    later_members: Arc<Mutex<Vec<EndpointId>>>,
    /// Node that the client tries first: the node that it used last, unless that node is busy.
    preferred: Arc<Mutex<Option<EndpointId>>>,
    /// Time until which the first connection is tried again, because a node is known to run.
    dial_until: Option<Instant>,
    /// Callback for each stale response; `None` unless the caller accepts stale responses.
    on_stale: Option<fn(NodeId)>,
    /// Value of the header that names the project.
    project: Option<Arc<http::HeaderValue>>,
    /// Task that updates the addresses of the members. It ends with the last copy of this client.
    _refresh: Option<Arc<AbortOnDropHandle<()>>>,
}

/// Reason why a request has no result.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The node responded with a fault.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The node refused this client's key.
    #[error("{0}. This client's key is {1}")]
    Refused(String, EndpointId),
    /// No node could be reached.
    #[error("no node could be reached")]
    Unreachable(#[source] anyhow::Error),
    /// A node was reached, and the connection ended before the response was complete.
    #[error("the connection to the node was lost before the response was complete")]
    Lost(#[source] anyhow::Error),
    /// This version of Blixard cannot decode the response.
    #[error("the node's response cannot be decoded")]
    Unreadable(#[source] anyhow::Error),
    /// The request acts on the node that receives it, and the client knows several nodes.
    #[error("the request acts on the node that receives it, and {0} nodes are known")]
    Ambiguous(usize),
}

impl ClientError {
    /// Returns the code of the error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Fault(fault) => fault.code,
            Self::Refused(..) => ErrorCode::NotPermitted,
            Self::Unreachable(_) => ErrorCode::Unavailable,
            Self::Lost(_) => ErrorCode::OutcomeUnknown,
            Self::Unreadable(_) => ErrorCode::Internal,
            Self::Ambiguous(_) => ErrorCode::InvalidRequest,
        }
    }

    /// Returns true if the node's release does not know the request, or the feature level does not allow it yet.
    pub fn needs_upgrade(&self) -> bool {
        self.code() == ErrorCode::NeedsUpgrade
    }
}

/// Formats the filter as the rest of a query string.
fn filter_query(filter: &EventFilter) -> String {
    optional_query("&vm", filter.vm.as_ref()) + &optional_query("&node", filter.node)
}

/// Formats a parameter of a query string, or nothing without a value. `key` begins with its separator.
fn optional_query(key: &str, value: Option<impl std::fmt::Display>) -> String {
    match value {
        Some(value) => format!("{key}={value}"),
        None => String::new(),
    }
}

/// Returns the error for a request that has exceeded [`ANSWER_TIMEOUT`].
fn no_answer() -> ClientError {
    ClientError::Lost(anyhow!("no answer within {} s", ANSWER_TIMEOUT.as_secs()))
}

/// Reads the whole body of a response.
async fn read_body(answer: Response<Incoming>, bytes_max: usize) -> Result<Bytes, ClientError> {
    match Limited::new(answer.into_body(), bytes_max).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => Err(ClientError::Lost(anyhow!("read the response: {error}"))),
    }
}

fn unreachable(error: impl Into<anyhow::Error>) -> ClientError {
    ClientError::Unreachable(error.into())
}

/// Returns an HTTP request that upgrades its stream to `protocol`.
fn upgrade_request(path: &str, protocol: &str) -> Result<Request<Body>, ClientError> {
    let request = Request::get(path)
        .header(http::header::HOST, "blixard")
        .header(http::header::CONNECTION, "upgrade");
    request
        .header(http::header::UPGRADE, protocol)
        .body(Body::empty())
        .map_err(unreachable)
}

fn unreadable_json(error: serde_json::Error) -> ClientError {
    ClientError::Unreadable(anyhow::Error::new(error).context("read its JSON"))
}

/// Turns a response that is a fault into an error.
async fn answer_of(answer: Response<Incoming>) -> Result<Response<Incoming>, ClientError> {
    let status = answer.status();
    if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(answer);
    }
    let body = read_body(answer, ANSWER_BYTES_MAX).await?;
    let fault = Fault::decode(&body).unwrap_or_else(|| {
        let text = format!("{status}: {}", String::from_utf8_lossy(&body));
        Fault::new(FaultKind::Internal, text)
    });
    Err(fault.into())
}

/// Returns the body of a response as a stream.
fn bytes_of(
    answer: Response<Incoming>,
) -> impl Stream<Item = std::io::Result<Bytes>> + Send + use<> {
    answer
        .into_body()
        .into_data_stream()
        .map_err(std::io::Error::other)
}

/// Decodes a stream of JSON lines.
fn lines_of<T: DeserializeOwned + Send + 'static>(
    bytes: impl Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    what: &'static str,
) -> BoxStream<'static, anyhow::Result<T>> {
    let lines = tokio_util::io::StreamReader::new(Box::pin(bytes));
    futures::stream::try_unfold(lines, move |mut lines| async move {
        let mut line = Vec::new();
        let read = (&mut lines)
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .await;
        if read.with_context(|| format!("follow {what}"))? == 0 {
            return Ok(None);
        }
        if line.len() as u64 == LINE_BYTES_MAX && !line.ends_with(b"\n") {
            bail!("a line about {what} has more than {LINE_BYTES_MAX} bytes");
        }
        let value =
            serde_json::from_slice(&line).with_context(|| format!("read a line about {what}"))?;
        Ok(Some((value, lines)))
    })
    .boxed()
}

impl Client {
    /// Opens an endpoint with the user's key. The client connects to a node when the first request needs it.
    ///
    /// # Errors
    /// When no socket can be opened.
    pub async fn open(key: SecretKey, peers: Vec<PeerAddress>) -> anyhow::Result<Self> {
        let bind = vec![
            std::net::SocketAddr::from(([0, 0, 0, 0], 0)),
            std::net::SocketAddr::from(([0; 16], 0)),
        ];
        let transport = Transport::open(TransportConfig {
            key,
            bind,
            uses_relays: true,
        })
        .await?;
        for peer in &peers {
            transport.learn(peer);
        }
        Ok(Self {
            transport,
            peers,
            later_members: Arc::default(),
            preferred: Arc::default(),
            dial_until: None,
            on_stale: None,
            project: None,
            _refresh: None,
        })
    }

    /// Closes the connection, so that the node does not have to wait for a timeout.
    pub async fn close(&self) {
        self.transport.close().await;
    }

    /// Sends a request once, and returns the response unchanged.
    pub(super) async fn forward(
        &self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, ClientError> {
        let connection = self.connect().await?;
        let answer = wire::send(&connection, self.with_project(request))
            .await
            .map_err(|error| self.send_failure(&connection, error))?;
        self.report_stale(answer.headers());
        Ok(answer)
    }

    fn send_failure(&self, connection: &Connection, error: anyhow::Error) -> ClientError {
        if let Some(reason) = blixard_transport::refusal(connection) {
            return ClientError::Refused(reason, self.transport.id());
        }
        match blixard_transport::no_room(connection) {
            Some(reason) => unreachable(Busy(reason)),
            None => ClientError::Lost(error),
        }
    }

    /// Sends a request once. A response that is a fault becomes an error.
    async fn once(&self, mut request: Request<Body>) -> Result<Response<Incoming>, ClientError> {
        if let Some(context) = TraceContext::current()
            && let Ok(context) = context.to_string().parse()
        {
            request.headers_mut().insert(trace::HEADER, context);
        }
        answer_of(self.forward(request).await?).await
    }

    /// Sends a request with a JSON body, and retries when the connection fails. All attempts have the same request id,
    /// so they have one effect in total.
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T, ClientError> {
        self.call_noting_loss(method, path, body, &mut false).await
    }

    /// Sends a request as [`call`](Self::call) does, and sets `was_lost` when the connection of an attempt was lost.
    async fn call_noting_loss<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
        was_lost: &mut bool,
    ) -> Result<T, ClientError> {
        let body = match body {
            Some(body) => serde_json::to_vec(body),
            None => Ok(Vec::new()),
        };
        let answer = self.send_json(method, path, body, was_lost).await?;
        serde_json::from_slice(&answer).map_err(unreadable_json)
    }

    /// Sends an encoded body, and returns the JSON of the response. This function is not generic, so that it is
    /// compiled once, and not for each type of request.
    async fn send_json(
        &self,
        method: Method,
        path: &str,
        body: serde_json::Result<Vec<u8>>,
        was_lost: &mut bool,
    ) -> Result<Bytes, ClientError> {
        let body = Bytes::from(body.map_err(unreachable)?);
        let mut id = [0; 16];
        getrandom::fill(&mut id)
            .map_err(|error| unreachable(anyhow!("generate a request id: {error}")))?;
        let request = || {
            let request = Request::builder()
                .method(method.clone())
                .uri(path)
                .header(http::header::HOST, "blixard")
                .header(http::header::CONTENT_TYPE, "application/json")
                .header(REQUEST_HEADER, RequestId(id).to_string());
            request.body(Body::from(body.clone())).map_err(unreachable)
        };
        let answer = self.exchange(&request, ANSWER_BYTES_MAX, was_lost).await?;
        if answer.is_empty() {
            return Ok(Bytes::from_static(b"null"));
        }
        Ok(answer)
    }

    /// Returns the body of the response to a request that may be repeated. Retries when the connection is lost or the
    /// node stops, and then sets `was_lost`.
    async fn exchange(
        &self,
        request: &(dyn Fn() -> Result<Request<Body>, ClientError> + Sync),
        bytes_max: usize,
        was_lost: &mut bool,
    ) -> Result<Bytes, ClientError> {
        let attempt = || async {
            let exchange = async { read_body(self.once(request()?).await?, bytes_max).await };
            tokio::time::timeout(ANSWER_TIMEOUT, exchange)
                .await
                .map_err(|_| no_answer())?
        };

        let mut attempts = 0;
        // Fault of an attempt that a stopping node may have carried out. `NoLeader` does not count as such.
        let mut interrupted = None;
        loop {
            attempts += 1;
            match self.retry_while_busy(attempt).await {
                Err(ClientError::Lost(_)) if attempts < ATTEMPTS_MAX => *was_lost = true,
                Err(ClientError::Fault(fault))
                    if fault.code == ErrorCode::NodeStopping && attempts < ATTEMPTS_MAX =>
                {
                    *was_lost = true;
                    if fault.kind != FaultKind::NoLeader {
                        interrupted = Some(fault);
                    }
                    self.prefer_next();
                }
                // A node that responded a moment ago is probably restarting. A node that never responded is probably
                // down.
                Err(ClientError::Unreachable(_)) if *was_lost && attempts < ATTEMPTS_MAX => {}
                // Only the fault of the interrupted attempt says whether the request may have taken effect.
                Err(error) if error.is_passing() => {
                    return Err(match interrupted {
                        Some(fault) => ClientError::Fault(fault),
                        None => error,
                    });
                }
                answer => return answer,
            }
            tokio::time::sleep(RETRY_WAIT).await;
        }
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.call(Method::GET, path, None::<&()>).await
    }

    async fn open_stream(&self, path: &str) -> Result<Response<Incoming>, ClientError> {
        self.send_without_body(Method::GET, path).await
    }

    /// Sends a request without a body, and returns the response unread. Retries only while the node is busy.
    async fn send_without_body(
        &self,
        method: Method,
        path: &str,
    ) -> Result<Response<Incoming>, ClientError> {
        self.retry_while_busy(|| async {
            let request = Request::builder()
                .method(method.clone())
                .uri(path)
                .header(http::header::HOST, "blixard")
                .body(Body::empty());
            self.once(request.map_err(unreachable)?).await
        })
        .await
    }

    async fn stream(
        &self,
        path: &str,
    ) -> Result<impl Stream<Item = std::io::Result<Bytes>> + use<>, ClientError> {
        Ok(bytes_of(self.open_stream(path).await?))
    }

    /// Creates an image from uploaded blobs.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn add_image(&self, request: &AddImage) -> Result<ImageView, ClientError> {
        self.call(Method::POST, "/v1/images", Some(request)).await
    }

    /// Lists the images.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn images(&self) -> Result<Vec<ImageView>, ClientError> {
        self.get("/v1/images").await
    }

    /// Returns an image.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn image(&self, name: &ImageName) -> Result<ImageView, ClientError> {
        self.get(&format!("/v1/images/{name}")).await
    }

    /// Compares an image's disk with that of `base`. Without a base, counts only its zeros and repeated content.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn compare_images(
        &self,
        name: &ImageName,
        base: Option<&ImageName>,
    ) -> Result<ComparedView, ClientError> {
        let query = optional_query("?base", base);
        self.get(&format!("/v1/images/{name}/compare{query}")).await
    }

    /// Deletes an image.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_image(&self, name: &ImageName) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/images/{name}"), None::<&()>)
            .await
    }

    /// Returns the bytes of one part of an image: `disk`, `kernel`, `initrd` or `root`.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn export_image(
        &self,
        name: &ImageName,
        part: &str,
    ) -> Result<impl Stream<Item = std::io::Result<Bytes>> + use<>, ClientError> {
        self.stream(&format!("/v1/images/{name}/parts/{part}"))
            .await
    }

    /// Creates a VM with the properties of release 0.1.0. [`Client::put_definition`] takes all properties.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create_vm(&self, request: &CreateVm) -> Result<VmView, ClientError> {
        self.call(Method::POST, "/v1/vms", Some(request)).await
    }

    /// Lists the VMs.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vms(&self, stale: bool) -> Result<Vec<VmView>, ClientError> {
        self.vms_with_labels(stale, &[]).await
    }

    /// Returns a VM, with the live state that its node reports.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vm(&self, name: &VmName) -> Result<VmView, ClientError> {
        self.get(&format!("/v1/vms/{name}{}", self.fallback_query('?')))
            .await
    }

    /// Starts a VM.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn start_vm(&self, name: &VmName) -> Result<VmView, ClientError> {
        self.call(Method::POST, &format!("/v1/vms/{name}/start"), None::<&()>)
            .await
    }

    /// Stops a VM.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn stop_vm(&self, name: &VmName, request: &StopVm) -> Result<VmView, ClientError> {
        self.call(Method::POST, &format!("/v1/vms/{name}/stop"), Some(request))
            .await
    }

    /// Restarts a VM.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn restart_vm(&self, name: &VmName, request: &StopVm) -> Result<VmView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/vms/{name}/restart"),
            Some(request),
        )
        .await
    }

    /// Deletes a VM and all its files.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_vm(&self, name: &VmName) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/vms/{name}"), None::<&()>)
            .await
    }

    /// Explains for each node why the VM is or is not placed there.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn explain_vm(&self, name: &VmName) -> Result<ExplainView, ClientError> {
        self.get(&format!("/v1/vms/{name}/explain")).await
    }

    /// Streams the VM, and again after each change, until it is deleted.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn watch_vm(
        &self,
        name: &VmName,
    ) -> Result<impl Stream<Item = anyhow::Result<VmView>> + use<>, ClientError> {
        let bytes = self.stream(&format!("/v1/vms/{name}/watch")).await?;
        Ok(lines_of(bytes, "the vm"))
    }

    /// Lists the latest events, oldest first.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn events(
        &self,
        filter: &EventFilter,
        last: usize,
    ) -> Result<Vec<EventView>, ClientError> {
        self.get(&format!("/v1/events?last={last}{}", filter_query(filter)))
            .await
    }

    /// Streams the events with a number above `after`, and then new ones as they happen.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn watch_events(
        &self,
        filter: &EventFilter,
        after: u64,
    ) -> Result<impl Stream<Item = anyhow::Result<EventView>> + use<>, ClientError> {
        let bytes = self
            .stream(&format!(
                "/v1/events/watch?after={after}{}",
                filter_query(filter)
            ))
            .await?;
        Ok(lines_of(bytes, "events"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn lines(
        pieces: impl IntoIterator<Item = Vec<u8>, IntoIter: Send + 'static>,
    ) -> BoxStream<'static, anyhow::Result<u32>> {
        let pieces = pieces.into_iter().map(|piece| Ok(Bytes::from(piece)));
        lines_of(futures::stream::iter(pieces), "a test")
    }

    #[tokio::test]
    async fn lines_may_span_pieces_and_have_a_length_limit() {
        let read: Vec<u32> = lines([b"1\n2".to_vec(), b"3\n4".to_vec()])
            .try_collect()
            .await
            .unwrap();
        assert_eq!(read, [1, 23, 4]);
        let mut endless = lines(std::iter::repeat(vec![b'1'; 4096]));
        let error = endless.next().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("more than"), "{error:#}");
    }
}
