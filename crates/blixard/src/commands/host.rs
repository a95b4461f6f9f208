//! `blixard host`: adds, lists, labels, drains and removes the hosts of the cluster.

use anyhow::bail;
use blixard_api::{
    Client, ClientError, ClusterView, FaultKind, LabelFilter, NodeState, NodeView, VmView,
};
use blixard_core::{LabelChange, NodeId, Proposal};
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;

use super::drain::{Drain, OfNode};
use super::{status, vm};
use crate::failure::{Exit, Failure};
use crate::provision::{Addition, Creation};
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::values::{self, Label};
use crate::support::{hosts, listing, protections};

/// Commands of `blixard host`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create a cluster on a host, over ssh. Installs Blixard and QEMU there, and makes you the cluster's admin.
    #[command(after_help = "Examples:
  blixard host init root@rack
  blixard host init ada@attic --name home --release ./dist

After a failure, repeat the command: it continues with what is left.")]
    Init(Creation),
    /// Add hosts to the cluster, over ssh. Installs Blixard and QEMU there.
    #[command(after_help = "Examples:
  blixard host add ada@attic root@cloud
  blixard host add root@rack:2222 -i ~/.ssh/rack --release ./dist

After a failure, repeat the command: it continues with what is left.")]
    Add(Addition),
    #[command(flatten)]
    OfMembers(MemberVerb),
}

/// Commands for the hosts that the cluster has.
#[derive(Debug, Subcommand)]
pub(super) enum MemberVerb {
    /// List the hosts, with their state and their load. This works without a leader, too.
    #[command(after_help = "Examples:
  blixard host list
  blixard host list --label zone=home -o name")]
    List {
        /// Select only the hosts with this label, or with any value of this key. May be repeated.
        #[arg(long = "label", value_name = "KEY[=VALUE]")]
        filters: Vec<LabelFilter>,
        #[command(flatten)]
        output: Output,
    },
    /// Show a host and its VMs.
    #[command(after_help = "Examples:
  blixard host show attic")]
    Show(OfNode),
    /// Migrate all VMs off a host, and cordon the host. Volumes, replicas and last copies of images move too.
    #[command(after_help = "Examples:
  blixard host drain attic --dry-run
  blixard host drain attic              before it goes down
  blixard host drain attic --cold       reboot the guests that cannot migrate live

The cluster continues the drain after Ctrl-C, until `blixard host uncordon`.")]
    Drain(Drain),
    /// Place no new VMs or replicas on a host. Existing VMs and replicas stay there.
    #[command(after_help = "Examples:
  blixard host cordon attic")]
    Cordon(OfNode),
    /// Allow new VMs on a host again, and stop draining it.
    #[command(after_help = "Examples:
  blixard host uncordon attic")]
    Uncordon(OfNode),
    /// Set or remove labels of a host, without a restart. The label `name` renames the host.
    #[command(after_help = "Examples:
  blixard host label attic zone=home disk=ssd
  blixard host label 3 name=cloud
  blixard host label attic --unset disk

These labels take precedence over those in the host's configuration.")]
    Label(Labelling),
    /// Remove a host from the cluster, whether it runs or not.
    #[command(
        visible_alias = "delete",
        after_help = "Examples:
  blixard host remove attic
  blixard host remove attic --force     it is lost with all its data"
    )]
    Remove(Removal),
}

/// Arguments of `blixard host label`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub(super) struct Labelling {
    #[command(flatten)]
    host: OfNode,
    /// The labels to set.
    #[arg(value_name = "KEY=VALUE", value_parser = values::label, group = "change")]
    labels: Vec<Label>,
    /// Remove a label that this command has set. May be repeated.
    #[arg(long, value_name = "KEY", group = "change")]
    unset: Vec<String>,
}

