//! HTTP over streams. Each request has its own stream, so that a slow one does not delay the others.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, anyhow};
use axum::body::Body;
use blixard_core::EndpointId;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tower::ServiceExt;

use super::lenient_send::LenientSend;
use super::stream_timeouts::{TimedBody, TimedSend};
use super::tunnel::{Halves, PooledConnection, RawStream};
use super::{Connection, RecvStream, SendStream, refusal, threads};

/// Time limit for the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the head of a request or an answer.
const HEAD_BYTES_MAX: usize = 32 << 10;

/// Key of the peer that sent a request.
#[derive(Debug, Clone, Copy)]
pub struct Caller(pub EndpointId);

/// Limits the concurrent requests of each key, over all its connections. Further requests wait.
#[derive(Debug)]
pub struct Requests {
    per_key_max: usize,
    // The connections of a key hold its semaphore, so that nothing is kept for keys without connections.
    keys: Mutex<HashMap<EndpointId, Weak<Semaphore>>>,
    /// Each request in progress holds a clone.
    in_progress: Arc<()>,
}

impl Requests {
    /// Creates a limit of `per_key_max` requests for each key.
    pub fn new(per_key_max: usize) -> Arc<Self> {
        Arc::new(Self {
            per_key_max,
            keys: Mutex::default(),
            in_progress: Arc::default(),
        })
    }

    fn of(&self, key: EndpointId) -> Arc<Semaphore> {
        let mut keys = self.keys.lock();
        if let Some(known) = keys.get(&key).and_then(Weak::upgrade) {
            return known;
        }
        keys.retain(|_, known| known.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(self.per_key_max));
        keys.insert(key, Arc::downgrade(&permits));
        permits
    }
}

/// Serves a connection until it ends.
pub async fn serve(requests: Arc<Requests>, connection: Connection, app: axum::Router) {
    let caller = Caller(EndpointId(*connection.remote_id().as_bytes()));
    let permits = requests.of(caller.0);
    while let Ok((send, recv)) = connection.accept_bi().await {
        let app = app.clone();
        let Ok(permit) = permits.clone().acquire_owned().await else {
            return;
        };
        let stream: Halves = tokio::io::join(recv, TimedSend::new(send, connection.clone()));
        let runtime = threads::for_one_more(Arc::strong_count(&requests.in_progress) - 1);
        let counted = requests.in_progress.clone();
        runtime.spawn(async move {
            if let Err(error) = serve_stream(stream, caller, app).await {
                tracing::debug!(peer = %caller.0.short(), %error, "a request failed");
            }
            drop((permit, counted));
        });
    }
}

/// Serves the one request of a stream.
pub async fn serve_stream<S>(stream: S, caller: Caller, app: axum::Router) -> hyper::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(caller);
        let answer = app
            .clone()
            .oneshot(request.map(|body| Body::new(TimedBody::new(body))));
        async move { answer.await.map_err(|never: Infallible| never) }
    });
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .keep_alive(false)
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await
}

/// Sends a request on a new stream. Returns the answer as soon as its head has arrived.
///
/// # Errors
/// When the peer refuses the connection, or the connection ends first.
pub async fn send(
    connection: &Connection,
    request: Request<Body>,
) -> anyhow::Result<Response<Incoming>> {
    let is_upgrade = request.headers().contains_key(http::header::UPGRADE);
    let join = |recv, send: SendStream| {
        if is_upgrade {
            // A connection closes with its last handle, and drops what it has not delivered. This future is one more
            // handle until the peer has received the whole stream.
            tokio::spawn(send.stopped());
        }
        tokio::io::join(recv, LenientSend::new(send))
    };
    send_on(connection, request, join).await
}

/// Sends a request for a tunnel. [`Stream::new`](crate::tunnel::Stream::new) takes the stream of the upgraded answer.
///
/// # Errors
/// As for [`send`].
pub async fn send_for_tunnel(
    connection: &PooledConnection,
    request: Request<Body>,
) -> anyhow::Result<Response<Incoming>> {
    send_on(connection, request, |recv, send| {
        RawStream::new(recv, send, Some(connection.clone()))
    })
    .await
}

