//! An HTTP proxy on loopback, in this process, through which the endpoint connects to its relays.
//!
//! It works around a problem with unreachable relays. iroh (1.7) puts packets for a relay into a short queue. While
//! that queue is full, iroh sends through no other relay either. iroh empties the queue every few seconds while it
//! dials the relay, but not between two dials. It dials a host that is down nearly all the time. But when only the
//! relay's process has ended, the host refuses each connection at once, and iroh is hardly ever dialling. So the
//! proxy hides the refusal, and dials the relay again and again while iroh waits.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::body::Body;
use blixard_runtime::tasks;
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use tower::ServiceExt;

/// Time limit for dialling one address of a relay. iroh gives up after ten seconds in total.
const DIAL_TIMEOUT: Duration = Duration::from_secs(8);
/// Time limit for waiting for a relay. iroh has given up by then, and a longer wait would only occupy one of the
/// limited connections of the proxy.
const WAIT_MAX: Duration = Duration::from_secs(12);
/// Wait between a refusal and the next dial.
const PAUSE: Duration = Duration::from_millis(250);
/// Time limit for the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of connections. The endpoint has one to each of a few relays, and some more while it measures them.
const CONNECTIONS_MAX: usize = 64;
/// Maximum size of an answer to a request that measures a relay.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// A proxy that runs until it is dropped.
#[derive(Debug)]
pub(crate) struct Proxy {
    /// URL of the proxy, with its password.
    pub(crate) url: String,
    _serving: AbortOnDropHandle<()>,
}

impl Proxy {
    /// Starts the proxy.
    ///
    /// # Errors
    /// When no port on loopback can be bound.
    pub(crate) async fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.context("bind a port of 127.0.0.1 for the relay proxy")?;
        let address = listener
            .local_addr()
            .context("read the port of the relay proxy")?;
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).context("generate the password of the relay proxy")?;
        let secret = data_encoding::HEXLOWER.encode(&secret);
        let url = format!("http://relays:{secret}@{address}/");
        let expected = format!(
            "Basic {}",
            data_encoding::BASE64.encode(format!("relays:{secret}").as_bytes())
        );
        let serving = AbortOnDropHandle::new(tasks::spawn(serve(listener, expected.into())));
        Ok(Self {
            url,
            _serving: serving,
        })
    }
}

async fn serve(listener: TcpListener, expected: Arc<str>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            // Most likely there are no free file descriptors. Wait until some are closed.
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let permit = Arc::new(permit);
        let expected = expected.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let expected = expected.clone();
            let permit = permit.clone();
            async move {
                // Any program on this host can connect, so check the password.
                if !is_allowed(request.headers(), &expected) {
                    return Ok(status(StatusCode::PROXY_AUTHENTICATION_REQUIRED));
                }
                let answer = match request.method() {
                    &Method::CONNECT => join(request, permit).await,
                    _ => forward(request).await,
                };
                Ok::<_, std::convert::Infallible>(answer.unwrap_or_else(|error| {
                    tracing::debug!(error = format!("{error:#}"), "a relay does not answer");
                    status(StatusCode::BAD_GATEWAY)
                }))
            }
        });
        tasks::spawn(async move {
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEAD_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades();
            if let Err(error) = connection.await {
                tracing::trace!(%error, "a request to a relay ended early");
            }
        });
    }
}

fn is_allowed(headers: &HeaderMap, expected: &str) -> bool {
    // Hashes are compared, so that the time of the comparison reveals nothing about the password.
    let given = headers
        .get(PROXY_AUTHORIZATION)
        .map(|given| blake3::hash(given.as_bytes()));
    given == Some(blake3::hash(expected.as_bytes()))
}

fn status(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

async fn dial(relay: &Uri) -> anyhow::Result<TcpStream> {
    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(DIAL_TIMEOUT));
    connector.set_nodelay(true);
    let stream = connector
        .oneshot(relay.clone())
        .await
        .with_context(|| format!("connect to {relay}"))?;
    Ok(stream.into_inner())
}

