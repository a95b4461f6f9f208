//! A client of Blixard. It sends requests of the control API over iroh, as the command line does.

use std::path::Path;

use anyhow::Context;
use blixard_api::user::UserState;
use blixard_api::{Client, CreateToken};
use blixard_core::TokenId;
use blixard_node::transport::Registry;

/// A connection to one node.
#[derive(Clone)]
pub(crate) struct Member {
    client: Client,
    token: TokenId,
}

impl Member {
    pub(crate) async fn connect(registry: &Path, state: &Path) -> anyhow::Result<Self> {
        let registry = Registry::read(registry)?;
        let key = UserState::at(state.to_owned()).client_key()?;
        let client = Client::open(key, vec![registry.address()]).await?;
        let made = client
            .create_token(&CreateToken {
                ttl_ms: None,
                uses: Some(1),
            })
            .await;
        let token = made.context("create a token")?.token.id;
        Ok(Self { client, token })
    }

    /// Revokes a token. That can be repeated any number of times, and each time is a command through the log like any
    /// other.
    pub(crate) async fn write(&self, _: u64) -> anyhow::Result<()> {
        Ok(self.client.revoke_token(self.token).await?)
    }

    /// Reads the tokens, linearizably.
    pub(crate) async fn read(&self) -> anyhow::Result<()> {
        self.client.tokens().await?;
        Ok(())
    }

    /// Returns the number of voters, and the number of voters that the leader can reach.
    pub(crate) async fn voters(&self) -> anyhow::Result<(usize, Option<usize>)> {
        let view = self.client.cluster(false).await?;
        Ok((view.voters, view.voters_reachable))
    }
}
