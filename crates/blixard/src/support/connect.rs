//! Selects the nodes to ask, from flags, environment variables and contexts, and connects a client to them.

use std::io::IsTerminal;
use std::sync::Once;
use std::time::Duration;

use anyhow::Context;
use blixard_api::user::UserState;
use blixard_api::{Client, ClientError, Target, bootstrap};
use blixard_core::{NodeId, ProjectName};
use blixard_transport::{KeyTicket, PeerAddress, Registry, SecretKey};
use clap::Args;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::Serialize;

use super::contexts::named;
use super::contexts::{ContextFile, ContextName};
use super::{hosts, output};
use crate::failure::{Exit, Failure, KEY_VARIABLE, exit_of};

/// Id of the flag that names the node to ask.
pub(crate) const ADDR: &str = "addr";
/// Id of the flag that names the context.
pub(crate) const CONTEXT: &str = "context";
/// Environment variables for `--addr` and `--context`. The flags take precedence.
const ADDR_VARIABLE: &str = "BLIXARD_NODE_ADDR";
const CONTEXT_VARIABLE: &str = "BLIXARD_CONTEXT";
/// Id of the flag that names the project, and its variable.
const PROJECT: &str = "project";
const PROJECT_VARIABLE: &str = "BLIXARD_PROJECT";
/// Time limit for resolving each further node of a context once the address of one is known.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(100);
/// Wait for the end of a connection: long enough to send its last packet, but not for a distant node's answer. It is
/// counted in steps, so that a process which a busy host has paused still gets to send.
const CLOSE_STEP: Duration = Duration::from_millis(10);
const CLOSE_STEPS: usize = 5;

/// Flags that select the node to ask. Flags take precedence over environment variables, and these over the current
/// context.
#[derive(Debug, Args)]
pub(crate) struct NodeAddress {
    /// Connect to the host at this address.
    ///
    /// The address is HOST:PORT, a registry file, a ticket, an endpoint id or dns:NAME. Without this flag, the first of
    /// these that is set applies:
    /// --context, BLIXARD_NODE_ADDR, BLIXARD_CONTEXT, BLIXARD_KEY, the current context, a `blixard node` that you
    /// started on this host.
    #[arg(id = ADDR, long, global = true, value_name = "NODE")]
    address: Option<String>,
    /// Use the cluster of this context, from `blixard context list`.
    #[arg(id = CONTEXT, long, global = true, value_name = "NAME", conflicts_with = ADDR)]
    context: Option<ContextName>,
    /// Work in this project.
    ///
    /// Without this flag, the first of these that is set applies: BLIXARD_PROJECT, the project of the context, the only
    /// project of your key.
    /// If none is set, names refer to the project `default`, and lists show all your projects.
    #[arg(id = PROJECT, long, global = true, value_name = "NAME", hide_short_help = true)]
    project: Option<ProjectName>,
    /// True if the command prints for people, and so needs the names of the hosts.
    #[arg(skip)]
    pub(crate) prints_hosts: bool,
}

/// Nodes to ask, and the setting that selected them.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Choice {
    /// The context that the nodes belong to, if one was selected.
    pub(crate) context: Option<ContextName>,
    /// Nodes in the forms that `--addr` takes, to be tried in turn. Empty for the nodes that this user started on this
    /// host.
    pub(crate) nodes: Vec<String>,
    /// The flag, variable or file that selected the nodes.
    pub(crate) origin: String,
}

impl NodeAddress {
    /// Selects a node, in a form that `--addr` takes.
    pub(crate) fn of_node(address: String) -> Self {
        Self::of_settings(Some(address), None, None)
    }

    /// Selects nodes and a project as the three flags do.
    pub(crate) fn of_settings(
        address: Option<String>,
        context: Option<ContextName>,
        project: Option<ProjectName>,
    ) -> Self {
        Self {
            address,
            context,
            project,
            prints_hosts: false,
        }
    }

    /// Returns the project of the flag.
    pub(crate) fn typed_project(&self) -> Option<&ProjectName> {
        self.project.as_ref()
    }

    /// Returns the project in which a new role holds. A variable or context must not choose that unseen.
    pub(crate) fn project_of_role(&self, client: &Client) -> anyhow::Result<Option<ProjectName>> {
        match client.chosen_project().filter(|_| self.project.is_none()) {
            Some(project) => {
                let text = format!(
                    "{PROJECT_VARIABLE} or your context chooses project {project}, and a role needs the flag"
                );
                let next_step = format!(
                    "add --project {project}, or unset that choice for a role in the whole cluster"
                );
                Err(Failure::usage(text).next_step(next_step).into())
            }
            None => Ok(self.project.clone()),
        }
    }