/// Connects the caller to a relay, as soon as the relay accepts the connection.
async fn join<P: Send + 'static>(
    request: Request<Incoming>,
    permit: P,
) -> anyhow::Result<Response<Body>> {
    let relay = request
        .uri()
        .authority()
        .context("a request names no relay")?;
    let relay = Uri::builder()
        .scheme("http")
        .authority(relay.clone())
        .path_and_query("/")
        .build()?;
    let dialling = async {
        loop {
            match dial(&relay).await {
                Ok(stream) => return stream,
                Err(error) => {
                    tracing::trace!(error = format!("{error:#}"), "dialling a relay again")
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    let mut stream = tokio::time::timeout(WAIT_MAX, dialling)
        .await
        .context("wait for a relay")?;
    tasks::spawn(async move {
        let Ok(caller) = hyper::upgrade::on(request).await else {
            return;
        };
        let (mut from_caller, mut to_caller) = tokio::io::split(TokioIo::new(caller));
        let (mut from_relay, mut to_relay) = stream.split();
        // Close both directions when one direction ends. Neither iroh nor a relay half-closes a connection, and the
        // remaining direction would stay open if the relay's host is lost.
        tokio::select! {
            biased;
            _ = tokio::io::copy(&mut from_relay, &mut to_caller) => {}
            _ = tokio::io::copy(&mut from_caller, &mut to_relay) => {}
        }
        drop(permit);
    });
    Ok(status(StatusCode::OK))
}

/// Forwards a plain HTTP request to a relay. The endpoint measures relays this way, so a refusal is reported at once.
async fn forward(mut request: Request<Incoming>) -> anyhow::Result<Response<Body>> {
    let stream = dial(request.uri()).await?;
    let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let driving = AbortOnDropHandle::new(tasks::spawn(driver));

    let authority = request
        .uri()
        .authority()
        .context("a request names no relay")?
        .as_str()
        .parse()?;
    request.headers_mut().remove(PROXY_AUTHORIZATION);
    request.headers_mut().entry(HOST).or_insert(authority);
    let path = request.uri().path_and_query().cloned();
    *request.uri_mut() = path.map(Uri::from).unwrap_or_default();

    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = axum::body::to_bytes(Body::new(body), ANSWER_BYTES_MAX).await?;
    drop(driving);
    Ok(Response::from_parts(head, Body::from(body)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpSocket;

    use super::*;

    /// Sends a request, and returns the head of the answer.
    async fn ask(proxy: &Proxy, request_text: &str) -> (String, TcpStream) {
        let (_, address) = proxy.url.trim_end_matches('/').split_once('@').unwrap();
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request_text.as_bytes()).await.unwrap();
        let mut answer = vec![];
        while !answer.ends_with(b"\r\n\r\n") {
            answer.push(stream.read_u8().await.unwrap());
        }
        (String::from_utf8(answer).unwrap(), stream)
    }

    fn secret(proxy: &Proxy) -> String {
        let (secret, _) = proxy
            .url
            .trim_start_matches("http://")
            .split_once('@')
            .unwrap();
        format!(
            "Proxy-Authorization: Basic {}\r\n",
            data_encoding::BASE64.encode(secret.as_bytes())
        )
    }

    /// A port that is bound but not listening: it refuses connections.
    fn refusing_port() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    #[tokio::test]
    async fn a_refused_connection_to_a_relay_is_retried() {
        let proxy = Proxy::start().await.unwrap();
        let (socket, relay) = refusing_port();
        let request_text = format!(
            "CONNECT {relay} HTTP/1.1\r\nHost: 127.0.0.1\r\n{}\r\n",
            secret(&proxy)
        );
        let answer = ask(&proxy, &request_text);
        tokio::pin!(answer);
        let refusals = tokio::time::timeout(2 * PAUSE, &mut answer).await;
        assert!(refusals.is_err(), "{refusals:?}");
        let listener = socket.listen(1).unwrap();
        let ((answer, mut caller), accepted) = tokio::join!(answer, listener.accept());
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        let mut relay = accepted.unwrap().0;
        caller.write_all(b"there").await.unwrap();
        relay.write_all(b"back!").await.unwrap();
        let mut received = [[0; 5]; 2];
        relay.read_exact(&mut received[0]).await.unwrap();
        caller.read_exact(&mut received[1]).await.unwrap();
        assert_eq!(received, [*b"there", *b"back!"]);
        drop(relay);
        assert_eq!(
            caller.read(&mut [0]).await.unwrap(),
            0,
            "the connection stays open without the relay"
        );
    }

    #[tokio::test]
    async fn measuring_requests_are_forwarded_and_refusals_reported() {
        let proxy = Proxy::start().await.unwrap();
        let (socket, relay) = refusing_port();
        let request_text =
            |secret| format!("GET http://{relay}/ping HTTP/1.1\r\nHost: 127.0.0.1\r\n{secret}\r\n");
        let (answer, _) = ask(&proxy, &request_text(secret(&proxy))).await;
        assert!(answer.starts_with("HTTP/1.1 502"), "{answer}");
        let router =
            axum::Router::new().route("/ping", axum::routing::get(async || StatusCode::NO_CONTENT));
        let listener = socket.listen(1).unwrap();
        let _serving =
            AbortOnDropHandle::new(tokio::spawn(async { axum::serve(listener, router).await }));
        let (answer, _) = ask(&proxy, &request_text(secret(&proxy))).await;
        assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
        let (answer, _) = ask(&proxy, &request_text(String::new())).await;
        assert!(answer.starts_with("HTTP/1.1 407"), "{answer}");
    }
}
