//! Plans the creation or change of a VM. A dry run and apply use the same plan.

use super::check;
use super::refusal::DefinitionRefusal;
use super::update::{is_update, update_steps};
use crate::cluster::FeatureLevel;
use crate::document::{ConfigFile, ConfigSource};
use crate::domain;
use crate::host::HostFeature;
use crate::image::Image;
use crate::limits::{self, VMS_MAX, check_limit};
use crate::vm::{
    self, Applies, DefineVm, Difference, Firmware, GuestSize, Mebibytes, Network, Record, Resize,
    Vm, VmDefinition, VmRefusal,
};
use crate::{
    Change, DiskBus, DiskId, ImageId, Rejection, State, UnixMs, VmId, device, network, placement,
    project, volume,
};

/// Result that a [`DefineVm`] would have.
#[derive(Debug, Clone)]
pub struct DefinitionPlan {
    pub(super) record: Record,
    pub(super) differences: Vec<Difference>,
    /// New image of a container, if the command is an update. The definition in `record` then already names that image.
    pub(super) update: Option<ImageId>,
}

impl DefinitionPlan {
    /// Returns the definition that the VM would have.
    pub fn definition(&self) -> &VmDefinition {
        &self.record.definition
    }

    /// Returns the VM as it would be.
    pub fn vm(&self) -> &Vm {
        &self.record.vm
    }

    /// Returns the changes of an existing VM. A new VM has none.
    pub fn differences(&self) -> &[Difference] {
        &self.differences
    }
}

impl State {
    /// Returns the result that a command would have on this state.
    ///
    /// # Errors
    /// The reason why apply would reject the command.
    pub fn plan_definition(&self, command: &DefineVm) -> Result<DefinitionPlan, Rejection> {
        if is_update(self, command) {
            return plan_update(self, command);
        }
        if !command.is_new {
            return plan_change(self, command);
        }
        let (image, definition, files) = completed(self, command, None)?;
        let record = new_record(self, command.id, definition, image.id, files)?;
        Ok(DefinitionPlan {
            record,
            differences: Vec::new(),
            update: None,
        })
    }

    /// Returns the path of the first property in a command that exceeds its limits.
    pub fn invalid_field(&self, command: &DefineVm) -> Option<&'static str> {
        let before = self.vms.get(&command.id);
        let (image, definition, files) = completed(self, command, before).ok()?;
        let invalid = check::definition(&definition, &files, &image, self.level).err()?;
        Some(invalid.field)
    }

    /// Returns the change that carries out a command. Below feature level 3, a VM that release 0.1.0 can describe is
    /// created by the command of that release.
    ///
    /// # Errors
    /// Below feature level 3, when the definition of a new VM cannot be completed from its image.
    pub fn change_for(&self, command: DefineVm) -> Result<Change, Rejection> {
        if self.level < FeatureLevel::THIRD && command.is_new {
            let (image, definition, files) = completed(self, &command, None)?;
            let record = Record::new(command.id, definition, image.id, files, UnixMs(0));
            if let Some(spec) = Self::whole_spec(&record) {
                let id = command.id;
                let name = record.vm.name.clone();
                let start = command.start;
                return Ok(Change::CreateVm {
                    id,
                    name,
                    spec: spec.clone(),
                    start,
                });
            }
        }
        Ok(Change::DefineVm(Box::new(command)))
    }
}

