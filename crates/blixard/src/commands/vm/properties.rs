//! Flags that set properties of a VM's definition, which `vm create`, `run` and `vm set` share.

use std::path::PathBuf;

use anyhow::Context;
use blixard_api::first_boot::{self, FirstBootError};
use blixard_core::{
    Allow, BackupPolicy, ConfigSource, Firmware, FirstBoot, NodeId, Outbound, Retention, Rpo,
    Schedule, Strategy, TargetName, VmChange, VmDefinition, VolumeName,
};
use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum};

use super::cards::Cards;
use super::hardware::HardwareFlags;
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
    /// Pin the VM to this host. It then neither moves nor fails over.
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
    /// Write a file in the guest at its first boot, by cloud-init. Its content is the current value of a document's
    /// key. May be repeated.
    #[arg(long = "config-file", value_name = "PATH=doc:DOCUMENT/KEY")]
    config_files: Vec<ConfigSource>,
    /// Do not prepare the guest for `blixard vm ssh`: add no login for root, and install no guest agent.
    #[arg(long)]
    no_login: bool,
    /// With --cloud-init=off, give the guest no seed disk, so that cloud-init leaves it as it is. It implies --no-login.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    cloud_init: Option<bool>,

    /// Refuse to delete the VM, until --locked=off.
    #[arg(long = "locked", alias = "protect", value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    protect: Option<bool>,
    /// Make scheduled backups to this target.
    #[arg(long, value_name = "TARGET")]
    backup: Option<TargetName>,
    /// Make them hourly, daily, weekly, monthly, on a day such as sun, or at an interval such as 6h. A time and its zone
    /// may follow, as in "daily@02:30 Europe/Berlin". Default: daily, in UTC.
    #[arg(long, value_name = "SCHEDULE")]
    every: Option<Schedule>,
    /// Keep the newest of this many hours (h), days (d), weeks (w), months (mo) and years (y); without a unit, the last
    /// ones; or all. Default: 7d,4w,6mo.
    #[arg(long, value_name = "COUNTS")]
    keep: Option<Retention>,
    /// Read all these backups and check their hashes on this schedule, or never. Default: never.
    #[arg(long, value_name = "SCHEDULE", value_parser = schedule_or_never)]
    verify_every: Option<Verifications>,
    /// Attach this volume. May be repeated.
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<VolumeName>,
    /// Keep this many copies of the disk and the volumes on other hosts, for `blixard vm failover`.
    #[arg(long, value_name = "N", value_parser = values::replicas)]
    replicas: Option<u8>,
    /// Keep these copies at most this old, from 1s to 24h. Default: 30s.
    #[arg(long, value_name = "TIME")]
    rpo: Option<Rpo>,
    /// Restart the VM from a replica when its host is lost, until --ha=off. Its guest pauses while its host cannot reach
    /// a majority.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    ha: Option<bool>,
    /// Set the order of such restarts, from -128 to 127. Higher ones come first. Default: 0.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    priority: Option<i8>,
    /// Let such a restart lose at most this time of writes, from 1s to 24h. Default: 5m.
    #[arg(long, value_name = "TIME")]
    max_loss: Option<Rpo>,
    /// Give the guest this model of CPU: host, cluster for the best one that all hosts have, or a model of QEMU such as EPYC-Rome.
    /// With host, the default, it moves live only between equal processors.
    #[arg(long, value_name = "MODEL", value_parser = cpu_model)]
    cpu: Option<blixard_core::CpuModel>,
    /// Select what the guest does when its host shuts down: shutdown, or suspend to keep its memory. Default: shutdown.
    #[arg(long, value_name = "ACTION")]
    on_host_shutdown: Option<blixard_core::OnHostShutdown>,
    #[command(flatten)]
    cards: Cards,
    /// Refuse connections from other VMs, except those of --allow, until --isolate=off.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    isolate: Option<bool>,
    /// Add a rule that lets a VM, or those with a label, connect to this isolated one: web:5432, tier=app:53/udp, or web
    /// for all ports. May be repeated.
    #[arg(long, value_name = "RULE")]
    allow: Vec<Allow>,
    /// Let the guest reach these destinations outside the private network: all, internet or none. Default: all.
    #[arg(long, value_name = "WHERE")]
    outbound: Option<Outbound>,
    #[command(flatten)]
    hardware: HardwareFlags,
}

/// Flags, with the content of the files that they name.
#[derive(Debug)]
pub(super) struct Edits<'a> {
    flags: &'a Properties,
    files: FirstBoot,
}

