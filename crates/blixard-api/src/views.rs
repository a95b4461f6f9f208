//! Request and response types of the control API, as JSON. The server, the command line and scripts share them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use blixard_core::{
    AuditOperation, BlobHash, BootMode, ClientRole, ClusterId, ConfigSource, Desired, EndpointId,
    GuestReport, ImageId, ImageKind, ImageName, Manifest, Mebibytes, NodeId, Power, PublishedPort,
    Resources, RestartPolicy, Role, Seed, Settings, Strategy, UnixMs, VmDefinition, VmId, VmName,
    VmPhase, limits,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

mod attachments;
mod availability;
mod batches;
mod cache;
mod catalogs;
mod changes;
mod compare;
mod confinement;
mod copies;
mod dashboard;
mod definitions;
mod devices;
mod doctor;
mod documents;
mod domains;
mod events;
mod explain;
mod guests;
mod history;
mod level;
mod logins;
mod logs;
mod members;
mod moves;
mod network;
mod notifications;
mod operations;
mod peers;
mod points;
mod policies;
mod pools;
mod reach;
mod recovery;
mod relays;
mod shares;
mod storage;
mod teams;
mod tokens;
mod transfers;
mod trash;
mod vm_imports;
pub use attachments::*;
pub use availability::*;
pub use batches::*;
pub use cache::*;
pub use catalogs::*;
pub use changes::*;
pub use compare::*;
pub use confinement::*;
pub use copies::*;
pub use dashboard::*;
pub use definitions::*;
pub use devices::*;
pub use doctor::*;
pub use documents::*;
pub use domains::*;
pub use events::*;
pub use explain::*;
pub use guests::*;
pub use history::*;
pub use level::*;
pub use logins::*;
pub use logs::*;
pub use members::*;
pub use moves::*;
pub use network::*;
pub use notifications::*;
pub use operations::*;
pub use peers::*;
pub use points::*;
pub use policies::*;
pub use pools::*;
pub use reach::*;
pub use recovery::*;
pub use relays::*;
pub use shares::*;
pub use storage::*;
pub use teams::*;
pub use tokens::*;
pub use transfers::*;
pub use trash::*;
pub use vm_imports::*;

/// The cluster as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ClusterView {
    /// Id of the cluster.
    pub cluster_id: ClusterId,
    /// Node whose view this is: the leader if it could be queried, otherwise the queried node.
    pub seen_by: NodeId,
    /// Leader of the cluster; `null` if none is known.
    pub leader: Option<NodeId>,
    /// Current Raft term.
    pub term: u64,
    /// Number of voters.
    pub voters: usize,
    /// True while the set of voters changes. Until the change is committed, the previous voters may be needed as well.
    pub voters_changing: bool,
    /// Number of voters that respond; `null` without a leader.
    pub voters_reachable: Option<usize>,
    /// Description of how many more voters may fail before writes stop.
    pub margin: String,
    /// Settings of the cluster.
    pub settings: Settings,
    /// Nodes of the cluster.
    pub nodes: Vec<NodeView>,
    /// Architecture for which the names of the library are downloaded: `arm64` if all hosts with guests have it, or `amd64`.
    #[serde(default = "default_architecture")]
    pub architecture: String,
    /// Zones of the cluster, from the label `zone` of its nodes.
    pub zones: Vec<ZoneView>,
    /// Number of vms.
    pub vms: usize,
    /// Number of those VMs whose state is unknown, because their nodes do not respond.
    #[serde(default)]
    pub vms_unknown: usize,
    /// Number of images.
    pub images: usize,
    /// BLAKE3 hash of the replicated state at log index `applied`. It is equal on all nodes that have applied the same
    /// entries.
    pub state_digest: BlobHash,
    /// Last log index that the queried node has applied.
    pub applied: u64,
}

/// State of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node responds.
    Ready,
    /// The node was admitted and has not responded yet.
    Joining,
    /// The node does not respond to the leader or, without one, to the queried node.
    Unreachable,
    /// The state is unknown, because no leader can be queried.
    Unknown,
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct NodeView {
    /// Number of the node.
    pub id: NodeId,
    /// Public key of the node.
    pub endpoint_id: EndpointId,
    /// Direct addresses of the node.
    pub addresses: Vec<SocketAddr>,
    /// URL of the node's relay; `null` if it has none.
    pub relay_url: Option<String>,
    /// Role in the Raft group; `null` until the leader has added the node to the group.
    pub role: Option<Role>,
    /// State of the node.
    pub state: NodeState,
    /// Milliseconds since the node last responded to the leader or, without one, to the queried node; `null` if unknown.
    pub last_contact_ms: Option<u64>,
    /// Resources that the node offers to vms.
    pub capacity: Resources,
    /// Resources that are reserved for the vms on the node.
    pub used: Resources,
    /// Number of vms that are placed on the node.
    pub vms: usize,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
    /// Version of Blixard on the node.
    pub version: String,
    /// Its label `name`, or else the name of its host; `null` below feature level 3.
    #[serde(default)]
    pub name: Option<String>,
    /// What its host can run; `null` for a witness, and until its first report.
    #[serde(default)]
    pub hypervisor: Option<HypervisorView>,
    /// Keys of the labels that an admin has assigned. The other labels come from the node's configuration.
    #[serde(default)]
    pub assigned_labels: Vec<String>,
}

