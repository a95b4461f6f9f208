//! Types that release 0.4.0 has added to `blixard_node` and `blixard_api`, and those of `blixard_core` that they use.

mod client;
mod functions;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::path::PathBuf;

use blixard_api::{
    AttachPoint, AttachedDiskView, AttachmentState, AttachmentView, BeginDetach, BeginDownload,
    BeginOperation, BeginRebalance, ClientView, ClusterView, DefaultsQuery, DefinedView,
    DefinitionView, DeviceView, DiskPoolView, DrainView, EmptyTrash, ErrorCode, EventView,
    FailoverEventView, FailoverView, Fault, FoundDeviceView, HostDevicesView, HypervisorView,
    ImageView, InheritedView, LiveView, NewDefinition, NodeNameView, NodeView,
    OperationFailureView, OperationFilter, OperationKind, OperationProgress, OperationState,
    OperationView, PolicyView, PoolMoveView, PoolView, ProbeView, ProjectView, PutDefinition,
    PutDevice, PutGrant, PutPolicy, PutPool, PutProject, PutSubnet, PutVolume, ReplicaView,
    RestoreFromTrash, RestoredView, RuleView, SignInLine, SignInRequest, SignOnView,
    SnapshotRestore, SubnetView, TargetKeyView, TrashEntry, TrashReason, TrashView, TrashedDisk,
    VerdictView, VmBatch, VmDeviceView, VmOptionsView, VmStep, VmStepView, VmView, VolumeView,
};
use blixard_core::{
    Architecture, Attachment, AttachmentSource, AvailabilityEvent, AvailabilityEventKind, Backup,
    BackupFailure, BackupPolicy, BackupRestore, BackupTarget, BlobHash, ClientRole, ClusterId,
    ContainerSettings, Device, DeviceDefinition, DeviceIds, DeviceName, Disk, DiskId, EntryId,
    EventKind, FeatureLevel, GroupName, GuestSystem, Hardware, Identity, IdentityProvider,
    ImageName, ImageNeeds, JobTask, LabelChange, LanName, Mebibytes, MoveEvent, MoveEventKind,
    NodeId, OperationId, Outbound, PciAddress, PciGroup, PointId, Policy, PolicyName,
    PolicySetting, PoolName, PortRange, Project, ProjectName, ProjectUse, RecipientName, Rejection,
    Retention, Revision, RoleGrant, Rpo, RuleId, RunReport, Schedule, Settings, SignOnRule,
    Snapshot, SnapshotName, SnapshotPolicy, StorageEvent, StorageEventKind, Subnet, TargetName,
    TokenId, UnixMs, UsbPort, Verification, VmDefinition, VmId, VmName, VmOrder, VmPoints,
    VolumeDefinition, VolumeName, WorkloadHealth,
};
use blixard_node::config::{AcceleratorSetting, DownloadsConfig, NodeConfig, TrashConfig};
use blixard_node::transport::{KeyTicket, Protocol as TransportProtocol, TicketKind};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

newtypes! {
    EntryId([u8; 8])
    OperationId([u8; 8])
    RuleId([u8; 8])
}

