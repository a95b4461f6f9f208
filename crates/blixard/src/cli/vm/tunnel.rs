//! Commands that carry bytes into a guest: `blixard vm forward`, `blixard vm screen`, and the proxy command of ssh.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_api::{Client, ClientError, Tunnel};
use blixard_core::{Protocol, PublishedPort, VmName};
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, sleep_until, timeout};

use super::super::output;
use crate::failure::{Exit, Failure};

const SSH_PORT: u16 = 22;
/// Port on which no guest listens. Its refusal shows that the guest's network is up.
const CLOSED_PORT: u16 = 9;
/// First port of VNC, which is display 0, and the number of displays that are tried.
const VNC_PORT: u16 = 5900;
const VNC_DISPLAYS: u16 = 100;
/// Open connections of one listener. Further ones wait.
const CONNECTIONS_MAX: usize = 48;
/// Buffer for each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// Time between two attempts while a guest boots.
const ATTEMPT_EVERY: Duration = Duration::from_millis(100);
/// Time between two probes of a guest without a network, and the most open ones. Each takes one of the tunnels that a
/// node forwards for all its clients.
const PROBE_EVERY: Duration = Duration::from_millis(250);
const PROBES_MAX: usize = 4;
/// Usual time for the greeting of an ssh server, and for the refusal of a closed port.
const GREETING_USUAL: Duration = Duration::from_secs(1);
/// Longest time for the greeting. A new attempt follows, because QEMU repeats a lost handshake ever more rarely.
const GREETING_MAX: Duration = Duration::from_secs(20);

/// Parses the ports of `vm forward`: a port of the guest alone, or as in `--publish`.
pub(super) fn ports(text: &str) -> Result<PublishedPort, String> {
    let ports: Option<PublishedPort> =
        if text.contains(':') { text.parse() } else { format!("{text}:{text}").parse() }.ok();
    let expected = || "expected [[ADDRESS:]LOCAL_PORT:]GUEST_PORT, as in 8080:80; only TCP is forwarded".to_owned();
    ports.filter(|ports| ports.protocol == Protocol::Tcp).ok_or_else(expected)
}

/// Forwards ports of this host to the guest, until Ctrl-C.
pub(super) async fn forward(client: &Client, name: &VmName, ports: &[PublishedPort]) -> anyhow::Result<()> {
    let client = &client.with_members().await?;
    // Reports at once what would fail for every connection.
    drop(client.tunnel_to_port(name, CLOSED_PORT).await?);
    let mut listeners = Vec::new();
    for port in ports {
        let address = SocketAddr::new(port.host_address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), port.host_port);
        let listener = TcpListener::bind(address).await.map_err(|error| {
            Failure::new(Exit::Failure, format!("listen on {address}: {error}")).next_step("choose another local port")
        })?;
        output::note(&format!("{address} leads to port {} of vm {name}; Ctrl-C ends", port.guest_port));
        listeners.push(serve(listener, move || client.tunnel_to_port(name, port.guest_port)));
    }
    until_interrupted(try_join_all(listeners)).await
}

/// Offers the guest's screen to a VNC viewer on this host, until Ctrl-C.
pub(super) async fn screen(client: &Client, name: &VmName, port: Option<u16>) -> anyhow::Result<()> {
    let client = &client.with_members().await?;
    let vm = client.vm(name).await?;
    if !vm.options.screen {
        let next_step = format!("run `blixard vm set {name} --screen`, then `blixard vm restart {name}`");
        return Err(Failure::new(Exit::Conflict, format!("vm {name} has no screen")).next_step(next_step).into());
    }
    drop(client.tunnel_to_screen(name).await?);
    let ports = port.map_or(VNC_PORT..=VNC_PORT + VNC_DISPLAYS, |port| port..=port);
    let addresses: Vec<SocketAddr> = ports.map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect();
    let listener = TcpListener::bind(&addresses[..]).await.with_context(|| format!("listen on {}", addresses[0]))?;
    output::note(&format!("open vnc://{} in a VNC viewer; Ctrl-C ends", listener.local_addr()?));
    until_interrupted(serve(listener, || client.tunnel_to_screen(name))).await
}

async fn until_interrupted<T>(serving: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<()> {
    tokio::select! {
        served = serving => served.map(drop),
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

/// Connects each connection of a listener to a new tunnel.
async fn serve<F>(listener: TcpListener, open: impl Fn() -> F) -> anyhow::Result<()>
where
    F: Future<Output = Result<Tunnel, ClientError>>,
{
    let carry = async |mut local: TcpStream| match open().await {
        Ok(mut tunnel) => {
            // Both programs see a failure as the end of their connection.
            let _ = local.set_nodelay(true);
            let _ = tokio::io::copy_bidirectional_with_sizes(&mut local, &mut tunnel, BUFFER_BYTES, BUFFER_BYTES).await;
        }
        Err(error) => output::report(&error.into(), None),
    };
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.push(carry(accepted.context("accept a connection")?.0));
            }
            Some(()) = connections.next() => {}
        }
    }
}

