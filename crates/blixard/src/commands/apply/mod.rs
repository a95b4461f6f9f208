//! `blixard apply` and `blixard export`: VMs as a file.
//!
//! `apply` keeps no state of its own. It plans by a dry run for each VM, and changes nothing unless all of these
//! succeed. An attachment has no dry run, because it needs a running guest. Each write names the id and revision that
//! the plan has read. So a command that was interrupted can be run again, and a change by another client is never
//! overwritten unseen.

mod attachments;
mod document;
mod export;
mod file;
mod host_steps;
mod images;
mod names;
mod networks;
mod plan;
mod policies;
mod protections;
mod teams;
mod text;
mod volumes;
mod write;
mod yaml;

use std::path::PathBuf;

use blixard_api::ClientError;
use blixard_core::{Rejection, VmName};
use clap::Args;

use super::vm::Waiting;
use crate::failure::Failure;
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::output::{self, Output};
use crate::support::protections::confirm_losses;
pub(super) use export::{Export, run as export};
use file::Source;

/// Label that `apply` gives to each VM that it creates. Its value identifies the file.
const PROJECT_LABEL: &str = "blixard.project";

/// Arguments of `blixard apply`.
#[derive(Debug, Args)]
pub(super) struct Apply {
    /// Read this YAML or JSON file, or standard input for -.
    #[arg(short, long, value_name = "FILE", required_unless_present = "schema")]
    file: Option<PathBuf>,
    /// Show what would change and when it would apply, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Delete the VMs that this file once made and no longer has, with their disks.
    #[arg(long)]
    prune: bool,
    /// Delete this VM with its disk, and create it again. May be repeated.
    #[arg(long, value_name = "NAME")]
    replace: Vec<VmName>,
    /// Create new VMs without starting them.
    #[arg(long)]
    no_start: bool,
    /// Do not check that cloud-init can read the user data.
    #[arg(long)]
    no_check: bool,
    /// Print the JSON schema of the file, for editors.
    #[arg(long, conflicts_with = "file")]
    schema: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    waiting: Waiting,
    #[command(flatten)]
    output: Output,
}

/// Checks that the new entries of a file stay within a limit together. A dry run checks only one of them.
fn check_count(total: usize, limit: usize, what: &str) -> Result<(), ClientError> {
    if total <= limit {
        return Ok(());
    }
    let rejection = Rejection::LimitReached {
        what: what.to_owned(),
        limit: limit as u64,
    };
    Err(ClientError::Fault(rejection.into()))
}

pub(super) async fn run(node: NodeAddress, mut apply: Apply) -> anyhow::Result<()> {
    let Some(path) = &apply.file else {
        return output::print(file::schema().as_bytes());
    };
    let mut source = Source::read(path)?;
    if apply.prune && source.project.is_none() {
        let failure = Failure::usage("--prune cannot tell which VMs standard input once made");
        return Err(failure
            .next_step("give the file a name with `project: NAME`")
            .into());
    }
    // A mistyped key must not delete all VMs of the file.
    if apply.prune && !source.lists_vms {
        let failure = Failure::usage(format!("{}:1:1: missing field `vms`", source.name));
        return Err(failure
            .next_step("`vms: []` lets --prune delete all VMs of this file")
            .into());
    }
    if let Some(name) = apply.replace.iter().find(|name| {
        source
            .vms
            .iter()
            .all(|vm| vm.value.name.base() != name.base())
    }) {
        return Err(
            Failure::usage(format!("--replace: {} has no VM named {name}", source.name)).into(),
        );
    }

    node.ask(async |client| {
        // Fails at once if no node answers. Afterwards, any member can take the place of that node.
        let client = &client.with_members().await?;
        if hosts::has_placeholder() {
            hosts::load(client).await?;
            source.resolve_hosts()?;
        }
        let home = client.home_project().await?;
        source.qualify(&home)?;
        for name in &mut apply.replace {
            *name = name.in_project(&home);
        }
        let mut plan = plan::make(client, &source, &home, &apply).await?;
        if apply.dry_run {
            return apply
                .output
                .show(&plan, text::planned, plan::Plan::changed_names);
        }

        confirm_losses(&plan.ended_protections, apply.confirmation, "Continue?").await?;
        if let Some(names) = plan.erased_names() {
            apply
                .confirmation
                .ask(&format!("This deletes the disk of {names}. The trash keeps it for a limited time. Continue?"))
                .await?;
        }
        if plan.precedes_vms() {
            networks::write(&client.clone().in_project(None), &plan.networks, false).await?;
            plan.hosts.write(&client.clone().in_project(None)).await?;
            plan.teams.write(client).await?;
            for step in &plan.policies {
                step.write(client, false).await?;
            }
            images::import(client, &source, &home, &plan.imports).await?;
            volumes::write(client, &plan.volumes, false).await?;
            // The node can check the VMs of these projects, images, networks and volumes only now.
            plan.check_unchecked(client, &source).await?;
        }

        let written = write::vms_and_attachments(client, &mut plan, apply.waiting).await;
        apply
            .output
            .show(&plan, text::done, plan::Plan::changed_names)?;
        write::wait(client, written?, apply.waiting).await
    })
    .await
}
