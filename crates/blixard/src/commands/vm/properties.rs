//! Flags that set properties of a VM's definition, which `vm create`, `run` and `vm set` share.

use std::path::PathBuf;

use anyhow::Context;
use blixard_api::first_boot::{self, FirstBootError};
use blixard_api::{Client, PutDefinition};
use blixard_core::{
    Allow, DomainRoute, Firmware, FirstBoot, NodeId, Outbound, PolicySetting, Rpo, Strategy,
    VmChange, VmDefinition,
};
use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum};

use super::cards::Cards;
use super::config_files::{self, ConfigFileArgument};
use super::container_flags::{ContainerFlags, Variables};
use super::container_volumes::{self, VolumeArgument};
use super::hardware::HardwareFlags;
use super::policy_flags::PolicyFlags;
use super::{ssh_keys, user_data};
use crate::failure::Failure;
use crate::support::hosts;
use crate::support::output;
use crate::support::values::{self, Label};

#[derive(Debug, Clone, Copy, ValueEnum)]
enum FirmwareName {
    Bios,
    Uefi,
}

/// Strategy for choosing among suitable nodes.
#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
enum StrategyName {
    /// The emptiest host.
    Spread,
    /// The fullest host that still has enough resources.
    Pack,
}

/// Flags whose properties nodes of release 0.2.0 can change, too.
#[derive(Debug, Args)]
pub(super) struct ReleasedProperties {
    /// Set a label of the VM, for you and your tools. May be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = values::label)]
    labels: Vec<Label>,
    /// Describe the VM in one line.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Boot with this firmware. Default: the one that the image needs.
    #[arg(long, value_enum)]
    firmware: Option<FirmwareName>,
    /// Give the VM a screen and a tablet as pointer, for `blixard vm screen`. --screen=off removes them. A VM that boots
    /// from a disk or CD always has the screen.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    screen: Option<bool>,
}

impl ReleasedProperties {
    pub(super) fn change(&self) -> VmChange {
        let mut change = VmChange::default();
        change.labels = self
            .labels
            .iter()
            .map(|label| (label.key.clone(), Some(label.value.clone())))
            .collect();
        change.description.clone_from(&self.description);
        change.screen = self.screen;
        change.firmware = self.firmware.map(|name| match name {
            FirmwareName::Bios => Firmware::Bios,
            FirmwareName::Uefi => Firmware::Uefi,
        });
        change
    }
}

