//! Checks a definition against its limits.

use super::refusal::DefinitionRefusal;
use crate::Rejection;
use crate::cluster::FeatureLevel;
use crate::document::ConfigFile;
use crate::domain::DomainRefusal;
use crate::image::{Image, ImageKind};
use crate::limits::{
    CONFIG_FILES_MAX, Checked, DESCRIPTION_CHARS_MAX, DISK_MIB_MAX, DISKS_MAX, MEMORY_MIB_MAX,
    MEMORY_MIB_MIN, NETWORK_CARDS_MAX, PUBLISH_MAX, REPLICAS_MAX, RULES_MAX, VCPUS_MAX,
    VOLUMES_PER_VM_MAX, WORD_CHARS_MAX, at_most, labels, text, word,
};
use crate::vm::{
    Allow, CardDefinition, ContainerSettings, FirstBoot, OnHostShutdown, Publication,
    SEED_BYTES_MAX, SSH_KEYS_MAX, VmDefinition,
};

/// Rejection of one property of a definition.
#[derive(Debug, thiserror::Error)]
#[error("{rejection}")]
pub(crate) struct InvalidField {
    /// Path of the property, such as `placement.require`.
    pub(crate) field: &'static str,
    rejection: Rejection,
}

impl From<InvalidField> for Rejection {
    fn from(invalid: InvalidField) -> Self {
        invalid.rejection
    }
}

fn in_field(field: &'static str, checked: Checked) -> Result<(), InvalidField> {
    checked.map_err(|rejection| InvalidField { field, rejection })
}

impl VmDefinition {
    /// Checks the limits that depend neither on a cluster nor on an image. A node checks these and all others.
    ///
    /// # Errors
    /// The first limit that the definition exceeds.
    pub fn check_limits(&self) -> Checked {
        vcpus(self)?;
        memory(self)?;
        disks(self, 0)?;
        at_most("network cards", self.network_cards.len(), NETWORK_CARDS_MAX)?;
        at_most("volumes", self.volumes.len(), VOLUMES_PER_VM_MAX)?;
        at_most("replicas", self.replicas.into(), REPLICAS_MAX)?;
        labels(&self.placement.require)?;
        labels(&self.labels)?;
        self.container.check(FeatureLevel::FIFTH)?;
        inline_files(&self.first_boot, &[])?;
        description(&self.description)
    }
}

/// Checks a complete definition, with the content of its files and its image. The state stores the first rejection,
/// which must be equal on the nodes of all releases, so the order of the checks must not change.
pub(crate) fn definition(
    definition: &VmDefinition,
    files: &[ConfigFile],
    image: &Image,
    level: FeatureLevel,
) -> Result<(), InvalidField> {
    let base = image.manifest.disk();
    let base_mib = base.map_or(0, |disk| disk.virtual_bytes.div_ceil(1 << 20));
    in_field("vcpus", vcpus(definition))?;
    in_field("memory", memory(definition))?;
    in_field("disks", disks(definition, base_mib))?;
    in_field("network_cards", cards(&definition.network_cards))?;

    in_field("first_boot.files", config_files(files))?;
    in_field("first_boot", first_boot(&definition.first_boot, files))?;
    let inline = inline_files(&definition.first_boot, files);
    in_field("first_boot.inline_files", inline)?;
    in_field("placement.require", labels(&definition.placement.require))?;
    if let Some(group) = &definition.placement.anti_affinity {
        let checked = word("the anti-affinity group", group, WORD_CHARS_MAX);
        in_field("placement.anti_affinity", checked)?;
    }

    in_field("firmware", firmware(definition, image))?;
    let volumes = at_most("volumes", definition.volumes.len(), VOLUMES_PER_VM_MAX);
    in_field("volumes", volumes)?;
    let replicas = at_most("replicas", definition.replicas.into(), REPLICAS_MAX);
    in_field("replicas", replicas)?;
    in_field("on_host_shutdown", host_shutdown(definition))?;
    in_field("hardware", definition.check_hardware())?;
    in_field("first_boot", seed_disk(definition))?;
    if let Some(snapshots) = definition.snapshots {
        in_field("snapshots", snapshots.check())?;
    }
    in_field("labels", labels(&definition.labels))?;
    in_field("description", description(&definition.description))?;
    in_field("container", container(definition, image, level))
}