/// Checks the complete definition of a new VM.
pub(super) fn new_record(
    state: &State,
    id: VmId,
    definition: VmDefinition,
    image: ImageId,
    files: Vec<ConfigFile>,
) -> Result<Record, Rejection> {
    if !state.teams.has_image(definition.name.project(), image) {
        return Err(Rejection::UnknownImage);
    }
    check::definition(
        &definition,
        &files,
        &*state
            .image_as_in(definition.name.project(), image)
            .ok_or(Rejection::UnknownImage)?,
        state.level,
    )?;
    project::check_confinement(state, &definition)?;
    check_pin(state, &definition)?;
    state.check_policy(&definition)?;
    check_lossless(state, &definition)?;
    if state.vms.contains_key(&id) || state.storage.volumes.contains_key(&DiskId::of_vm(id)) {
        return Err(DefinitionRefusal::VmIdTaken { id }.into());
    }
    if state.vm_named(&definition.name).is_some() {
        return Err(Rejection::VmNameTaken(definition.name));
    }
    check_limit(state.vms.len(), VMS_MAX, "vms")?;
    volume::check_volumes(state, id, None, &definition)?;
    network::check_cards(state, id, &definition)?;
    domain::check_routes(state, id, &definition)?;
    check_cds(state, &definition)?;
    state.check_pool_in(
        definition.name.project(),
        DiskId::of_vm(id),
        &definition.pool,
    )?;
    state.check_pool_of(DiskId::of_vm(id), &definition.pool)?;
    state.check_added_devices(&definition.hardware.devices, None)?;
    project::check_vm_quota(state, id, &definition)?;
    Ok(Record::new(id, definition, image, files, UnixMs(0)))
}

/// Checks the complete definition of an existing VM, and reserves what its guests may need.
pub(super) fn changed_record(
    state: &State,
    before: &Vm,
    definition: VmDefinition,
    files: Vec<ConfigFile>,
) -> Result<Record, Rejection> {
    state
        .check_not_moving(before.id)
        .and(state.check_not_suspended(before.id))?;
    check::definition(
        &definition,
        &files,
        &*state
            .image_as_in(before.name.project(), before.image())
            .ok_or(Rejection::UnknownImage)?,
        state.level,
    )?;
    project::check_confinement(state, &definition)?;
    state.check_policy(&definition)?;
    check_lossless(state, &definition)?;
    volume::check_volumes(
        state,
        before.id,
        before.placement.map(|placement| placement.node),
        &definition,
    )?;
    network::check_cards(state, before.id, &definition)?;
    domain::check_routes(state, before.id, &definition)?;
    check_cds(state, &definition)?;
    state.check_pool_in(
        before.name.project(),
        DiskId::of_vm(before.id),
        &definition.pool,
    )?;
    state.check_pool_of(DiskId::of_vm(before.id), &definition.pool)?;
    let present = state.definition(before);
    if definition.rpo.is_zero() && !present.rpo.is_zero() {
        check_host_logs_writes(state, before)?;
    }
    state.check_added_devices(
        &definition.hardware.devices,
        Some(&present.hardware.devices),
    )?;
    project::check_vm_quota(state, before.id, &definition)?;
    let mut record = Record::replacing(before, definition, files);

    let to = record.definition.size();
    let reserved = before.reserved_size();
    if before.may_have_guest()
        && (to != state.wanted_size(before) || state.pending_resize(before).is_some())
    {
        // A guest of an earlier run may still be shutting down, so the reservation does not shrink yet.
        let vcpus = to.vcpus.max(reserved.vcpus);
        let memory_mib = to.memory_mib.max(reserved.memory_mib);
        record.vm.reserve(GuestSize { vcpus, memory_mib });
        let last_run = before.desired.run;
        record.resize = Some(Resize {
            last_run,
            from: state.size_in_run(before, last_run),
            to,
        });
    }

    if let Some(node) = before
        .placement
        .and_then(|placement| state.nodes.get(&placement.node))
    {
        let refusal = placement::can_grow(state, node, before, &record);
        refusal.map_err(|reason| Rejection::DoesNotFit {
            node: node.id,
            reason: reason.to_string(),
        })?;
    }
    Ok(record)
}

fn plan_change(state: &State, command: &DefineVm) -> Result<DefinitionPlan, Rejection> {
    let before = state.vms.get(&command.id).ok_or(Rejection::UnknownVm)?;
    if before.desired.deleting {
        return Err(Rejection::VmDeleting(before.name.clone()));
    }
    let old = state.definition(before);
    vm::check_revision(&old, command.revision)?;
    before.name.check_same_project(&command.definition.name)?;

    let (_, new, files) = completed(state, command, Some(before))?;
    let mut differences = old.differences(&new);
    if state.level >= FeatureLevel::FIFTH {
        differences.extend(changed_contents(before.config_files(), &files));
    }
    for difference in &mut differences {
        refine(state, difference, before, &new)?;
    }
    if differences.is_empty() {
        // Another order of ports or keys leaves the revision as it is.
        let record = Record {
            vm: before.clone(),
            definition: old.into_owned(),
            resize: state.pending_resize(before),
        };
        return Ok(DefinitionPlan {
            record,
            differences,
            update: None,
        });
    }

    if new.name != before.name && state.vm_named(&new.name).is_some() {
        return Err(Rejection::VmNameTaken(new.name));
    }
    // The node of an unchanged pin may have been removed.
    if new.placement.node != old.placement.node {
        check_pin(state, &new)?;
    }
    Ok(DefinitionPlan {
        record: changed_record(state, before, new, files)?,
        differences,
        update: None,
    })
}

