//! Accepts TCP connections from anyone, with a limit for each client, so that no client can block the others.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use blixard_runtime::tasks;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Maximum number of connections served at once. Further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of connections of one client. A scraper needs one, and a browser six.
const CONNECTIONS_PER_CLIENT_MAX: usize = 32;
/// Length of the prefix that identifies a client with an IPv6 address. One host can use all addresses below such a
/// prefix.
const IPV6_PREFIX_BITS: u32 = 64;

/// Binds a port. An unspecified address stands for IPv4 and IPv6, as for the node's UDP sockets.
pub(crate) async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    // An IPv6 socket also accepts IPv4. Hosts without IPv6 bind the given address.
    if address.ip().is_unspecified()
        && let Ok(listener) = TcpListener::bind((Ipv6Addr::UNSPECIFIED, address.port())).await
    {
        return Ok(listener);
    }
    TcpListener::bind(address).await
}

/// Accepts connections, and serves each with the address of its client. All of them end when this future is dropped: an
/// idle one would hold the files and the port of a node that stops.
pub(crate) async fn accept<F>(listener: &TcpListener, serve: impl Fn(TcpStream, IpAddr) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let client_slots = ClientSlots::default();
    loop {
        // Forgets the connections that have ended.
        while connections.try_join_next().is_some() {}
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let (stream, client_slot) = match listener.accept().await {
            // Connections beyond the limit of one client are closed at once, so that it cannot block the others.
            Ok((stream, address)) => match client_slots.take(address.ip()) {
                Some(client_slot) => (stream, client_slot),
                None => continue,
            },
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                // The process is probably out of file descriptors. Waits for connections to close.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let serving = serve(stream, client_slot.client);
        tasks::spawn_in(&mut connections, async move {
            serving.await;
            drop((slot, client_slot));
        });
    }
}

/// Number of open connections of each client. Cheap to clone.
#[derive(Debug, Clone, Default)]
struct ClientSlots {
    open: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// Connection slot of a client, released when this value is dropped.
#[derive(Debug)]
struct ClientSlot {
    open: Arc<Mutex<HashMap<IpAddr, usize>>>,
    client: IpAddr,
}

fn client_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            Ipv6Addr::from_bits(v6.to_bits() & (u128::MAX << (128 - IPV6_PREFIX_BITS))).into()
        }
        v4 => v4,
    }
}

impl ClientSlots {
    /// Takes a connection slot, if the client has one left.
    fn take(&self, address: IpAddr) -> Option<ClientSlot> {
        let client = client_of(address);
        let mut open = self.open.lock();
        let count = open.entry(client).or_default();
        if *count >= CONNECTIONS_PER_CLIENT_MAX {
            return None;
        }
        *count += 1;
        Some(ClientSlot {
            open: self.open.clone(),
            client,
        })
    }
}

impl Drop for ClientSlot {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        if let Some(count) = open.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_for_each_client() {
        let slots = ClientSlots::default();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let taken = |first: &str, again: &str| {
            let held: Vec<ClientSlot> = (0..CONNECTIONS_PER_CLIENT_MAX)
                .map(|_| slots.take(address(first)).unwrap())
                .collect();
            let is_full = slots.take(address(again)).is_none();
            drop(held);
            is_full
        };
        assert!(taken("192.0.2.1", "192.0.2.1") && taken("192.0.2.1", "::ffff:192.0.2.1"));
        assert!(
            taken("2001:db8::1", "2001:db8::ffff"),
            "one host, many addresses"
        );
        assert!(!taken("192.0.2.1", "192.0.2.2") && !taken("2001:db8::1", "2001:db8:0:1::1"));
        assert!(slots.open.lock().is_empty());
    }
}