    /// Returns the project that the flag, the variable or the context chooses.
    fn chosen_project(&self, context: Option<&ContextName>) -> anyhow::Result<Option<ProjectName>> {
        if self.project.is_some() {
            return Ok(self.project.clone());
        }
        if let Some(name) = variable(PROJECT_VARIABLE) {
            let invalid = |error| Failure::usage(format!("{PROJECT_VARIABLE}: {error}"));
            return Ok(Some(name.parse().map_err(invalid)?));
        }
        match (context, ContextFile::locate()) {
            (Some(name), Some(file)) => Ok(named(&file.read()?, name)?.project.clone()),
            _ => Ok(None),
        }
    }

    /// Returns a client for a caller that keeps it. [`close`] ends its connection.
    pub(crate) async fn client(&self) -> anyhow::Result<Client> {
        Ok(self.open().await?.client)
    }

    /// Selects the nodes to ask.
    ///
    /// # Errors
    /// Fails when the named context does not exist, or the contexts cannot be read.
    pub(crate) fn choose(&self) -> anyhow::Result<Choice> {
        self.choose_by(ContextFile::locate(), variable)
    }

    /// Returns the flags that make another command ask the same nodes, from any folder.
    pub(crate) fn flags(&self) -> Vec<String> {
        let absolute = |node: String| match node.parse() {
            Ok(Target::Registry(path)) => {
                std::path::absolute(path).map_or(node, |path| path.display().to_string())
            }
            _ => node,
        };
        let choice = self.choose();
        let context = choice
            .as_ref()
            .ok()
            .and_then(|choice| choice.context.as_ref());
        let project = self.chosen_project(context).ok().flatten();
        let mut flags = match choice {
            Ok(Choice {
                context: Some(name),
                ..
            }) => vec!["--context".to_owned(), name.to_string()],
            Ok(Choice { nodes, .. }) => nodes
                .into_iter()
                .flat_map(|node| ["--addr".to_owned(), absolute(node)])
                .collect(),
            // The other command reports the error.
            Err(_) => Vec::new(),
        };
        if let Some(project) = project {
            flags.extend(["--project".to_owned(), project.to_string()]);
        }
        flags
    }

    /// Returns [`flags`](Self::flags) if the user typed one. Otherwise another command finds the same nodes by itself.
    pub(crate) fn typed_flags(&self) -> Vec<String> {
        if self.address.is_some() || self.context.is_some() || self.project.is_some() {
            self.flags()
        } else {
            Vec::new()
        }
    }

    /// Reads the flags from the words of an incomplete command line.
    pub(crate) fn among(words: &[&str]) -> Self {
        let value = |flag: &str| {
            let after = words
                .iter()
                .skip_while(|word| **word != flag)
                .nth(1)
                .copied();
            after.or_else(|| {
                words
                    .iter()
                    .find_map(|word| word.strip_prefix(flag)?.strip_prefix('='))
            })
        };
        Self {
            address: value("--addr").map(str::to_owned),
            context: value("--context").and_then(|name| name.parse().ok()),
            project: value("--project").and_then(|name| name.parse().ok()),
            prints_hosts: false,
        }
    }