/// Arguments of `blixard host remove`.
#[derive(Debug, Args)]
pub(super) struct Removal {
    #[command(flatten)]
    host: OfNode,
    /// Remove the host even if it has VMs or the last copy of an image. The data on the host is lost. `blixard vm
    /// recover` brings back a VM that has a replica or a backup.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// A node, and whether it gets VMs.
#[derive(Serialize)]
struct Host {
    #[serde(flatten)]
    node: NodeView,
    is_cordoned: bool,
    is_draining: bool,
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Init(creation) => creation.run().await,
        Verb::Add(addition) => addition.run(&node).await,
        Verb::OfMembers(verb) => node.ask(async |client| verb.run(client).await).await,
    }
}

impl MemberVerb {
    async fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            Self::List { filters, output } => {
                let mut all = load(client).await?;
                all.retain(|host| LabelFilter::all_match(&filters, &host.node.labels));
                all.sort_by(|a, b| listing::natural_order(&a.name(), &b.name()));
                output.show(
                    &all,
                    |all| table(all).render(),
                    |all| all.iter().map(Host::name).collect(),
                )
            }
            Self::Show(host) => show(client, host).await,
            Self::Drain(drain) => drain.run(client).await,
            Self::Cordon(host) => host.cordon(client).await,
            Self::Uncordon(host) => host.uncordon(client).await,
            Self::Label(labelling) => labelling.run(client).await,
            Self::Remove(removal) => removal.run(client).await,
        }
    }
}

/// Returns the cluster. Without a leader, it is the last state that the answering host knows.
async fn cluster(client: &Client) -> Result<ClusterView, ClientError> {
    match client.cluster_without_digest(false).await {
        Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NoLeader => {
            output::note("there is no leader: this is the last state that one host knows");
            client.cluster_without_digest(true).await
        }
        cluster => cluster,
    }
}

async fn load(client: &Client) -> anyhow::Result<Vec<Host>> {
    let (cluster, cordons) = tokio::try_join!(cluster(client), status::cordons(client))?;
    hosts::update(&cluster.nodes);

    let mut all = Vec::new();
    for node in cluster.nodes {
        let cordon = cordons.iter().find(|cordon| cordon.node == node.id);
        all.push(Host {
            node,
            is_cordoned: cordon.is_some(),
            is_draining: cordon.is_some_and(|cordon| cordon.is_draining),
        });
    }
    Ok(all)
}

async fn load_one(client: &Client, id: NodeId) -> anyhow::Result<Host> {
    let all = load(client).await?;
    let Some(host) = all.into_iter().find(|host| host.node.id == id) else {
        let text = format!("there is no {} in the cluster", hosts::mention(id));
        bail!(Failure::new(Exit::NotFound, text).next_step("see `blixard host list`"));
    };
    Ok(host)
}

impl Host {
    fn name(&self) -> String {
        hosts::name(self.node.id)
    }

    fn state(&self) -> &'static str {
        match self.node.state {
            NodeState::Ready if self.is_draining && self.node.vms > 0 => "draining",
            NodeState::Ready if self.is_cordoned => "cordoned",
            _ => status::state_word(&self.node),
        }
    }

    fn labels(&self) -> String {
        let pairs = self.node.labels.iter();
        output::list(pairs.map(|(key, value)| format!("{key}={value}")))
    }
}

fn table(all: &[Host]) -> Table {
    let mut table = Table::new(&[
        "HOST", "NODE", "STATE", "ROLE", "VMS", "VCPUS", "MEMORY", "DISK", "ADDRESS", "LABELS",
    ]);
    table.may_drop(&["ADDRESS", "DISK", "VCPUS"]);
    for host in all {
        let node = &host.node;
        table.row([
            &host.name(),
            &node.id,
            &host.state(),
            &status::role_word(node),
            &node.vms,
            &format!("{}/{}", node.used.vcpus, node.capacity.vcpus),
            &status::share(node.used.memory_mib, node.capacity.memory_mib),
            &status::share(node.used.disk_mib, node.capacity.disk_mib),
            &status::address_text(node),
            &host.labels(),
        ]);
    }
    table
}

