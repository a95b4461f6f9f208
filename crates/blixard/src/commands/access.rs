//! `blixard client`: this user's own key, and the keys that have access to the cluster.

use blixard_api::user::UserState;
use blixard_api::{Client, ClientView, GrantClient, PutGrant};
use blixard_core::{ClientRole, EndpointId, ProjectName, Role, RoleGrant};
use blixard_transport::{KeyTicket, PeerAddress, SecretKey};
use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::support::connect::{self, NodeAddress};
use crate::support::listing;
use crate::support::output::{self, Output, Table};
use crate::support::values::{self, Ttl};

/// Nodes whose addresses a new key gets. A client needs only one node that answers.
const TICKET_NODES_MAX: usize = 5;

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
  blixard client grant $(ssh desk blixard client id) --role viewer
  blixard client grant $(ssh desk blixard client id) --role operator --project shop --ttl 8h")]
    Grant(Grant),
    /// Create an API key for a CI job, and print it. Store the API key as the secret variable BLIXARD_KEY.
    #[command(after_help = "Examples:
  blixard client create ci --role operator --project shop --ttl 90d")]
    Create {
        /// The name of the client.
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        terms: Terms,
    },
    /// Revoke all rights of clients, or with --project those in one project. Their open connections end.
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
    /// The id of the client's key. The client's user prints the id with `blixard client id`.
    #[arg(value_name = "CLIENT")]
    client: EndpointId,
    /// Set a name for display. Without it, the client keeps its name; a new client is shown by the beginning of its id.
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    terms: Terms,
}

/// Arguments that describe a role.
#[derive(Debug, Args)]
pub(super) struct Terms {
    /// Set the client's role: a viewer only reads, an operator also manages VMs and images, an admin also changes the
    /// cluster. With --project, the role applies only in that project.
    #[arg(long, value_name = "viewer|operator|admin")]
    role: ClientRole,
    /// End the role after this time, as in 8h, 90d or 2030-05-01. Default: unlimited.
    #[arg(long, value_name = "TIME", value_parser = values::ttl)]
    ttl: Option<Ttl>,
    #[command(flatten)]
    output: Output,
}

impl Terms {
    async fn grant(
        &self,
        node: &NodeAddress,
        client: &Client,
        key: EndpointId,
        name: Option<String>,
    ) -> anyhow::Result<ClientView> {
        let role = self.role;
        let mut request = PutGrant::new(role, node.project_of_role(client)?);
        request.ttl_s = self
            .ttl
            .and_then(|Ttl(ttl)| ttl)
            .map(|ttl| ttl.as_secs().max(1));
        if request.project.is_none() && request.ttl_s.is_none() {
            // Nodes of all releases have this request.
            return Ok(client
                .grant_client(key, &GrantClient { role, name })
                .await?);
        }
        request.name = name;
        Ok(client.put_grant(key, &request).await?)
    }
}

/// Describes all roles of a client, each with its project and its end.
pub(super) fn roles_text(client: &ClientView) -> String {
    // Nodes before release 0.4.0 send no grants.
    if client.grants.is_empty() {
        return client.role.to_string();
    }
    let grants: Vec<String> = client.grants.iter().map(grant_text).collect();
    grants.join(", ")
}

fn grant_text(grant: &RoleGrant) -> String {
    let mut text = grant.role.to_string();
    if let Some(project) = &grant.project {
        text += &format!(" in {project}");
    }
    if let Some(end) = grant.expires_at {
        text += &format!(" for {}", output::span(end.since_ms(output::now())));
    }
    text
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
            node.ask(async |client| grant(&node, client, arguments).await)
                .await
        }
        Verb::Create { name, terms } => {
            node.ask(async |client| create(&node, client, name, terms).await)
                .await
        }
        Verb::Revoke(revocation) => {
            node.ask(async |client| revocation.run(&node, client).await)
                .await
        }
    }
}

/// Prints the id of this user's key. It contacts no node.
fn show_own_id(output: Output) -> anyhow::Result<()> {
    let id = connect::client_key()?.id();
    // A CI job with BLIXARD_KEY may have no state folder.
    let name = UserState::locate().ok().map(|user| user.user_name());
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
pub(super) async fn grant(node: &NodeAddress, client: &Client, grant: Grant) -> anyhow::Result<()> {
    let granted = grant
        .terms
        .grant(node, client, grant.client, grant.name)
        .await?;
    grant.terms.output.show(
        &granted,
        |granted| {
            format!(
                "client {} ({}) has the role {}\n",
                output::clean(&granted.name),
                granted.id.short(),
                roles_text(granted)
            )
        },
        |granted| vec![granted.id],
    )
}

/// Creates a key, grants it a role, and prints it. Only the output ever has its secret half.
async fn create(
    node: &NodeAddress,
    client: &Client,
    name: String,
    terms: Terms,
) -> anyhow::Result<()> {
    let mut nodes = client.cluster_without_digest(false).await?.nodes;
    nodes.sort_by_key(|node| !matches!(node.role, Some(Role::Leader | Role::Voter)));
    let peers = nodes
        .into_iter()
        .take(TICKET_NODES_MAX)
        .map(|node| PeerAddress {
            endpoint: node.endpoint_id,
            addresses: node.addresses,
            relay_url: node.relay_url,
        });
    let key = SecretKey::generate();
    let ticket = KeyTicket::new(&key, peers.collect()).seal();

    let granted = terms.grant(node, client, key.id(), Some(name)).await?;
    let created = serde_json::json!({ "client": granted, "key": ticket });
    terms
        .output
        .show(&created, |_| format!("{ticket}\n"), |_| vec![granted.id])?;
    output::note(&format!(
        "client {} has the role {}. Store this API key as the secret BLIXARD_KEY: it is shown only now",
        output::clean(&granted.name),
        roles_text(&granted)
    ));
    Ok(())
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
    pub(super) async fn run(self, node: &NodeAddress, client: &Client) -> anyhow::Result<()> {
        let project: Option<&ProjectName> = node.typed_project();
        let revoke = async |wanted: &String| {
            let revoked = key_of(client, wanted).await?;
            match project {
                Some(project) => client.revoke_grant(revoked, Some(project)).await?,
                None => client.revoke_client(revoked).await?,
            }
            let scope = match project {
                Some(project) => format!(" in project {project}"),
                None => String::new(),
            };
            self.output.show(
                &serde_json::json!({ "revoked": revoked }),
                |_| format!("client {} is revoked{scope}\n", revoked.short()),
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
            &roles_text(client),
            &output::age(client.added_at),
            &client.id,
        ]);
    }
    table
}
