//! `blixard vm create`: builds the requests from flags and files.

use std::path::{Path, PathBuf};

use anyhow::Context;
use blixard_api::{Client, CreateVm, VmView};
use blixard_core::{ConfigSource, ImageName, NodeId, PublishedPort, RestartPolicy, Seed, Strategy, VmChange, VmName};
use blixard_hypervisor::VCPUS_MAX;
use clap::{Args, ValueEnum};

use super::super::output::{self, Output};
use super::super::values::{self, Label};
use super::set::Properties;
use super::{Waiting, ssh_keys, user_data};
use crate::failure::Failure;

/// Strategy for choosing among suitable nodes.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum StrategyName {
    /// The emptiest node.
    Spread,
    /// The fullest node that still has enough resources.
    Pack,
}

/// Arguments of `blixard vm create`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Create {
    /// The name of the vm and host name of its guest: lower-case letters, digits and `-`.
    #[arg(value_name = "NAME")]
    name: VmName,
    /// Boot this image.
    #[arg(long, value_name = "NAME", required_unless_present = "cdrom")]
    image: Option<ImageName>,
    /// Boot this image or ISO file as a CD, to install on an empty disk of the size of --disk. `blixard vm screen` shows
    /// the installer.
    #[arg(long, value_name = "NAME|FILE", conflicts_with_all = ["image", "lazy"], requires = "disk")]
    cdrom: Option<String>,
    /// Create this many vms, named NAME-1, NAME-2 and so on.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    count: Option<u32>,
    #[command(flatten)]
    settings: Settings,
    /// Create the vm without starting it.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    pub(super) waiting: Waiting,
    #[command(flatten)]
    pub(super) output: Output,
}

/// Settings of a new vm.
#[derive(Debug, Args)]
pub(super) struct Settings {
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(VCPUS_MAX)))]
    #[arg(help = format!("Set the number of virtual processors: 1 to {VCPUS_MAX}"))]
    vcpus: u32,
    /// Set the memory size, as in 256M or 4G.
    #[arg(long, value_name = "SIZE", default_value = "512M", value_parser = values::mebibytes)]
    memory: u64,
    /// Set the disk size, as in 10G. Default: the size of the image's disk.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    disk: Option<u64>,
    /// Run the vm on this node only.
    #[arg(long, value_name = "N", value_parser = values::node_id)]
    node: Option<NodeId>,
    /// Run the vm only on nodes with this label. May be repeated.
    #[arg(long = "require", value_name = "KEY=VALUE", value_parser = values::label)]
    require: Vec<Label>,
    /// Keep the vms of this group on different nodes.
    #[arg(long, value_name = "GROUP")]
    anti_affinity: Option<String>,
    /// Select how to choose among suitable nodes.
    #[arg(long, value_enum, default_value_t = StrategyName::Spread)]
    strategy: StrategyName,
    /// Publish a port of the guest on its host: [ADDRESS:]HOST_PORT:GUEST_PORT[/tcp|/udp]. May be repeated.
    #[arg(long = "publish", value_name = "PORTS")]
    publish: Vec<PublishedPort>,
    /// Pass this file to cloud-init in the guest as user data.
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// Do not check that cloud-init can read the user data.
    #[arg(long, requires = "user_data")]
    no_check: bool,
    /// Allow ssh logins with this public key, with the keys in this file, or, for `agent`, with those of your
    /// ssh-agent. May be repeated.
    // A private key begins with hyphens, and the error about an unknown flag would print it.
    #[arg(long = "ssh-key", value_name = "FILE|KEY", allow_hyphen_values = true)]
    ssh_keys: Vec<String>,
    /// Write a file in the guest at its first boot, by cloud-init. Its content is the current value of a document's
    /// key. May be repeated.
    #[arg(long = "config-file", value_name = "PATH=doc:DOCUMENT/KEY")]
    config_files: Vec<ConfigSource>,
    /// Set when a guest that ends by itself is restarted: always, never, on-failure or on-failure:LIMIT.
    #[arg(long, value_name = "POLICY", default_value = "on-failure", value_parser = values::restart_policy)]
    restart: RestartPolicy,
    /// Boot before the whole image is on the node. The guest reads the rest as it arrives. Default for large images.
    #[arg(long, conflicts_with = "no_lazy")]
    lazy: bool,
    /// Boot only when the whole image is on the node.
    #[arg(long)]
    no_lazy: bool,
    /// Do not prepare the guest for `blixard vm ssh`: add no login for root, and install no guest agent.
    #[arg(long)]
    no_login: bool,
    #[command(flatten)]
    properties: Properties,
}

