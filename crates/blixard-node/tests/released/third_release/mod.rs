//! Types that release 0.3.0 has added to `blixard_node` and `blixard_api`, and those of `blixard_core` that they use.

mod functions;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::{Debug, Display};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use blixard_api::first_boot::FirstBootError;
use blixard_api::{
    AuditView, BackupFilter, BackupLine, CloneVm, ClusterView, CopyView, CordonView, CreateBackup,
    DefinedView, DefinitionView, DeleteDefinition, DrainView, Effect, ExplainView, FailOver,
    FailoverView, Fault, FileOffer, FileProgress, JobView, JoinNetwork, JoinedNetworkView,
    LabelFilter, LanCardView, LanView, Migrate, MountsView, MoveActivity, MovePlan, MoveProgress,
    MoveView, NodeView, PointsView, PrivateCardView, ProgressView, ProtectionView, PutCordon,
    PutDefinition, PutLan, PutVolume, RecipientView, ReplicaView, ReportLogin, RestoreBackup,
    RotationView, RouterView, TargetView, UnfinishedLoginView, UsageView, VmChangesView,
    VmOptionsView, VmView, VolumeState, VolumeView, WhatIfView, WhatIfVm,
};
use blixard_core::chunks::Compared;
use blixard_core::{
    Allow, Applies, Backup, BackupFailure, BackupPolicy, BackupTarget, BlobHash, BootDevice,
    CardDefinition, CardModel, CdDrive, ConfigSource, Consistency, CpuModel, Difference, DiskBus,
    DiskDefinition, DiskId, EndedJob, EndedMove, Firmware, FirstBoot, GroupName, Hardware,
    ImageName, Job, JobTask, LanAddress, LanDefinition, LanName, LastBackup, Listeners, MacAddress,
    Mebibytes, MoveKind, MoveMode, Network, NodeId, Obstacle, OnHostShutdown, Outbound,
    PlacementRules, PlannedMove, Point, PointId, PointVolume, Ports, ProtectionGap, Protocol,
    Publication, PublishedPort, Reachability, Rejection, Replica, RestartPolicy, RestoreSource,
    Retention, Revision, Rpo, Schedule, Snapshot, SnapshotName, Strategy, SystemUuid, TargetName,
    UnixMs, VmDefinition, VmId, VmName, VmPoints, VolumeDefinition, VolumeName,
};
use blixard_node::config::{LogsConfig, NodeConfig, RouterSettings, TracingConfig};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

newtypes! {
    DiskId([u8; 16]) MacAddress([u8; 6]) Mebibytes(u64) PointId([u8; 8]) Revision([u8; 16])
    SystemUuid([u8; 16])
}