/// Returns a difference for each file that keeps its source, and gets a newer value of that document's key.
fn changed_contents(old: &[ConfigFile], new: &[ConfigFile]) -> Vec<Difference> {
    let mut differences = Vec::new();
    for new in new {
        if let Some(old) = old.iter().find(|old| old.source == new.source)
            && old.hash != new.hash
        {
            differences.push(Difference {
                property: "first_boot.files".to_owned(),
                from: format!("{} ({})", old.source.path, old.hash.short()),
                to: format!("{} ({})", new.source.path, new.hash.short()),
                applies: Applies::FirstBoot,
                note: None,
            });
        }
    }
    differences
}

fn plan_update(state: &State, command: &DefineVm) -> Result<DefinitionPlan, Rejection> {
    let steps = update_steps(state, command)?;
    let mut plan = plan_change(state, &steps.change)?;
    plan.record.definition.image = command.definition.image.clone();
    plan.differences.insert(0, steps.difference);
    plan.update = Some(steps.image);
    Ok(plan)
}

/// Adapts a difference to the state of its VM. Rejects one that can never take effect.
fn refine(
    state: &State,
    difference: &mut Difference,
    vm: &Vm,
    new: &VmDefinition,
) -> Result<(), Rejection> {
    let Difference {
        property, from, to, ..
    } = &*difference;
    // A blank VM has no data on its disk yet. A VM that waits for a restore or a failover is not blank, although it may
    // have no node and therefore count as never started.
    let is_blank = !vm.has_been_started()
        && !state.points_of(vm.id).is_restoring()
        && !state.awaits_failover(vm);
    let (applies, note) = match difference.applies {
        Applies::Never if property != "image" && is_blank => (Applies::NextStart, None),
        Applies::Never if property == "disks" => {
            return Err(DefinitionRefusal::DiskCannotShrink {
                vm: vm.name.clone(),
                from: from.clone(),
                to: to.clone(),
            }
            .into());
        }
        Applies::Never => {
            return Err(DefinitionRefusal::NeedsNewVm {
                property: property.clone(),
                vm: vm.name.clone(),
                from: from.clone(),
                to: to.clone(),
            }
            .into());
        }
        // Ports and rules would otherwise describe a network that the guest is not in.
        Applies::NextStart if property == "network_cards.network" && vm.may_have_guest() => {
            return Err(DefinitionRefusal::NetworkOfRunningGuest {
                vm: vm.name.clone(),
            }
            .into());
        }
        // A VM with a LAN card tells cloud-init to configure the network at each boot. Cloud-init reads that setting
        // only after its network stage, so the setting takes effect one boot later.
        Applies::NextStart
            if property == "network_cards.network"
                && !is_blank
                && !state.is_container(vm)
                && gets_first_lan(state, vm, new) =>
        {
            (
                Applies::NextStart,
                Some("cloud-init configures the new card at the second boot from now".to_owned()),
            )
        }
        Applies::NextStart if vm.may_have_guest() && grows(state, vm, new, property) => (
            Applies::NextStart,
            Some("a running guest gets it at once if it can".to_owned()),
        ),
        Applies::Now
            if property == "volumes" && vm.may_have_guest() && loses_volume(state, vm, new) =>
        {
            (
                Applies::Now,
                Some("a guest keeps a volume while it may have it mounted".to_owned()),
            )
        }
        Applies::Now
            if property == "hardware.devices"
                && vm.may_have_guest()
                && device::changes_pci_devices(state, vm, new) =>
        {
            (
                Applies::NextStart,
                Some("a running guest keeps its PCI devices".to_owned()),
            )
        }
        Applies::Now if property == "pool" && !is_blank => (
            Applies::Now,
            Some(format!(
                "the disk moves in the background: see `blixard vm show {}`",
                vm.name
            )),
        ),
        Applies::Now if property == "hardware.cds" && changes_drives(state, vm, new) => (
            Applies::NextStart,
            Some("a running guest keeps its number of drives".to_owned()),
        ),
        Applies::NextStart if !is_blank && new.hardware.loss_by(property).is_some() => (
            Applies::NextStart,
            new.hardware.loss_by(property).map(str::to_owned),
        ),
        // A container has no cloud-init. It gets its config files at each start.
        Applies::FirstBoot
            if property.ends_with("files")
                && state.level >= FeatureLevel::FIFTH
                && state.is_container(vm) =>
        {
            (Applies::NextStart, None)
        }
        Applies::FirstBoot if vm.has_been_started() => (
            Applies::FirstBoot,
            Some("the guest has had its first boot, which cloud-init does not repeat".to_owned()),
        ),
        Applies::NextPlacement => match vm
            .placement
            .and_then(|placement| state.nodes.get(&placement.node))
        {
            None => (Applies::Now, None),
            Some(node) => match placement::breaks_rules(state, node, vm, new) {
                None => (Applies::Now, None),
                Some(reason) => (
                    Applies::NextPlacement,
                    Some(format!(
                        "the VM stays on node {} until `blixard vm migrate`: {reason}",
                        node.id
                    )),
                ),
            },
        },
        applies => (applies, None),
    };
    difference.applies = applies;
    difference.note = note;
    Ok(())
}

