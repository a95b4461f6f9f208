//! `blixard policy`: HA, replicas, backups and snapshots for all VMs with certain labels.

use std::collections::BTreeMap;

use blixard_api::{Client, PolicyView, PutPolicy};
use blixard_core::{ErrorCode, Policy, PolicyName, PolicySetting, Proposal};
use clap::{Args, Subcommand, ValueEnum};

use super::vm::policy_flags::PolicyFlags;
use crate::failure::Failure;
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::values::{self, Label};
use crate::support::{listing, protections};

/// Most attempts to change a policy that other clients change at the same time.
const ATTEMPTS_MAX: usize = 10;

/// Commands of `blixard policy`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Apply settings to all VMs with certain labels, including future VMs. A VM's own setting wins.
    #[command(after_help = "Examples:
  blixard policy add prod --label env=prod --ha --backup offsite --every daily --snapshots hourly:24
  blixard policy add base --all --backup nas")]
    Add(Definition),
    /// Change the labels or the settings of a policy.
    #[command(after_help = "Examples:
  blixard policy set prod --replicas 2
  blixard policy set prod --unset snapshots")]
    Set {
        #[command(flatten)]
        definition: Definition,
        /// Remove a setting before the other flags apply. May be repeated.
        #[arg(long, value_name = "FLAG")]
        unset: Vec<Unset>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// List the policies, with the number of their VMs.
    #[command(after_help = "Examples:
  blixard policy list")]
    List(Output),
    /// Show a policy.
    #[command(after_help = "Examples:
  blixard policy show prod")]
    Show {
        /// The name of the policy.
        #[arg(value_name = "NAME")]
        name: PolicyName,
        #[command(flatten)]
        output: Output,
    },
    /// Delete policies. Their VMs lose HA and schedules, and keep their replicas, backups and snapshots.
    #[command(after_help = "Examples:
  blixard policy delete prod")]
    Delete {
        /// The names of the policies.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<PolicyName>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
}

/// Arguments that define a policy.
#[derive(Debug, Args)]
pub(super) struct Definition {
    /// The name of the policy.
    #[arg(value_name = "NAME")]
    name: PolicyName,
    /// Select the VMs with this label. May be repeated: a VM then needs all of them.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = values::label)]
    labels: Vec<Label>,
    /// Select all VMs of the project.
    #[arg(long, conflicts_with = "labels")]
    all: bool,
    #[command(flatten)]
    settings: PolicyFlags,
    #[command(flatten)]
    output: Output,
}

/// Setting that `--unset` removes, by the name of its flag.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Unset {
    Rpo,
    Backup,
    Snapshots,
}

impl Unset {
    fn reset(self, policy: &mut Policy) {
        match self {
            Self::Rpo => policy.rpo = None,
            Self::Backup => policy.backup = None,
            Self::Snapshots => policy.snapshots = None,
        }
    }
}

impl Definition {
    /// Returns the labels that the flags select. `None` leaves the labels of a policy as they are.
    fn selection(&self) -> Option<BTreeMap<String, String>> {
        if !self.all && self.labels.is_empty() {
            return None;
        }
        let pairs = self
            .labels
            .iter()
            .map(|label| (label.key.clone(), label.value.clone()));
        Some(pairs.collect())
    }

    async fn add(&self, client: &Client) -> anyhow::Result<PolicyView> {
        let labels = self.selection().ok_or_else(|| {
            Failure::usage("the policy selects no VMs").next_step("add --label KEY=VALUE, or --all")
        })?;
        self.settings.note_zones();
        let mut request = PutPolicy::new(Policy::new(self.name.clone(), labels));
        request.only_new = true;
        self.settings.edit_policy(&mut request.definition)?;
        Ok(client.put_policy(&request).await?)
    }

    /// Applies the flags to the present policy, and again if another client has changed the policy meanwhile.
    async fn set(
        &self,
        client: &Client,
        unset: &[Unset],
        confirmation: Confirmation,
    ) -> anyhow::Result<PolicyView> {
        self.settings.note_zones();
        let mut attempts = 1;
        loop {
            let read = client.policy(&self.name).await?;
            let mut policy = read.definition;
            for setting in unset {
                setting.reset(&mut policy);
            }
            policy.labels = self.selection().unwrap_or(policy.labels);
            self.settings.edit_policy(&mut policy)?;

            let mut proposal = Proposal::default();
            proposal.policies.push(policy.clone());
            protections::confirm(client, &proposal, confirmation, "Change the policy?").await?;

            let mut request = PutPolicy::new(policy);
            request.revision = Some(read.revision);
            match client.put_policy(&request).await {
                Err(error)
                    if error.code() == ErrorCode::StaleRevision && attempts < ATTEMPTS_MAX =>
                {
                    attempts += 1;
                }
                written => return Ok(written?),
            }
        }
    }
}

fn show(view: &PolicyView, output: Output) -> anyhow::Result<()> {
    output.show(view, details, |view| vec![view.definition.name.clone()])
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Add(definition) => show(&definition.add(client).await?, definition.output),
        Verb::Set { definition, unset, confirmation } => {
            show(&definition.set(client, &unset, confirmation).await?, definition.output)
        }
        Verb::List(output) => {
            let views = listing::sorted(client.policies().await?, |view| view.definition.name.as_str());
            output.show(
                &views,
                |views| table(views).render(),
                |views| views.iter().map(|view| view.definition.name.clone()).collect(),
            )
        }
        Verb::Show { name, output } => show(&client.policy(&name).await?, output),
        Verb::Delete { names, confirmation, output } => {
            let home = client.home_project().await?;
            let mut proposal = Proposal::default();
            proposal.deleted_policies = names.iter().map(|name| name.in_project(&home)).collect();
            protections::confirm(client, &proposal, confirmation, "Delete?").await?;

            let delete = async |name: &PolicyName| {
                client.delete_policy(name).await?;
                let text = format!(
                    "policy {name} is deleted; the replicas, backups and snapshots that exist stay\n"
                );
                output.show(name, |_| text, |_| vec![name])
            };
            listing::for_each(&names, delete).await
        }
    })
    .await
}

fn labels_text(policy: &Policy) -> String {
    if policy.labels.is_empty() {
        return "all VMs".to_owned();
    }
    output::list(
        policy
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}")),
    )
}

fn table(views: &[PolicyView]) -> Table {
    let mut table = Table::new(&["NAME", "SELECTS", "VMS", "GIVES"]);
    for PolicyView {
        definition, vms, ..
    } in views
    {
        table.row([&definition.name, &labels_text(definition), vms, definition]);
    }
    table
}

fn details(view: &PolicyView) -> String {
    let policy = &view.definition;
    let mut table = Table::of_pairs();
    table.row([&"name", &policy.name]);
    table.row([&"selects", &labels_text(policy)]);
    table.row([&"VMs", &view.vms]);
    for setting in PolicySetting::ALL {
        if let Some(value) = policy.value_of(setting) {
            table.row([&setting, &value]);
        }
    }
    table.render()
}