/// Name of a node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeNameView {
    /// Number of the node.
    pub node: NodeId,
    /// Its label `name`, or else the name of its host. Several nodes may have the same.
    pub name: Option<String>,
}

impl NodeNameView {
    /// Creates the view.
    pub fn new(node: NodeId, name: Option<String>) -> Self {
        Self { node, name }
    }
}

/// What the host of a node can run.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HypervisorView {
    /// `kvm`, `tcg` for emulation, or `fake`; empty if no guest can start.
    pub accelerator: String,
    /// First two numbers of QEMU's version; empty without QEMU.
    pub qemu: String,
    /// Features that the host lacks, for people.
    pub lacking: Vec<String>,
    /// Architecture of its guests: `amd64` or `arm64`.
    #[serde(default = "default_architecture")]
    pub architecture: String,
}

fn default_architecture() -> String {
    blixard_core::Architecture::default().to_string()
}

impl From<&blixard_core::Hypervisor> for HypervisorView {
    fn from(hypervisor: &blixard_core::Hypervisor) -> Self {
        let lacking = hypervisor
            .abilities
            .iter()
            .flat_map(|host| host.lacking.keys());
        Self {
            accelerator: hypervisor.accelerator.clone(),
            qemu: hypervisor.version.clone(),
            architecture: hypervisor.architecture.to_string(),
            lacking: lacking
                .map(|feature| feature.absence().to_owned())
                .collect(),
        }
    }
}

/// Request to give a client a role. The client may be new, or have another role.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantClient {
    /// Role of the client, which decides which requests it may make.
    pub role: ClientRole,
    /// Display name. Without a value, a known client keeps its name, and a new one is named after the first digits of
    /// its key.
    #[serde(default)]
    #[schemars(length(max = limits::WORD_CHARS_MAX), regex(pattern = limits::TEXT_PATTERN))]
    pub name: Option<String>,
}

/// A client of the control API.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ClientView {
    /// Public key of the client, as `blixard client id` prints it.
    pub id: EndpointId,
    /// Display name.
    pub name: String,
    /// Role of the client, which decides which requests it may make. For a client without a role for the whole cluster,
    /// its highest role in a project.
    pub role: ClientRole,
    /// Time at which the client was added.
    pub added_at: UnixMs,
    /// All its roles, each with its project and its end. Nodes before release 0.4.0 leave them out.
    #[serde(default)]
    pub grants: Vec<blixard_core::RoleGrant>,
    /// User or CI job that has signed in with the key.
    #[serde(default)]
    pub identity: Option<blixard_core::Identity>,
}

/// Entry of the audit trail: a requested write and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct AuditView {
    /// Sequence number. It rises by one with each entry, so that gaps are visible.
    pub number: u64,
    /// Time at which a node accepted the request, by the clock of that node.
    pub at: UnixMs,
    /// Client that requested the write; `null` if a node did.
    pub client: Option<EndpointId>,
    /// Name of the client at that time.
    pub client_name: Option<String>,
    /// Node that requested the write: the one that created the cluster, or that admitted another node.
    pub node: Option<NodeId>,
    /// Kind of the write, among those of release 0.1.0.
    pub deed: AuditOperation,
    /// Name of what was requested, such as `rename vm`. Nodes before release 0.3.0 leave it out.
    #[serde(default)]
    pub action: Option<String>,
    /// Object of the write: a name or an id, and details that distinguish it from similar writes.
    pub object: String,
    /// Reason for the rejection; `null` if the write was carried out.
    pub rejection: Option<String>,
}

/// An uploaded blob. The node drops it after an hour unless an image or a share uses it by then.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct BlobView {
    /// BLAKE3 hash of the blob.
    pub hash: BlobHash,
    /// Length in bytes.
    pub bytes: u64,
}

/// Content of a new image: blobs that were uploaded to the same node before.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind", deny_unknown_fields)]
pub enum ImageSource {
    /// A bootable disk in qcow2 or raw format.
    Disk {
        /// The disk.
        disk: BlobHash,
    },
    /// A Linux kernel.
    Kernel {
        /// The kernel.
        kernel: BlobHash,
        /// The initial ramdisk.
        initrd: Option<BlobHash>,
        /// The root disk.
        root: Option<BlobHash>,
        /// Command line of the kernel.
        #[serde(default)]
        #[schemars(length(max = Manifest::CMDLINE_BYTES_MAX), regex(pattern = limits::LINE_PATTERN))]
        cmdline: String,
    },
}

