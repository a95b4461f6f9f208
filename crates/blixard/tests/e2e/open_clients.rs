//! Clients that stay connected, for the waits of tests. A command for each look would take more processor time than the
//! cluster under test.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blixard_node::api::{Client, ClientError};
use blixard_node::transport::{PeerAddress, Registry};
use blixard_node::user::UserState;
use tokio::runtime::Runtime;

use crate::cluster::Cluster;

/// The client of each node that a test has asked.
#[derive(Default)]
pub(crate) struct OpenClients(Mutex<BTreeMap<usize, Arc<(Runtime, Client)>>>);

impl OpenClients {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<usize, Arc<(Runtime, Client)>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the client of a node whose process or address changes. The next look opens another.
    pub(crate) fn close(&self, id: usize) {
        if let Some(open) = self.lock().remove(&id) {
            // A dead node does not confirm the end of the connection, and the test must not wait for that.
            std::thread::spawn(move || open.0.block_on(open.1.close()));
        }
    }
}

impl Cluster {
    /// Returns a client that stays connected to this node, and its runtime.
    pub(crate) fn client(&self, id: usize) -> (Runtime, Client) {
        self.connect(
            id,
            Registry::read(self.registry(id).as_ref())
                .unwrap()
                .address(),
        )
    }

    fn connect(&self, id: usize, peer: PeerAddress) -> (Runtime, Client) {
        let key = UserState::at(self.env.path("state")).client_key().unwrap();
        self.on_host(id, || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            let client = runtime.block_on(Client::open(key, vec![peer])).unwrap();
            (runtime, client)
        })
    }

    /// Sends requests through the open client of a node. Returns `None` if they fail.
    pub(crate) fn look<T>(
        &self,
        id: usize,
        ask: impl AsyncFnOnce(&Client) -> Result<T, ClientError>,
    ) -> Option<T> {
        let known = self.open_clients.lock().get(&id).cloned();
        let open = match known {
            Some(open) => open,
            None => {
                // A relay serves one connection for each key, and the commands of the test have the same key.
                let peer = PeerAddress {
                    relay_url: None,
                    ..Registry::read(self.registry(id).as_ref()).ok()?.address()
                };
                let (runtime, client) = self.connect(id, peer);
                // Commands accept the last known state of a node without a leader, too.
                let open = Arc::new((runtime, client.accepting_stale(|_| ())));
                self.open_clients.lock().insert(id, open.clone());
                open
            }
        };

        match open.0.block_on(ask(&open.1)) {
            Ok(answer) => Some(answer),
            Err(ClientError::Fault(_)) => None,
            Err(_) => {
                self.open_clients.close(id);
                None
            }
        }
    }
}
