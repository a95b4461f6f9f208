//! `blixard vm set` and `blixard vm rename`: change a VM, and say when each change takes effect.

use std::time::Duration;

use anyhow::Context;
use blixard_api::{
    AdjustedView, Client, ClientError, DefinedView, FaultKind, PutDefinition, VmView,
};
use blixard_client::internal::apply::{UpdateOptions, update_container};
use blixard_core::limits::NEW_VCPUS_MAX;
use blixard_core::{
    Allow, Applies, Difference, ImageName, Proposal, Publication, RestartPolicy, Rpo, VmChange,
    VmDefinition, VmName, VmPhase,
};
use clap::{Args, ValueEnum};
use serde::Serialize;

use super::super::image::{self, ImageArgument};
use super::properties::{Edits, Properties, ReleasedProperties};
use super::wait::Limit;
use crate::commands::apply::Terminal;
use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::output::{self, Output};
use crate::support::retry::cluster_client;
use crate::support::values;
use crate::support::{certificates, hosts, protections};

/// Most attempts to change a definition that other clients change at the same time.
const ATTEMPTS_MAX: usize = 10;
/// Time for the stop of a container in an update, and for the new version to become healthy.
const UPDATE_LIMIT: Limit = Limit {
    time: Duration::from_secs(600),
    exit: Exit::WaitFailed,
};

/// Property that `--unset` resets, by the name of its flag.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Unset {
    #[value(name = "host", alias = "node")]
    Node,
    Require,
    AntiAffinity,
    UserData,
    SshKey,
    ConfigFile,
    NoLogin,
    Backup,
    Snapshots,
    IgnorePolicy,
    StartDelay,
    Cd,
    Device,
    Uuid,
    Mac,
    DiskBandwidth,
    DiskIops,
    Env,
    Entrypoint,
    Command,
    Workdir,
    User,
    /// The folders of --volume. The volumes stay attached.
    Mounts,
    Share,
    Tmpfs,
    Sysctl,
    Hostname,
    AddHost,
    StopSignal,
    StopTimeout,
    /// All flags of the health check. The check of the image applies again.
    Health,
}

/// Arguments of `blixard vm set`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Set {
    /// The name of the VM.
    #[arg(value_name = "NAME")]
    name: VmName,
    /// Update a container to this image or reference, after a snapshot. A running container restarts. It keeps its
    /// address, volumes, snapshots and backups. Its root disk goes to the trash.
    #[arg(long, value_name = "NAME")]
    image: Option<ImageArgument>,
    /// Restore that snapshot if the new version does not start, or does not become healthy.
    #[arg(long, requires = "image")]
    rollback: bool,
    /// Import the reference again, with the present kernel and tools for containers.
    #[arg(long, requires = "image")]
    new_runtime: bool,
    /// Set the number of CPUs.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(NEW_VCPUS_MAX)))]
    vcpus: Option<u32>,
    /// Set the memory size, as in 256M or 4G.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    memory: Option<u64>,
    /// Grow the disk to this size, as in 20G.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    disk: Option<u64>,
    /// Publish one more port: [ADDRESS:]HOST_PORT:GUEST_PORT[/tcp|/udp]. With @HOST, @KEY=VALUE or @all after it, these
    /// hosts listen instead of the VM's host. May be repeated.
    #[arg(short, long, value_name = "PORTS", value_parser = hosts::parse_with_host::<Publication>)]
    publish: Vec<Publication>,
    /// Stop publishing this port of the host. May be repeated.
    #[arg(long, value_name = "HOST_PORT")]
    unpublish: Vec<u16>,
    /// Stop serving the guest under this domain. May be repeated.
    #[arg(long = "remove-domain", value_name = "DOMAIN")]
    removed_domains: Vec<blixard_core::DomainName>,
    /// Remove this rule of --allow. May be repeated.
    #[arg(long = "disallow", value_name = "RULE")]
    removed_rules: Vec<Allow>,
    /// Set when to restart a guest that stops by itself: always, never, on-failure or on-failure:LIMIT.
    #[arg(long, value_name = "POLICY", value_parser = values::restart_policy)]
    restart: Option<RestartPolicy>,
    #[command(flatten)]
    released: ReleasedProperties,
    #[command(flatten)]
    properties: Properties,
    /// Remove the values of one of the flags above. May be repeated.
    #[arg(long, value_name = "FLAG", value_enum)]
    unset: Vec<Unset>,
    /// Remove a label. May be repeated.
    #[arg(long = "remove-label", value_name = "KEY")]
    removed_labels: Vec<String>,
    /// Remove a variable of --env. May be repeated.
    #[arg(long = "remove-env", value_name = "VARIABLE")]
    removed_variables: Vec<String>,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    output: Output,
    /// Run this command in a container instead of the image's command.
    #[arg(value_name = "COMMAND", last = true)]
    command: Vec<String>,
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
    /// Changes of the properties that the lists above do not cover.
    differences: Vec<Difference>,
    /// Line about the cost of a new RPO of zero.
    #[serde(skip)]
    flush_cost: Option<String>,
}

