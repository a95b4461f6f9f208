//! Accepts the connections of clients, and serves each: the TLS handshake, and then HTTP or passthrough.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::server::{StartHandshake, TlsStream};

use crate::activity::{Activity, OpenRequest, WatchedSocket};
use crate::balance::{candidates, connect_to_any};
use crate::batch::Batching;
use crate::failure::Failure;
use crate::forward::{self, Client, ResponseBody};
use crate::limits::{BUFFER_BYTES_MAX, HEADER_BYTES_MAX, STREAMS_MAX};
use crate::listeners::{Listeners, set_connection_options};
use crate::proxy::Proxy;
use crate::routes::Route;
use crate::setup::BackendProtocol;
use crate::{hello, tunnel};

/// Pause after a failed `accept`. The usual cause is a lack of files or memory, which an immediate retry meets again.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
enum Port {
    Http,
    Https,
}

/// Starts to accept on copies of the listeners. The task ends when the proxy drains, and has then closed its copies.
pub(crate) fn accept_on(proxy: &Arc<Proxy>, listeners: &Listeners) -> io::Result<JoinHandle<()>> {
    let http = accept(proxy.clone(), register(&listeners.http)?, Port::Http);
    let https = accept(proxy.clone(), register(&listeners.https)?, Port::Https);
    Ok(tokio::spawn(async move {
        tokio::join!(http, https);
    }))
}

fn register(listener: &std::net::TcpListener) -> io::Result<TcpListener> {
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener.try_clone()?)
}

async fn accept(proxy: Arc<Proxy>, listener: TcpListener, port: Port) {
    while let Some(accepted) = proxy.draining.run_until_cancelled(listener.accept()).await {
        let Ok((socket, peer)) = accepted else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // A connection beyond a limit is closed at once. In the backlog it would delay other clients.
        let address = peer.ip().to_canonical();
        if let Some(slot) = proxy.clients.admit(address) {
            let client = Arc::new(Client {
                proxy: proxy.clone(),
                address,
                address_header: HeaderValue::try_from(address.to_string())
                    .expect("an address has only visible characters"),
                slot,
            });
            // The error of a connection concerns only its client, and is not logged.
            tokio::spawn(serve(client, socket, port));
        }
    }
}

/// Serves a connection. Each phase is boxed, so that a connection holds only the memory of its current phase.
async fn serve(client: Arc<Client>, socket: TcpStream, port: Port) -> io::Result<()> {
    set_connection_options(&socket)?;
    if let Port::Http = port {
        let session = Session::new(client, None);
        let mut socket = WatchedSocket::new(socket);
        socket.report_to(&session.activity, Version::HTTP_11);
        Box::pin(session.serve_http1(socket)).await;
        return Ok(());
    }

    match Box::pin(handshake(&client.proxy, socket)).await? {
        Handshake::Refused => {}
        Handshake::Passthrough {
            route,
            socket,
            hello,
        } => {
            Box::pin(pass_through(&client, route, socket, hello)).await?;
        }
        Handshake::Done { name, mut stream } => {
            let session = Session::new(client, Some(name));
            let (socket, tls) = stream.get_mut();
            if tls.alpn_protocol() == Some(b"h2") {
                socket.report_to(&session.activity, Version::HTTP_2);
                Box::pin(session.serve_http2(stream)).await;
            } else {
                socket.report_to(&session.activity, Version::HTTP_11);
                Box::pin(session.serve_http1(stream)).await;
            }
        }
    }
    Ok(())
}

enum Handshake {
    Refused,
    Passthrough {
        route: Arc<Route>,
        socket: TcpStream,
        hello: Vec<u8>,
    },
    Done {
        name: String,
        stream: Box<TlsStream<WatchedSocket>>,
    },
}

