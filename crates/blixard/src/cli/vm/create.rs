//! `blixard vm create`: builds the request from flags and files.

use std::path::PathBuf;

use anyhow::Context;
use blixard_core::{ConfigSource, ImageName, NodeId, PublishedPort, RestartPolicy, Seed, Strategy, VmName};
use blixard_hypervisor::VCPUS_MAX;
use blixard_api::CreateVm;
use clap::{Args, ValueEnum};

use super::super::output::{self, Output};
use super::super::values::{self, Label};
use super::{Waiting, ssh_keys, user_data};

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
    #[arg(long, value_name = "NAME")]
    image: ImageName,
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
    /// Create the vm without starting it.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    pub(super) waiting: Waiting,
    #[command(flatten)]
    pub(super) output: Output,
}

impl Create {
    /// Builds the request from the flags and the files that they name.
    ///
    /// # Errors
    /// Fails when a file cannot be read, or its content is invalid for its flag.
    pub(super) fn request(&self) -> anyhow::Result<CreateVm> {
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
        Ok(CreateVm {
            name: self.name.clone(),
            image: self.image.clone(),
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
            start: !self.no_start,
        })
    }
}