/// Changes that the flags ask for. `released` fits into a `VmChange`, which nodes of release 0.2.0 accept too. `edits`
/// need a write of the whole definition.
pub(super) struct Changes<'a> {
    released: VmChange,
    edits: Edits<'a>,
}

impl Set {
    pub(super) fn changes(&self) -> anyhow::Result<Changes<'_>> {
        let mut change = self.released.change();
        let edits = self.properties.read()?;
        change.vcpus = self.vcpus;
        change.memory_mib = self.memory;
        change.disk_mib = self.disk;
        change.publish = self
            .publish
            .iter()
            .filter(|publication| publication.at.is_none())
            .map(|publication| publication.port)
            .collect();
        change.unpublish = self.unpublish.clone();
        change.restart = self.restart;
        change
            .labels
            .extend(self.removed_labels.iter().map(|key| (key.clone(), None)));
        if change == VmChange::default() && !self.needs_definition(&edits) {
            return Err(Failure::usage("no change is given")
                .next_step("see `blixard vm set --help`")
                .into());
        }
        Ok(Changes {
            released: change,
            edits,
        })
    }

    /// Returns true if a flag changes a property that a `VmChange` cannot express, so that the whole definition must be
    /// written.
    fn needs_definition(&self, edits: &Edits<'_>) -> bool {
        let has_remote_ports = self
            .publish
            .iter()
            .any(|publication| publication.at.is_some());
        !edits.are_empty()
            || !self.unset.is_empty()
            || self.image.is_some()
            || !self.command.is_empty()
            || !self.removed_variables.is_empty()
            || !self.removed_rules.is_empty()
            || !self.removed_domains.is_empty()
            || has_remote_ports
    }

    /// Publishes the ports on other nodes, and removes rules and domains.
    fn edit_card(&self, definition: &mut VmDefinition) -> anyhow::Result<()> {
        definition.publish(&Vec::from_iter(
            self.publish
                .iter()
                .filter(|publication| publication.at.is_some())
                .cloned(),
        ));
        let rules = &mut definition.card_mut().allow;
        if let Some(rule) = self.removed_rules.iter().find(|rule| !rules.contains(rule)) {
            let failure = Failure::usage(format!("VM {} has no rule {rule}", self.name));
            return Err(failure
                .next_step(format!("`blixard vm show {}` lists its rules", self.name))
                .into());
        }
        rules.retain(|rule| !self.removed_rules.contains(rule));

        let domains = &mut definition.card_mut().domains;
        for name in &self.removed_domains {
            if domains.iter().all(|route| route.name != *name) {
                let failure = Failure::usage(format!("VM {} has no domain {name}", self.name));
                return Err(failure.next_step("see `blixard domain list`").into());
            }
        }
        domains.retain(|route| !self.removed_domains.contains(&route.name));
        Ok(())
    }

    /// Returns the image of --image. A container image is pulled for the architecture of the VM's present image.
    async fn provide_image(&self, client: &Client) -> anyhow::Result<Option<ImageName>> {
        let Some(image) = &self.image else {
            return Ok(None);
        };
        let client = &image::client_for(client, &self.name);
        let present = client.image(&client.vm(&self.name).await?.image).await?;
        let architecture = present.architecture.parse().ok();
        if self.new_runtime {
            let architecture = architecture.unwrap_or_default();
            return image
                .provide_with_new_runtime(client, architecture)
                .await
                .map(Some);
        }
        image.provide(client, architecture).await.map(Some)
    }

    /// Writes the definition. For another image, that is an update with its snapshot.
    async fn put(
        &self,
        client: &Client,
        old: &VmDefinition,
        request: &PutDefinition,
    ) -> anyhow::Result<DefinedView> {
        if request.definition.image != old.image {
            let options = UpdateOptions {
                limit: UPDATE_LIMIT.into(),
                rolls_back: self.rollback,
            };
            let cluster = cluster_client(client);
            if let Some((defined, snapshot)) =
                update_container(&cluster, old, request, options, &Terminal).await?
            {
                if let Some(snapshot) = snapshot {
                    let name = &self.name;
                    output::note(&format!(
                        "note: `blixard vm snapshot restore {name} {snapshot} --restart` goes back"
                    ));
                }
                return Ok(defined);
            }
        }
        Ok(client.put_definition(&self.name, request).await?)
    }

    fn edit_container(&self, definition: &mut VmDefinition, image: Option<&ImageName>) {
        if let (Some(argument), Some(image)) = (&self.image, image) {
            argument.give_to(definition, image.clone());
        }
        let settings = &mut definition.container;
        if !self.command.is_empty() {
            settings.command = Some(self.command.clone());
        }
        let removed = &self.removed_variables;
        settings.env.retain(|name, _| !removed.contains(name));
    }

    /// Asks for confirmation if a change of labels or placement ends a protection of the VM, such as HA from a policy.
    /// A flag such as `--ha=off` alone needs no question, because the user has named the protection.
    async fn confirm_side_effects(
        &self,
        client: &Client,
        changes: &Changes<'_>,
    ) -> anyhow::Result<()> {
        let present = match client.definition(&self.name).await {
            Err(error) if error.needs_upgrade() => return Ok(()),
            view => view?.definition,
        };
        let mut edited = present.clone();
        // An invalid change is not reported here: `write` fails with the same error.
        if changes.released.edit(&mut edited).is_err()
            || changes.edits.edit(&mut edited, false).is_err()
        {
            return Ok(());
        }
        if edited.labels == present.labels && edited.placement == present.placement {
            return Ok(());
        }

        let mut proposal = Proposal::default();
        proposal.definitions.push(protections::outline(&edited));
        protections::confirm(client, &proposal, self.confirmation, "Change the VM?").await
    }

    /// Changes the VM with one request. Returns the VM, and the differences that only a whole definition can make.
    async fn write(
        &self,
        client: &Client,
        changes: &Changes<'_>,
    ) -> anyhow::Result<(VmView, Vec<Difference>)> {
        if !self.needs_definition(&changes.edits) {
            if !changes.released.labels.is_empty() {
                self.confirm_side_effects(client, changes).await?;
            }
            // This request needs no read before it, and works with nodes of release 0.2.0.
            return Ok((
                client.change_vm(&self.name, &changes.released).await?,
                Vec::new(),
            ));
        }

        self.confirm_side_effects(client, changes).await?;
        let image = self.provide_image(client).await?;
        let mut read = client.definition(&self.name).await?;
        let mut attempts = 1;
        loop {
            let mut released = read.definition.clone();
            changes
                .released
                .edit(&mut released)
                .map_err(|rejection| ClientError::Fault(rejection.into()))?;
            let mut request = PutDefinition::new(released.clone()).expecting(&read);
            for property in &self.unset {
                property.reset(&mut request.definition);
            }
            self.edit_card(&mut request.definition)?;
            self.edit_container(&mut request.definition, image.as_ref());
            changes.edits.edit(&mut request.definition, false)?;
            let flags = self.properties.policy_flags();
            flags
                .override_policies(client, std::slice::from_mut(&mut request))
                .await?;
            request.unchecked_user_data = changes.edits.has_unchecked_user_data();
            changes.edits.ask_to_reread(client, &mut request).await?;

            let error = match self.put(client, &read.definition, &request).await {
                Ok(mut defined) => {
                    // Keeps only the differences beyond `changes.released`, which `run` reports by itself.
                    let own = released.differences(&request.definition);
                    // The label of a reference is no change that the user has asked for.
                    if self.image.is_some() {
                        defined.differences.retain(|made| made.property != "labels");
                    }
                    // `ignore_policies` is kept too: the node changes it for a flag such as `--ha=off`.
                    defined.differences.retain(|made| {
                        // A file may have newer content although the definition is the same.
                        matches!(
                            made.property.as_str(),
                            "ignore_policies" | "first_boot.files"
                        ) || own.iter().any(|asked| asked.property == made.property)
                    });
                    return Ok((
                        defined.vm.context("the node's response has no VM")?,
                        defined.differences,
                    ));
                }
                Err(error) => error,
            };

            // Only a conflict with another client's change of the same VM is worth another attempt.
            if attempts == ATTEMPTS_MAX
                || !matches!(error.downcast_ref(), Some(ClientError::Fault(fault)) if fault.kind == FaultKind::Conflict)
            {
                return Err(error);
            }
            let again = client.definition(&self.name).await?;
            if again.id != read.id || again.revision == read.revision {
                return Err(error);
            }
            read = again;
            attempts += 1;
        }
    }

    pub(super) async fn run(&self, client: &Client, changes: &Changes<'_>) -> anyhow::Result<()> {
        let (mut vm, differences) = self.write(client, changes).await?;
        let change = &changes.released;
        let mut now = names_of_changed(&[
            ("restart policy", change.restart.is_some()),
            ("labels", !change.labels.is_empty()),
            ("description", change.description.is_some()),
        ]);
        let mut at_next_start = names_of_changed(&[
            ("firmware", change.firmware.is_some()),
            ("screen", change.screen.is_some()),
        ]);
        let has_ports = !change.publish.is_empty() || !change.unpublish.is_empty();
        let devices = names_of_changed(&[
            ("ports", has_ports),
            ("disk size", change.disk_mib.is_some()),
        ]);
        let size = names_of_changed(&[
            ("processors", change.vcpus.is_some()),
            ("memory", change.memory_mib.is_some()),
        ]);
        // The command ends only when the router has the new rules, and the guest its CDs and limits.
        let has_device = differences.iter().any(changes_live_device);
        let is_live = vm.phase == VmPhase::Running.word()
            && (has_device || !devices.is_empty() || !size.is_empty());

        // These two become true once the running guest has got the new `devices`, or the new `size`.
        let mut has_devices = false;
        let mut has_size = false;
        let mut not_live = None;
        if is_live {
            match client.adjust_vm(&vm.name).await {
                Ok(AdjustedView { not_resized }) => {
                    has_devices = true;
                    has_size = not_resized.is_none();
                    if !size.is_empty() {
                        not_live = not_resized;
                    }
                }
                Err(error) => not_live = Some(error.to_string()),
            }
        }

        if has_size {
            vm.options.size_until_restart = None;
        }
        for (has_changed, names) in [(has_devices, devices), (has_size, size)] {
            if has_changed {
                now.extend(names);
            } else {
                at_next_start.extend(names);
            }
        }
        let mut flush_cost = None;
        if differences.iter().any(sets_rpo_to_zero) {
            flush_cost = super::flush_cost::note(client, &vm).await;
        }
        self.output.show(
            &Changed {
                vm,
                now,
                at_next_start,
                not_live,
                differences,
                flush_cost,
            },
            text,
            |changed| super::name_of(&changed.vm),
        )?;
        certificates::introduce(client, &self.properties.domains).await
    }
}