async fn handshake(proxy: &Proxy, mut socket: TcpStream) -> io::Result<Handshake> {
    let deadline = Instant::now() + proxy.limits.handshake;
    let hello = timeout_at(deadline, hello::read(&mut socket)).await??;
    // rustls has converted the name to lower case.
    let offer = hello.accepted.client_hello();
    let name = offer
        .server_name()
        .unwrap_or_default()
        .trim_end_matches('.')
        .to_owned();

    if let Some(route) = proxy.routes.get(&name) {
        if route.domain.protocol == BackendProtocol::Tls {
            return Ok(Handshake::Passthrough {
                route,
                socket,
                hello: hello.bytes,
            });
        }
        if let Some(Ok(config)) = &route.tls {
            let socket = WatchedSocket::new(socket);
            let accepting =
                StartHandshake::from_parts(hello.accepted, socket).into_stream(config.clone());
            let stream = Box::new(timeout_at(deadline, accepting).await??);
            return Ok(Handshake::Done { name, stream });
        }
    }
    timeout_at(deadline, hello::refuse(&mut socket)).await??;
    Ok(Handshake::Refused)
}

/// Connects a client to a backend that terminates TLS itself.
async fn pass_through(
    client: &Client,
    route: Arc<Route>,
    socket: TcpStream,
    hello: Vec<u8>,
) -> io::Result<()> {
    let proxy = &client.proxy;
    let begun = Instant::now();
    let connected = connect_to_any(&candidates(&route), proxy.limits.slow_connect, |backend| {
        let route = &route;
        async move { proxy.connect(route, &backend, Some(client.address)).await }
    })
    .await;
    route.counters.record(begun.elapsed(), connected.is_err());
    let Ok(((mut backend, _slot), _active)) = connected else {
        return Ok(());
    };

    backend.write_all(&hello).await?;
    // The tunnel may last for days.
    drop((route, hello));
    tunnel::relay(socket, backend, proxy.limits.idle).await
}

/// One HTTP connection of a client.
struct Session {
    client: Arc<Client>,
    /// The name from the TLS handshake, or `None` on port 80.
    server_name: Option<String>,
    activity: Arc<Activity>,
}

impl Session {
    fn new(client: Arc<Client>, server_name: Option<String>) -> Arc<Self> {
        Arc::new(Self {
            client,
            server_name,
            activity: Activity::new(),
        })
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        open: OpenRequest,
    ) -> Response<ResponseBody> {
        match &self.server_name {
            Some(name) => forward::respond(&self.client, name, request, open).await,
            None => forward::redirect(&self.client.proxy, &request.into_parts().0)
                .unwrap_or_else(Failure::response)
                .map(Either::Right),
        }
    }

    async fn serve_http1(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) {
        let service = service_fn(|request| {
            let session = self.clone();
            let open = self.activity.begin_request();
            Box::pin(async move {
                let mut response = session.respond(request, open).await;
                // A proxy that drains closes a connection only after a response. Closing an idle connection could cross
                // the client's next request.
                if session.client.proxy.draining.is_cancelled()
                    && response.status() != StatusCode::SWITCHING_PROTOCOLS
                {
                    response
                        .headers_mut()
                        .insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response)
            })
        });
        let mut connection = pin!(
            http1::Builder::new()
                .header_read_timeout(None)
                .max_header_size(HEADER_BYTES_MAX as usize)
                .max_buf_size(BUFFER_BYTES_MAX)
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades()
        );

        tokio::select! {
            biased;
            _ = &mut connection => {}
            () = self.activity.expired(&self.client.proxy.limits) => {}
        }
    }

    async fn serve_http2(self: Arc<Self>, stream: Box<TlsStream<WatchedSocket>>) {
        let proxy = &self.client.proxy;
        let service = service_fn(|request| {
            let session = self.clone();
            let open = self.activity.begin_request();
            async move { Ok::<_, Infallible>(session.respond(request, open).await) }
        });
        let mut connection = pin!(
            http2::Builder::new(TokioExecutor::new())
                .max_concurrent_streams(STREAMS_MAX)
                .max_header_list_size(HEADER_BYTES_MAX)
                .max_send_buf_size(BUFFER_BYTES_MAX)
                .serve_connection(TokioIo::new(Batching::new(stream)), service)
        );

        tokio::select! {
            biased;
            _ = &mut connection => return,
            () = self.activity.expired(&proxy.limits) => {}
            () = proxy.draining.cancelled() => {}
        }

        // GOAWAY lets open requests finish, and those that are on their way. A client that ignores it is cut off.
        connection.as_mut().graceful_shutdown();
        if timeout(proxy.limits.headers, &mut connection)
            .await
            .is_err()
        {
            tokio::select! {
                _ = &mut connection => {}
                () = self.activity.expired(&proxy.limits) => {}
            }
        }
    }
}
