//! `blixard client`, which shows this user's own key, and the commands of `blixard cluster` that manage all clients.

use blixard_api::user::UserState;
use blixard_api::{Client, ClientView, GrantClient};
use blixard_core::{ClientRole, EndpointId};
use clap::{Args, Subcommand};

use crate::support::output::{self, Output, Table};

/// Commands of `blixard client`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Print the id of your client key, which identifies you to clusters. Creates the key if there is none.
    #[command(after_help = "Examples:
  blixard client id                     give this to an admin of the cluster
  blixard client id -o json")]
    Id {
        #[command(flatten)]
        output: Output,
    },
}

/// Arguments of `blixard cluster grant`.
#[derive(Debug, Args)]
pub(super) struct Grant {
    /// The id of the client's key. Its user gets it from `blixard client id`.
    #[arg(value_name = "CLIENT")]
    client: EndpointId,
    /// Set the client's role: a viewer only reads, an operator also manages vms and images, an admin also changes the
    /// cluster.
    #[arg(long, value_name = "viewer|operator|admin")]
    role: ClientRole,
    /// Set a name for display. Without it, the client keeps its name; a new client is shown by the beginning of its id.
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    output: Output,
}

/// Runs `blixard client`. It contacts no node.
pub(super) fn run(verb: Verb) -> anyhow::Result<()> {
    let Verb::Id { output } = verb;
    let user = UserState::locate()?;
    let id = user.client_key()?.id();
    let name = user.user_name();
    // Standard output has only the id, for scripts. The advice goes to standard error.
    output.show(
        &serde_json::json!({ "id": id, "name": name }),
        |_| format!("{id}\n"),
        |_| vec![id],
    )?;
    output::note("an admin gives this key access with `blixard cluster grant ID --role ROLE`");
    Ok(())
}

/// Grants a role to a client, or changes its role.
pub(super) async fn grant(client: &Client, grant: Grant) -> anyhow::Result<()> {
    let request = GrantClient {
        role: grant.role,
        name: grant.name,
    };
    let granted = client.grant_client(grant.client, &request).await?;
    grant.output.show(
        &granted,
        |granted| {
            format!(
                "client {} ({}) has the role {}\n",
                output::clean(&granted.name),
                granted.id.short(),
                granted.role
            )
        },
        |granted| vec![granted.id],
    )
}

/// Revokes all rights of a client.
pub(super) async fn revoke(
    client: &Client,
    revoked: EndpointId,
    output: Output,
) -> anyhow::Result<()> {
    client.revoke_client(revoked).await?;
    let answer = serde_json::json!({ "revoked": revoked });
    output.show(
        &answer,
        |_| format!("client {} is revoked\n", revoked.short()),
        |_| vec![revoked],
    )
}

/// Lists the clients of the cluster.
pub(super) async fn list(client: &Client, output: Output) -> anyhow::Result<()> {
    let ids = |clients: &Vec<ClientView>| clients.iter().map(|client| client.id).collect();
    output.show(
        &client.clients().await?,
        |clients| clients_text(clients),
        ids,
    )
}

fn clients_text(clients: &[ClientView]) -> String {
    let mut table = Table::new(&["NAME", "ROLE", "AGE", "CLIENT"]);
    for client in clients {
        table.row([
            &client.name,
            &client.role,
            &output::age(client.added_at),
            &client.id,
        ]);
    }
    table.render()
}