async fn send_on<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    connection: &Connection,
    request: Request<Body>,
    join: impl FnOnce(RecvStream, SendStream) -> S,
) -> anyhow::Result<Response<Incoming>> {
    let exchange = async {
        let (send, recv) = connection.open_bi().await.context("open stream")?;
        let (mut sender, driver) = hyper::client::conn::http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            // Otherwise hyper copies each piece of an upload into a buffer of its own.
            .writev(true)
            .handshake(TokioIo::new(join(recv, send)))
            .await
            .context("start HTTP on the stream")?;
        tokio::spawn(async move {
            if let Err(error) = driver.with_upgrades().await {
                tracing::debug!(%error, "a response failed");
            }
        });
        sender
            .send_request(request)
            .await
            .context("exchange request and answer")
    };
    match exchange.await {
        Ok(answer) => Ok(answer),
        Err(error) => match refusal(connection) {
            Some(reason) => Err(anyhow!("the node refused the connection: {reason}")),
            None => Err(error),
        },
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;

    use bytes::Bytes;

    use super::*;
    use crate::{Protocol, SecretKey, Transport, TransportConfig, handler};

    /// Time limit for an answer on a busy host.
    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test(flavor = "multi_thread")]
    async fn closing_an_idle_response_frees_its_request() {
        let open = async || {
            let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            Transport::open(TransportConfig {
                key: SecretKey::generate(),
                bind,
                uses_relays: false,
            })
            .await
            .unwrap()
        };
        let reader = open().await;
        let node = open().await;
        let endless =
            async || Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
        let requests = Requests::new(1);
        let app = axum::Router::new().route("/", axum::routing::get(endless));
        let serving = handler(move |connection| serve(requests.clone(), connection, app.clone()));
        node.serve(vec![(Protocol::Join, serving)]);
        reader.learn(&node.address());
        let connection = reader.connect(node.id(), Protocol::Join).await.unwrap();
        for _ in 0..2 {
            let request = Request::get("/").body(Body::empty()).unwrap();
            let answer = tokio::time::timeout(TIMEOUT, send(&connection, request)).await;
            assert!(
                answer
                    .expect("the earlier request still counts")
                    .unwrap()
                    .status()
                    .is_success()
            );
        }
        reader.close().await;
        node.close().await;
    }

    #[tokio::test]
    async fn requests_and_connections_beyond_the_first_leave_the_thread_of_the_node() {
        let open = async || {
            let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            Transport::open(TransportConfig {
                key: SecretKey::generate(),
                bind,
                uses_relays: false,
            })
            .await
            .unwrap()
        };
        let member = open().await;
        let node = open().await;
        node.access().set_members([member.id()]);
        let endless = async || {
            let thread = std::thread::current().name().unwrap().to_owned();
            let body = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
            ([("thread", thread)], body)
        };
        let app = axum::Router::new().route("/", axum::routing::get(endless));
        let serving = || {
            let app = app.clone();
            handler(move |connection| serve(Requests::new(1000), connection, app.clone()))
        };
        node.serve(vec![
            (Protocol::Peer, serving()),
            (Protocol::Raft, serving()),
        ]);
        let mut open_answers = Vec::new();
        let mut is_away = async |connection: &Connection| {
            let request = Request::get("/").body(Body::empty()).unwrap();
            let answer = send(connection, request).await.unwrap();
            let is_away = answer.headers()["thread"] == blixard_runtime::tasks::OVERFLOW_THREAD;
            open_answers.push(answer);
            is_away
        };

        let first = member.dial(&node.address(), Protocol::Raft).await.unwrap();
        for number in 0..=threads::AT_HOME_MAX {
            assert_eq!(is_away(&first).await, number == threads::AT_HOME_MAX);
        }
        let mut connections = Vec::new();
        for number in 1..=threads::AT_HOME_MAX {
            let connection = member.dial(&node.address(), Protocol::Peer).await.unwrap();
            assert_eq!(is_away(&connection).await, number == threads::AT_HOME_MAX);
            connections.push(connection);
        }
        member.close().await;
        node.close().await;
    }

    #[test]
    fn connections_of_one_key_share_its_request_limit() {
        let requests = Requests::new(2);
        let one = EndpointId([1; 32]);
        let other = EndpointId([2; 32]);
        let first = requests.of(one);
        let second = requests.of(one);
        let taken = (first.try_acquire(), second.try_acquire());
        assert!(second.try_acquire().is_err() && requests.of(one).try_acquire().is_err());
        assert!(requests.of(other).try_acquire().is_ok());
        drop(taken);
        drop((first, second));
        assert!(requests.of(one).try_acquire().is_ok());
        assert!(
            requests.keys.lock().len() <= 2,
            "keys without connections are still stored"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgraded_stream_is_delivered_after_its_connection_is_dropped() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        const BYTES: usize = 1 << 20;
        let open = async || {
            let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            Transport::open(TransportConfig {
                key: SecretKey::generate(),
                bind,
                uses_relays: false,
            })
            .await
            .unwrap()
        };
        let client = open().await;
        let node = open().await;
        node.access().set_members([client.id()]);
        let (report, mut received) = tokio::sync::mpsc::channel(1);
        let app = axum::Router::new().fallback(async move |request: Request<Body>| {
            tokio::spawn(async move {
                let mut stream = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
                report
                    .send(stream.read_to_end(&mut Vec::new()).await.ok())
                    .await
                    .unwrap();
            });
            (
                http::StatusCode::SWITCHING_PROTOCOLS,
                [("connection", "upgrade"), ("upgrade", "test")],
            )
        });
        node.serve(vec![(
            Protocol::Peer,
            handler(move |connection| serve(Requests::new(1), connection, app.clone())),
        )]);
        let connection = client.dial(&node.address(), Protocol::Peer).await.unwrap();
        let request = Request::get("/")
            .header("connection", "upgrade")
            .header("upgrade", "test");
        let answer = send(&connection, request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        let mut stream = TokioIo::new(hyper::upgrade::on(answer).await.unwrap());
        stream.write_all(&vec![7; BYTES]).await.unwrap();
        stream.shutdown().await.unwrap();
        drop((stream, connection));
        assert_eq!(received.recv().await.unwrap(), Some(BYTES));
        client.close().await;
        node.close().await;
    }
}
