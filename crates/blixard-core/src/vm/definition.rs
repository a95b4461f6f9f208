//! The definition of a VM: all that a user can say about it.
//!
//! The same type is the body of a request, the content of a command, a part of the state, and an entry in a file for
//! `blixard apply`. It grows by optional fields. Writers leave out fields that have their default, so the encoding of a
//! definition, and with it its revision, is the same in all releases.

mod backup;
mod calendar;
mod card;
mod compare;
mod container;
mod cpu;
mod defaults;
mod domain;
mod hardware;
mod hours;
mod lan_address;
mod policy;
mod property;
mod record;
mod rpo;
mod schedule;
mod size;
mod snapshots;
mod text;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::options::{Firmware, GuestSize};
use super::record::{PublishedPort, RestartPolicy, SEED_BYTES_MAX, SSH_KEYS_MAX, Strategy, VmName};
use crate::cluster::FeatureLevel;
use crate::document::{ConfigFile, ConfigSource, GuestPath};
use crate::names::{LINE_PATTERN, TEXT_PATTERN};
use crate::{BlobHash, ImageName, LanName, NodeId, PoolName, Revision, VmId, VolumeName, limits};
use rpo::PATTERN;
use text::{FILE_PATTERN, RESTART_PATTERN};

pub use backup::{BackupPolicy, Retention};
pub use card::{Allow, CardDefinition, Listeners, Network, Outbound, Ports, Publication};
pub use compare::Difference;
pub use container::{ContainerSettings, HealthCheck, NetworkShare};
pub use cpu::{CpuModel, OnHostShutdown};
pub use defaults::{GuestSystem, ImageNeeds};
pub use domain::{DomainGrant, DomainName, DomainProtocol, DomainRoute};
pub use hardware::{BootDevice, CardModel, CdDrive, DiskBus, Hardware, SystemUuid};
pub use hours::Hours;
pub use lan_address::{LanAddress, MacAddress};
pub use policy::{Policy, PolicySetting};
pub use property::Applies;
pub use record::Definitions;
pub use rpo::Rpo;
pub use schedule::Schedule;
pub use size::Mebibytes;
pub use snapshots::SnapshotPolicy;

pub(crate) use calendar::compact_time;
pub(crate) use hours::HOURS_PATTERN;
pub(crate) use record::{Fields, Record, Stored};

