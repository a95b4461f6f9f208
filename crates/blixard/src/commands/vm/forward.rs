//! `blixard vm forward`: carries the connections of local ports into a guest.
//!
//! A connection ends regularly only if the guest has ended it so. Every other one is reset, and gets a line with the
//! reason.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::anyhow;
use blixard_api::Client;
use blixard_core::{Protocol, PublishedPort, VmName};
use blixard_transport::tunnel::{Progress, Socket, Stream, carry};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rustix::net::sockopt::set_tcp_keepidle;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;

use crate::failure::{Exit, Failure};
use crate::ssh::boot::CLOSED_PORT;
use crate::support::tunnel::reason;
use crate::support::{interrupt, output};

/// Open connections of one port: half of the tunnels that a node carries.
const CONNECTIONS_MAX: usize = 1024;
/// Tunnels that are being opened at once. The time limit of a further one would run while it waits at the node.
const OPENING_MAX: usize = 16;
/// Idle time after which the kernel checks that the other host of a connection still exists.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// Wait after a failure to accept, as when no descriptor is left.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// Parses the ports of `vm forward`: a port of the guest alone, or as in `--publish`.
pub(super) fn ports(text: &str) -> Result<PublishedPort, String> {
    let parsed = if text.contains(':') {
        text.parse::<PublishedPort>()
    } else {
        format!("{text}:{text}").parse()
    };
    match parsed {
        Ok(ports) if ports.protocol == Protocol::Tcp => Ok(ports),
        _ => Err(
            "expected [[ADDRESS:]LOCAL_PORT:]GUEST_PORT, as in 8080:80; only TCP is forwarded"
                .to_owned(),
        ),
    }
}

/// Forwards ports of this host to the guest, until Ctrl-C.
pub(super) async fn run(
    client: &Client,
    name: &VmName,
    ports: &[PublishedPort],
) -> anyhow::Result<()> {
    let client = &client.with_members().await?;
    // Reports at once what would fail for every connection.
    drop(client.tunnel_to_port(name, CLOSED_PORT).await?);
    // The usual soft limit is 1024. If it stays, a connection that cannot be accepted gets its line.
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));

    let interrupted = interrupt::listen()?;
    let mut listeners = Vec::new();
    for port in ports {
        let address = SocketAddr::new(
            port.host_address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            port.host_port,
        );
        listeners.push((listen(address, 1)?, address, port.guest_port));
    }

    let opening = &Semaphore::new(OPENING_MAX);
    let serving = listeners.into_iter().map(|(listener, address, port)| {
        let target = format!("port {port} of VM {name}");
        output::note(&format!(
            "{address} leads to {target}, open to {}; Ctrl-C ends",
            audience(address.ip())
        ));
        serve(listener, target, move |local| async move {
            let permit = opening.acquire().await;
            let tunnel = client.tunnel_to_port(name, port).await?;
            drop(permit);
            pass(local, Stream::new(tunnel.into_inner())).await
        })
    });
    tokio::select! {
        _ = join_all(serving) => Ok(()),
        () = interrupted => Ok(()),
    }
}

/// Names those who can connect to an address of this host. Guests reach its loopback addresses too.
fn audience(address: IpAddr) -> &'static str {
    if address.to_canonical().is_loopback() {
        "every user and guest of this host"
    } else {
        "every user and guest of this host, and every host that reaches the address"
    }
}

/// Tries up to `ports` consecutive ports, beginning with that of `first`, and listens on the first free port.
pub(super) fn listen(first: SocketAddr, ports: usize) -> anyhow::Result<TcpListener> {
    let error = match bind(first) {
        Ok(listener) => return Ok(listener),
        Err(error) => error,
    };
    for port in (first.port()..=u16::MAX).take(ports).skip(1) {
        if let Ok(listener) = bind(SocketAddr::new(first.ip(), port)) {
            return Ok(listener);
        }
    }
    let failure = Failure::new(Exit::Failure, format!("listen on {first}: {error}"));
    Err(failure.next_step("choose another local port").into())
}

fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    // Accepted connections inherit these options.
    socket.set_nodelay(true)?;
    socket.set_keepalive(true)?;
    set_tcp_keepidle(&socket, KEEP_ALIVE)?;
    socket.bind(address)?;
    socket.listen(CONNECTIONS_MAX as u32)
}

/// Waits for the next connection. Reports each failure to accept, and tries again.
async fn accept(listener: &TcpListener, target: &str) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => output::report(&anyhow!("accept a connection to {target}: {error}")),
        }
        tokio::time::sleep(ACCEPT_RETRY).await;
    }
}

/// Handles each connection of a listener, and reports those that fail. Never returns.
pub(super) async fn serve<F>(listener: TcpListener, target: String, handle: impl Fn(Socket) -> F)
where
    F: Future<Output = anyhow::Result<()>>,
{
    let connection = async |local: TcpStream, peer: SocketAddr, is_surplus: bool| {
        let handled = async {
            let local = Socket::new(local.into_std()?.into())?;
            anyhow::ensure!(
                !is_surplus,
                "the limit of {CONNECTIONS_MAX} open connections is reached"
            );
            handle(local).await
        };
        if let Err(error) = handled.await {
            output::report(
                &error.context(format!("the connection from {peer} to {target} failed")),
            );
        }
    };

    let mut connections = FuturesUnordered::new();
    let mut accepting = Box::pin(accept(&listener, &target));
    loop {
        tokio::select! {
            biased;
            Some(()) = connections.next() => {}
            (local, peer) = &mut accepting => {
                connections.push(connection(local, peer, connections.len() >= CONNECTIONS_MAX));
                accepting = Box::pin(accept(&listener, &target));
            }
        }
    }
}

/// Carries a local connection through the stream of a tunnel.
pub(super) async fn pass(local: Socket, stream: Stream) -> anyhow::Result<()> {
    carry(
        local,
        stream,
        &Progress::default(),
        std::future::ready(Ok(())),
    )
    .await
    .map_err(reason)
}
