//! `blixard host init` and `blixard host add`: turn hosts that have only ssh into the nodes of a cluster.

use anyhow::{Context, bail};
use blixard_api::user::UserState;
use blixard_api::{Client, ClusterView, CreateToken, PathKind};
use blixard_api::{Finding, Severity};
use blixard_core::NodeId;
use blixard_transport::{PeerAddress, Registry, Ticket};
use clap::Args;
use futures::StreamExt;
use serde::Serialize;

use super::{Destination, Destinations, Machine, ReleaseFlag, Software, SshFlags, addresses};
use crate::failure::{Exit, Failure, next_step_of, text_of};
use crate::support::connect::NodeAddress;
use crate::support::contexts::{ContextFile, ContextName, Entry};
use crate::support::hosts;
use crate::support::output::{self, Output};

/// Hosts that are set up at the same time. They share the user's uplink.
const HOSTS_AT_ONCE: usize = 8;
/// Lifetime of a host's ticket. A node that waits for an open port can join within this time.
const TICKET_TTL_MS: u64 = 60 * 60 * 1000;

/// Flags for the installation on a new host.
#[derive(Debug, Args)]
struct Setup {
    #[command(flatten)]
    ssh: SshFlags,
    #[command(flatten)]
    release: ReleaseFlag,
    /// Do not test the host with a tiny guest first. Use this flag for a host that will run no VMs.
    #[arg(long)]
    no_test: bool,
}

/// Arguments of `blixard host init`.
#[derive(Debug, Args)]
pub(crate) struct Creation {
    /// The host, as for ssh. The user must be root, or be allowed to use sudo.
    #[arg(value_name = "[USER@]HOST")]
    destination: Destination,
    /// Save the cluster as the context with this name.
    #[arg(long, value_name = "NAME", default_value = "default")]
    name: ContextName,
    #[command(flatten)]
    setup: Setup,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `blixard host add`.
#[derive(Debug, Args)]
pub(crate) struct Addition {
    /// The hosts, as for ssh. Each user must be root, or be allowed to use sudo.
    #[arg(value_name = "[USER@]HOST", required = true)]
    destinations: Vec<Destination>,
    #[command(flatten)]
    setup: Setup,
    #[command(flatten)]
    output: Output,
}

/// A host that is a member of the cluster.
#[derive(Serialize)]
struct Member {
    ssh: Destination,
    node: NodeId,
    /// False if the host had its node before this command.
    is_new: bool,
    #[serde(skip)]
    address: PeerAddress,
}

impl Member {
    /// Describes a host whose node runs, and remembers its destination for upgrades.
    async fn record(machine: &Machine, node: &Registry, is_new: bool) -> anyhow::Result<Self> {
        Destinations::locate()?.save(node.endpoint_id, machine.destination())?;
        Ok(Self {
            ssh: machine.destination().clone(),
            node: node.cluster_node_id,
            is_new,
            address: addresses::of_node(machine, node).await,
        })
    }

    fn text(&self) -> String {
        let state = if self.is_new {
            "has joined the cluster"
        } else {
            "is in the cluster already"
        };
        format!("{} {state}, as {}\n", self.ssh, hosts::name(self.node))
    }
}

impl Setup {
    /// Installs the software on a host, and proves that the host runs guests.
    async fn prepare(&self, machine: &Machine, software: &Software) -> anyhow::Result<()> {
        machine.install(software).await?;
        if self.no_test {
            return Ok(());
        }

        machine.note("running a tiny guest");
        let findings = machine.test_guest().await?;
        note_findings(machine, &findings);
        if findings
            .iter()
            .any(|finding| finding.severity == Severity::Failure)
        {
            let failure = Failure::new(Exit::Failure, "it cannot run guests, and has no node yet");
            bail!(failure.next_step("correct that, or add --no-test; then repeat this command"));
        }
        Ok(())
    }
}

fn note_findings(machine: &Machine, findings: &[Finding]) {
    for finding in findings
        .iter()
        .filter(|finding| finding.severity != Severity::Ok)
    {
        let mut text = format!("{}: {}", finding.severity.word(), finding.says);
        if let Some(advice) = &finding.advice {
            text += &format!("; to do: {advice}");
        }
        machine.note(&output::sentence(text));
    }
}

impl Creation {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let software = self.setup.release.software()?;
        let contexts = ContextFile::require()?;
        let existing = contexts.read()?.contexts.remove(&self.name);
        let mut machine = Machine::connect(self.destination.with(&self.setup.ssh)).await?;
        self.check(&machine, existing.as_ref(), &software)?;