/// Definition of a VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmDefinition {
    /// Name of the VM, and host name of its guest.
    pub name: VmName,
    /// Image that the VM boots from. Only that of a stopped container can change, which replaces its root disk.
    pub image: ImageName,
    /// Description in one line.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, length(max = limits::DESCRIPTION_CHARS_MAX), regex(pattern = LINE_PATTERN))]
    pub description: String,
    /// Labels, for users and their tools.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, schema_with = "limits::labels_schema")]
    pub labels: BTreeMap<String, String>,
    /// Number of virtual processors.
    #[serde(default = "default_vcpus")]
    #[schemars(range(min = 1, max = limits::NEW_VCPUS_MAX))]
    pub vcpus: u32,
    /// Size of the memory.
    #[serde(default = "default_memory")]
    pub memory: Mebibytes,
    /// Disks of the VM; at most one. Without any, a new VM gets the disk of its image, and an existing VM keeps its own.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, length(max = limits::DISKS_MAX))]
    pub disks: Vec<DiskDefinition>,
    /// Network cards of the VM. One is in the network `private` or `user`, and is added at the end if it is missing. The
    /// others are in LANs.
    #[serde(default = "default_cards", skip_serializing_if = "are_default_cards")]
    #[schemars(!skip_serializing_if, length(min = 1, max = limits::NETWORK_CARDS_MAX))]
    pub network_cards: Vec<CardDefinition>,
    /// Firmware that boots the disk. Without a value, the one that the image needs.
    #[serde(default, skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<Firmware>")]
    pub firmware: Option<Firmware>,
    /// True to boot the image as a CD, beside a disk that begins empty.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub cdrom: bool,
    /// True for a screen with a tablet as pointer. A VM that boots from a disk or CD always has the screen.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub screen: bool,
    /// True to boot before the node has the whole image. Without a value, this holds for images of at least 256 MiB.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lazy: Option<bool>,
    /// Input of cloud-init at the guest's first boot.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub first_boot: FirstBoot,
    /// Rules by which the scheduler chooses a node.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub placement: PlacementRules,
    /// Policy for a guest that ends by itself: `always`, `never`, `on-failure` or `on-failure:LIMIT`.
    #[serde(default, skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "String", regex(pattern = RESTART_PATTERN))]
    pub restart: RestartPolicy,
    /// True to refuse the deletion of the VM.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub protect: bool,
    /// Scheduled backups.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backup: Option<BackupPolicy>,
    /// Volumes that are attached. One that leaves this list is detached when the guest no longer has it mounted.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, length(max = limits::VOLUMES_PER_VM_MAX))]
    pub volumes: Vec<VolumeName>,
    /// Number of other nodes that keep a copy of its disk and volumes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, range(max = limits::REPLICAS_MAX))]
    pub replicas: u8,
    /// Age that these copies should not exceed, from `0s` to `24h`. Default: `30s`. With `0s`, which needs `ha`, each
    /// flush of the guest waits for a replica.
    #[serde(default, skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "String", regex(pattern = PATTERN))]
    pub rpo: Rpo,
    /// True to restart the VM on another node when its host is lost. It then has at least one replica, and its guest
    /// pauses while its node cannot reach a majority.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub ha: bool,
    /// Order of such restarts. Higher priorities come first, and get the room that is left.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub priority: i8,
    /// Time of writes that such a restart may lose, from `0s` to `24h`. Default: `5m`, or `0s` if that is the `rpo`.
    #[serde(default, skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = PATTERN))]
    pub max_loss: Option<Rpo>,
    /// CPU that the guest sees: `host` (the default), `cluster` for the best one that all hosts have, or a model of QEMU.
    /// With `host`, it moves live only between equal processors.
    #[serde(default, skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = cpu::PATTERN))]
    pub cpu: Option<CpuModel>,
    /// Fate of the guest when its host shuts down: `shutdown`, or `suspend` to keep its memory.
    #[serde(default, skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "OnHostShutdown")]
    pub on_host_shutdown: OnHostShutdown,
    /// Virtual hardware.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub hardware: Hardware,
    /// Scheduled snapshots, as a schedule and a retention such as `hourly:24`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: Option<SnapshotPolicy>,
    /// Settings that no policy gives to this VM. Any other setting that has its default comes from a matching policy.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, with = "Vec<PolicySetting>")]
    pub ignore_policies: BTreeSet<PolicySetting>,
    /// Pool of its own disk, with the snapshots and the replicas. A change moves them, also while the guest runs.
    #[serde(default, skip_serializing_if = "PoolName::is_default")]
    #[schemars(!skip_serializing_if)]
    pub pool: PoolName,
    /// Settings of the workload, if the image was made from a container.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub container: ContainerSettings,
    /// Time for which the guest waits after a boot of its host, up to `24h`. Other guests can start first.
    #[serde(default, skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = PATTERN))]
    pub start_delay: Option<Rpo>,
}

/// Definition of a volume: a disk for data that outlives the VMs which use it.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VolumeDefinition {
    /// Name of the volume. It cannot change.
    pub name: VolumeName,
    /// Size of the volume. It cannot shrink.
    pub size: Mebibytes,
    /// Number of other nodes that keep a copy, also while no VM has the volume. A VM gets at least as many.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, range(max = limits::REPLICAS_MAX))]
    pub replicas: u8,
    /// Image whose disk a new volume begins as a copy of. An existing volume ignores it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub image: Option<ImageName>,
    /// Pool of the volume and its replicas. A change moves them, also while a guest uses the volume.
    #[serde(default, skip_serializing_if = "PoolName::is_default")]
    #[schemars(!skip_serializing_if)]
    pub pool: PoolName,
}