/// Flags of all other properties. A flag that may be repeated replaces the whole list.
#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct Properties {
    /// Pin the VM to this host. A pinned VM neither migrates nor fails over.
    #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
    node: Option<NodeId>,
    /// Place the VM only on hosts with this label. May be repeated.
    #[arg(long = "require", value_name = "KEY=VALUE", value_parser = values::label)]
    require: Vec<Label>,
    /// Place the VMs of this group on different hosts.
    #[arg(long, value_name = "GROUP")]
    anti_affinity: Option<String>,
    /// Select how to choose among suitable hosts. Default: spread.
    #[arg(long, value_enum)]
    strategy: Option<StrategyName>,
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
    /// Give the guest a file, with the content of PATH=./FILE or of PATH=doc:DOCUMENT/KEY (see `blixard doc`). A
    /// container gets it at each start, and any other VM at its first boot. May be repeated.
    #[arg(long = "config-file", value_name = "PATH=SOURCE")]
    config_files: Vec<ConfigFileArgument>,
    /// Do not prepare the guest for `blixard vm ssh`: add no login for root, and install no guest agent.
    #[arg(long)]
    no_login: bool,
    /// With --cloud-init=off, give the guest no seed disk, so that cloud-init does not change the guest. This implies
    /// --no-login.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    cloud_init: Option<bool>,

    /// Refuse to delete the VM, until --locked=off.
    #[arg(long = "locked", alias = "protect", value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    protect: Option<bool>,
    #[command(flatten)]
    policy_settings: PolicyFlags,
    /// Ignore policies for this setting: ha, replicas, rpo, backup or snapshots. May be repeated.
    #[arg(long = "ignore-policy", value_name = "SETTING", value_delimiter = ',')]
    ignored: Vec<PolicySetting>,
    /// Attach this volume. For a container, add :/FOLDER or :/FOLDER:ro to mount the volume there. May be repeated.
    #[arg(short, long = "volume", value_name = "VOLUME")]
    volumes: Vec<VolumeArgument>,
    /// Keep the VM's disk in this pool. An existing disk moves there, also while the guest runs. Default: default.
    #[arg(long, value_name = "POOL")]
    pool: Option<blixard_core::PoolName>,
    /// Set the priority in an HA failover, from -128 to 127. VMs with a higher priority restart first. Default: 0.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    priority: Option<i8>,
    /// Set the maximum data loss of an HA failover: how old the replica may be, up to 24h. Default: 5m, or 0
    /// with --rpo 0.
    #[arg(long, value_name = "TIME")]
    max_loss: Option<Rpo>,
    /// Give the guest this model of CPU: host, cluster for the best model that all hosts support, or a model of QEMU
    /// such as EPYC-Rome.
    /// With host, the default, live migration works only between hosts with the same CPU model.
    #[arg(long, value_name = "MODEL", value_parser = cpu_model)]
    cpu: Option<blixard_core::CpuModel>,
    /// Select what the guest does when its host shuts down: shutdown, or suspend to keep its memory. Default: shutdown.
    #[arg(long, value_name = "ACTION")]
    on_host_shutdown: Option<blixard_core::OnHostShutdown>,
    /// After a boot of its host, start the guest this much later than others, up to 24h.
    #[arg(long, value_name = "TIME")]
    start_delay: Option<Rpo>,
    #[command(flatten)]
    cards: Cards,
    /// Serve the guest with HTTPS: NAME[:PORT][/h2c|/tls], then the public hosts as @HOST, @KEY=VALUE or @all. The
    /// guest's port is 80 by default. May be repeated.
    #[arg(long = "domain", value_name = "DOMAIN", value_parser = hosts::parse_with_host::<DomainRoute>)]
    pub(super) domains: Vec<DomainRoute>,
    /// Refuse connections from other VMs, except those of --allow, until --isolate=off.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    isolate: Option<bool>,
    /// Let another VM, or all VMs with a label, connect to this isolated VM: web:5432, tier=app:53/udp, or web
    /// for all ports. May be repeated.
    #[arg(long, value_name = "RULE")]
    allow: Vec<Allow>,
    /// Let the guest reach these destinations outside the private network: all, internet or none. Default: all.
    #[arg(long, value_name = "WHERE")]
    outbound: Option<Outbound>,
    #[command(flatten)]
    hardware: HardwareFlags,
    #[command(flatten)]
    container: ContainerFlags,
}

/// Flags, with the content of the files that they name.
#[derive(Debug)]
pub(super) struct Edits<'a> {
    flags: &'a Properties,
    files: FirstBoot,
    variables: Variables,
}

impl Properties {
    /// Returns the flags for the settings that a policy can give too.
    pub(super) fn policy_flags(&self) -> &PolicyFlags {
        &self.policy_settings
    }

    /// Reads and checks the files that the flags name.
    pub(super) fn read(&self) -> anyhow::Result<Edits<'_>> {
        self.policy_flags().note_zones();
        let mut files = FirstBoot::default();
        if let Some(path) = &self.user_data {
            files.user_data = Some(user_data::read(path).context("--user-data")?);
        }
        for value in &self.ssh_keys {
            files
                .ssh_keys
                .extend(ssh_keys::read(value).context("--ssh-key")?);
        }
        config_files::read(&self.config_files, &mut files).context("--config-file")?;

        let warning =
            first_boot::check(&files, &FirstBoot::default(), !self.no_check).map_err(refusal);
        if let Some(warning) = warning.context("--user-data")? {
            output::note(&format!("warning: {warning}"));
        }
        Ok(Edits {
            flags: self,
            files,
            variables: self.container.variables()?,
        })
    }
}

