//! Counts the connections and the open requests of each client, so that one client cannot take the slots of the others.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::Limits;

pub(crate) struct Clients {
    limits: Limits,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    connections: usize,
    by_network: HashMap<IpAddr, Usage>,
}

struct Usage {
    connections: usize,
    requests: Arc<Semaphore>,
}

/// The slot of one connection, which is free again when this value is dropped.
pub(crate) struct ConnectionSlot {
    clients: Arc<Clients>,
    network: IpAddr,
    requests: Arc<Semaphore>,
}

impl Clients {
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            table: Mutex::default(),
        })
    }

    /// Returns a slot, unless the proxy or this client has too many connections.
    pub(crate) fn admit(self: &Arc<Self>, address: IpAddr) -> Option<ConnectionSlot> {
        let mut table = self.table.lock();
        if table.connections >= self.limits.connections {
            return None;
        }

        let network = network_of(address);
        let usage = table.by_network.entry(network).or_insert_with(|| Usage {
            connections: 0,
            requests: Arc::new(Semaphore::new(self.limits.requests_per_client)),
        });
        if usage.connections >= self.limits.connections_per_client {
            return None;
        }
        usage.connections += 1;
        let requests = usage.requests.clone();
        table.connections += 1;
        Some(ConnectionSlot {
            clients: self.clone(),
            network,
            requests,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.lock().connections == 0
    }
}

impl ConnectionSlot {
    /// Returns a slot for a request, unless the client has too many open requests on all its connections.
    pub(crate) fn admit_request(&self) -> Option<OwnedSemaphorePermit> {
        self.requests.clone().try_acquire_owned().ok()
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut table = self.clients.table.lock();
        table.connections -= 1;
        if let Entry::Occupied(mut usage) = table.by_network.entry(self.network) {
            usage.get_mut().connections -= 1;
            if usage.get().connections == 0 {
                usage.remove();
            }
        }
    }
}

/// Returns the key of a client. An IPv6 client can choose any address of its /64.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}
