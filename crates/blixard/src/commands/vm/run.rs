//! `blixard run`: from the name of an image to a shell in a new VM, or to the exit code of a container.

use std::process::ExitCode;
use std::time::Duration;

use blixard_api::{Client, ClientError, FaultKind, PutDefinition, VmView};
use blixard_core::{ImageName, RestartPolicy, VmDefinition, VmName};
use clap::Args;

use super::super::image::{self, ImageArgument};
use super::container_volumes::NewVolumes;
use super::create::{self, Settings};
use super::wait::{Goal, Limit, Wait};
use super::{text, workload};
use crate::failure::{Exit, Failure};
use crate::ssh::{Patience, Session, boot};
use crate::support::connect::NodeAddress;
use crate::support::output;

/// Maximum number of characters that a VM's name takes from the name of its image. This leaves room for a number.
const STEM_CHARS_MAX: usize = 50;
/// Longest wait for the guest's network before the wait for its ssh server begins.
const NETWORK_WAIT_MAX: Duration = Duration::from_secs(10);

/// Arguments of `blixard run`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Run {
    /// An image of the cluster, one that `blixard image search` lists, or a container such as docker.io/library/nginx.
    #[arg(value_name = "IMAGE")]
    image: ImageArgument,
    /// Name the VM. Default: the name of the image, with a number if that is taken.
    #[arg(long, value_name = "NAME")]
    name: Option<VmName>,
    /// Return when the VM runs, without a shell and without following a container.
    #[arg(short, long)]
    detach: bool,
    /// Delete the VM of a container when its workload has ended, bypassing the trash. Its volumes are kept.
    #[arg(long = "rm", conflicts_with = "detach")]
    is_removed: bool,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    patience: Patience,
    /// Run this command instead of a shell, or instead of the command of a container.
    #[arg(value_name = "COMMAND", last = true)]
    command: Vec<std::ffi::OsString>,
}

/// Downloads the image unless the cluster has it, and returns its entry in the library. Refuses an image that the
/// library lists without cloud-init, because `blixard run` could not log in.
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

/// Result of the start.
enum Started {
    /// The command is done, with this exit code.
    Done(u8),
    /// The VM waits for a login.
    ForLogin(VmName),
}

impl Run {
    /// Derives a VM name from the image's name, and appends `-NUMBER` unless `number` is 1.
    fn numbered(&self, number: u32) -> anyhow::Result<VmName> {
        let image = self.image.short_name()?;
        let stem: String = image.as_str().chars().take(STEM_CHARS_MAX).collect();
        let stem = stem.replace(['.', '_'], "-");
        let stem = stem.trim_matches('-');
        let name = match number {
            1 => stem.parse(),
            _ => format!("{stem}-{number}").parse(),
        };
        Ok(name.map_err(Failure::usage)?)
    }

    /// Sets the command and the restart policy of a container. For another VM, refuses the flags that need a container.
    fn adapt(&self, definition: &mut VmDefinition, is_container: bool) -> anyhow::Result<()> {
        if !is_container && (self.is_removed || self.detach && !self.command.is_empty()) {
            let image = &definition.image;
            let text = format!(
                "--rm, and --detach with a command, are for containers, and {image} is none"
            );
            let next_step = "use `blixard vm exec` and `blixard vm delete`";
            return Err(Failure::usage(text).next_step(next_step).into());
        }
        if is_container && !self.command.is_empty() {
            let words = self
                .command
                .iter()
                .map(|word| Some(word.to_str()?.to_owned()));
            let words = words.collect::<Option<_>>();
            definition.container.command =
                Some(words.ok_or(Failure::usage("the command of a container must be UTF-8"))?);
        }
        if is_container && !self.detach {
            definition.restart = self.settings.restart.unwrap_or(RestartPolicy::Never);
        }
        Ok(())
    }