/// Request to add an image to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct AddImage {
    /// Name of the image.
    pub name: ImageName,
    /// Content of the image.
    pub source: ImageSource,
}

/// An image of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ImageView {
    /// Id of the image.
    pub id: ImageId,
    /// Name of the image.
    pub name: ImageName,
    /// Kind of the image.
    pub kind: ImageKind,
    /// Length of all parts in bytes.
    pub bytes: u64,
    /// Parts of the image.
    pub manifest: Manifest,
    /// Nodes that hold the image.
    pub holders: Vec<NodeId>,
    /// Holders that do not respond to the leader, so that no node can fetch the image from them. Empty if no leader can
    /// be queried.
    #[serde(default)]
    pub unreachable: Vec<NodeId>,
    /// Nodes that are to fetch the image.
    pub wanted: Vec<NodeId>,
    /// Copies that nodes are to make before a vm needs them.
    pub prefetches: Vec<PrefetchView>,
    /// Vms that use the image.
    pub used_by: Vec<VmName>,
    /// Projects that have imported it. All projects share an image without any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<blixard_core::ProjectName>,
    /// Time at which the image was added.
    pub added_at: UnixMs,
    /// Part of the disk that a boot reads. It is recorded when a vm boots while its image is being fetched; `null`
    /// before that.
    #[serde(default)]
    pub boot: Option<BootView>,
    /// Way in which the image boots, unless it is a kernel.
    #[serde(default)]
    pub boot_mode: BootMode,
    /// Architecture that the image is built for: `amd64` or `arm64`.
    #[serde(default = "default_architecture")]
    pub architecture: String,
    /// True if the image was made from the layers of a container.
    #[serde(default)]
    pub is_container: bool,
}

/// Part of an image's disk that a boot reads. It is fetched first when another lazy vm boots from the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct BootView {
    /// Size of the part in bytes.
    pub bytes: u64,
    /// Number of ranges that make up the part.
    pub places: usize,
    /// True if the whole boot was recorded. An incomplete record is replaced when more is known.
    pub is_whole: bool,
}

/// Request to create a vm, with the properties of release 0.1.0. A definition has all properties.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateVm {
    /// Name of the vm.
    pub name: VmName,
    /// Name of the image.
    pub image: ImageName,
    /// Number of virtual processors.
    #[schemars(range(min = 1, max = limits::NEW_VCPUS_MAX))]
    pub vcpus: u32,
    /// Memory in MiB.
    #[schemars(range(min = limits::MEMORY_MIB_MIN, max = limits::MEMORY_MIB_MAX))]
    pub memory_mib: u64,
    /// Size of the disk in MiB, at least that of the image's disk. Without a value, it has that size.
    #[serde(default)]
    #[schemars(range(max = limits::DISK_MIB_MAX))]
    pub disk_mib: Option<u64>,
    /// Ports of the guest that are published on its host.
    #[serde(default)]
    #[schemars(length(max = limits::PUBLISH_MAX))]
    pub publish: Vec<PublishedPort>,
    /// Configuration for cloud-init in the guest.
    #[serde(default)]
    pub seed: Seed,
    /// Labels that the node must have.
    #[serde(default)]
    #[schemars(schema_with = "limits::labels_schema")]
    pub require: BTreeMap<String, String>,
    /// Anti-affinity group. Vms of one group are placed on different nodes.
    #[serde(default)]
    #[schemars(length(max = limits::WORD_CHARS_MAX), regex(pattern = limits::TEXT_PATTERN))]
    pub anti_affinity: Option<String>,
    /// Rule for choosing among suitable nodes.
    #[serde(default)]
    pub strategy: Strategy,
    /// Only node on which the vm may run. Without a value, every suitable node is allowed.
    #[serde(default)]
    pub node: Option<NodeId>,
    /// Restart policy for a guest that ends by itself.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// Files that cloud-init writes in the guest. They contain the values that keys of documents have at the time of
    /// the request.
    #[serde(default)]
    #[schemars(length(max = limits::CONFIG_FILES_MAX))]
    pub config_files: Vec<ConfigSource>,
    /// True if the vm may boot before its node has the whole image. Without a value, this holds for images of at least
    /// 256 MiB.
    #[serde(default)]
    pub lazy: Option<bool>,
    /// True if the vm is started at once.
    #[serde(default = "yes")]
    pub start: bool,
}

fn yes() -> bool {
    true
}