impl VolumeDefinition {
    /// Creates the definition of a volume without replicas.
    pub fn new(name: VolumeName, size: Mebibytes) -> Self {
        Self {
            name,
            size,
            replicas: 0,
            image: None,
            pool: PoolName::default(),
        }
    }
}

/// Disk of a VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DiskDefinition {
    /// Size of the disk, at least that of the image's disk. A disk cannot shrink.
    pub size: Mebibytes,
}

/// Input of cloud-init at the first boot of a guest.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct FirstBoot {
    /// User data, in any format that cloud-init reads.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(length(max = SEED_BYTES_MAX))]
    pub user_data: Option<String>,
    /// Public keys that may log in as the image's default user, as lines of `authorized_keys`.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, length(max = SSH_KEYS_MAX), inner(regex(pattern = TEXT_PATTERN)))]
    pub ssh_keys: Vec<String>,
    /// Files that cloud-init writes, each as `PATH=doc:DOCUMENT/KEY`. A file has the value that the key had when the
    /// file was added to this list.
    #[serde(skip_serializing_if = "is_default", with = "text::list")]
    #[schemars(!skip_serializing_if, with = "Vec<String>", length(max = limits::CONFIG_FILES_MAX), inner(regex(pattern = FILE_PATTERN)))]
    pub files: Vec<ConfigSource>,
    /// Further files, each with its path in the guest and its text. Every node stores them, and a viewer gets none.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, with = "BTreeMap<String, String>")]
    pub inline_files: BTreeMap<GuestPath, String>,
    /// False to leave the guest unprepared for `blixard vm ssh`: no login for root, and no guest agent.
    #[serde(skip_serializing_if = "is_true")]
    #[schemars(!skip_serializing_if)]
    pub login: bool,
    /// False to give the guest no seed disk, so that cloud-init leaves an installed system as it is. It needs
    /// `login: false`.
    #[serde(skip_serializing_if = "is_true")]
    #[schemars(!skip_serializing_if)]
    pub enabled: bool,
}

/// Rules by which the scheduler chooses the node of a VM. A VM that has a node stays there when they change, until
/// it is moved.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PlacementRules {
    /// The only node on which the VM may be placed.
    #[serde(skip_serializing_if = "is_default")]
    pub node: Option<NodeId>,
    /// Labels that the node must have.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, schema_with = "limits::labels_schema")]
    pub require: BTreeMap<String, String>,
    /// Anti-affinity group. VMs of one group are placed on different nodes.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(length(max = limits::WORD_CHARS_MAX), regex(pattern = TEXT_PATTERN))]
    pub anti_affinity: Option<String>,
    /// Choice among the nodes that fit.
    #[serde(skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "Strategy")]
    pub strategy: Strategy,
}

/// Content of the command that creates a VM or replaces its definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DefineVm {
    /// The VM.
    pub id: VmId,
    /// True to create the VM, false to change it.
    pub is_new: bool,
    /// Revision that the VM must have.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: Option<Revision>,
    /// The definition, as the user gave it.
    pub definition: VmDefinition,
    /// Content of the first-boot files that the VM does not have yet. From feature level 5 on, also newer content of
    /// the files that it has.
    #[serde(default, skip_serializing_if = "is_default")]
    pub files: Vec<ConfigFile>,
    /// True to start a new VM at once.
    #[serde(default, skip_serializing_if = "is_default")]
    pub start: bool,
    /// Id that an existing container gets with another image. From feature level 4 on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub successor: Option<VmId>,
}