fn refusal(error: FirstBootError) -> Failure {
    Failure::usage(error)
        .next_step("correct the file, or add --no-check if the guest can read it as it is")
}

impl Edits<'_> {
    pub(super) fn are_empty(&self) -> bool {
        *self.flags == Properties::default()
    }

    pub(super) fn has_unchecked_user_data(&self) -> bool {
        self.flags.no_check
    }

    /// Makes a request bring the present values of the documents that `--config-file` names.
    pub(super) async fn ask_to_reread(
        &self,
        client: &Client,
        request: &mut PutDefinition,
    ) -> anyhow::Result<()> {
        config_files::ask_to_reread(client, &self.files, request).await
    }

    /// Sets the properties whose flags were given.
    pub(super) fn edit(&self, definition: &mut VmDefinition, is_new: bool) -> anyhow::Result<()> {
        let Self {
            flags,
            files,
            variables,
        } = self;
        definition.protect = flags.protect.unwrap_or(definition.protect);

        let placement = &mut definition.placement;
        placement.node = flags.node.or(placement.node);
        if !flags.require.is_empty() {
            placement.require = flags
                .require
                .iter()
                .map(|label| (label.key.clone(), label.value.clone()))
                .collect();
        }
        if let Some(group) = &flags.anti_affinity {
            placement.anti_affinity = Some(group.clone());
        }
        placement.strategy = match flags.strategy {
            Some(StrategyName::Spread) => Strategy::Spread,
            Some(StrategyName::Pack) => Strategy::Pack,
            None => placement.strategy,
        };

        let first_boot = &mut definition.first_boot;
        if let Some(enabled) = flags.cloud_init
            && enabled != first_boot.enabled
        {
            first_boot.enabled = enabled;
            first_boot.login = enabled;
        }
        if flags.no_login {
            first_boot.login = false;
        }
        if let Some(user_data) = &files.user_data {
            first_boot.user_data = Some(user_data.clone());
        }
        if !files.ssh_keys.is_empty() {
            first_boot.ssh_keys.clone_from(&files.ssh_keys);
        }
        if !flags.config_files.is_empty() {
            first_boot.files.clone_from(&files.files);
            first_boot.inline_files.clone_from(&files.inline_files);
        }

        if !flags.ignored.is_empty() {
            definition.ignore_policies = flags.ignored.iter().copied().collect();
        }
        if let Some(pool) = &flags.pool {
            definition.pool = pool.clone();
        }
        definition.priority = flags.priority.unwrap_or(definition.priority);
        definition.max_loss = flags.max_loss.or(definition.max_loss);
        definition.start_delay = flags.start_delay.or(definition.start_delay);
        if let Some(cpu) = &flags.cpu {
            definition.cpu = Some(cpu.clone());
        }
        definition.on_host_shutdown = flags
            .on_host_shutdown
            .unwrap_or(definition.on_host_shutdown);
        container_volumes::edit(&flags.volumes, definition)?;
        flags.container.edit(variables, definition);

        flags.hardware.edit(definition);
        flags.cards.edit(definition, is_new)?;
        let card = definition.card_mut();
        card.outbound = flags.outbound.unwrap_or(card.outbound);
        card.isolate = flags.isolate.unwrap_or(card.isolate);
        if flags.isolate == Some(false) {
            card.allow.clear();
        }
        for route in &flags.domains {
            card.domains.retain(|own| own.name != route.name);
            card.domains.push(route.clone());
        }
        for rule in &flags.allow {
            if !card.allow.contains(rule) {
                card.allow.push(rule.clone());
            }
        }

        flags.policy_settings.edit_vm(definition)
    }
}

fn cpu_model(text: &str) -> Result<blixard_core::CpuModel, String> {
    if let Ok(count) = text.trim().parse::<u32>() {
        return Err(format!(
            "--cpu selects a model, such as host; write --vcpus {count} for the number of CPUs"
        ));
    }
    text.parse()
}
