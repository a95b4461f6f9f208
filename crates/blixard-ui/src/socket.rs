//! Carries streams, consoles and screens of the control API over WebSockets.
//!
//! Streams use WebSockets too, because a browser opens only six HTTP connections to a server for all its tabs.
//! Binary messages have the content. The server sends two kinds of text message: an empty one when the source is open,
//! or a [`Fault`] as JSON when it cannot be opened.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use blixard_api::{ClientError, Fault, FaultKind};
use blixard_core::EndpointId;
use bytes::Bytes;
use data_encoding::BASE64;
use futures::stream::BoxStream;
use futures::{SinkExt, StreamExt, TryStreamExt};
use http::{Request, StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::io::ReaderStream;
use tokio_websockets::{Limits, Message, ServerBuilder, WebSocketStream};

use crate::cluster::{Cluster, Duplex};
use crate::logins::Session;

/// Constant of the handshake in RFC 6455.
const HANDSHAKE_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Largest message of a browser, which is pasted text, and largest fault of a node.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Most bytes read from a console or screen at once.
const CHUNK_BYTES: usize = 64 << 10;

/// Both directions of a stream of the control API.
struct Source {
    output: BoxStream<'static, io::Result<Bytes>>,
    input: Box<dyn AsyncWrite + Unpin + Send>,
}

impl Source {
    fn of((output, input): Duplex) -> Self {
        Self { output: ReaderStream::with_capacity(output, CHUNK_BYTES).boxed(), input }
    }
}

/// Answers the handshake of a request for `/socket/PATH`, and starts a task that carries the stream at `/PATH`.
pub(crate) fn accept(cluster: Arc<Cluster>, session: Arc<Session>, request: Request<Body>) -> Result<Response, Fault> {
    let headers = request.headers();
    let (Some(key), Some(protocol)) =
        (headers.get(header::SEC_WEBSOCKET_KEY), headers.get(header::SEC_WEBSOCKET_PROTOCOL))
    else {
        return Err(Fault::new(FaultKind::BadRequest, "this path serves only WebSockets"));
    };
    let full = |_| Fault::new(FaultKind::Conflict, "this browser has too many open streams: close some tabs");
    let place = session.sockets.clone().try_acquire_owned().map_err(full)?;
    let proof = sha1_smol::Sha1::from([key.as_bytes(), HANDSHAKE_SUFFIX].concat()).digest().bytes();
    let answer = (
        StatusCode::SWITCHING_PROTOCOLS,
        [(header::CONNECTION, "upgrade"), (header::UPGRADE, "websocket")],
        [(header::SEC_WEBSOCKET_ACCEPT, BASE64.encode(&proof))],
        [(header::SEC_WEBSOCKET_PROTOCOL, protocol.clone())],
    );
    let path = request.uri().path_and_query().map_or("", |path| path.as_str()).replacen("/socket", "", 1);
    tokio::spawn(async move {
        let carried = async {
            let stream = TokioIo::new(hyper::upgrade::on(request).await?);
            let limits = Limits::default().max_payload_len(Some(MESSAGE_BYTES_MAX));
            carry(ServerBuilder::new().limits(limits).serve(stream), open(&cluster, session.user, &path).await).await
        };
        if let Some(Err(error)) = session.ended.run_until_cancelled(carried).await {
            tracing::debug!(%error, path, "a WebSocket failed");
        }
        drop(place);
    });
    Ok(answer.into_response())
}

async fn open(cluster: &Cluster, user: EndpointId, path: &str) -> Result<Source, Fault> {
    let fault = |error| match error {
        ClientError::Fault(fault) => fault,
        error => Fault::new(FaultKind::Unavailable, format!("{:#}", anyhow::Error::from(error))),
    };
    let name = |text: &str| text.parse().map_err(|error| Fault::new(FaultKind::BadRequest, format!("{error}")));
    match path.strip_prefix("/v1/vms/").and_then(|rest| rest.split_once('/')) {
        Some((vm, "console")) => cluster.console(user, &name(vm)?).await.map(Source::of).map_err(fault),
        Some((vm, "screen")) => cluster.screen(user, &name(vm)?).await.map(Source::of).map_err(fault),
        _ => {
            let request = Request::get(path).body(Body::empty());
            let request = request.map_err(|error| Fault::new(FaultKind::BadRequest, error.to_string()))?;
            let (head, body) = cluster.forward(user, request).await.into_parts();
            if head.status.is_success() {
                let output = body.into_data_stream().map_err(io::Error::other).boxed();
                return Ok(Source { output, input: Box::new(tokio::io::sink()) });
            }
            let body = axum::body::to_bytes(body, MESSAGE_BYTES_MAX).await.unwrap_or_default();
            let unknown = |_| Fault::new(FaultKind::Internal, format!("the node answered {}", head.status));
            Err(serde_json::from_slice(&body).unwrap_or_else(unknown))
        }
    }
}

/// Copies in both directions until one side ends.
async fn carry(socket: WebSocketStream<TokioIo<Upgraded>>, source: Result<Source, Fault>) -> anyhow::Result<()> {
    let (mut to_browser, mut from_browser) = socket.split();
    match source {
        Err(fault) => to_browser.send(Message::text(serde_json::to_string(&fault)?)).await?,
        Ok(Source { mut output, mut input }) => {
            to_browser.send(Message::text("")).await?;
            let sending = async {
                while let Some(bytes) = output.try_next().await? {
                    to_browser.send(Message::binary(bytes)).await?;
                }
                anyhow::Ok(())
            };
            let receiving = async {
                while let Some(message) = from_browser.try_next().await? {
                    if message.is_binary() {
                        input.write_all(message.as_payload()).await?;
                        input.flush().await?;
                    }
                }
                anyhow::Ok(())
            };
            tokio::select! { ended = sending => ended?, ended = receiving => ended? }
        }
    }
    Ok(to_browser.close().await?)
}
