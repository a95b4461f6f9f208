//! Checks the role of a client, for its own requests and for those that a member makes for it.

use blixard_core::{ClientRole, EndpointId};

use crate::api::state::Server;
use blixard_api::Fault;

impl Server {
    /// Returns a fault unless the client has the role `least` or a higher one.
    pub(crate) async fn check_role(
        &self,
        client: EndpointId,
        least: ClientRole,
    ) -> Result<(), Fault> {
        let check = || {
            self.inner
                .raft
                .read(|state| state.client_may(client, least).map(drop))
        };
        if check().is_ok() {
            return Ok(());
        }
        // A role that was just granted through another node may not have arrived here. Without a leader it never
        // arrives, and the role that this node knows applies.
        let _ = self.read_or_fall_back().await;
        Ok(check()?)
    }
}