        let created = self.create(&mut machine, &software).await;
        let (node, member) = created.context(self.destination.clone())?;
        let ticket = addresses::ticket_of(node.cluster_id, vec![member.address.clone()]);
        contexts.change(|contexts| {
            let nodes = vec![ticket.to_string()];
            // A repeated command keeps the hosts that were added meanwhile.
            let entry = contexts.contexts.entry(self.name.clone());
            entry.or_insert(Entry {
                nodes,
                project: None,
            });
            contexts.current = Some(self.name.clone());
            Ok(())
        })?;

        if node.relay_url.is_none()
            && !addresses::is_reachable(node.cluster_id, &member.address).await
        {
            let message = format!(
                "the cluster runs on {}, but this computer does not reach it",
                self.destination
            );
            let port = machine.port_to_open(&member.address);
            bail!(Failure::new(Exit::Unreachable, message).next_step(format!(
                "open {port} of that host in its firewall, and in that of its provider or router"
            )));
        }

        let text = |member: &Member| {
            format!(
                "the cluster runs on {}, and you are its admin, in the context {}\n",
                member.ssh, self.name
            )
        };
        self.output
            .show(&member, text, |member| vec![member.node])?;
        output::note("add hosts with `blixard host add USER@HOST`");
        Ok(())
    }

    fn check(
        &self,
        machine: &Machine,
        context: Option<&Entry>,
        software: &Software,
    ) -> anyhow::Result<()> {
        let cluster = machine.node.as_ref().map(|node| node.cluster_id);
        if let Some(context) = context {
            let mut tickets = context
                .nodes
                .iter()
                .filter_map(|node| addresses::as_ticket(node));
            if !tickets.any(|ticket| Some(ticket.cluster) == cluster) {
                let message = format!("the context {} belongs to another cluster", self.name);
                bail!(Failure::usage(message).next_step(
                    "add a host to that cluster with `blixard host add`, or name the new cluster with --name"
                ));
            }
        }
        if machine.has_join_setting {
            let message = format!("{}: its settings name a cluster to join", self.destination);
            bail!(Failure::new(Exit::Conflict, message).next_step(
                "choose another host, or ask an admin of that cluster for `blixard client grant`"
            ));
        }
        if cluster.is_none() {
            machine.check_installation(software)?;
        }
        Ok(())
    }

    /// Starts the first node, and makes the user an admin.
    async fn create(
        &self,
        machine: &mut Machine,
        software: &Software,
    ) -> anyhow::Result<(Registry, Member)> {
        let user = UserState::locate()?;
        let key = user.client_key()?.id();
        let is_new = machine.node.is_none();
        if is_new {
            self.setup.prepare(machine, software).await?;
            machine.note("creating the cluster");
        }

        let node = machine.start(None).await.context("start its node")?;
        let granted = machine.grant(key, &user.user_name()).await;
        granted.context("make you an admin")?;
        let member = Member::record(machine, &node, is_new).await?;
        Ok((node, member))
    }
}

impl Addition {
    pub(crate) async fn run(self, node: &NodeAddress) -> anyhow::Result<()> {
        let software = self.setup.release.software()?;
        let choice = node.choose()?;
        let tickets = choice
            .nodes
            .iter()
            .filter_map(|node| addresses::as_ticket(node));
        let mut known = Vec::from_iter(tickets.flat_map(|ticket| ticket.peers));

        node.ask(async |client| {
            // Only an admin may list tokens. So another role is refused before any host changes.
            client.tokens().await?;
            let cluster = client.cluster_without_digest(false).await?;
            let machines = self.connect(&cluster, &software).await?;

            let add = async |mut machine: Machine| {
                let added = self.add(client, &mut machine, &software, &known).await;
                added.context(machine.destination().clone())
            };
            let results = futures::stream::iter(machines).map(add);
            let results: Vec<_> = results.buffered(HOSTS_AT_ONCE).collect().await;
            let mut members = Vec::new();
            let mut errors = Vec::new();
            for result in results {
                match result {
                    Ok(member) => members.push(member),
                    Err(error) => errors.push(error),
                }
            }

            let cluster = client.cluster_without_digest(false).await?;
            hosts::update(&cluster.nodes);
            if let Some(name) = &choice.context {
                known.extend(members.iter().map(|member| member.address.clone()));
                update_context(name, &addresses::context_ticket(&cluster, &known))?;
            }
            self.show(&members, errors)
        })
        .await
    }

    /// Logs in to the hosts, and checks that all can join. ssh may ask the user, so the hosts take turns.
    async fn connect(
        &self,
        cluster: &ClusterView,
        software: &Software,
    ) -> anyhow::Result<Vec<Machine>> {
        let mut machines: Vec<Machine> = Vec::new();
        for destination in &self.destinations {
            let destination = &destination.with(&self.setup.ssh);
            if machines
                .iter()
                .any(|machine| machine.destination() == destination)
            {
                continue;
            }
            let machine = Machine::connect(destination.clone()).await?;
            match &machine.node {
                Some(node) => check_member(node, cluster).context(destination.clone())?,
                None => machine.check_installation(software)?,
            }
            machines.push(machine);
        }
        Ok(machines)
    }