fields! {
    AttachedDiskView { volume: Option<VolumeName>, serial: String, path: String }
    Attachment {
        id: PointId, source: AttachmentSource, vm: VmName, created_at: UnixMs,
        volumes: Vec<VolumeName>,
    }
    AttachmentView {
        id: PointId, vm: VmName, snapshot: Option<SnapshotName>, target: Option<TargetName>,
        created_at: UnixMs, disks: Vec<AttachedDiskView>, state: AttachmentState,
        fetched_bytes: u64, failure: Option<String>,
    }
    AvailabilityEvent { node: NodeId, vm: Option<VmName>, what: AvailabilityEventKind }
    Backup { cluster: Option<String> }
    BackupPolicy { verify: Option<Schedule> }
    BackupRestore {
        target: TargetName, backup: PointId, name: Option<VmName>, restart: bool, take_over: bool,
        project: Option<ProjectName>,
    }
    BackupTarget { virtual_host: bool, certificates: Option<String> }
    BeginDetach { volume: VolumeName, force: bool }
    BeginDownload {
        name: ImageName, source: String, checksum: Option<String>, data: bool,
        architecture: Option<Architecture>,
    }
    BeginRebalance { pace_ms: Option<u64>, vms: Option<Vec<VmName>> }
    ClientView { grants: Vec<RoleGrant>, identity: Option<Identity> }
    ClusterView { architecture: String }
    ContainerSettings {
        env: BTreeMap<String, String>, entrypoint: Option<Vec<String>>,
        command: Option<Vec<String>>, workdir: Option<String>, user: Option<String>,
        mounts: BTreeMap<VolumeName, String>,
    }
    DefaultsQuery {
        image: ImageName, os: GuestSystem, cdrom: bool, own_entry: bool, memory_mib: Option<u64>,
        disk_mib: Option<u64>,
    }
    DefinitionView { env_hash: Option<BlobHash> }
    Device { definition: DeviceDefinition, group: PciGroup, problem: Option<String> }
    DeviceDefinition {
        name: DeviceName, node: NodeId, usb: Option<DeviceIds>, serial: Option<String>,
        port: Option<UsbPort>, pci: Option<PciAddress>,
    }
    DeviceView {
        definition: DeviceDefinition, group: Vec<PciAddress>, vm: Option<VmName>,
        problem: Option<String>,
    }
    Disk { has_had_replica: bool }
    DiskPoolView { name: PoolName, moves: Vec<PoolMoveView>, problem: Option<String> }
    DownloadsConfig { allow: Vec<String>, debian_mirror: Option<String> }
    DrainView { operation: Option<OperationId> }
    EmptyTrash { entry: Option<String>, is_confirmed: bool }
    EventView { failover: Option<FailoverEventView> }
    FailoverEventView { from: Option<NodeId>, point_at: Option<UnixMs> }
    FailoverView { lacking_snapshots: Vec<SnapshotName>, loses_memory: bool }
    Fault { code: ErrorCode, next_step: Option<String>, field: Option<String> }
    FoundDeviceView {
        pci: Option<PciAddress>, port: Option<UsbPort>, ids: DeviceIds, serial: Option<String>,
        description: String, name: Option<DeviceName>, obstacle: Option<String>,
    }
    Hardware { nested: Option<bool>, watchdog: bool, devices: BTreeSet<DeviceName> }
    HostDevicesView { node: NodeId, devices: Vec<FoundDeviceView> }
    HypervisorView { accelerator: String, qemu: String, lacking: Vec<String>, architecture: String }
    Identity { issuer: String, subject: String }
    IdentityProvider {
        issuer: String, client_id: String, client_secret: Option<String>, scopes: Vec<String>,
        ttl_s: Option<u64>, certificates: Option<String>,
    }
    ImageNeeds {
        listed_memory: Option<Mebibytes>, listed_disk: Option<Mebibytes>, virtual_bytes: u64,
        is_cd: bool,
    }
    ImageView { projects: Vec<ProjectName>, architecture: String, is_container: bool }
    InheritedView { setting: String, value: String, policy: Option<PolicyName> }
    LabelChange { set: BTreeMap<String, String>, unset: BTreeSet<String> }
    LiveView { run: Option<RunReport> }
    MoveEvent { node: NodeId, vm: Option<VmName>, what: MoveEventKind }
    NewDefinition { definition: serde_json::Value, os: GuestSystem, start: bool, dry_run: bool }
    NodeConfig {
        metrics_name_vms: bool, architecture: Option<Architecture>, accelerator: AcceleratorSetting,
        firmware_dir: Option<PathBuf>, trash: TrashConfig, downloads: DownloadsConfig,
    }
    NodeNameView { node: NodeId, name: Option<String> }
    NodeView { hypervisor: Option<HypervisorView>, assigned_labels: Vec<String> }
    OperationFailureView { code: ErrorCode, message: String, next_step: Option<String> }
    OperationFilter { vm: Option<VmName>, running: bool, last: Option<usize> }
    OperationProgress {
        step: String, bytes_done: u64, bytes_total: u64, warning: Option<String>,
        obstacle: Option<String>, silent_node: Option<NodeId>,
    }
    OperationView {
        id: OperationId, kind: OperationKind, description: String, vm: Option<VmName>,
        vm_id: Option<VmId>, parent: Option<OperationId>, by: String, begun_at: UnixMs,
        ended_at: Option<UnixMs>, state: OperationState, can_cancel: bool,
        progress: Option<OperationProgress>, finished_parts: Vec<String>,
        failure: Option<OperationFailureView>,
    }
    Policy {
        name: PolicyName, labels: BTreeMap<String, String>, ha: bool, replicas: u8,
        rpo: Option<Rpo>, backup: Option<BackupPolicy>, snapshots: Option<SnapshotPolicy>,
    }
    PolicyView { definition: Policy, vms: usize, revision: Revision }
    PoolMoveView {
        node: NodeId, from: Option<PoolName>, percent: Option<u8>, failure: Option<String>,
    }
    PoolView {
        name: PoolName, node: NodeId, path: Option<String>, size_mib: u64, free_mib: Option<u64>,
        reserved_mib: u64, allocatable_mib: u64, problem: Option<String>,
    }
    ProbeView { warnings: Vec<String> }
    Project {
        name: ProjectName, vms: Option<u32>, vcpus: Option<u32>, memory: Option<Mebibytes>,
        disk: Option<Mebibytes>, lans: BTreeSet<LanName>, targets: BTreeSet<TargetName>,
        ports: BTreeSet<PortRange>, outbound: Outbound, devices: BTreeSet<DeviceName>,
    }
    ProjectUse { vms: u64, vcpus: u64, memory_mib: u64, disk_mib: u64 }
    ProjectView { definition: Project, used: ProjectUse }
    PutDefinition { chosen_defaults: Vec<PolicySetting> }
    PutDevice {
        usb: Option<DeviceIds>, serial: Option<String>, port: Option<UsbPort>,
        pci: Option<PciAddress>, dry_run: bool,
    }
    PutGrant {
        role: ClientRole, project: Option<ProjectName>, ttl_s: Option<u64>, name: Option<String>,
    }
    PutPolicy { definition: Policy, only_new: bool, revision: Option<Revision>, dry_run: bool }
    PutPool { path: String, dry_run: bool }
    PutProject { definition: Project, only_new: bool, dry_run: bool }
    PutSubnet { subnet: String }
    PutVolume { pool: Option<PoolName> }
    ReplicaView { lacking_snapshots: usize }
    RestoreFromTrash { entry: String, name: Option<String>, is_confirmed: bool }
    RestoredView {
        node: NodeId, disk: TrashedDisk, content_at: UnixMs, replaces: bool,
        silent_node: Option<NodeId>,
    }
    RoleGrant {
        role: ClientRole, project: Option<ProjectName>, expires_at: Option<UnixMs>,
        rule: Option<RuleId>,
    }
    RuleView { id: RuleId, rule: SignOnRule }
    RunReport {
        is_emulated: bool, has_user_network: bool, cpu_model: Option<String>,
        cpu_features: BTreeSet<String>, disabled_features: BTreeSet<String>,
        uefi_bytes: Option<u64>, needs_large_uefi: bool, health: Option<WorkloadHealth>,
    }
    SignInLine {
        url: Option<String>, code: Option<String>, client: Option<ClientView>, fault: Option<Fault>,
    }
    SignInRequest { token: Option<String> }
    SignOnRule {
        claims: BTreeMap<String, String>, role: ClientRole, project: Option<ProjectName>,
        issuer: Option<String>, ttl_s: Option<u64>,
    }
    SignOnView {
        provider: Option<IdentityProvider>, has_secret: bool, audience: ClusterId,
        rules: Vec<RuleView>,
    }
    Snapshot { schedule: Option<SnapshotPolicy> }
    SnapshotPolicy { every: Schedule, keep: Retention }
    SnapshotRestore { vm: VmName, snapshot: SnapshotName, restart: bool }
    StorageEvent { of: GroupName, node: Option<NodeId>, what: StorageEventKind }
    SubnetView { subnet: Option<String>, free: Option<String> }
    TargetKeyView { key: String }
    TrashConfig { keep_hours: u32, reserve_max_gib: u32 }
    TrashEntry {
        id: EntryId, node: NodeId, disks: Vec<TrashedDisk>, reason: TrashReason, trashed_at: UnixMs,
        content_at: UnixMs, bytes: u64, expires_at: Option<UnixMs>,
    }
    TrashView { entries: Vec<TrashEntry>, silent_nodes: Vec<NodeId> }
    TrashedDisk { id: DiskId, name: Option<String>, is_volume: bool }
    VerdictView { lacks_hardware: bool, is_lasting: bool }
    Verification { at: UnixMs, failure: Option<String> }
    VmBatch { steps: Vec<VmStep>, stop_at_failure: bool }
    VmDefinition {
        snapshots: Option<SnapshotPolicy>, ignore_policies: BTreeSet<PolicySetting>, pool: PoolName,
        container: ContainerSettings,
    }
    VmDeviceView { name: DeviceName, problem: Option<String> }
    VmOptionsView {
        next_backup_at: Option<UnixMs>, backup_obstacle: Option<String>,
        retention_failure: Option<BackupFailure>, last_verification: Option<Verification>,
        is_paused: bool, recovery: Option<String>, health: Option<WorkloadHealth>,
        is_emulated: bool, lacks_private_network: bool, reason_code: Option<ErrorCode>,
        mac: Option<String>, inherited: Vec<InheritedView>, snapshot_obstacle: Option<String>,
        attachments: Vec<PointId>, pool: DiskPoolView, devices: Vec<VmDeviceView>,
    }
    VmPoints { retention_failure: Option<BackupFailure>, last_verification: Option<Verification> }
    VmStepView { fault: Option<Fault>, defined: Option<DefinedView>, vm: Option<VmView> }
    VolumeDefinition { pool: PoolName }
    VolumeView { pool: DiskPoolView }
}

