//! `blixard apply` and `blixard export`: VMs as a file. `blixard-client` plans and writes; this module asks and prints.

mod export;

use std::path::PathBuf;

use blixard_api::Client;
use blixard_client::internal::VmWait;
use blixard_client::internal::apply::{self as engine, ComposeOptions, Frontend, ImageOrigin};
use blixard_client::{ClusterClient, ClusterFile, Plan, PlanOptions};
use blixard_core::{Architecture, ImageName, VmName};
use blixard_images::Downloader;
use blixard_images::registry::Reference;
use clap::Args;

use super::image::{self, Purpose};
use super::vm::set::difference_text;
use super::vm::{Waiting, wait};
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::output::{self, Output};
use crate::support::protections::confirm_losses;
use crate::support::retry::cluster_client;
pub(super) use export::{Export, run as export};

/// Arguments of `blixard apply`.
#[derive(Debug, Args)]
pub(super) struct Apply {
    /// Read this file of definitions or Compose file, or standard input for -. Repeat it for Compose's override files.
    ///
    /// A folder stands for its compose.yaml and its compose.override.yaml.
    #[arg(short, long, value_name = "FILE", required_unless_present = "schema")]
    file: Vec<PathBuf>,
    /// Include the services of this Compose profile. May be repeated.
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
    /// Read the variables of a Compose file from this file instead of .env. May be repeated.
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Also update the containers whose tags have other content now.
    #[arg(long)]
    pull: bool,
    /// Show what would change and when it would apply, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Delete the VMs that were created from this file and are no longer in it, with their disks.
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

pub(super) async fn run(node: NodeAddress, apply: Apply) -> anyhow::Result<()> {
    if apply.file.is_empty() {
        return output::print(engine::schema().as_bytes());
    }
    let file = apply.read()?;
    let options = PlanOptions::default()
        .prune(apply.prune)
        .replace(apply.replace.clone())
        .start(!apply.no_start)
        .check_user_data(!apply.no_check);
    let options = engine::following_tags(options, apply.pull);
    engine::check_options(&file, &options)?;

    node.ask(async |client| {
        if engine::names_hosts(&file) {
            // Errors about such a file show the names of hosts too, so the names are loaded for every output format.
            hosts::load(client).await?;
        }
        let plan = engine::make_plan(&cluster_client(client), file, options, &Terminal).await?;
        if apply.dry_run {
            return apply.show(&plan, engine::planned(&plan, difference_text));
        }
        apply.confirm(&plan).await?;
        apply.write(plan).await
    })
    .await
}

impl Apply {
    fn read(&self) -> anyhow::Result<ClusterFile> {
        let mut options = ComposeOptions {
            profiles: self.profiles.clone(),
            ..ComposeOptions::default()
        };
        for (name, value) in std::env::vars_os() {
            if let (Ok(name), Ok(value)) = (name.into_string(), value.into_string()) {
                options.variables.insert(name, value);
            }
        }
        // These paths start in the working directory, and not in the folder of the project.
        for path in &self.env_files {
            options.env_files.push(std::path::absolute(path)?);
        }
        engine::read_files(&self.file, std::io::stdin(), &options, |refusal| {
            output::report(&anyhow::anyhow!("{refusal}"));
        })
    }

    async fn confirm(&self, plan: &Plan) -> anyhow::Result<()> {
        confirm_losses(plan.ended_protections(), self.confirmation, "Continue?").await?;

        let erased = plan.erased_vms();
        if erased.is_empty() {
            return Ok(());
        }
        let names = output::list(erased);
        let question = format!(
            "This deletes the disk of {names}. The trash keeps it for a limited time. Continue?"
        );
        self.confirmation.ask(&question).await
    }

    async fn write(&self, mut plan: Plan) -> anyhow::Result<()> {
        let limit = self.waiting.needed_limit().into();
        let awaits_guests = self.waiting.limit().is_some();
        engine::write_prerequisites(&mut plan, &Terminal).await?;
        let written =
            engine::write_vms_and_attachments(&mut plan, limit, awaits_guests, &Terminal).await;

        // The user sees what was done, also after a failure.
        self.show(&plan, engine::done(&plan, difference_text))?;
        let waits = written?;
        if awaits_guests {
            engine::wait_for_all(&plan, waits, limit, &Terminal).await?;
        }
        Ok(())
    }

    fn show(&self, plan: &Plan, text: String) -> anyhow::Result<()> {
        self.output
            .show(engine::steps_of(plan), |_| text, |_| plan.changed_vms())
    }
}

/// Imports and waits with progress on the terminal, and ends a wait at Ctrl-C. The provider imports in the same way.
pub(crate) struct Terminal;

impl Frontend for Terminal {
    fn check_image(&self, source: ImageOrigin<'_>) -> anyhow::Result<()> {
        image::check_source(source.from, source.checksum, source.folder)
    }

    async fn import_image(
        &self,
        client: &Client,
        name: &ImageName,
        source: ImageOrigin<'_>,
        is_data: bool,
    ) -> anyhow::Result<()> {
        let purpose = if is_data {
            Purpose::Data
        } else {
            Purpose::Boot
        };
        image::import_source(
            client,
            name,
            source.from,
            source.checksum,
            source.folder,
            purpose,
        )
        .await
    }

    fn downloader(&self) -> Downloader {
        image::downloader()
    }

    async fn pull_image(
        &self,
        client: &Client,
        name: &ImageName,
        reference: &Reference,
        architecture: Architecture,
    ) -> anyhow::Result<()> {
        image::pull(client, name, reference, architecture)
            .await
            .map(drop)
    }

    async fn interruption(&self) -> anyhow::Result<()> {
        crate::support::interrupt::listen()?.await;
        Ok(())
    }

    async fn wait_for_vm(&self, cluster: &ClusterClient, wait: &VmWait) -> anyhow::Result<()> {
        wait::with_status_line(cluster.client(), wait)
            .await
            .map(drop)
    }
}