fn container(definition: &VmDefinition, image: &Image, level: FeatureLevel) -> Checked {
    if definition.container != ContainerSettings::default() && !image.manifest.is_container() {
        return Err(DefinitionRefusal::SettingsNeedContainer {
            image: image.name.clone(),
        }
        .into());
    }
    definition.container.check(level)
}

fn vcpus(definition: &VmDefinition) -> Checked {
    if !(1..=VCPUS_MAX).contains(&definition.vcpus) {
        return Err(DefinitionRefusal::VcpusOutOfRange {
            vcpus: definition.vcpus,
            max: VCPUS_MAX,
        }
        .into());
    }
    Ok(())
}

fn memory(definition: &VmDefinition) -> Checked {
    let mib = definition.memory.0;
    if !(MEMORY_MIB_MIN..=MEMORY_MIB_MAX).contains(&mib) {
        return Err(DefinitionRefusal::MemoryOutOfRange {
            mib,
            min: MEMORY_MIB_MIN,
            max: MEMORY_MIB_MAX,
        }
        .into());
    }
    Ok(())
}

/// Checks the disks. A disk smaller than `base_mib` would cut off the end of its image.
fn disks(definition: &VmDefinition, base_mib: u64) -> Checked {
    at_most("disks", definition.disks.len(), DISKS_MAX)?;
    let mib = definition.disk_mib();
    if !(base_mib..=DISK_MIB_MAX).contains(&mib) {
        return Err(DefinitionRefusal::DiskOutOfRange {
            mib,
            min: base_mib,
            max: DISK_MIB_MAX,
        }
        .into());
    }
    Ok(())
}

fn firmware(definition: &VmDefinition, image: &Image) -> Checked {
    let needs_firmware = definition.chooses_firmware();
    if (needs_firmware || definition.cdrom) && image.manifest.kind() != ImageKind::Disk {
        return Err(DefinitionRefusal::KernelHasNoFirmware {
            image: image.name.clone(),
        }
        .into());
    }
    Ok(())
}

fn host_shutdown(definition: &VmDefinition) -> Checked {
    if definition.ha && definition.on_host_shutdown == OnHostShutdown::Suspend {
        return Err(DefinitionRefusal::HaCannotSuspend.into());
    }
    Ok(())
}

/// Checks that a VM without a seed disk has nothing that would be on it.
fn seed_disk(definition: &VmDefinition) -> Checked {
    let without_seed = FirstBoot {
        enabled: false,
        login: false,
        ..FirstBoot::default()
    };
    let has_address = definition
        .network_cards
        .iter()
        .any(|card| card.ip.is_some());
    if !definition.first_boot.enabled && (definition.first_boot != without_seed || has_address) {
        return Err(DefinitionRefusal::NeedsCloudInit.into());
    }
    Ok(())
}

pub(super) fn description(text: &str) -> Checked {
    if text.is_empty() {
        Ok(())
    } else {
        word("the description", text, DESCRIPTION_CHARS_MAX)
    }
}

fn cards(cards: &[CardDefinition]) -> Checked {
    at_most("network cards", cards.len(), NETWORK_CARDS_MAX)?;
    if cards.is_empty() {
        return Err(DefinitionRefusal::NoNetworkCard.into());
    }

    for (index, card) in cards.iter().enumerate() {
        match (
            card.lan(),
            cards
                .iter()
                .take(index)
                .any(|other| other.lan() == card.lan()),
        ) {
            (Some(name), true) => {
                return Err(DefinitionRefusal::TwoCardsInLan {
                    network: name.to_string(),
                }
                .into());
            }
            (None, true) => {
                return Err(DefinitionRefusal::TwoMainCards.into());
            }
            (Some(_), false) => lan_card(card)?,
            (None, false) => main_card(card)?,
        }
    }
    Ok(())
}

fn lan_card(card: &CardDefinition) -> Checked {
    if card.has_rules() || !card.allow.is_empty() || !card.publish.is_empty() {
        return Err(DefinitionRefusal::LanCardHasRules.into());
    }
    if !card.domains.is_empty() {
        return Err(DomainRefusal::NeedsPrivateNetwork.into());
    }
    match (card.ip, card.gateway) {
        (None, Some(_)) => Err(DefinitionRefusal::GatewayNeedsAddress.into()),
        (Some(ip), Some(gateway)) if ip.address == gateway => {
            Err(DefinitionRefusal::GatewayIsAddress {
                gateway: gateway.to_string(),
            }
            .into())
        }
        _ => Ok(()),
    }
}