impl Properties {
    /// Reads and checks the files that the flags name.
    pub(super) fn read(&self) -> anyhow::Result<Edits<'_>> {
        let mut files = FirstBoot::default();
        files.user_data = self
            .user_data
            .as_deref()
            .map(user_data::read)
            .transpose()
            .context("--user-data")?;
        for value in &self.ssh_keys {
            files
                .ssh_keys
                .extend(ssh_keys::read(value).context("--ssh-key")?);
        }

        let warning =
            first_boot::check(&files, &FirstBoot::default(), !self.no_check).map_err(refusal);
        if let Some(warning) = warning.context("--user-data")? {
            output::note(&format!("warning: {warning}"));
        }
        Ok(Edits { flags: self, files })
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

    /// Sets the properties whose flags were given.
    pub(super) fn edit(&self, definition: &mut VmDefinition, is_new: bool) -> anyhow::Result<()> {
        let Self { flags, files } = self;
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
        placement.anti_affinity = flags
            .anti_affinity
            .clone()
            .or(placement.anti_affinity.take());
        placement.strategy = match flags.strategy {
            Some(StrategyName::Spread) => Strategy::Spread,
            Some(StrategyName::Pack) => Strategy::Pack,
            None => placement.strategy,
        };

        let first_boot = &mut definition.first_boot;
        if let Some(enabled) = flags
            .cloud_init
            .filter(|enabled| *enabled != first_boot.enabled)
        {
            first_boot.enabled = enabled;
            first_boot.login = enabled;
        }
        first_boot.login &= !flags.no_login;
        first_boot.user_data = files.user_data.clone().or(first_boot.user_data.take());
        if !files.ssh_keys.is_empty() {
            first_boot.ssh_keys.clone_from(&files.ssh_keys);
        }
        if !flags.config_files.is_empty() {
            first_boot.files.clone_from(&flags.config_files);
        }

        definition.replicas = flags.replicas.unwrap_or(definition.replicas);
        definition.rpo = flags.rpo.unwrap_or(definition.rpo);
        definition.ha = flags.ha.unwrap_or(definition.ha);
        definition.priority = flags.priority.unwrap_or(definition.priority);
        definition.max_loss = flags.max_loss.or(definition.max_loss);
        definition.cpu = flags.cpu.clone().or(definition.cpu.take());
        definition.on_host_shutdown = flags
            .on_host_shutdown
            .unwrap_or(definition.on_host_shutdown);
        for volume in &flags.volumes {
            if !definition.volumes.contains(volume) {
                definition.volumes.push(volume.clone());
            }
        }

        flags.hardware.edit(definition);
        flags.cards.edit(definition, is_new)?;
        let card = definition.card_mut();
        card.outbound = flags.outbound.unwrap_or(card.outbound);
        card.isolate = flags.isolate.unwrap_or(card.isolate);
        if flags.isolate == Some(false) {
            card.allow.clear();
        }
        for rule in &flags.allow {
            if !card.allow.contains(rule) {
                card.allow.push(rule.clone());
            }
        }

        if let Some(target) = &flags.backup {
            definition
                .backup
                .get_or_insert_with(|| BackupPolicy::new(target.clone()))
                .target = target.clone();
        }
        match &mut definition.backup {
            Some(policy) => {
                policy.every = flags.every.unwrap_or(policy.every);
                policy.keep = flags.keep.unwrap_or(policy.keep);
                if let Some(Verifications(schedule)) = flags.verify_every {
                    policy.verify = schedule;
                }
            }
            None if flags.every.is_some()
                || flags.keep.is_some()
                || flags.verify_every.is_some() =>
            {
                return Err(Failure::usage("the VM has no scheduled backups")
                    .next_step("add --backup TARGET")
                    .into());
            }
            None => {}
        }
        Ok(())
    }
}

/// Value of `--verify-every`.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Verifications(Option<Schedule>);

fn schedule_or_never(text: &str) -> Result<Verifications, String> {
    if text.trim().eq_ignore_ascii_case("never") {
        return Ok(Verifications(None));
    }
    text.parse().map(|schedule| Verifications(Some(schedule)))
}

fn cpu_model(text: &str) -> Result<blixard_core::CpuModel, String> {
    if let Ok(count) = text.trim().parse::<u32>() {
        return Err(format!(
            "--cpu selects a model, such as host; write --vcpus {count} for the number of processors"
        ));
    }
    text.parse()
}