impl From<CreateVm> for VmDefinition {
    fn from(request: CreateVm) -> Self {
        let mut definition = Self::new(request.name, request.image);
        definition.vcpus = request.vcpus;
        definition.memory = Mebibytes(request.memory_mib);
        if let Some(mib) = request.disk_mib {
            definition.set_disk_size(Mebibytes(mib));
        }
        definition.publish(&request.publish);
        definition.restart = request.restart;
        definition.lazy = request.lazy;

        let first_boot = &mut definition.first_boot;
        first_boot.user_data = request.seed.user_data;
        first_boot.ssh_keys = request.seed.ssh_keys;
        first_boot.files = request.config_files;

        let placement = &mut definition.placement;
        placement.node = request.node;
        placement.require = request.require;
        placement.anti_affinity = request.anti_affinity;
        placement.strategy = request.strategy;
        definition
    }
}

/// Request to stop or restart a vm.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StopVm {
    /// Time in milliseconds for the guest to shut down before it is forced. Without a value, 30 s; 0 forces it at once.
    #[schemars(range(max = limits::STOP_TIMEOUT_MS_MAX))]
    pub timeout_ms: Option<u64>,
}

/// Live state of a vm, which only its node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct LiveView {
    /// Transfer of the image to the node; `null` if there is none.
    pub transfer: Option<TransferView>,
    /// True if the guest runs while its image is being fetched.
    #[serde(default)]
    pub lazy: bool,
    /// Reason why the previous run of the guest ended.
    pub last_exit: Option<String>,
    /// Process id of the hypervisor.
    pub pid: Option<u32>,
    /// Accelerator of the guest: `kvm`, `tcg` or `fake`.
    pub accelerator: Option<String>,
    /// Restrictions on the hypervisor process.
    pub confinement: Option<ConfinementView>,
    /// What the running guest has got from its host.
    #[serde(default)]
    pub run: Option<blixard_core::RunReport>,
}

/// A vm.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct VmView {
    /// Id of the vm.
    pub id: VmId,
    /// Name of the vm.
    pub name: VmName,
    /// Name of the image that the vm was created from.
    pub image: ImageName,
    /// Id of that image.
    pub image_id: ImageId,
    /// Number of virtual processors.
    pub vcpus: u32,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Size of the disk in MiB.
    pub disk_mib: u64,
    /// Ports of the guest that are published on its host.
    pub publish: Vec<PublishedPort>,
    /// Restart policy for a guest that ends by itself.
    pub restart: RestartPolicy,
    /// Node on which the vm is placed; `null` until it is placed.
    pub node: Option<NodeId>,
    /// Epoch of the placement, which rises with each new placement.
    pub epoch: u64,
    /// State that the user requested.
    pub desired: Desired,
    /// Current phase: `pending`, `preparing`, `running`, `stopping`, `stopped`, `failed` or `deleting`.
    pub phase: String,
    /// Time of the last report of the VM's node, if that node does not respond. The state of the VM is then unknown, and
    /// `phase` is the one of that report. `null` while the node responds.
    #[serde(default)]
    pub unknown_since: Option<UnixMs>,
    /// Run that the phase belongs to. A lower number than `desired.run` means that the node has not reported on the
    /// last request yet.
    pub observed_run: u64,
    /// Reason for the phase, if one is known.
    pub reason: Option<String>,
    /// True if a failed vm is retried automatically.
    pub retrying: bool,
    /// Number of restarts by the restart policy in this run.
    pub restarts: u32,
    /// Time at which the phase began.
    pub since: Option<UnixMs>,
    /// Time of creation.
    pub created_at: UnixMs,
    /// Files with values of documents, as they were when the vm was created.
    #[serde(default)]
    pub config_files: Vec<ConfigFileView>,
    /// Live state from the vm's node; `null` if that node was not queried or did not respond.
    pub live: Option<LiveView>,
    /// Further properties.
    #[serde(default)]
    pub options: VmOptionsView,
    /// Report of the agent in the running guest; `null` without one.
    #[serde(default)]
    pub guest: Option<GuestReport>,
}

impl VmView {
    /// Returns `None` while the last request for the vm is in progress, and `Some(Ok)` when it has taken effect.
    /// `Some(Err)` has the reason why it can no longer take effect.
    pub fn settled(&self) -> Option<Result<(), String>> {
        let is_current = self.observed_run >= self.desired.run;
        match (self.desired.power, VmPhase::from_word(&self.phase)?) {
            _ if self.desired.deleting => None,
            (Power::On, VmPhase::Running) if is_current && self.unknown_since.is_none() => {
                Some(Ok(()))
            }
            (Power::On, VmPhase::Failed) if is_current && !self.retrying => {
                let reason = self.reason.as_deref().unwrap_or("no reason was given");
                Some(Err(reason.to_owned()))
            }
            (Power::Off, VmPhase::Pending | VmPhase::Stopped | VmPhase::Failed) => Some(Ok(())),
            _ => None,
        }
    }
}