fn changes_drives(state: &State, vm: &Vm, new: &VmDefinition) -> bool {
    let drives = |definition: &VmDefinition| {
        definition
            .hardware
            .cds
            .len()
            .max(state.boot_mode(vm).cdrom.into())
    };
    vm.may_have_guest() && drives(&state.definition(vm)) != drives(new)
}

fn gets_first_lan(state: &State, vm: &Vm, new: &VmDefinition) -> bool {
    new.lan_cards().next().is_some() && state.definition(vm).lan_cards().next().is_none()
}

fn loses_volume(state: &State, vm: &Vm, new: &VmDefinition) -> bool {
    state
        .definition(vm)
        .volumes
        .iter()
        .any(|name| !new.volumes.contains(name))
}

/// Returns true if the property is a size that a running guest may be able to take.
fn grows(state: &State, vm: &Vm, new: &VmDefinition, property: &str) -> bool {
    let running = state.size_in_run(vm, vm.desired.run);
    property == "vcpus" && new.vcpus > running.vcpus
        || property == "memory" && new.memory.0 > running.memory_mib
}

/// Fills in the values that a command leaves open, from the image and from the existing VM (`before`). Returns the
/// image, the complete definition, and the content of the first-boot files. For an existing VM, the image is always the
/// present one.
pub(super) fn completed<'a>(
    state: &'a State,
    command: &DefineVm,
    before: Option<&Vm>,
) -> Result<(std::borrow::Cow<'a, Image>, VmDefinition, Vec<ConfigFile>), Rejection> {
    let mut definition = command.definition.clone();
    let project = definition.name.project();
    let id = match before {
        Some(vm) => Some(vm.image()),
        None => state
            .image_in(project, &definition.image)
            .map(|image| image.id),
    };
    let image = id.and_then(|id| state.image_as_in(project, id));
    let image = image.ok_or(Rejection::UnknownImage)?;
    if let Some(vm) = before
        && !state.is_other_image(vm, &definition.image)
    {
        definition.image.clone_from(&state.definition(vm).image);
    }

    if definition.firmware == Some(Firmware::Bios) && state.architecture_of_image(image.id).is_arm()
    {
        return Err(DefinitionRefusal::NoBios {
            image: image.name.clone(),
        }
        .into());
    }

    let is_cd = definition.cdrom || state.boot_mode_of_image(image.id).cdrom;
    let base_mib = image.disk_mib();
    match (definition.disks.first(), before) {
        (None, Some(vm)) => definition.disks.clone_from(&state.definition(vm).disks),
        (None, None) if is_cd => {
            return Err(DefinitionRefusal::CdNeedsDisk {
                image: image.name.clone(),
            }
            .into());
        }
        (None, None) => definition.set_disk_size(Mebibytes(base_mib)),
        (Some(disk), None) if disk.size.0 < base_mib => {
            return Err(DefinitionRefusal::DiskIsTooSmall {
                disk_mib: disk.size.0,
                image: image.name.clone(),
                image_mib: base_mib,
            }
            .into());
        }
        (Some(_), _) => {}
    }
    normalize(&mut definition, is_cd);
    if let Some(card) = (!definition.network_cards.is_empty()).then(|| definition.card_mut())
        && card.network.is_none()
    {
        card.network = match before {
            Some(vm) => state.definition(vm).card().network.clone(),
            None => (state.level >= FeatureLevel::THIRD).then_some(Network::Private),
        };
    }

    project::complete_in_project(state, &mut definition);

    let present = before.map(|vm| state.definition(vm));
    let volumes_before = present.as_ref().map_or(&[][..], |present| &present.volumes);
    definition
        .container
        .complete(volumes_before, &definition.volumes);
    let present = present.as_ref().map(|present| &present.hardware);
    definition.hardware.complete(present, state.level);

    let known = || {
        command
            .files
            .iter()
            .chain(before.map_or(&[][..], Vm::config_files))
    };
    let file = |source: &ConfigSource| match known().find(|file| file.source == *source) {
        Some(file) => Ok(file.clone()),
        None => Err(Rejection::from(DefinitionRefusal::FileWasNotRead {
            path: source.path.clone(),
        })),
    };
    limits::at_most(
        "files from documents",
        definition.first_boot.files.len(),
        limits::CONFIG_FILES_MAX,
    )?;
    let files = definition
        .first_boot
        .files
        .iter()
        .map(file)
        .collect::<Result<_, _>>()?;
    Ok((image, definition, files))
}