    /// Creates the VM. Without --name, it takes the first free number.
    async fn create(&self, client: &Client, vm: &mut PutDefinition) -> anyhow::Result<VmView> {
        let mut number = 1;
        loop {
            let error = match create::send(client, vm).await {
                Ok(view) => return Ok(view),
                Err(error) => error,
            };
            // Another command may take a name at any time.
            let vms = client.vms(false).await?;
            let taken = Vec::from_iter(vms.into_iter().map(|vm| vm.name));
            let is_conflict = matches!(error.downcast_ref(), Some(ClientError::Fault(fault)) if fault.kind == FaultKind::Conflict);
            if self.name.is_some() || !is_conflict || !taken.contains(&vm.definition.name) {
                return Err(error);
            }
            while taken.contains(&vm.definition.name) {
                number += 1;
                vm.definition.name = self.numbered(number)?;
            }
        }
    }

    async fn start(&self, client: &Client, vm: &mut PutDefinition) -> anyhow::Result<Started> {
        let importer = &image::client_for(client, &vm.definition.name);
        let image = self.image.provide(importer, None).await?;
        let entry = provide_image(importer, &image).await?;
        let is_container = importer.image(&image).await?.manifest.is_container();
        self.image.give_to(&mut vm.definition, image);
        self.adapt(&mut vm.definition, is_container)?;
        self.settings
            .complete(client, std::slice::from_mut(vm), entry.as_ref())
            .await?;

        let mut volumes = NewVolumes::default();
        let created = async {
            // As under Docker, --rm discards the folders of VOLUME.
            volumes
                .provide(importer, &mut vm.definition, !self.is_removed)
                .await?;
            self.create(client, vm).await
        };
        let created = created.await;
        volumes.delete_unused(importer).await;
        let view = created?;
        let interrupted = crate::support::interrupt::listen()?;
        let limit = Limit {
            time: self.patience.time,
            exit: Exit::WaitFailed,
        };
        let wait = Wait {
            name: view.name.clone(),
            id: view.id,
            goal: Goal::Settled(view.desired),
            limit,
        };
        if is_container && !self.detach {
            let code = workload::follow(client, &wait, self.is_removed).await?;
            return Ok(Started::Done(code));
        }

        let view = wait.run(client).await?.unwrap_or(view);
        let name = &view.name;
        let place = text::on_node(&view);
        if self.detach {
            output::print(format!("{name}\n").as_bytes())?;
            output::note(&format!(
                "VM {name} runs{place}; `blixard vm logs {name}` shows its output"
            ));
            return Ok(Started::Done(0));
        }
        output::note(&format!(
            "VM {name} runs{place}; later, `blixard vm ssh {name}` returns to it, and `blixard vm delete {name}` deletes it"
        ));
        // Waits for the guest's network first. A connection to the ssh server that was opened before would still arrive
        // later, and delay the connection of the login. A failure is ignored here, because the wait for ssh reports it.
        tokio::select! {
            _ = tokio::time::timeout(NETWORK_WAIT_MAX.min(self.patience.time), boot::wait_for_network(client, name)) => {}
            () = interrupted => return Err(Failure::new(Exit::Interrupted, "interrupted").into()),
        }
        Ok(Started::ForLogin(view.name))
    }
}

/// Runs the command. With a login, it returns only on failure.
pub(in crate::commands) async fn run(node: NodeAddress, run: Run) -> anyhow::Result<ExitCode> {
    let name = run.name.clone().map_or_else(|| run.numbered(1), Ok)?;
    let definition = VmDefinition::new(name, run.image.short_name()?);
    let mut vm = run.settings.vm(definition)?;
    match node
        .ask(async |client| run.start(client, &mut vm).await)
        .await?
    {
        Started::Done(code) => Ok(code.into()),
        Started::ForLogin(name) => {
            let session = Session::as_root(name, run.command, run.patience);
            crate::ssh::run(&node, session).await?;
            Ok(ExitCode::SUCCESS)
        }
    }
}