variants! {
    AcceleratorSetting { Auto, Kvm, Tcg }
    Architecture { Amd64, Arm64 }
    AttachPoint {
        Snapshot { vm: VmName, name: SnapshotName }, Backup { target: TargetName, id: PointId },
    }
    AttachmentSource { Snapshot(VmId), Backup(TargetName) }
    AttachmentState { Attaching, Attached, Detaching, Unknown }
    AvailabilityEventKind {
        Fenced, Unfenced, Protected, Unprotected,
        Restarted { from: NodeId, point_at: Option<UnixMs> }, Stranded(String),
        Salvaged(SnapshotName), NotSalvaged(String),
    }
    BeginOperation {
        RestoreSnapshot(SnapshotRestore), RestoreBackup(BackupRestore), Rebalance(BeginRebalance),
        Detach(BeginDetach), Download(BeginDownload),
    }
    ErrorCode {
        InvalidRequest, InvalidField, NotPermitted, NeedsUpgrade, NotFound, VmNotFound,
        ImageNotFound, Conflict, NameTaken, RequestIdTaken, StaleRevision, LimitReached, DoesNotFit,
        PortTaken, InUse, NodeHasVms, Protected, NotRunning, NeedsRestart, NeedsNewVm, Unavailable,
        NodeStopping, NoLeader, OutcomeUnknown, Failed, TimedOut, Cancelled, Damaged, Internal,
        AddressNotAllowed, DownloadFailed, OverQuota, Unknown,
    }
    EventKind {
        Founded { node: NodeId }, NodeJoined { node: NodeId },
        NodeRemoved { node: NodeId, force: bool }, NodeStarted { node: NodeId },
        NodeLost { node: NodeId }, NodeBack { node: NodeId },
        LeaderChanged { node: NodeId, term: u64 }, VotersChanged { voters: BTreeSet<NodeId> },
        SettingsChanged { settings: Settings }, TokenMade { token: TokenId },
        TokenRevoked { token: TokenId }, ClientGranted { name: String, role: ClientRole },
        ClientRevoked { name: String }, ImageAdded { image: ImageName, node: NodeId },
        ImageWanted { image: ImageName, node: NodeId },
        ImageFetched { image: ImageName, node: NodeId },
        ImageDropped { image: ImageName, node: NodeId }, ImageRemoved { image: ImageName },
        VmCreated { vm: VmName }, VmOrdered { vm: VmName, order: VmOrder },
        VmPlaced { vm: VmName, node: NodeId },
        VmStarted { vm: VmName, node: NodeId, restarts: u32 },
        VmStopped { vm: VmName, node: NodeId, reason: String },
        VmFailed { vm: VmName, node: NodeId, reason: String, retrying: bool },
        VmAdopted { vm: VmName, node: NodeId }, VmLost { vm: VmName, node: NodeId },
        VmDeleted { vm: VmName },
        ImageFailing { image: ImageName, node: NodeId, reason: String, retrying: bool },
        ImageAhead { image: ImageName, node: NodeId, reason: String },
        Recovered { node: NodeId, lost: BTreeSet<NodeId> },
        PathChanged { node: NodeId, to: NodeId, is_direct: bool },
        LevelRaised { level: FeatureLevel }, VmChanged { vm: VmName, properties: String },
        VmRenamed { vm: VmName, from: VmName }, RecipientAdded { name: RecipientName },
        RecipientRemoved { name: RecipientName }, LoginsRotated, TargetAdded { name: TargetName },
        TargetRemoved { name: TargetName },
        JobEnded { vm: VmName, node: NodeId, task: JobTask, failure: Option<String> },
        Storage(StorageEvent), Availability(AvailabilityEvent), Move(MoveEvent),
        BackupsPruned {
            vm: VmName, node: NodeId, target: TargetName, deleted: u32, failure: Option<String>
        },
    }
    GuestSystem { Linux, Windows }
    JobTask { VerifyBackups(TargetName) }
    MoveEventKind {
        Began(NodeId, bool), Moved(NodeId, Option<u64>), Cancelled(String), Suspending,
        NotSuspended(String), Cordoned, Draining, Uncordoned,
    }
    OperationKind {
        Snapshot, Backup, Restore, Clone, Deletion, Verification, Migration, Drain, Rebalance,
        Detach, Download, Unknown,
    }
    OperationState { Running, Succeeded, Failed, Cancelled, Unknown }
    PolicySetting { Ha, Replicas, Rpo, Backup, Snapshots }
    Rejection {
        UnknownProject(ProjectName), ProjectNameTaken(ProjectName), OverQuota(String),
        UnknownRule(RuleId), UnknownPolicy(PolicyName), PolicyNameTaken(PolicyName),
        StalePolicy(PolicyName), NotAttached { vm: VmName, point: PointId },
        UnknownPool(NodeId, PoolName), UnknownDevice(NodeId, DeviceName),
    }
    StorageEventKind {
        VolumeCreated, VolumeChanged, VolumeDeleted, VolumeMoved, ReplicaWhole, ReplicaBehind,
        ReplicaCaughtUp, FailedOver(UnixMs),
    }
    TicketKind { Key }
    TransportProtocol { Login }
    TrashReason { Deleted, Replaced, Dropped, Forgotten, Unknown }
    VmOrder { Start, Stop, Restart, Delete }
    VmStep {
        Put(Box<PutDefinition>), Start { name: VmName },
        Stop { name: VmName, timeout_ms: Option<u64> },
        Delete { name: VmName, id: Option<VmId>, revision: Option<Revision> },
    }
    WorkloadHealth { Starting, Healthy, Unhealthy, Unknown }
}