async fn show(client: &Client, OfNode { node, output }: OfNode) -> anyhow::Result<()> {
    let host = load_one(client, node).await?;
    let mut vms = Vec::new();
    if output.is_table() {
        vms = listing::sorted(client.vms(true).await?, |vm| vm.name.as_str());
        vms.retain(|vm| vm.node == Some(node));
    }
    output.show(&host, |host| details(host, &vms), |host| vec![host.name()])
}

fn reserved(used_mib: u64, capacity_mib: u64) -> String {
    format!("{} reserved", status::share(used_mib, capacity_mib))
}

fn details(host: &Host, vms: &[VmView]) -> String {
    let node = &host.node;
    let lacking = node
        .hypervisor
        .iter()
        .flat_map(|hypervisor| &hypervisor.lacking);
    let mut table = Table::of_pairs();
    for (name, value) in [
        ("name", node.name.clone().unwrap_or_default()),
        ("node", node.id.to_string()),
        ("state", host.state().to_owned()),
        ("last contact", status::contact_text(node.last_contact_ms)),
        ("role", status::role_word(node).to_owned()),
        (
            "vcpus",
            format!("{}/{} reserved", node.used.vcpus, node.capacity.vcpus),
        ),
        (
            "memory",
            reserved(node.used.memory_mib, node.capacity.memory_mib),
        ),
        ("disk", reserved(node.used.disk_mib, node.capacity.disk_mib)),
        ("labels", host.labels()),
        ("addresses", output::list(&node.addresses)),
        ("relay", node.relay_url.clone().unwrap_or_default()),
        ("version", node.version.clone()),
        ("QEMU", status::qemu_text(node)),
        ("limitations", output::list(lacking)),
        ("key", node.endpoint_id.to_string()),
    ] {
        if !value.is_empty() {
            table.row([&name, &value]);
        }
    }
    if vms.is_empty() {
        return table.render();
    }
    let mut list = vm::text::table(vms, &Default::default());
    list.remove("HOST");
    format!("{}\n{}", table.render(), list.render())
}

impl Labelling {
    async fn run(self, client: &Client) -> anyhow::Result<()> {
        let mut change = LabelChange::default();
        change.set = self
            .labels
            .into_iter()
            .map(|label| (label.key, label.value))
            .collect();
        change.unset = self.unset.into_iter().collect();
        let OfNode { node, output } = self.host;
        client.label_node(node, &change).await?;

        let host = load_one(client, node).await?;
        let labels = host.labels();
        let text = if labels.is_empty() {
            format!("{} has no labels\n", hosts::mention(node))
        } else {
            format!(
                "{} has the labels {}\n",
                hosts::mention(node),
                output::clean(&labels)
            )
        };
        output.show(&host, |_| text, |host| vec![host.name()])
    }
}

impl Removal {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let OfNode { node, output } = self.host;
        confirm_removal(client, node, self.force, self.confirmation).await?;
        client.remove_node(node, self.force).await?;
        output.show(
            &serde_json::json!({ "removed": node }),
            |_| format!("{} is removed from the cluster\n", hosts::mention(node)),
            |_| vec![node],
        )
    }
}

/// Names the data and the protections that the removal of a node loses, and asks for confirmation if there are any.
pub(super) async fn confirm_removal(
    client: &Client,
    node: NodeId,
    force: bool,
    confirmation: Confirmation,
) -> anyhow::Result<()> {
    let mut losses = Vec::new();
    if force && confirmation.will_ask() {
        losses = match client.losses_of_removal(node).await {
            Err(error) if error.needs_upgrade() => {
                vec![format!(
                    "All that only {} has is lost.",
                    hosts::mention(node)
                )]
            }
            losses => losses?,
        };
    }
    let mut proposal = Proposal::default();
    proposal.removed_node = Some(node);
    losses.extend(protections::ended_by(client, &proposal).await?);
    protections::confirm_losses(
        &losses,
        confirmation,
        &format!("Remove {}?", hosts::mention(node)),
    )
    .await
}