fn main_card(card: &CardDefinition) -> Checked {
    if card.ip.is_some() || card.gateway.is_some() {
        return Err(DefinitionRefusal::AddressNeedsLan.into());
    }
    publish(&card.publish)?;
    at_most("rules", card.allow.len(), RULES_MAX)?;
    if !card.isolate && !card.allow.iter().all(Allow::names_project) {
        return Err(DefinitionRefusal::RulesNeedIsolation.into());
    }
    if !card.domains.is_empty() && !card.is_private() {
        return Err(DomainRefusal::NeedsPrivateNetwork.into());
    }
    if card.needs_router() && !card.is_private() {
        return Err(DefinitionRefusal::NeedsPrivateNetwork.into());
    }
    Ok(())
}

fn publish(ports: &[Publication]) -> Checked {
    at_most("published ports", ports.len(), PUBLISH_MAX)?;
    for (index, port) in ports.iter().enumerate() {
        if port.port.host_port == 0 || port.port.guest_port == 0 {
            return Err(DefinitionRefusal::PortIsZero {
                port: port.to_string(),
            }
            .into());
        }
        if let Some(other) = ports
            .iter()
            .take(index)
            .find(|other| other.collides_with(port))
        {
            return Err(DefinitionRefusal::PortsCollide {
                other: other.to_string(),
                port: port.to_string(),
            }
            .into());
        }
    }
    Ok(())
}

fn config_files(files: &[ConfigFile]) -> Checked {
    at_most("files from documents", files.len(), CONFIG_FILES_MAX)?;
    for (index, file) in files.iter().enumerate() {
        let path = &file.source.path;
        if files
            .iter()
            .take(index)
            .any(|other| other.source.path == *path)
        {
            return Err(DefinitionRefusal::FileNamedTwice {
                path: path.to_string(),
            }
            .into());
        }
    }
    Ok(())
}

/// Checks the inline files. They share their limits with the `files` from documents, the user data and the keys.
fn inline_files(seed: &FirstBoot, files: &[ConfigFile]) -> Checked {
    if seed.inline_files.is_empty() {
        return Ok(());
    }
    let count = seed.files.len() + seed.inline_files.len();
    at_most("config files", count, CONFIG_FILES_MAX)?;
    for source in &seed.files {
        if seed.inline_files.contains_key(&source.path) {
            let path = source.path.to_string();
            return Err(DefinitionRefusal::FileNamedTwice { path }.into());
        }
    }

    let texts = seed
        .inline_files
        .values()
        .chain(&seed.ssh_keys)
        .chain(&seed.user_data);
    let bytes = texts.map(String::len).sum::<usize>()
        + files.iter().map(|file| file.content.len()).sum::<usize>();
    if bytes > SEED_BYTES_MAX {
        return Err(DefinitionRefusal::SeedIsTooLarge {
            given: "user data, ssh keys and config files".to_owned(),
            bytes,
            max: SEED_BYTES_MAX,
        }
        .into());
    }
    Ok(())
}

fn first_boot(seed: &FirstBoot, files: &[ConfigFile]) -> Checked {
    at_most("ssh keys", seed.ssh_keys.len(), SSH_KEYS_MAX)?;
    for key in &seed.ssh_keys {
        text("an ssh key", key, SEED_BYTES_MAX)?;
    }
    let keys: usize = seed.ssh_keys.iter().map(String::len).sum();
    let files: usize = files.iter().map(|file| file.content.len()).sum();
    let bytes = keys
        .saturating_add(seed.user_data.as_ref().map_or(0, String::len))
        .saturating_add(files);
    if bytes > SEED_BYTES_MAX {
        let given = if files == 0 {
            "user data and ssh keys"
        } else {
            "user data, ssh keys and files from documents"
        };
        return Err(DefinitionRefusal::SeedIsTooLarge {
            given: given.to_string(),
            bytes,
            max: SEED_BYTES_MAX,
        }
        .into());
    }
    Ok(())
}