fields! {
    AuditView { action: Option<String> }
    Backup {
        id: PointId, vm_id: VmId, vm: Option<VmName>, point: Option<Point>, is_scheduled: bool,
        damage: Option<String>,
    }
    BackupFailure { at: UnixMs, reason: String }
    BackupFilter { vm: Option<VmName>, backup: Option<PointId> }
    BackupLine {
        backup: Option<Backup>, progress: Option<ProgressView>, is_last: bool,
        failure: Option<Fault>,
    }
    BackupPolicy { target: TargetName, every: Schedule, keep: Retention }
    BackupTarget {
        location: String, endpoint: Option<String>, region: Option<String>,
        access_key_id: Option<String>, secret_access_key: Option<String>, key: Option<String>,
    }
    CardDefinition {
        network: Option<Network>, publish: Vec<Publication>, isolate: bool, allow: Vec<Allow>,
        outbound: Outbound, ip: Option<LanAddress>, gateway: Option<Ipv4Addr>,
        mac: Option<MacAddress>, model: CardModel,
    }
    CdDrive { image: Option<ImageName> }
    CloneVm { name: VmName, snapshot: Option<SnapshotName> }
    ClusterView { vms_unknown: usize }
    Compared { zero_bytes: u64, known_bytes: u64, fresh_bytes: u64, repeated_bytes: u64 }
    CopyView { node: NodeId, state: Replica }
    CordonView { node: NodeId, is_draining: bool }
    CreateBackup { target: Option<TargetName> }
    DefinedView {
        effect: Effect, differences: Vec<Difference>, warnings: Vec<String>,
        definition: VmDefinition, revision: Revision, vm: Option<VmView>,
    }
    DefinitionView {
        id: VmId, revision: Revision, definition: VmDefinition, user_data_hash: Option<BlobHash>,
        deleting: bool,
    }
    DeleteDefinition { id: Option<VmId>, revision: Option<Revision>, dry_run: bool }
    Difference {
        property: String, from: String, to: String, applies: Applies, note: Option<String>,
    }
    DiskDefinition { size: Mebibytes }
    DrainView { is_draining: bool, moves: Vec<PlannedMove> }
    EndedJob { id: PointId, failure: Option<String> }
    EndedMove {
        id: PointId, from: NodeId, to: NodeId, pause_ms: Option<u64>, failure: Option<String>,
    }
    ExplainView { obstacle: Option<String> }
    FailOver { to: Option<NodeId>, is_confirmed: bool }
    FailoverView {
        from: Option<NodeId>, from_answers: bool, to: NodeId, point_at: UnixMs, is_current: bool,
        is_fenced: bool,
    }
    FirstBoot {
        user_data: Option<String>, ssh_keys: Vec<String>, files: Vec<ConfigSource>, login: bool,
        enabled: bool,
    }
    Hardware {
        disk_bus: DiskBus, cds: Vec<CdDrive>, boot: BootDevice, uuid: Option<SystemUuid>,
        tpm: bool, secure_boot: Option<bool>, local_time: bool, hyperv: bool,
        balloon: Option<bool>, huge_pages: bool, disk_bandwidth: Option<Mebibytes>,
        disk_iops: Option<u32>,
    }
    Job { id: PointId, task: JobTask }
    JobView { job: PointId, vm: VmName, vm_id: VmId }
    JoinNetwork { session: u32, resume: bool }
    JoinedNetworkView { address: Ipv4Addr, gateway: Ipv4Addr, node: NodeId }
    LanAddress { address: Ipv4Addr, bits: u8 }
    LanCardView { network: LanName, mac: String, ip: Option<String> }
    LanDefinition { name: LanName, bridge: String, vlan: Option<u16> }
    LanView {
        name: LanName, bridge: String, vlan: Option<u16>, nodes: Vec<NodeId>, vms: Vec<VmName>,
    }
    LastBackup { target: TargetName, point: Point }
    LogsConfig { headers_file: Option<PathBuf> }
    Migrate { to: Option<NodeId>, is_cold: bool, dry_run: bool }
    MountsView { mounts: Option<Vec<String>> }
    MovePlan {
        id: Option<PointId>, from: NodeId, to: NodeId, mode: MoveMode, disk_mib: u64,
        expected_pause_ms: Option<u64>, notes: Vec<String>,
    }
    MoveProgress {
        activity: MoveActivity, bytes_done: u64, bytes_total: u64, warning: Option<String>,
    }
    MoveView {
        active: Option<PointId>, progress: Option<MoveProgress>, ended: Option<EndedMove>,
        is_vacating: bool,
    }
    NodeConfig { watchdog: Option<PathBuf>, router: RouterSettings }
    NodeView { name: Option<String> }
    Obstacle { reason: String, is_passing: bool }
    PlacementRules {
        node: Option<NodeId>, require: BTreeMap<String, String>, anti_affinity: Option<String>,
        strategy: Strategy,
    }
    PlannedMove {
        kind: MoveKind, name: String, from: NodeId, to: Option<NodeId>, mode: Option<MoveMode>,
        is_active: bool, reason: Option<String>, obstacle: Option<Obstacle>,
    }
    Point {
        id: PointId, created_at: UnixMs, consistency: Consistency, disk_bytes: u64,
        data_bytes: u64, added_bytes: u64, volumes: Vec<PointVolume>,
    }
    PointVolume { serial: VolumeName, size: Mebibytes }
    PointsView {
        vm_id: VmId, snapshots: Vec<Snapshot>, last_backup: Option<LastBackup>, jobs: Vec<PointId>,
        ended: Vec<EndedJob>,
    }
    Ports { protocol: Protocol, first: u16, last: u16 }
    PrivateCardView {
        address: Ipv4Addr, publish: Vec<String>, isolate: bool, allow: Vec<String>,
        outbound: String,
    }
    ProgressView { job: Option<PointId>, delay: Option<String>, bytes_done: u64, bytes_total: u64 }
    ProtectionGap { reason: String, advice: String }
    ProtectionView { is_protected: bool, gap: Option<ProtectionGap> }
    Publication { port: PublishedPort, at: Option<Listeners> }
    PutCordon { drains: bool, allows_cold: bool }
    PutDefinition {
        definition: VmDefinition, id: Option<VmId>, revision: Option<Revision>, only_new: bool,
        start: bool, dry_run: bool, unchecked_user_data: bool,
    }
    PutLan { bridge: String, vlan: Option<u16>, dry_run: bool }
    PutVolume {
        size: Option<Mebibytes>, replicas: Option<u8>, image: Option<ImageName>, only_new: bool,
        dry_run: bool,
    }
    Reachability {
        from: VmName, from_address: Option<Ipv4Addr>, from_node: Option<NodeId>, to: VmName,
        to_address: Option<Ipv4Addr>, to_node: Option<NodeId>, is_allowed: bool, reason: String,
        advice: Option<String>,
    }
    RecipientView { format: Option<String> }
    ReplicaView {
        node: NodeId, state: Replica, age_ms: Option<u64>, bytes_at_risk: Option<u64>,
        bytes_done: u64, bytes_total: u64, delay: Option<String>,
    }
    ReportLogin { id: VmId, generation: u64, is_exclusive: bool }
    RestoreBackup { name: Option<VmName> }
    RotationView { generation: u64, unfinished: Vec<UnfinishedLoginView> }
    RouterSettings { allow: Vec<String>, resolvers: Vec<String> }
    RouterView {
        guests: usize, failure: Option<String>, fallbacks: Vec<VmName>,
        unusable_lans: BTreeMap<LanName, String>,
    }
    Snapshot { name: SnapshotName, point: Point }
    TargetView {
        name: TargetName, location: String, endpoint: Option<String>, is_encrypted: bool,
        vms: Vec<VmName>,
    }
    TracingConfig { headers_file: Option<PathBuf> }
    UnfinishedLoginView {
        id: VmId, name: VmName, trusted: String, current: String, first: Option<String>,
    }
    UsageView { vm: VmId, cpu_permille: Option<u64>, memory_bytes: Option<u64>, disk_bytes: u64 }
    VmChangesView { version: String, is_whole: bool, vms: Vec<VmView>, deleted: Vec<VmId> }
    VmDefinition {
        name: VmName, image: ImageName, description: String, labels: BTreeMap<String, String>,
        vcpus: u32, memory: Mebibytes, disks: Vec<DiskDefinition>,
        network_cards: Vec<CardDefinition>, firmware: Option<Firmware>, cdrom: bool, screen: bool,
        lazy: Option<bool>, first_boot: FirstBoot, placement: PlacementRules,
        restart: RestartPolicy, protect: bool, backup: Option<BackupPolicy>,
        volumes: Vec<VolumeName>, replicas: u8, rpo: Rpo, ha: bool, priority: i8,
        max_loss: Option<Rpo>, cpu: Option<CpuModel>, on_host_shutdown: OnHostShutdown,
        hardware: Hardware,
    }
    VmOptionsView {
        snapshots: usize, jobs: Vec<String>, last_backup: Option<LastBackup>,
        backup_failure: Option<BackupFailure>, volumes: Vec<VolumeView>, replicas_wanted: u8,
        replicas: Vec<CopyView>, protection: Option<ProtectionView>,
        network: Option<PrivateCardView>, lans: Vec<LanCardView>, moving_to: Option<NodeId>,
        is_suspended: bool,
    }
    VmPoints {
        snapshots: Vec<Snapshot>, jobs: Vec<Job>, ended: VecDeque<EndedJob>,
        last_backup: Option<LastBackup>, backup_failure: Option<BackupFailure>,
    }
    VmView { unknown_since: Option<UnixMs> }
    VolumeDefinition { name: VolumeName, size: Mebibytes, replicas: u8, image: Option<ImageName> }
    VolumeView {
        name: VolumeName, id: DiskId, serial: VolumeName, size_mib: u64, replicas: u8,
        state: VolumeState, vm: Option<VmName>, node: Option<NodeId>, copies: Vec<CopyView>,
        created_at: UnixMs,
    }
    WhatIfView { lost: Vec<NodeId>, has_majority: bool, vms: Vec<WhatIfVm> }
    WhatIfVm {
        name: VmName, node: NodeId, priority: i8, to: Option<NodeId>, loss_ms: Option<u64>,
        loss_bytes: Option<u64>, reason: Option<String>,
    }
}