/// Requests that create a vm.
#[derive(Debug, Clone)]
pub(super) struct NewVm {
    pub(super) request: CreateVm,
    /// Properties that the request cannot have, because its fields are those of release 0.1.0.
    change: VmChange,
}

impl NewVm {
    /// Creates the vm. Leaves none behind if its properties are refused.
    pub(super) async fn create(&self, client: &Client) -> anyhow::Result<VmView> {
        if self.change == VmChange::default() {
            return Ok(client.create_vm(&self.request).await?);
        }
        let name = &self.request.name;
        client.create_vm(&CreateVm { start: false, ..self.request.clone() }).await?;
        match client.change_vm(name, &self.change).await {
            Ok(_) if self.request.start => Ok(client.start_vm(name).await?),
            Ok(view) => Ok(view),
            Err(error) => {
                client.delete_vm(name).await.with_context(|| format!("delete the incomplete vm {name} ({error})"))?;
                Err(error.into())
            }
        }
    }
}

impl Create {
    /// Returns the ISO file to import, if `--cdrom` names one.
    pub(super) fn cd_file(&self) -> Option<&Path> {
        self.cdrom.as_deref().map(Path::new).filter(|path| path.is_file())
    }

    /// Builds the requests for each vm.
    pub(super) fn vms(&self) -> anyhow::Result<Vec<NewVm>> {
        let image = match (&self.image, self.cd_file(), self.cdrom.as_deref().unwrap_or_default()) {
            (Some(image), ..) => image.clone(),
            (None, Some(file), _) => crate::cli::image::name_after(&file.to_string_lossy())?,
            (None, None, name) => {
                name.parse().map_err(|_| Failure::usage(format!("--cdrom: {name} is neither a file nor an image")))?
            }
        };
        let mut vm = self.settings.vm(self.name.clone(), image)?;
        vm.request.start = !self.no_start;
        vm.change.cdrom = self.cdrom.is_some().then_some(true);
        let Some(count) = self.count else { return Ok(vec![vm]) };
        let numbered = |number| {
            let mut vm = vm.clone();
            vm.request.name = format!("{}-{number}", self.name).parse().map_err(Failure::usage)?;
            Ok(vm)
        };
        (1..=count).map(numbered).collect()
    }
}

impl Settings {
    /// Builds the request from the flags and the files that they name.
    ///
    /// # Errors
    /// Fails when a file cannot be read, or its content is invalid for its flag.
    pub(super) fn vm(&self, name: VmName, image: ImageName) -> anyhow::Result<NewVm> {
        let user_data = self.user_data.as_deref().map(user_data::read).transpose().context("--user-data")?;
        let mut ssh_keys = Vec::new();
        for value in &self.ssh_keys {
            ssh_keys.extend(ssh_keys::read(value).context("--ssh-key")?);
        }
        if let Some(text) = user_data.as_ref().filter(|_| !self.no_check)
            && let Some(warning) = user_data::check(text, !ssh_keys.is_empty()).context("--user-data")?
        {
            output::note(&format!("warning: {warning}"));
        }
        let mut change = self.properties.change();
        change.login = self.no_login.then_some(false);
        let request = CreateVm {
            name,
            image,
            vcpus: self.vcpus,
            memory_mib: self.memory,
            disk_mib: self.disk,
            publish: self.publish.clone(),
            seed: Seed { user_data, ssh_keys },
            require: self.require.iter().map(|label| (label.key.clone(), label.value.clone())).collect(),
            anti_affinity: self.anti_affinity.clone(),
            strategy: match self.strategy {
                StrategyName::Spread => Strategy::Spread,
                StrategyName::Pack => Strategy::Pack,
            },
            node: self.node,
            restart: self.restart,
            config_files: self.config_files.clone(),
            lazy: (self.lazy || self.no_lazy).then_some(self.lazy),
            start: true,
        };
        Ok(NewVm { request, change })
    }
}