/// Connects standard input and output to the guest's ssh server. Waits for a guest that still boots.
pub(super) async fn pipe_to_ssh(client: &Client, name: &VmName, limit: Duration) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut has_told = false;
    let (tunnel, first) = loop {
        let next_attempt = tokio::time::Instant::now() + ATTEMPT_EVERY;
        if let Ok(greeted) = timeout(GREETING_MAX.min(limit), greeting(client, name)).await
            && let Some(greeted) = greeted?
        {
            break greeted;
        }
        if started.elapsed() > limit {
            let message =
                format!("no ssh server of vm {name} has answered within {}", humantime::format_duration(limit));
            return Err(Failure::new(Exit::WaitFailed, message)
                .next_step(format!("try `blixard vm console {name}`"))
                .into());
        }
        if started.elapsed() > GREETING_USUAL && !std::mem::replace(&mut has_told, true) {
            output::note(&format!(
                "waiting for the ssh server of vm {name}; `blixard vm logs -f {name}` shows its boot"
            ));
        }
        sleep_until(next_attempt).await;
    };
    let (from_guest, mut to_guest) = tokio::io::split(tunnel);
    let sending = async {
        let mut input = tokio::io::BufReader::with_capacity(BUFFER_BYTES, pipe_end(std::io::stdin())?);
        tokio::io::copy_buf(&mut input, &mut to_guest).await?;
        to_guest.shutdown().await?;
        std::future::pending().await
    };
    let receiving = async {
        let first = [first];
        let mut from_guest = tokio::io::BufReader::with_capacity(BUFFER_BYTES, (&first[..]).chain(from_guest));
        let stdout = std::os::fd::AsFd::as_fd(&std::io::stdout()).try_clone_to_owned()?;
        tokio::io::copy_buf(&mut from_guest, &mut tokio::net::unix::pipe::Sender::from_owned_fd(stdout)?).await
    };
    let ended: std::io::Result<u64> = tokio::select! { ended = sending => ended, ended = receiving => ended };
    match ended {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        ended => ended.map(drop).with_context(|| format!("carry the ssh connection to vm {name}")),
    }
}

/// Opens the pipe from ssh. Tokio's own standard input would pass each keystroke through another thread.
fn pipe_end(stdin: std::io::Stdin) -> std::io::Result<impl AsyncRead + Unpin> {
    tokio::net::unix::pipe::Receiver::from_owned_fd(std::os::fd::AsFd::as_fd(&stdin).try_clone_to_owned()?)
}

/// Makes one attempt to reach the ssh server, and returns the tunnel with the first byte of its greeting.
///
/// A handshake with a guest without a network gets no answer, and QEMU repeats it seconds later. Many such attempts would
/// reach the server at once, which then blocks the host. So a closed port is probed until the network is up.
async fn greeting(client: &Client, name: &VmName) -> Result<Option<(Tunnel, u8)>, ClientError> {
    let mut tunnel = client.tunnel_to_port(name, SSH_PORT).await?;
    let network_came_up = async {
        sleep(ATTEMPT_EVERY).await;
        if has_network(client, name).await? {
            // The server is slow.
            std::future::pending::<()>().await;
        }
        wait_for_network(client, name).await
    };
    let first = tokio::select! {
        first = tunnel.read_u8() => first.ok(),
        up = network_came_up => up.map(|()| None)?,
    };
    Ok(first.map(|first| (tunnel, first)))
}

/// Returns true if the guest refuses a connection to a closed port in time.
async fn has_network(client: &Client, name: &VmName) -> Result<bool, ClientError> {
    let mut probe = client.tunnel_to_port(name, CLOSED_PORT).await?;
    Ok(timeout(GREETING_USUAL, probe.read_u8()).await.is_ok())
}

/// Waits until the guest's network is up.
pub(super) async fn wait_for_network(client: &Client, name: &VmName) -> Result<(), ClientError> {
    // Each probe may take longer than the interval, on a distant node.
    let ticks = futures::stream::repeat(()).then(|()| sleep(PROBE_EVERY));
    let mut probes = std::pin::pin!(ticks.map(|()| has_network(client, name)).buffer_unordered(PROBES_MAX));
    while probes.next().await.transpose()? == Some(false) {}
    Ok(())
}