implements! {
    Clone + Debug + Default + DeserializeOwned + Display + JsonSchema + Ord + Serialize:
        PoolName ProjectName;
    Clone + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize:
        BeginRebalance ContainerSettings DiskPoolView EmptyTrash LabelChange OperationFilter
        OperationProgress ProbeView PutDevice RestoreFromTrash RunReport TrashView VmStepView;
    Clone + Debug + Default + DeserializeOwned + Eq + Serialize:
        DownloadsConfig SignInLine;
    Clone + Debug + DeserializeOwned + Display + Eq + JsonSchema + Serialize:
        DeviceDefinition Policy Project SignOnRule TrashedDisk;
    Clone + Debug + DeserializeOwned + Display + Eq + Serialize:
        Attachment AvailabilityEvent EventKind MoveEvent StorageEvent;
    Clone + Debug + DeserializeOwned + Display + JsonSchema + Ord + Serialize:
        DeviceIds DeviceName EntryId OperationId PciAddress PolicyName RuleId UsbPort;
    Clone + Debug + DeserializeOwned + Eq + JsonSchema + Serialize:
        AttachPoint AttachedDiskView AttachmentView BackupRestore BeginDetach BeginDownload
        BeginOperation DefaultsQuery DeviceView FailoverEventView FoundDeviceView HostDevicesView
        HypervisorView Identity IdentityProvider InheritedView NewDefinition NodeNameView
        OperationFailureView OperationView PolicyView PoolMoveView PoolView ProjectView PutGrant
        PutPolicy PutPool PutProject PutSubnet RestoredView RoleGrant RuleView SignOnView
        SnapshotRestore SubnetView TargetKeyView TrashEntry Verification VmBatch VmDeviceView
        VmStep;
    Clone + Debug + DeserializeOwned + Eq + Serialize:
        AttachmentSource AvailabilityEventKind Device MoveEventKind;
    Clone + Default + DeserializeOwned + Serialize:
        SignInRequest;
    Clone + DeserializeOwned + Serialize:
        KeyTicket;
    Copy + Debug + Default + DeserializeOwned + Display + Eq + JsonSchema + Serialize:
        Architecture;
    Copy + Debug + Default + DeserializeOwned + Display + Ord + Serialize:
        Subnet;
    Copy + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize:
        ErrorCode GuestSystem ProjectUse;
    Copy + Debug + Default + DeserializeOwned + Eq + Serialize:
        AcceleratorSetting TrashConfig;
    Copy + Debug + Default + Eq:
        ImageNeeds;
    Copy + Debug + DeserializeOwned + Display + Eq + JsonSchema + Serialize:
        AttachmentState OperationState SnapshotPolicy TrashReason;
    Copy + Debug + DeserializeOwned + Display + JsonSchema + Ord + Serialize:
        PortRange;
    Copy + Debug + DeserializeOwned + Eq + JsonSchema + Serialize:
        OperationKind WorkloadHealth;
    Copy + Debug + DeserializeOwned + Eq + Serialize:
        StorageEventKind VmOrder;
    Copy + Debug + DeserializeOwned + JsonSchema + Ord + Serialize:
        PolicySetting;
}