variants! {
    Applies { Now, NextStart, FirstBoot, NextPlacement, Never, Unknown }
    BootDevice { Disk, Cd }
    CardModel { Virtio, E1000e }
    Consistency { Stopped, Frozen, Crash, Unknown }
    DiskBus { Virtio, Scsi, Sata, Nvme }
    Effect { Created, Changed, Unchanged, Unknown }
    FirstBootError {
        PrivateUserData, NoHeader, CarriageReturn,
        Yaml { line: usize, column: usize, reason: String }, PrivateKey(usize), BrokenKey(usize),
    }
    GroupName { Vm(VmName), Volume(VolumeName) }
    JobTask {
        Snapshot(SnapshotName), DeleteSnapshot(PointId), Backup(TargetName),
        ScheduledBackup(TargetName), DeleteBackup(TargetName, PointId), Restore(RestoreSource),
    }
    Listeners { Node(NodeId), Label(String, String), All }
    MoveActivity { Image, Disks, Memory, Shutdown, Switchover, Unknown }
    MoveKind { Vm, Volume, Replica, Image, Unknown }
    MoveMode { Live, Cold, Stopped, Unknown }
    Network { Private, User, Lan(LanName) }
    OnHostShutdown { Shutdown, Suspend }
    Outbound { All, Internet, None }
    Rejection {
        StaleRevision { vm: VmName, revision: Revision }, Impossible(String), VmProtected(VmName),
        UnknownTarget(TargetName), UnknownSnapshot { vm: VmName, snapshot: String },
        UnknownVolume(VolumeName),
    }
    Replica { Copying, Whole, Lagging, Stalled, Dropped, Retired, Unknown }
    RestoreSource { Vm(VmId), Snapshot(VmId, PointId), Backup(TargetName, PointId) }
    VolumeState { Detached, Attaching, Moving, Attached, Detaching, Lost, Unknown }
}