fn names_of_changed(properties: &[(&'static str, bool)]) -> Vec<&'static str> {
    properties
        .iter()
        .filter(|(_, is_changed)| *is_changed)
        .map(|(name, _)| *name)
        .collect()
}

fn sets_rpo_to_zero(difference: &Difference) -> bool {
    difference.property == "rpo" && difference.to.parse() == Ok(Rpo::ZERO)
}

/// Returns true for a change of a network card, or of hardware that changes while the guest runs.
fn changes_live_device(difference: &Difference) -> bool {
    let property = &difference.property;
    property.starts_with("network_cards")
        || property.starts_with("hardware") && difference.applies == Applies::Now
}

impl Unset {
    fn reset(self, definition: &mut VmDefinition) {
        match self {
            Self::Node => definition.placement.node = None,
            Self::Require => definition.placement.require.clear(),
            Self::AntiAffinity => definition.placement.anti_affinity = None,
            Self::UserData => definition.first_boot.user_data = None,
            Self::SshKey => definition.first_boot.ssh_keys.clear(),
            Self::ConfigFile => {
                definition.first_boot.files.clear();
                definition.first_boot.inline_files.clear();
            }
            Self::NoLogin => definition.first_boot.login = true,
            Self::Backup => definition.backup = None,
            Self::Snapshots => definition.snapshots = None,
            Self::StartDelay => definition.start_delay = None,
            Self::IgnorePolicy => definition.ignore_policies.clear(),
            Self::Cd => definition.hardware.cds.clear(),
            Self::Device => definition.hardware.devices.clear(),
            Self::Uuid => definition.hardware.uuid = None,
            Self::Mac => {
                for card in &mut definition.network_cards {
                    card.mac = None;
                }
            }
            Self::DiskBandwidth => definition.hardware.disk_bandwidth = None,
            Self::DiskIops => definition.hardware.disk_iops = None,
            Self::Env => definition.container.env.clear(),
            Self::Entrypoint => definition.container.entrypoint = None,
            Self::Command => definition.container.command = None,
            Self::Workdir => definition.container.workdir = None,
            Self::User => definition.container.user = None,
            Self::Mounts => {
                for folder in std::mem::take(&mut definition.container.mounts).values() {
                    definition.container.read_only.remove(folder);
                }
            }
            Self::Share => {
                for folder in std::mem::take(&mut definition.container.shares).keys() {
                    definition.container.read_only.remove(folder);
                }
            }
            Self::Tmpfs => definition.container.tmpfs.clear(),
            Self::Sysctl => definition.container.sysctls.clear(),
            Self::Hostname => definition.container.hostname = None,
            Self::AddHost => definition.container.hosts.clear(),
            Self::StopSignal => definition.container.stop_signal = None,
            Self::StopTimeout => definition.container.stop_timeout = None,
            Self::Health => definition.container.health_check = None,
        }
    }
}

/// Changes the definition of a VM, without overwriting a change of another client. Returns the differences.
pub(in crate::commands) async fn edit(
    client: &Client,
    vm: &VmName,
    change: impl Fn(&mut VmDefinition) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<Difference>> {
    let mut read = client.definition(vm).await?;
    let mut attempts = 1;
    loop {
        let mut request = PutDefinition::new(read.definition.clone()).expecting(&read);
        change(&mut request.definition)?;
        let error = match client.put_definition(vm, &request).await {
            Err(ClientError::Fault(fault))
                if fault.kind == FaultKind::Conflict && attempts < ATTEMPTS_MAX =>
            {
                fault
            }
            written => return Ok(written?.differences),
        };
        let again = client.definition(vm).await?;
        if again.id != read.id || again.revision == read.revision {
            return Err(ClientError::Fault(error).into());
        }
        read = again;
        attempts += 1;
    }
}

/// Describes a difference in one line.
pub(crate) fn difference_text(difference: &Difference) -> String {
    let Difference {
        property,
        from,
        to,
        applies,
        note,
        ..
    } = difference;
    let note = match note {
        Some(note) => format!("; {note}"),
        None => String::new(),
    };
    let key = super::text::file_key(property);
    let from = super::text::value_with_names(property, from);
    let to = super::text::value_with_names(property, to);
    output::clean(&format!("{key}: {from} -> {to} (applies {applies}{note})"))
}

fn text(
    Changed {
        vm,
        now,
        at_next_start,
        not_live,
        differences,
        flush_cost,
    }: &Changed,
) -> String {
    let mut text = String::new();
    if !now.is_empty() {
        text += &format!("VM {}: changed now: {}\n", vm.name, now.join(", "));
    }
    if !at_next_start.is_empty() {
        let runs = vm.phase == VmPhase::Running.word();
        let hint = if runs {
            format!(" (`blixard vm restart {}`)", vm.name)
        } else {
            String::new()
        };
        text += &format!(
            "VM {}: changes at its next start{hint}: {}\n",
            vm.name,
            at_next_start.join(", ")
        );
    }
    if let Some(reason) = not_live {
        text += &format!(
            "not changed in the running guest: {}\n",
            output::sentence(reason)
        );
    }
    for difference in differences {
        text += &format!("VM {}: {}\n", vm.name, difference_text(difference));
    }
    if differences
        .iter()
        .any(|difference| difference.property == "hardware.devices")
    {
        for device in &vm.options.devices {
            if let Some(problem) = &device.problem {
                text += &format!(
                    "the guest does not have device {}: {}\n",
                    device.name,
                    output::sentence(problem)
                );
            }
        }
    }
    if differences
        .iter()
        .any(|difference| difference.property == "ha")
    {
        text += &super::text::gap_note(vm);
    }
    text.extend(flush_cost.as_deref());
    if text.is_empty() {
        format!("VM {} has these values already\n", vm.name)
    } else {
        text
    }
}

/// Renames a VM.
pub(super) async fn rename(
    client: &Client,
    old: &VmName,
    new: VmName,
    output: Output,
) -> anyhow::Result<()> {
    let mut change = VmChange::default();
    change.name = Some(new);
    let vm = client.change_vm(old, &change).await?;
    let text = format!(
        "VM {old} is now {}; its host name follows at its next start\n",
        vm.name
    );
    output.show(&vm, |_| text, super::name_of)
}
