//! Carries packets between the router and clients that have joined the private network, each on one stream.

use std::io;

use anyhow::Context;
use blixard_core::{ClientRole, ConnectedClient, EndpointId};
use blixard_router::control::StartError;
use blixard_router::{devices, frames};
use blixard_runtime::tasks;
use blixard_transport::tunnel::Stream;
use hyper::upgrade::OnUpgrade;

use super::GuestNetwork;

impl GuestNetwork {
    /// Begins to carry the packets of a client that the state has placed here. That ends its earlier stream.
    pub async fn serve_client(
        &self,
        key: EndpointId,
        place: ConnectedClient,
        stream: OnUpgrade,
    ) -> anyhow::Result<()> {
        let mut clients = self.inner.clients.lock().await;
        clients.retain(|_, task| !task.is_finished());
        if let Some(earlier) = clients.remove(&key) {
            // Wait until the earlier task has closed its tun device, because the new device gets the same name.
            earlier.abort();
            let _ = earlier.await;
        }

        let status = self.update().await;
        let inner = self.inner.clone();
        if let Some(StartError::Failed(reason) | StartError::Unsupported(reason)) = &status.failure
        {
            anyhow::bail!("{reason}");
        }
        let created = tasks::blocking(move || {
            let router = inner.router.as_ref().context("it runs no real guests")?;
            anyhow::Ok(router.lock().client_device(place.address)?)
        });
        let device = devices::watch(created.await??)?;
        let network = self.clone();
        self.inner.metrics.client_connections.inc();

        let carry = async move {
            let Ok(stream) = stream.await else { return };
            let reason = tokio::select! {
                error = frames::carry(&device, Stream::new(stream)) => error,
                // The next router may have another namespace. The client connects again.
                () = status.ended() => io::Error::other("the router has ended"),
                () = network.loses_place(key, place) => io::Error::other("the client has lost its role, or has connected again"),
            };
            tracing::debug!(client = %key.short(), %reason, "a client has left the private network");
        };
        clients.insert(key, tasks::spawn(carry));
        Ok(())
    }

    /// Waits until a client is no longer an operator, or until the state no longer has `place` as its connection.
    async fn loses_place(&self, key: EndpointId, place: ConnectedClient) {
        let mut applied = self.inner.raft.watch();
        loop {
            applied.notice();
            let has_lost_place = self.inner.raft.read(|state| {
                state.recorded_rights_of(key).highest() < Some(ClientRole::Operator)
                    || state.network.clients().get(&key) != Some(&place)
            });
            if has_lost_place {
                return;
            }
            applied.changed().await;
        }
    }
}