impl VmDefinition {
    /// Creates a definition with the default of every other property.
    pub fn new(name: VmName, image: ImageName) -> Self {
        Self {
            name,
            image,
            description: String::new(),
            labels: BTreeMap::new(),
            vcpus: default_vcpus(),
            memory: default_memory(),
            disks: Vec::new(),
            network_cards: default_cards(),
            firmware: None,
            cdrom: false,
            screen: false,
            lazy: None,
            first_boot: FirstBoot::default(),
            placement: PlacementRules::default(),
            restart: RestartPolicy::default(),
            protect: false,
            backup: None,
            volumes: Vec::new(),
            replicas: 0,
            rpo: Rpo::default(),
            ha: false,
            priority: 0,
            max_loss: None,
            start_delay: None,
            cpu: None,
            on_host_shutdown: OnHostShutdown::default(),
            hardware: Hardware::default(),
            snapshots: None,
            ignore_policies: BTreeSet::new(),
            pool: PoolName::default(),
            container: ContainerSettings::default(),
        }
    }

    /// Returns the hash of the definition. It changes with every change of the definition, and with nothing else.
    pub fn revision(&self) -> Revision {
        revision_of(self)
    }

    /// Returns the definition of a copy that runs beside this VM. It leaves out what two VMs cannot share, and the labels
    /// by which Blixard's own commands own a VM.
    pub fn cloned_as(&self, name: VmName) -> Self {
        let mut clone = Self {
            name,
            placement: PlacementRules::default(),
            protect: false,
            backup: None,
            snapshots: None,
            ..self.clone()
        };
        clone.volumes = Vec::new();
        clone.replicas = 0;
        clone.ha = false;
        // An RPO of zero needs HA.
        if clone.rpo.is_zero() {
            clone.rpo = Rpo::default();
        }
        for card in &mut clone.network_cards {
            card.publish = Vec::new();
            card.domains = Vec::new();
            card.ip = None;
            card.gateway = None;
            card.mac = None;
        }
        clone.hardware.uuid = None;
        clone.hardware.devices.clear();
        clone.labels.retain(|key, _| !key.starts_with("blixard."));
        clone
    }

    /// Returns the number of replicas that the VM asks for itself.
    pub fn replicas_wanted(&self) -> u8 {
        self.replicas.max(self.ha.into())
    }

    /// Returns the lowest feature level whose releases can read the definition, apart from its names.
    pub(crate) fn level(&self) -> FeatureLevel {
        if self.start_delay.is_some() || self.rpo.is_zero() || self.max_loss == Some(Rpo::ZERO) {
            return FeatureLevel::FIFTH;
        }
        if self.container.needs_fifth_level() || !self.first_boot.inline_files.is_empty() {
            return FeatureLevel::FIFTH;
        }
        let mut cards = self.network_cards.iter();
        if cards.any(|card| !card.domains.is_empty()) {
            return FeatureLevel::FIFTH;
        }
        let is_newer = self.hardware.nested.is_some()
            || self.hardware.watchdog
            || !self.hardware.devices.is_empty()
            || !self.pool.is_default()
            || self.snapshots.is_some()
            || !is_default(&self.container)
            || !self.ignore_policies.is_empty();
        if is_newer {
            return FeatureLevel::FOURTH;
        }
        let backup = self.backup.as_ref();
        backup.map_or(FeatureLevel::THIRD, BackupPolicy::level)
    }

    /// Returns the time of writes that a failover may lose without the consent of a user.
    pub fn max_loss(&self) -> Rpo {
        match self.max_loss {
            Some(limit) => limit,
            None if self.rpo.is_zero() => Rpo::ZERO,
            None => Rpo::LOSS_MAX_DEFAULT,
        }
    }

    /// Returns the processors and the memory.
    pub fn size(&self) -> GuestSize {
        GuestSize {
            vcpus: self.vcpus,
            memory_mib: self.memory.0,
        }
    }

    /// Returns the size of all disks together, in MiB.
    pub fn disk_mib(&self) -> u64 {
        self.disks
            .iter()
            .fold(0, |sum, disk| sum.saturating_add(disk.size.0))
    }

    /// Sets the size of the first disk. Adds that disk if there is none.
    pub fn set_disk_size(&mut self, size: Mebibytes) {
        match self.disks.first_mut() {
            Some(disk) => disk.size = size,
            None => self.disks.push(DiskDefinition { size }),
        }
    }