    async fn add(
        &self,
        client: &Client,
        machine: &mut Machine,
        software: &Software,
        known: &[PeerAddress],
    ) -> anyhow::Result<Member> {
        let is_new = machine.node.is_none();
        let node = if is_new {
            self.setup.prepare(machine, software).await?;
            machine.note("joining the cluster");
            join(client, machine, known).await?
        } else {
            machine.start(None).await.context("start its node")?
        };
        let member = Member::record(machine, &node, is_new).await?;

        if !addresses::is_reachable(node.cluster_id, &member.address).await {
            machine.note(&format!(
                "this computer reaches it only through other hosts; for a direct path, open its {}",
                machine.port_to_open(&member.address)
            ));
        }
        note_indirect_paths(client, machine, &member).await;
        Ok(member)
    }

    /// Prints the hosts that are members, and returns the last error.
    fn show(&self, members: &Vec<Member>, mut errors: Vec<anyhow::Error>) -> anyhow::Result<()> {
        let text = |members: &Vec<Member>| members.iter().map(Member::text).collect::<String>();
        let Some(last) = errors.pop() else {
            let numbers =
                |members: &Vec<Member>| members.iter().map(|member| member.node).collect();
            return self.output.show(members, text, numbers);
        };

        // The error is the result of the command.
        text(members).lines().for_each(output::note);
        for error in errors {
            output::report_with_step(&text_of(&error), next_step_of(&error).as_ref());
        }
        Err(last)
    }
}

/// Checks that the node of a host is a member of this cluster.
fn check_member(node: &Registry, cluster: &ClusterView) -> Result<(), Failure> {
    let is_member = |member: &blixard_api::NodeView| member.endpoint_id == node.endpoint_id;
    let problem = if node.cluster_id != cluster.cluster_id {
        format!("it belongs to another cluster, {}", node.cluster_id.short())
    } else if !cluster.nodes.iter().any(is_member) {
        "its node was removed from this cluster".to_owned()
    } else {
        return Ok(());
    };
    let next_step = "if you need none of its VMs, run `systemctl disable --now blixard` there, end its guests, and empty its data directory";
    Err(Failure::new(Exit::Conflict, problem).next_step(next_step))
}

/// Starts the node of a host with a ticket for one use.
async fn join(
    client: &Client,
    machine: &mut Machine,
    known: &[PeerAddress],
) -> anyhow::Result<Registry> {
    let request = CreateToken {
        ttl_ms: Some(TICKET_TTL_MS),
        uses: Some(1),
    };
    let created = client.create_token(&request).await?;
    let mut ticket: Ticket = created.ticket.parse()?;
    addresses::complete(&mut ticket, known);

    let addresses = output::list(
        ticket
            .peers
            .iter()
            .filter_map(|peer| peer.addresses.first()),
    );
    machine.start(Some(&ticket)).await.map_err(|error| {
        if next_step_of(&error).is_some() {
            return error;
        }
        let next_step = format!(
            "if it waits to join, let it reach one of these addresses by UDP: {addresses}; then repeat this command"
        );
        Failure::new(Exit::WaitFailed, format!("start its node: {error:#}"))
            .next_step(next_step)
            .into()
    })
}

/// Tells the user which hosts a member reaches only through a relay or through other hosts.
async fn note_indirect_paths(client: &Client, machine: &Machine, member: &Member) {
    // The host has joined, also if this request fails.
    let Ok(peers) = client.peers(Some(member.node)).await else {
        return;
    };
    for (kind, way) in [
        (PathKind::Relay, "a relay"),
        (PathKind::PeerRelay, "other hosts"),
    ] {
        let count = peers.iter().filter(|peer| peer.path == kind).count();
        if count > 0 {
            machine.note(&format!(
                "it reaches {count} of the hosts through {way}; for direct paths, open its {}",
                machine.port_to_open(&member.address)
            ));
        }
    }
}

/// Replaces the tickets of a context, so that it outlasts the loss of its first host. Other nodes are the user's choice.
fn update_context(name: &ContextName, ticket: &Ticket) -> anyhow::Result<()> {
    ContextFile::require()?.change(|contexts| {
        if let Some(entry) = contexts.contexts.get_mut(name) {
            let count = entry.nodes.len();
            entry
                .nodes
                .retain(|node| addresses::as_ticket(node).is_none());
            if entry.nodes.len() < count {
                entry.nodes.push(ticket.to_string());
            }
        }
        Ok(())
    })
}
