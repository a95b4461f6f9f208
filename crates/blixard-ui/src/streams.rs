//! Carries streams of the control API, and the terminals and screens of guests, over WebSockets.
//!
//! Streams use WebSockets too, because a browser opens only six HTTP connections to a server for all its tabs.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use blixard_api::{Fault, FaultKind};
use blixard_core::EndpointId;
use blixard_runtime::tasks;
use data_encoding::BASE64;
use futures::TryStreamExt;
use http::{Method, Request, StatusCode, header};
use serde::de::IgnoredAny;

use crate::cluster::Cluster;
use crate::logins::Session;
use crate::socket::Socket;
use crate::{screen, shell, terminal};

/// Constant of the handshake in RFC 6455.
const HANDSHAKE_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Answers the handshake of a request for `/socket/PATH`, and starts a task that carries the stream at `/PATH`.
pub(crate) fn accept(
    cluster: Arc<Cluster>,
    session: Arc<Session>,
    request: Request<Body>,
) -> Result<Response, Fault> {
    let headers = request.headers();
    let (Some(key), Some(protocol)) = (
        headers.get(header::SEC_WEBSOCKET_KEY),
        headers.get(header::SEC_WEBSOCKET_PROTOCOL),
    ) else {
        return Err(Fault::new(
            FaultKind::BadRequest,
            "this path serves only WebSockets",
        ));
    };
    let full = |_| {
        Fault::new(
            FaultKind::Conflict,
            "this browser has too many open streams: close some tabs",
        )
    };
    let place = session.sockets.clone().try_acquire_owned().map_err(full)?;
    let proof = sha1_smol::Sha1::from([key.as_bytes(), HANDSHAKE_SUFFIX].concat())
        .digest()
        .bytes();
    let answer = (
        StatusCode::SWITCHING_PROTOCOLS,
        [
            (header::CONNECTION, "upgrade"),
            (header::UPGRADE, "websocket"),
        ],
        [(header::SEC_WEBSOCKET_ACCEPT, BASE64.encode(&proof))],
        [(header::SEC_WEBSOCKET_PROTOCOL, protocol.clone())],
    );
    let path = request
        .uri()
        .path_and_query()
        .map_or("", |path| path.as_str())
        .replacen("/socket", "", 1);
    tasks::spawn(async move {
        let carried = async {
            let mut socket = Socket::new(hyper::upgrade::on(request).await?);
            let fault = carry(&mut socket, &cluster, session.user, &path)
                .await
                .err();
            socket.close(fault).await
        };
        if let Some(Err(error)) = session.ended.run_until_cancelled(carried).await {
            tracing::debug!(%error, path, "a WebSocket failed");
        }
        drop(place);
    });
    Ok(answer.into_response())
}

async fn carry(
    socket: &mut Socket,
    cluster: &Cluster,
    user: EndpointId,
    path: &str,
) -> Result<(), Fault> {
    if let Some((vm, view)) = path
        .strip_prefix("/guests/")
        .and_then(|rest| rest.split_once('/'))
    {
        let vm = vm
            .parse()
            .map_err(|error| Fault::new(FaultKind::BadRequest, format!("{error}")))?;
        return match view {
            "console" => terminal::show_console(socket, cluster.console(user, &vm).await?).await,
            "shell" => shell::show(socket, cluster, user, &vm).await,
            "screen" => screen::show(socket, cluster.screen(user, &vm).await?).await,
            _ => Err(Fault::new(
                FaultKind::NotFound,
                "a guest has a console, a shell and a screen",
            )),
        };
    }

    let mut content = cluster
        .send(user, None, Method::GET, path, Body::empty())
        .await?
        .into_data_stream();
    socket.open().await?;
    loop {
        tokio::select! {
            // The page opens a stream again however it ends.
            bytes = content.try_next() => match bytes {
                Ok(Some(bytes)) => socket.send(bytes).await?,
                _ => return Ok(()),
            },
            message = socket.receive::<IgnoredAny>() => if message?.is_none() { return Ok(()) },
        }
    }
}
