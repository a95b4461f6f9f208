//! Public facts of a node, which it serves over plain HTTP at `/bootstrap`, and the client that fetches them. Joining
//! nodes and API clients use them to find the node's key.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use blixard_core::{ClusterId, EndpointId, NodeId};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use blixard_runtime::{backoff, tasks};
use blixard_transport::PeerAddress;

/// Offset of the HTTP port of a node from its UDP port.
pub const HTTP_PORT_OFFSET: u16 = 1000;
/// Timeout of one request for the facts.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time for retries while the node's host accepts connections, and the node does not respond.
const SILENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time for retries while the node closes connections, which shows that it runs.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);
/// Limits of the backoff between the retries.
const RETRY_WAIT_MIN: Duration = Duration::from_millis(20);
const RETRY_WAIT_MAX: Duration = Duration::from_millis(500);
/// Largest accepted response. Valid responses are smaller.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// Response of `/bootstrap`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// Number of the node.
    pub node_id: NodeId,
    /// Public key of the node, in hexadecimal.
    pub p2p_node_id: EndpointId,
    /// UDP addresses at which other hosts can reach the node.
    pub p2p_addresses: Vec<std::net::SocketAddr>,
    /// URL of the node's relay, if it has one.
    pub p2p_relay_url: Option<String>,
    /// Cluster that the node belongs to.
    pub cluster_id: ClusterId,
}

impl Bootstrap {
    /// Decodes a response.
    ///
    /// # Errors
    /// When the bytes are not the response of a Blixard node.
    pub fn decode(answer: &[u8]) -> anyhow::Result<Self> {
        serde_json::from_slice(answer).context("the response is not from a Blixard node")
    }

    /// Returns the address under which peers connect to the node.
    pub fn address(&self) -> PeerAddress {
        PeerAddress {
            endpoint: self.p2p_node_id,
            addresses: self.p2p_addresses.clone(),
            relay_url: self.p2p_relay_url.clone(),
        }
    }
}

/// Splits `host:port`. IPv6 addresses are in brackets.
pub fn split_host_port(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let host = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    if host.is_empty() {
        return None;
    }
    Some((host, port.parse().ok()?))
}

/// Returns whether the node closed the connection without a response. It does so when this host has too many open
/// connections to it.
fn closed_without_response(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let by_http = cause
            .downcast_ref::<hyper::Error>()
            .is_some_and(|error| error.is_incomplete_message() || error.is_canceled());
        let kind = cause.downcast_ref::<io::Error>().map(io::Error::kind);
        by_http
            || matches!(
                kind,
                Some(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::NotConnected)
            )
    })
}

/// Requests the facts once. Sets `has_connected` as soon as the host has accepted the connection.
async fn request_once(
    host: &str,
    port: u16,
    has_connected: &mut bool,
) -> anyhow::Result<Bootstrap> {
    let stream = TcpStream::connect((host, port)).await.context("connect")?;
    *has_connected = true;
    let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tasks::spawn(driver);

    let request = http::Request::get("/bootstrap")
        .header(http::header::HOST, host)
        .body(Empty::<bytes::Bytes>::new())?;
    let answer = sender.send_request(request).await?;
    let status = answer.status();
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX)
        .collect()
        .await
        .map_err(|error| anyhow::anyhow!("read the response: {error}"))?
        .to_bytes();

    if !status.is_success() {
        bail!(
            "the node answered {status}: {}",
            String::from_utf8_lossy(&body).trim()
        );
    }
    Bootstrap::decode(&body)
}

/// Fetches the public facts of the node whose UDP port is named by `host:port`. Retries while the node is busy.
///
/// # Errors
/// When the node does not respond, is not ready, or is not a Blixard node.
pub async fn fetch(peer: &str) -> anyhow::Result<Bootstrap> {
    let (host, port) =
        split_host_port(peer).with_context(|| format!("{peer:?} is not of the form HOST:PORT"))?;
    let port = port.checked_add(HTTP_PORT_OFFSET).with_context(|| {
        format!("port {port} is too high: the HTTP port is {HTTP_PORT_OFFSET} higher")
    })?;
    let url = if host.contains(':') {
        format!("http://[{host}]:{port}/bootstrap")
    } else {
        format!("http://{host}:{port}/bootstrap")
    };

    let begin = Instant::now();
    let mut has_connected = false;
    let mut failures = 0;
    loop {
        let request = request_once(host, port, &mut has_connected);
        let answer = tokio::time::timeout(FETCH_TIMEOUT, request).await;
        let may_retry = match &answer {
            Ok(answer) => {
                answer.as_ref().is_err_and(closed_without_response)
                    && begin.elapsed() < BUSY_TIMEOUT
            }
            // A host that accepts the connection is up. That host or this host is only slow.
            Err(_) => has_connected && begin.elapsed() < SILENT_TIMEOUT,
        };
        if !may_retry {
            let answer = answer.unwrap_or_else(|_| {
                let waited_s = begin.elapsed().as_secs();
                Err(anyhow::anyhow!("no answer within {waited_s} s"))
            });
            return answer.with_context(|| format!("request {url}"));
        }
        failures += 1;
        tokio::time::sleep(backoff::after(failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX)).await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_node_that_is_too_busy_to_answer_is_asked_again() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = format!(
            "127.0.0.1:{}",
            listener.local_addr().unwrap().port() - HTTP_PORT_OFFSET
        );
        tokio::spawn(async move {
            let _unanswered = listener.accept().await.unwrap();
            let (mut second, _) = listener.accept().await.unwrap();
            second.read_exact(&mut [0; 4]).await.unwrap();
            second
                .write_all(b"HTTP/1.1 503 Busy\r\ncontent-length: 6\r\n\r\nsecond")
                .await
                .unwrap();
            std::future::pending::<()>().await;
        });
        let error = format!("{:#}", fetch(&peer).await.unwrap_err());
        assert!(error.ends_with(": second"), "{error}");
    }

    #[tokio::test]
    async fn a_node_that_closes_connections_for_twelve_seconds_is_still_asked() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = format!(
            "127.0.0.1:{}",
            listener.local_addr().unwrap().port() - HTTP_PORT_OFFSET
        );
        let busy_until = Instant::now() + Duration::from_secs(12);
        tokio::spawn(async move {
            while Instant::now() < busy_until {
                drop(listener.accept().await.unwrap());
            }
            let (mut last, _) = listener.accept().await.unwrap();
            last.read_exact(&mut [0; 4]).await.unwrap();
            last.write_all(b"HTTP/1.1 503 Busy\r\ncontent-length: 4\r\n\r\nlast")
                .await
                .unwrap();
            std::future::pending::<()>().await;
        });
        let error = format!("{:#}", fetch(&peer).await.unwrap_err());
        assert!(error.ends_with(": last"), "{error}");
    }
}