    /// Returns the main card: the one outside of LANs, which has the published ports and the rules.
    pub fn card(&self) -> &CardDefinition {
        static NONE: CardDefinition = CardDefinition {
            network: None,
            publish: Vec::new(),
            domains: Vec::new(),
            isolate: false,
            allow: Vec::new(),
            outbound: Outbound::All,
            ip: None,
            gateway: None,
            mac: None,
            model: CardModel::Virtio,
        };
        self.network_cards
            .iter()
            .find(|card| card.lan().is_none())
            .unwrap_or(&NONE)
    }

    /// Returns the main card for a change, and adds it if there is none.
    pub fn card_mut(&mut self) -> &mut CardDefinition {
        if self.network_cards.iter().all(|card| card.lan().is_some()) {
            self.network_cards.push(CardDefinition::default());
        }
        self.network_cards
            .iter_mut()
            .find(|card| card.lan().is_none())
            .expect("there is a main card now")
    }

    /// Returns the cards in LANs.
    pub fn lan_cards(&self) -> impl Iterator<Item = (&LanName, &CardDefinition)> {
        self.network_cards
            .iter()
            .filter_map(|card| Some((card.lan()?, card)))
    }

    /// Returns the ports that are published on the VM's own host.
    pub fn ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.card()
            .publish
            .iter()
            .filter(|published| published.at.is_none())
            .map(|published| &published.port)
    }

    /// Publishes ports. Each replaces those that it collides with.
    pub fn publish<P: Clone + Into<Publication>>(&mut self, ports: &[P]) {
        let ports: Vec<Publication> = ports.iter().cloned().map(P::into).collect();
        let card = self.card_mut();
        card.publish
            .retain(|own| !ports.iter().any(|port| port.collides_with(own)));
        card.publish.extend(ports);
    }
}

impl FirstBoot {
    /// Returns the BLAKE3 hash of the user data.
    pub fn user_data_hash(&self) -> Option<BlobHash> {
        self.user_data
            .as_ref()
            .map(|text| BlobHash(*blake3::hash(text.as_bytes()).as_bytes()))
    }

    /// Returns the BLAKE3 hash of the paths and texts of the inline files, if there are any.
    pub fn inline_files_hash(&self) -> Option<BlobHash> {
        if self.inline_files.is_empty() {
            return None;
        }
        let json = serde_json::to_vec(&self.inline_files).expect("texts always encode into memory");
        Some(BlobHash(*blake3::hash(&json).as_bytes()))
    }
}

impl Default for FirstBoot {
    fn default() -> Self {
        Self {
            user_data: None,
            ssh_keys: Vec::new(),
            files: Vec::new(),
            inline_files: BTreeMap::new(),
            login: true,
            enabled: true,
        }
    }
}

impl DefineVm {
    /// Returns the content of a command that creates a VM, and does not start it.
    pub fn create(id: VmId, definition: VmDefinition) -> Self {
        Self {
            id,
            is_new: true,
            revision: None,
            definition,
            files: Vec::new(),
            start: false,
            successor: None,
        }
    }

    /// Returns the content of a command that replaces the definition of a VM, whatever its revision.
    pub fn change(id: VmId, definition: VmDefinition) -> Self {
        Self {
            is_new: false,
            ..Self::create(id, definition)
        }
    }
}

fn default_vcpus() -> u32 {
    1
}

fn default_memory() -> Mebibytes {
    Mebibytes(512)
}

fn default_cards() -> Vec<CardDefinition> {
    vec![CardDefinition::default()]
}

fn are_default_cards(cards: &[CardDefinition]) -> bool {
    cards == default_cards()
}

/// Returns the hash of a value's JSON.
fn revision_of(value: &impl Serialize) -> Revision {
    let json = serde_json::to_vec(value).expect("plain data always encodes into memory");
    let mut revision = Revision([0; 16]);
    blake3::Hasher::new()
        .update(&json)
        .finalize_xof()
        .fill(&mut revision.0);
    revision
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn is_true(value: &bool) -> bool {
    *value
}
