//! `blixard client`: this user's own key, and the keys that have access to the cluster.

use blixard_api::user::UserState;
use blixard_api::{Client, ClientView, GrantClient};
use blixard_core::{ClientRole, EndpointId};
use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::support::connect::NodeAddress;
use crate::support::listing;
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
    /// List the clients and their roles.
    #[command(after_help = "Examples:
  blixard client list")]
    List(Output),
    /// Show a client.
    #[command(after_help = "Examples:
  blixard client show ada")]
    Show {
        /// The name of the client, or the id of its key.
        #[arg(value_name = "CLIENT")]
        client: String,
        #[command(flatten)]
        output: Output,
    },
    /// Give a client access to the cluster, or change its role.
    #[command(after_help = "Examples:
  blixard client grant $(sudo -u ada blixard client id) --role operator --name ada
  blixard client grant $(ssh desk blixard client id) --role viewer")]
    Grant(Grant),
    /// Revoke all rights of clients. Their open connections end.
    #[command(
        visible_alias = "delete",
        after_help = "Examples:
  blixard client revoke ada"
    )]
    Revoke(Revocation),
}

/// Arguments of `blixard client revoke`.
#[derive(Debug, Args)]
pub(super) struct Revocation {
    /// The names of the clients, or the ids of their keys.
    #[arg(value_name = "CLIENT", required = true)]
    clients: Vec<String>,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `blixard client grant`.
#[derive(Debug, Args)]
pub(super) struct Grant {
    /// The id of the client's key. Its user gets it from `blixard client id`.
    #[arg(value_name = "CLIENT")]
    client: EndpointId,
    /// Set the client's role: a viewer only reads, an operator also manages VMs and images, an admin also changes the
    /// cluster.
    #[arg(long, value_name = "viewer|operator|admin")]
    role: ClientRole,
    /// Set a name for display. Without it, the client keeps its name; a new client is shown by the beginning of its id.
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    output: Output,
}

/// Runs `blixard client`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Id { output } => show_own_id(output),
        Verb::List(output) => node.ask(async |client| list(client, output).await).await,
        Verb::Show {
            client: wanted,
            output,
        } => {
            node.ask(async |client| {
                let id = key_of(client, &wanted).await?;
                CLIENTS.show(&client.clients().await?, &id.to_string(), output)
            })
            .await
        }
        Verb::Grant(arguments) => {
            node.ask(async |client| grant(client, arguments).await)
                .await
        }
        Verb::Revoke(revocation) => node.ask(async |client| revocation.run(client).await).await,
    }
}

/// Prints the id of this user's key. It contacts no node.
fn show_own_id(output: Output) -> anyhow::Result<()> {
    let user = UserState::locate()?;
    let id = user.client_key()?.id();
    let name = user.user_name();
    // Standard output has only the id, for scripts. The advice goes to standard error.
    output.show(
        &serde_json::json!({ "id": id, "name": name }),
        |_| format!("{id}\n"),
        |_| vec![id],
    )?;
    output::note("an admin gives this key access with `blixard client grant ID --role ROLE`");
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

/// Returns the key of the client that a user has named by its key or its name.
async fn key_of(client: &Client, wanted: &str) -> anyhow::Result<EndpointId> {
    if let Ok(key) = wanted.parse() {
        return Ok(key);
    }
    let mut clients = client.clients().await?;
    clients.retain(|known| known.name == wanted);
    match &clients[..] {
        [only] => Ok(only.id),
        [] => Err(CLIENTS.missing(wanted).into()),
        _ => {
            let failure = Failure::usage(format!("several clients are named {wanted}"));
            Err(failure
                .next_step("give its key, from `blixard client list`")
                .into())
        }
    }
}

impl Revocation {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let revoke = async |wanted: &String| {
            let revoked = key_of(client, wanted).await?;
            client.revoke_client(revoked).await?;
            self.output.show(
                &serde_json::json!({ "revoked": revoked }),
                |_| format!("client {} is revoked\n", revoked.short()),
                |_| vec![revoked],
            )
        };
        listing::for_each(&self.clients, revoke).await
    }
}

/// Lists the clients of the cluster.
pub(super) async fn list(client: &Client, output: Output) -> anyhow::Result<()> {
    let clients = listing::sorted(client.clients().await?, |client| &client.name);
    CLIENTS.list(&clients, output)
}

const CLIENTS: listing::Kind<ClientView> = listing::Kind {
    noun: "client",
    list_command: "client list",
    name: |client| client.id.to_string(),
    table,
};

fn table(clients: &[ClientView]) -> Table {
    let mut table = Table::new(&["NAME", "ROLE", "AGE", "CLIENT"]);
    for client in clients {
        table.row([
            &client.name,
            &client.role,
            &output::age(client.added_at),
            &client.id,
        ]);
    }
    table
}
