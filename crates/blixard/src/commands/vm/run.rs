//! `blixard run`: from the name of an image to a shell in a new vm.

use std::time::Duration;

use blixard_api::{Client, ClientError, FaultKind};
use blixard_core::{ImageName, VmName};
use clap::Args;

use super::super::image;
use super::create::{self, Settings};
use super::ssh::{Patience, Session, boot};
use super::text;
use super::wait::{Goal, Limit, Wait};
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::output;

/// Characters of an image's name in the name of its vm. The rest is for a number.
const STEM_CHARS_MAX: usize = 50;
/// Longest wait for the guest's network before the wait for its ssh server begins.
const NETWORK_WAIT_MAX: Duration = Duration::from_secs(10);

/// Arguments of `blixard run`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Run {
    /// An image of the cluster, or one that `blixard image search` lists, which is then downloaded.
    #[arg(value_name = "IMAGE")]
    image: ImageName,
    /// Name the VM. Default: the name of the image, with a number if that is taken.
    #[arg(long, value_name = "NAME")]
    name: Option<VmName>,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    patience: Patience,
    /// Run this command instead of a shell.
    #[arg(value_name = "COMMAND", last = true)]
    command: Vec<std::ffi::OsString>,
}

/// Downloads the image unless the cluster has it, and returns its entry in the library. Refuses one without a login.
async fn provide_image(
    client: &Client,
    name: &ImageName,
) -> anyhow::Result<Option<blixard_images::Entry>> {
    let is_imported = match client.image(name).await {
        Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound => false,
        found => found.map(|_| true)?,
    };
    let entry = if is_imported {
        image::library().find_imported(name).await
    } else {
        image::library().find(name).await?
    };

    match entry {
        Some(entry) if !entry.has_cloud_init => {
            let reason = format!(
                "{name} has no cloud-init, so it cannot take the login that `blixard run` needs"
            );
            let import = if is_imported {
                String::new()
            } else {
                format!("`blixard image import {name}`, ")
            };
            let next_step = format!(
                "use {import}`blixard vm create NAME --image {name}` and `blixard vm console NAME`"
            );
            Err(Failure::usage(reason).next_step(next_step).into())
        }
        entry if is_imported => Ok(entry),
        Some(entry) => image::import_entry(client, name, entry).await.map(Some),
        None => {
            let next_step = "`blixard image list` shows the images of the cluster, `blixard image search` those to download";
            Err(
                Failure::new(Exit::NotFound, format!("there is no image named {name}"))
                    .next_step(next_step)
                    .into(),
            )
        }
    }
}

/// Runs the command. Returns only on failure.
pub(in crate::commands) async fn run(node: NodeAddress, run: Run) -> anyhow::Result<()> {
    let stem: String = run.image.as_str().chars().take(STEM_CHARS_MAX).collect();
    let stem = stem.replace(['.', '_'], "-");
    let numbered = |number| {
        let stem = stem.trim_matches('-');
        if number == 1 {
            stem.parse()
        } else {
            format!("{stem}-{number}").parse()
        }
        .map_err(Failure::usage)
    };
    let name = run.name.clone().map_or_else(|| numbered(1), Ok)?;
    let mut vm = run
        .settings
        .vm(blixard_core::VmDefinition::new(name, run.image.clone()))?;
    let start = async |client: &Client| {
        let entry = provide_image(client, &run.image).await?;
        run.settings
            .complete(client, std::slice::from_mut(&mut vm), entry.as_ref())
            .await?;

        let mut number = 1;
        let view = loop {
            let error = match create::send(client, &vm).await {
                Ok(view) => break view,
                Err(error) => error,
            };
            // Another command may take a name at any time.
            let taken: Vec<VmName> = client
                .vms(false)
                .await?
                .into_iter()
                .map(|vm| vm.name)
                .collect();
            let is_conflict = matches!(error.downcast_ref(), Some(ClientError::Fault(fault)) if fault.kind == FaultKind::Conflict);
            if run.name.is_some() || !is_conflict || !taken.contains(&vm.definition.name) {
                return Err(error);
            }
            while taken.contains(&vm.definition.name) {
                number += 1;
                vm.definition.name = numbered(number)?;
            }
        };
        let interrupted = crate::support::interrupt::listen()?;
        let limit = Limit {
            time: run.patience.time,
            exit: Exit::WaitFailed,
        };
        let wait = Wait {
            name: view.name.clone(),
            id: view.id,
            goal: Goal::Settled(view.desired),
            limit,
        };
        let view = wait.run(client).await?.unwrap_or(view);
        let name = &view.name;
        output::note(&format!(
            "VM {name} runs{}; later, `blixard vm ssh {name}` returns to it, and `blixard vm delete {name}` deletes it",
            text::on_node(&view)
        ));
        // A connection that was opened earlier would still reach the server later, and delay the real one. After a failure,
        // the wait for ssh reports the reason.
        tokio::select! {
            _ = tokio::time::timeout(NETWORK_WAIT_MAX.min(run.patience.time), boot::wait_for_network(client, name)) => {}
            () = interrupted => return Err(Failure::new(Exit::Interrupted, "interrupted").into()),
        }
        Ok(view.name)
    };
    let name = node.ask(start).await?;
    super::ssh::run(&node, Session::as_root(name, run.command, run.patience)).await
}