    fn choose_by(
        &self,
        file: Option<ContextFile>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> anyhow::Result<Choice> {
        let address = |node: String, origin: &str| Choice {
            context: None,
            nodes: vec![node],
            origin: origin.to_owned(),
        };
        if let Some(node) = self.address.clone().filter(|node| !node.is_empty()) {
            return Ok(address(node, "flag --addr"));
        }
        let mut context = self
            .context
            .clone()
            .map(|name| (name, "flag --context".to_owned()));
        if context.is_none() {
            if let Some(node) = variable(ADDR_VARIABLE) {
                return Ok(address(node, &format!("environment {ADDR_VARIABLE}")));
            }
            if let Some(name) = variable(CONTEXT_VARIABLE) {
                let name = name
                    .parse()
                    .map_err(|error| Failure::usage(format!("{CONTEXT_VARIABLE}: {error}")))?;
                context = Some((name, format!("environment {CONTEXT_VARIABLE}")));
            } else if variable(KEY_VARIABLE).is_some() {
                return Ok(Choice {
                    context: None,
                    nodes: vec![],
                    origin: format!("environment {KEY_VARIABLE}"),
                });
            }
        }
        let contexts = match &file {
            Some(file) => file.read()?,
            None => Default::default(),
        };
        let origin = || {
            format!(
                "current context in {}",
                file.as_ref()
                    .map_or("".as_ref(), ContextFile::path)
                    .display()
            )
        };
        let context = context.or_else(|| contexts.current.clone().map(|name| (name, origin())));
        let Some((name, origin)) = context else {
            return Ok(Choice {
                context: None,
                nodes: vec![],
                origin: "default".to_owned(),
            });
        };
        let nodes = named(&contexts, &name)?.nodes.clone();
        Ok(Choice {
            context: Some(name),
            nodes,
            origin,
        })
    }

    /// Connects to the selected nodes, runs `act` with the client, and closes the connection.
    pub(crate) async fn ask<T>(
        &self,
        act: impl AsyncFnOnce(&Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        // About a hundred commands get their own copy of this function, so all other steps are outside of it.
        let connection = self.connect().await?;
        let result = act(&connection.client).await;
        let context = connection.close().await;
        result.map_err(|error| with_context_of_request(error, context))
    }

    /// Does the same for requests that change nothing, and whose result is printed afterwards. They need not wait for
    /// the names of the hosts, which saves a round trip.
    pub(crate) async fn read<T>(
        &self,
        read: impl AsyncFnOnce(&Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let connection = self.open().await?;
        let client = &connection.client;
        let (loaded, result) = tokio::join!(self.load_hosts(client), read(client));
        let context = connection.close().await;
        match loaded {
            Ok(()) => result.map_err(|error| with_context_of_request(error, context)),
            Err(error) => Err(with_context(error.into(), context)),
        }
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let connection = self.open().await?;
        match self.load_hosts(&connection.client).await {
            Ok(()) => Ok(connection),
            Err(error) => Err(with_context(error.into(), connection.close().await)),
        }
    }

    async fn open(&self) -> anyhow::Result<Connection> {
        let choice = self.choose()?;
        let project = self.chosen_project(choice.context.as_ref())?;
        match open(&choice).await {
            Ok(client) => Ok(Connection {
                client: client.in_project(project.as_ref()),
                context: choice.context,
            }),
            Err(error) => Err(with_context(error, choice.context)),
        }
    }

    /// Loads the names of the hosts, if the command prints them.
    async fn load_hosts(&self, client: &Client) -> Result<(), ClientError> {
        if !self.prints_hosts {
            return Ok(());
        }
        match hosts::load(client).await {
            // The command's own request tells more about a node that refuses this one.
            Ok(_) | Err(ClientError::Fault(_) | ClientError::Unreadable(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Client of one command, and the context that has named its nodes.
struct Connection {
    client: Client,
    context: Option<ContextName>,
}

impl Connection {
    /// Ends the connection, and returns the context.
    async fn close(self) -> Option<ContextName> {
        close(&self.client).await;
        self.context
    }
}

/// Sends the last packet of a client. If that packet is lost, the node notices by itself that the client has left.
pub(crate) async fn close(client: &Client) {
    let mut closing = std::pin::pin!(client.close());
    for _ in 0..CLOSE_STEPS {
        if tokio::time::timeout(CLOSE_STEP, &mut closing).await.is_ok() {
            break;
        }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the key and the nodes of the variable, if it is set.
pub(crate) fn key_ticket() -> anyhow::Result<Option<KeyTicket>> {
    let invalid = |error| {
        let failure = Failure::usage(format!("{KEY_VARIABLE}: {error}"));
        failure.next_step("set it to the complete API key that `blixard client create` has printed")
    };
    let ticket = variable(KEY_VARIABLE).map(|text| text.parse().map_err(invalid));
    Ok(ticket.transpose()?)
}

/// Returns the key with which commands act: that of the variable, or else the one in the user's state folder.
pub(crate) fn client_key() -> anyhow::Result<SecretKey> {
    match key_ticket()? {
        Some(ticket) => Ok(ticket.key()),
        None => UserState::locate()?.client_key(),
    }
}

/// Names the context in an error about its nodes, because the user did not type their address.
fn with_context(error: anyhow::Error, context: Option<ContextName>) -> anyhow::Error {
    match (exit_of(&error), context) {
        (Exit::Unreachable | Exit::Refused, Some(name)) => {
            error.context(format!("ask the hosts of context {name}"))
        }
        _ => error,
    }
}

/// Names the context in the error of a command, if one of its requests has caused the error.
fn with_context_of_request(error: anyhow::Error, context: Option<ContextName>) -> anyhow::Error {
    if error.chain().any(|cause| cause.is::<ClientError>()) {
        with_context(error, context)
    } else {
        error
    }
}

async fn open(choice: &Choice) -> anyhow::Result<Client> {
    // A job with a key needs no state folder.
    let peers = match key_ticket()? {
        Some(ticket) if choice.nodes.is_empty() => {
            let client = Client::open(ticket.key(), ticket.peers().to_vec()).await;
            return Ok(client
                .context("open an endpoint")?
                .accepting_stale(note_stale));
        }
        Some(ticket) => resolve(choice, ticket.peers()).await?,
        None if choice.nodes.is_empty() => local_nodes(&UserState::locate()?).await?,
        None => resolve(choice, &UserState::locate()?.known_peers()).await?,
    };
    let client = Client::open(client_key()?, peers)
        .await
        .context("open an endpoint")?
        .accepting_stale(note_stale);

    // Nodes of this host, and those named by HOST:PORT, have just answered at their HTTP port.
    let is_host_port = |node: &String| matches!(node.parse(), Ok(Target::HostPort(_)));
    if choice.nodes.iter().all(is_host_port) {
        return Ok(client.for_running_node());
    }
    Ok(client)
}

/// Tells the user, once, that the command uses a node's last known state.
fn note_stale(node: NodeId) {
    static NOTED: Once = Once::new();
    // A console has put its terminal into raw mode.
    let end = if std::io::stderr().is_terminal() {
        "\r"
    } else {
        ""
    };
    NOTED.call_once(|| {
        output::note(&format!(
            "{} reaches no leader: using its last known state and roles{end}",
            hosts::mention(node)
        ));
    });
}

/// Resolves the addresses of the selected nodes. Skips nodes that answer too late, so that one that is down delays the
/// command little.
async fn resolve(choice: &Choice, known: &[PeerAddress]) -> anyhow::Result<Vec<PeerAddress>> {
    let lookups = choice
        .nodes
        .iter()
        .map(|node| resolve_node(node, &choice.origin, known));
    let mut lookups: FuturesUnordered<_> = lookups.collect();
    let mut peers = Vec::new();
    let mut failure = None;
    loop {
        let next = match peers.is_empty() {
            true => lookups.next().await,
            false => tokio::time::timeout(OTHERS_TIMEOUT, lookups.next())
                .await
                .unwrap_or_default(),
        };
        match next {
            Some(Ok(found)) => peers.extend(found),
            Some(Err(error)) => failure = failure.or(Some(error)),
            None => break,
        }
    }
    match failure {
        Some(failure) if peers.is_empty() => Err(failure),
        _ => Ok(peers),
    }
}

/// Resolves the addresses of one node.
async fn resolve_node(
    node: &str,
    origin: &str,
    known: &[PeerAddress],
) -> anyhow::Result<Vec<PeerAddress>> {
    let target: Target = node
        .parse()
        .map_err(|error| Failure::usage(format!("{origin}: {error:#}")))?;
    match target.resolve(known).await {
        Ok((peers, _)) => Ok(peers),
        Err(error) => {
            let next_step = match target {
                Target::HostPort(_) => {
                    "check that `blixard node` runs there, and that the port is that of its --bind"
                }
                Target::Domain(_) => {
                    "check the DNS records of this name, and that a name server answers"
                }
                Target::Registry(_) => {
                    "`blixard node` writes this file into its data directory when it starts"
                }
                Target::Ticket(_) | Target::Endpoint(_) => {
                    "name the host by HOST:PORT or by its registry file"
                }
            };
            Err(Failure::new(Exit::Unreachable, format!("{error:#}"))
                .next_step(next_step)
                .into())
        }
    }
}

/// Returns the addresses of the running nodes that this user started on this host. Fails when they belong to different
/// clusters.
async fn local_nodes(user: &UserState) -> anyhow::Result<Vec<PeerAddress>> {
    let known = user.nodes();
    let running = join_all(
        known
            .iter()
            .map(async |(path, registry)| is_running(registry).await.then_some((path, registry))),
    );
    let running: Vec<_> = running.await.into_iter().flatten().collect();
    let choose = "name a host with --addr HOST:PORT or BLIXARD_NODE_ADDR, also by a registry file, a ticket or an endpoint id; \
                  `blixard context add` saves hosts under a name";
    let Some((_, first)) = running.first() else {
        let failure = match known.as_slice() {
            [] => Failure::usage("no host is named, and you have not started `blixard node` here")
                .next_step(choose),
            known => {
                let paths = known
                    .iter()
                    .map(|(path, _)| path.display().to_string())
                    .collect::<Vec<_>>()
                    .join(", ");
                let message = format!(
                    "no host is named, and no node that you started on this host runs ({paths})"
                );
                Failure::new(Exit::Unreachable, message)
                    .next_step("start one again, or name another host with --addr")
            }
        };
        return Err(failure.into());
    };
    if running
        .iter()
        .any(|(_, registry)| registry.cluster_id != first.cluster_id)
    {
        let paths = running
            .iter()
            .map(|(path, _)| path.display().to_string())
            .collect::<Vec<_>>()
            .join(", ");
        let message =
            format!("no host is named, and nodes of several clusters run on this host ({paths})");
        return Err(Failure::usage(message)
            .next_step("choose one with --addr and its registry file")
            .into());
    }
    // All commands of a user share one key, and a relay serves only one connection for each key. These nodes are on
    // this host, so no relay is needed.
    Ok(running
        .iter()
        .map(|(_, registry)| PeerAddress {
            relay_url: None,
            ..registry.address()
        })
        .collect())
}

/// Returns true if the node answers at its public TCP endpoint. On the same host this takes about a millisecond.
/// Another process at that port would not return the node's key.
async fn is_running(registry: &Registry) -> bool {
    let answers = registry.direct_addresses.iter().map(async |address| {
        let answer = bootstrap::fetch(&address.to_string()).await;
        answer.is_ok_and(|facts| facts.p2p_node_id == registry.endpoint_id)
    });
    join_all(answers)
        .await
        .into_iter()
        .any(|is_running| is_running)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_variables_and_variables_the_current_context() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contexts.toml");
        let file = || Some(ContextFile::at(path.clone()));
        let choose = |flags: [Option<&str>; 2], variables: [&str; 2]| {
            let [address, context] = flags;
            let node = NodeAddress {
                address: address.map(str::to_owned),
                context: context.map(|name| name.parse().unwrap()),
                project: None,
                prints_hosts: false,
            };
            let variable = |name: &str| {
                let at = [ADDR_VARIABLE, CONTEXT_VARIABLE]
                    .iter()
                    .position(|known| *known == name)?;
                Some(variables[at].to_owned()).filter(|value| !value.is_empty())
            };
            let choice = node.choose_by(file(), variable)?;
            let context = choice
                .context
                .map(|name| name.to_string())
                .unwrap_or_default();
            anyhow::Ok((context, choice.nodes.join(","), choice.origin))
        };
        let is = |context: &str, nodes: &str, origin: &str| {
            (context.to_owned(), nodes.to_owned(), origin.to_owned())
        };
        assert_eq!(
            choose([None, None], ["", ""]).unwrap(),
            is("", "", "default")
        );
        let text = "current = 'a'\n[contexts.a]\nnodes = ['a:1', 'a:2']\n[contexts.b]\nnodes = ['b:1']\n\
                    [contexts.c]\nnodes = ['c:1']\n";
        std::fs::write(&path, text).unwrap();
        let current = format!("current context in {}", path.display());
        assert_eq!(
            choose([None, None], ["", ""]).unwrap(),
            is("a", "a:1,a:2", &current)
        );
        assert_eq!(
            choose([None, None], ["", "b"]).unwrap(),
            is("b", "b:1", "environment BLIXARD_CONTEXT")
        );
        assert_eq!(
            choose([None, None], ["n:1", "b"]).unwrap(),
            is("", "n:1", "environment BLIXARD_NODE_ADDR")
        );
        assert_eq!(
            choose([None, Some("c")], ["n:1", "b"]).unwrap(),
            is("c", "c:1", "flag --context")
        );
        assert_eq!(
            choose([Some("f:1"), None], ["n:1", "b"]).unwrap(),
            is("", "f:1", "flag --addr")
        );
        assert_eq!(
            exit_of(&choose([None, Some("d")], ["", ""]).unwrap_err()),
            Exit::NotFound
        );
        assert_eq!(
            exit_of(&choose([None, None], ["", "a b"]).unwrap_err()),
            Exit::Usage
        );
        std::fs::write(&path, "current").unwrap();
        assert_eq!(
            exit_of(&choose([None, None], ["", ""]).unwrap_err()),
            Exit::Usage
        );
        assert_eq!(
            choose([Some("f:1"), None], ["", ""]).unwrap().1,
            "f:1",
            "--addr does not need the file"
        );
    }
}
