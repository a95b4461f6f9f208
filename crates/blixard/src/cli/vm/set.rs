//! `blixard vm set` and `blixard vm rename`: change a vm, and say when each change takes effect.

use blixard_api::{AdjustedView, Client, VmView};
use blixard_core::limits::NEW_VCPUS_MAX;
use blixard_core::{Firmware, PublishedPort, RestartPolicy, VmChange, VmName, VmPhase};
use clap::{Args, ValueEnum};
use serde::Serialize;

use super::super::output::{self, Output};
use super::super::values::{self, Label};
use crate::failure::Failure;

#[derive(Debug, Clone, Copy, ValueEnum)]
enum FirmwareName {
    Bios,
    Uefi,
}

/// Properties that `vm create` and `vm set` share.
#[derive(Debug, Args)]
pub(super) struct Properties {
    /// Set a label of the vm, for you and your tools. May be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = values::label)]
    labels: Vec<Label>,
    /// Describe the vm in one line.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Boot with this firmware. Default: the one that the image needs.
    #[arg(long, value_enum)]
    firmware: Option<FirmwareName>,
    /// Give the VM a screen and a tablet as pointer, for `blixard vm screen`. --screen=off removes them. A VM that boots
    /// from a disk or CD always has the screen.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    screen: Option<bool>,
}

impl Properties {
    pub(super) fn change(&self) -> VmChange {
        let mut change = VmChange::default();
        change.labels = self.labels.iter().map(|label| (label.key.clone(), Some(label.value.clone()))).collect();
        change.description.clone_from(&self.description);
        change.screen = self.screen;
        change.firmware = self.firmware.map(|name| match name {
            FirmwareName::Bios => Firmware::Bios,
            FirmwareName::Uefi => Firmware::Uefi,
        });
        change
    }
}

/// Arguments of `blixard vm set`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Set {
    /// The name of the vm.
    #[arg(value_name = "NAME")]
    name: VmName,
    /// Set the number of virtual processors.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(NEW_VCPUS_MAX)))]
    vcpus: Option<u32>,
    /// Set the memory size, as in 256M or 4G.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    memory: Option<u64>,
    /// Grow the disk to this size, as in 20G.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    disk: Option<u64>,
    /// Publish one more port: [ADDRESS:]HOST_PORT:GUEST_PORT[/tcp|/udp]. May be repeated.
    #[arg(long, value_name = "PORTS")]
    publish: Vec<PublishedPort>,
    /// Stop publishing this port of the host. May be repeated.
    #[arg(long, value_name = "HOST_PORT")]
    unpublish: Vec<u16>,
    /// Set when a guest that ends by itself is restarted: always, never, on-failure or on-failure:LIMIT.
    #[arg(long, value_name = "POLICY", value_parser = values::restart_policy)]
    restart: Option<RestartPolicy>,
    #[command(flatten)]
    properties: Properties,
    /// Remove a label. May be repeated.
    #[arg(long = "remove-label", value_name = "KEY")]
    removed_labels: Vec<String>,
    #[command(flatten)]
    output: Output,
}

/// Changed vm, and the properties by the time at which their change takes effect.
#[derive(Debug, Serialize)]
struct Changed {
    #[serde(flatten)]
    vm: VmView,
    now: Vec<&'static str>,
    at_next_start: Vec<&'static str>,
    /// Reason why the running guest does not have the new ports, disk size, processors or memory.
    not_live: Option<String>,
}

impl Set {
    pub(super) fn change(&self) -> anyhow::Result<VmChange> {
        let mut change = self.properties.change();
        (change.vcpus, change.memory_mib, change.disk_mib) = (self.vcpus, self.memory, self.disk);
        (change.publish, change.unpublish, change.restart) =
            (self.publish.clone(), self.unpublish.clone(), self.restart);
        change.labels.extend(self.removed_labels.iter().map(|key| (key.clone(), None)));
        if change == VmChange::default() {
            return Err(Failure::usage("no change is given").next_step("see `blixard vm set --help`").into());
        }
        Ok(change)
    }

    pub(super) async fn run(&self, client: &Client, change: &VmChange) -> anyhow::Result<()> {
        let mut vm = client.change_vm(&self.name, change).await?;
        let named = |properties: &[(&'static str, bool)]| -> Vec<&'static str> {
            properties.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| *name).collect()
        };
        let mut now = named(&[
            ("restart policy", change.restart.is_some()),
            ("labels", !change.labels.is_empty()),
            ("description", change.description.is_some()),
        ]);
        let mut at_next_start = named(&[("firmware", change.firmware.is_some()), ("screen", change.screen.is_some())]);
        let has_ports = !change.publish.is_empty() || !change.unpublish.is_empty();
        let devices = named(&[("ports", has_ports), ("disk size", change.disk_mib.is_some())]);
        let size = named(&[("processors", change.vcpus.is_some()), ("memory", change.memory_mib.is_some())]);
        let is_live = vm.phase == VmPhase::Running.word() && !(devices.is_empty() && size.is_empty());
        let adjusted = if is_live { Some(client.adjust_vm(&vm.name).await) } else { None };
        let (has_devices, has_size, not_live) = match adjusted {
            Some(Ok(AdjustedView { not_resized })) => {
                (true, not_resized.is_none(), not_resized.filter(|_| !size.is_empty()))
            }
            Some(Err(error)) => (false, false, Some(error.to_string())),
            None => (false, false, None),
        };
        if has_size {
            vm.options.size_until_restart = None;
        }
        for (has_changed, names) in [(has_devices, devices), (has_size, size)] {
            if has_changed { &mut now } else { &mut at_next_start }.extend(names);
        }
        self.output.show(&Changed { vm, now, at_next_start, not_live }, text, |changed| super::name_of(&changed.vm))
    }
}

fn text(Changed { vm, now, at_next_start, not_live }: &Changed) -> String {
    let mut text = String::new();
    if !now.is_empty() {
        text += &format!("vm {}: changed now: {}\n", vm.name, now.join(", "));
    }
    if !at_next_start.is_empty() {
        let runs = vm.phase == VmPhase::Running.word();
        let hint = if runs { format!(" (`blixard vm restart {}`)", vm.name) } else { String::new() };
        text += &format!("vm {}: changes at its next start{hint}: {}\n", vm.name, at_next_start.join(", "));
    }
    if let Some(reason) = not_live {
        text += &format!("not changed in the running guest: {}\n", output::clean(reason));
    }
    text
}

/// Renames a vm.
pub(super) async fn rename(client: &Client, old: &VmName, new: VmName, output: Output) -> anyhow::Result<()> {
    let mut change = VmChange::default();
    change.name = Some(new);
    let text = |vm: &VmView| format!("vm {old} is now {}; its host name follows at its next start\n", vm.name);
    output.show(&client.change_vm(old, &change).await?, text, super::name_of)
}