/// Refuses an RPO of zero for a VM that cannot keep that promise.
fn check_lossless(state: &State, definition: &VmDefinition) -> Result<(), Rejection> {
    if !state.policies.rpo(definition).is_zero() {
        return Ok(());
    }
    // A VM may ignore the HA of the policy that gives it the RPO.
    if definition.rpo.is_zero() && !state.policies.has_ha(definition) {
        return Err(VmRefusal::LosslessNeedsHa.into());
    }
    if definition.hardware.disk_bus == DiskBus::Nvme {
        return Err(VmRefusal::LosslessWithNvme.into());
    }
    if definition.hardware.tpm {
        return Err(VmRefusal::LosslessWithTpm.into());
    }
    Ok(())
}

/// Refuses a new RPO of zero for a VM that would stay degraded on its host.
fn check_host_logs_writes(state: &State, vm: &Vm) -> Result<(), Rejection> {
    if let Some(at) = vm.placement
        && let Some(host) = state.abilities_of(at.node)
        && let Some(lack) = host.lacking.get(&HostFeature::WriteLog)
    {
        let refusal = VmRefusal::LosslessOnOldHost {
            node: at.node,
            reason: lack.reason.clone(),
        };
        return Err(refusal.into());
    }
    Ok(())
}

fn check_cds(state: &State, definition: &VmDefinition) -> Result<(), Rejection> {
    let project = definition.name.project();
    definition
        .hardware
        .cd_images()
        .try_for_each(|name| state.disk_image_in(project, name).map(drop))
}

fn check_pin(state: &State, definition: &VmDefinition) -> Result<(), Rejection> {
    let unknown = definition
        .placement
        .node
        .filter(|node| !state.nodes.contains_key(node));
    unknown.map_or(Ok(()), |node| Err(Rejection::UnknownNode(node)))
}

/// Removes what has no effect: a disk without a size, and the lazy boot of a CD.
pub(super) fn normalize(definition: &mut VmDefinition, is_cd: bool) {
    definition.disks.retain(|disk| disk.size.0 > 0);
    if is_cd {
        definition.lazy = Some(false);
    }
}
