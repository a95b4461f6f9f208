//! Requests of a relay to its cluster.

use std::time::Duration;

use super::{Client, ClientError};
use crate::views::RelayedView;
use blixard_transport::AccessList;

/// Interval at which a relay updates its access list. A node that joins with a new ticket retries for longer than that.
const UPDATE_EVERY: Duration = Duration::from_secs(3);

impl Client {
    /// Returns the keys and passes that relays of the cluster accept.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn relayed(&self) -> Result<RelayedView, ClientError> {
        self.get("/v1/relayed").await
    }

    /// Keeps the access list of a relay up to date. Returns only when the cluster refuses this client or its response
    /// cannot be decoded.
    ///
    /// Until the first response, the relay accepts the nodes that this client was given, and the client itself. These
    /// nodes may be reachable only through this relay, so the client uses it as well, at the URL `relay`. While the
    /// cluster is unreachable, the list stays as it is.
    pub async fn follow_relayed(mut self, access: &AccessList, relay: String) -> ClientError {
        let named = self
            .peers
            .iter()
            .map(|peer| peer.endpoint)
            .chain([self.transport.id()]);
        access.set_members(named.collect::<Vec<_>>());
        self.transport.tend_relays([relay]).await;
        let mut is_reached = None;
        loop {
            let update = async {
                self = self.with_members().await?;
                self.relayed().await
            };
            let problem = match update.await {
                Ok(RelayedView { keys, passes }) => {
                    access.set_members(keys);
                    access.set_passes(passes.into_iter().map(|pass| (pass.pass, pass.expires_at)));
                    None
                }
                Err(refusal @ (ClientError::Refused(..) | ClientError::Unreadable(_))) => {
                    return refusal;
                }
                Err(error) => Some(format!("{:#}", anyhow::Error::new(error))),
            };
            if is_reached != Some(problem.is_none()) {
                is_reached = Some(problem.is_none());
                match problem {
                    None => tracing::info!(
                        "the relay serves the cluster's members, clients and joining nodes"
                    ),
                    Some(problem) => {
                        tracing::warn!(
                            problem,
                            "the relay cannot update its access list: the cluster is unreachable"
                        )
                    }
                }
            }
            tokio::time::sleep(UPDATE_EVERY).await;
        }
    }
}