implements! {
    Clone + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize:
        BackupFilter BackupLine CardDefinition CdDrive CreateBackup DrainView FailOver FirstBoot
        Hardware MountsView MoveProgress MoveView PlacementRules ProgressView PutVolume
        RestoreBackup RotationView RouterView VmChangesView;
    Clone + Debug + Default + DeserializeOwned + Eq + Serialize:
        RouterSettings VmPoints;
    Clone + Debug + DeserializeOwned + Display + Eq + JsonSchema + Serialize:
        BackupPolicy LanDefinition;
    Clone + Debug + DeserializeOwned + Display + Eq + Serialize:
        GroupName JobTask;
    Clone + Debug + DeserializeOwned + Display + JsonSchema + Ord + Serialize:
        LanName SnapshotName TargetName VolumeName;
    Clone + Debug + DeserializeOwned + Display + Ord + Serialize:
        Network;
    Clone + Debug + DeserializeOwned + Eq + JsonSchema + Serialize:
        Backup BackupFailure BackupTarget CloneVm DefinedView DefinitionView Difference
        DiskDefinition EndedJob EndedMove FailoverView JobView LanCardView LanView LastBackup
        MovePlan Obstacle PlannedMove Point PointVolume PointsView PrivateCardView ProtectionGap
        ProtectionView PutDefinition PutLan Reachability ReplicaView ReportLogin Snapshot
        TargetView UnfinishedLoginView VmDefinition VolumeDefinition VolumeView WhatIfView WhatIfVm;
    Clone + Debug + DeserializeOwned + Eq + Serialize:
        Job RestoreSource;
    Clone + Debug + Display + Eq:
        Allow CpuModel FirstBootError LabelFilter Publication;
    Clone + Debug + Eq:
        Listeners;
    Copy + Debug + Default + DeserializeOwned + Display + Eq + Serialize:
        CardModel DiskBus Outbound;
    Copy + Debug + Default + DeserializeOwned + Eq + JsonSchema:
        DeleteDefinition;
    Copy + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize:
        Migrate MoveActivity PutCordon;
    Copy + Debug + Default + Display + Eq:
        BootDevice Retention Rpo Schedule;
    Copy + Debug + Default + Display + Eq + JsonSchema:
        OnHostShutdown;
    Copy + Debug + Default + Eq:
        Compared;
    Copy + Debug + DeserializeOwned + Display + Eq + JsonSchema + Serialize:
        Applies Consistency MoveKind MoveMode Replica VolumeState;
    Copy + Debug + DeserializeOwned + Display + Eq + Serialize:
        Ports;
    Copy + Debug + DeserializeOwned + Display + JsonSchema + Ord + Serialize:
        DiskId Mebibytes PointId Revision;
    Copy + Debug + DeserializeOwned + Eq + JsonSchema + Serialize:
        CopyView CordonView Effect JoinNetwork JoinedNetworkView UsageView;
    Copy + Debug + DeserializeOwned + JsonSchema + Serialize:
        FileOffer;
    Copy + Debug + Display + Eq:
        LanAddress MacAddress SystemUuid;
    Debug:
        FileProgress;
}
