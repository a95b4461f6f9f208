//! Decision logic of Blixard, without side effects.
//!
//! This crate defines the domain types (nodes, images, vms, tokens, clients), the commands by which cluster state
//! changes, the state itself, and every decision taken on it: [`apply`](State::apply), the scheduler, the voter plan
//! and the agent's reconciliation. It performs no I/O, reads no clock, draws no random numbers and has no async code.
//! Time, ids and reachability are arguments, and plans are returned as data. So one log gives byte-equal state on every
//! replica, and tests run thousands of cases in seconds.

pub mod access;
pub mod attachment;
pub mod backup;
pub mod cluster;
mod command;
mod compat;
pub mod container;
#[doc(hidden)]
pub mod copies;
pub mod definition;
pub mod device;
pub mod disk;
pub mod document;
#[doc(hidden)]
pub mod domain;
mod encoding;
mod error_code;
mod event;
mod explanation;
pub mod failover;
pub mod history;
pub mod host;
mod ids;
pub mod image;
pub mod job;
pub mod lease;
pub mod lifecycle;
pub mod limits;
pub mod login;
pub mod member;
pub mod migration;
mod names;
pub mod network;
pub mod notification;
pub mod operation;
pub mod placement;
pub mod point;
pub mod policy;
pub mod pool;
pub mod project;
pub mod reconcile;
mod refusal;
mod rejection;
mod rejection_text;
pub mod replica;
pub mod snapshot;
#[doc(hidden)]
pub mod stamp;
mod state;
#[doc(hidden)]
pub mod steps;
#[doc(hidden)]
pub mod stream;
pub mod team;
mod text;
pub mod trash;
mod value_refusal;
pub mod vm;
pub mod volume;

pub use access::{Identity, KeyGrants, Rights, RoleGrant};
pub use cluster::{
    Actor, Architecture, Capacity, Client, ClientRole, ConsensusError, FeatureLevel, Generation,
    HEALTHY_WITHIN_MS, LEVEL_LABEL, LOST_AFTER_MS, LabelChange, LevelObstacle, LogPosition,
    MembershipStep, Node, NodeLabels, ParseRoleError, RaftView, Release, Resources, Role,
    RoundTrips, SITE_LABEL, STEADY_AFTER_MS, Settings, Token, ZONE_LABEL, elections,
};
pub use command::{Answer, Change, Command, Outcome, RequestKey};
pub use definition::DefinitionPlan;
pub use device::{
    Device, DeviceChange, DeviceDefinition, DeviceIds, Devices, PciAddress, PciGroup, UsbPort,
};
pub use disk::{
    Deletion, Disk, DiskGroup, DiskOwner, DiskStep, Failover, GroupDisk, GroupName, Original,
    OwningVm, Promotion, Replica, Salvage, Storage, StorageEvent, StorageEventKind, StorageReport,
    Volume,
};
pub use document::{
    ConfigFile, ConfigSource, ConfigSourceError, DocumentKey, DocumentKeyError, DocumentName,
    DocumentsSecret, GuestPath, GuestPathError,
};
pub use encoding::decode_text;
pub use error_code::ErrorCode;
pub use event::{
    AUDIT_MAX, Audit, AuditEntry, AuditOperation, DataAccess, Event, EventKind, History, Note,
    VmRequest,
};
pub use failover::{
    CopyAge, FailoverPlan, PlannedFailover, Proposal, ProtectionGap, ReplicaAnswer, ReplicaPoint,
};
pub use history::SILENT_AFTER_MS;
pub use host::{
    HostAbilities, HostFeature, Hypervisor, Lack, RunHardware, RunReport, Runs, WorkloadHealth,
};
pub use ids::{
    BlobHash, ClusterId, ContentHash, DiskId, EndpointId, EntryId, HolderId, ImageId, NodeId,
    OperationId, ParseIdError, PointId, PointMark, PoolId, RequestId, Revision, RuleId, SecretHash,
    ShareId, StreamId, TokenId, UnixMs, VmId,
};
pub use image::{
    BootRecord, ByteRange, COPY_LOST_AFTER_MS, Cached, DiskFormat, DiskPart, FAILING_AFTER_MS,
    Image, ImageKind, KeepReason, Manifest, PREFETCHES_MAX, PREFETCHES_PER_NODE_MAX, Part,
    Prefetch, PrefetchReason, Starts, chunks,
};
pub use lease::{
    Availability, AvailabilityChange, AvailabilityEvent, AvailabilityEventKind, Enforcer, Grantor,
    GuardRequest, GuardStep, LeaderContacts, Lease, LeaseRequest, Permit, Protection, SyncAttempt,
    SyncRecord, lease_ms,
};
pub use login::{LoginGeneration, LoginSecret, Logins};
pub use member::{LogStatus, RecoveryPlan, RecoveryRefusal, Zone};
pub use migration::{
    Cordon, Departure, Drain, EndedMigration, Migration, MigrationChange, MigrationEvent,
    MigrationEventKind, MigrationKind, MigrationMode, MigrationStage, MigrationStep, Migrations,
    Obstacle, PlannedMigration,
};
pub use names::{
    DeviceName, ImageName, LanName, NameError, PolicyName, PoolName, ProjectName, TargetName,
    VolumeName,
};
pub use network::{
    BRIDGE_PATTERN, Backend, ConnectedClient, Grant, LanDefinition, Lans, ListenedPort, MeshRoutes,
    NameScope, PrivateNetwork, Reachability, RoutedGuest, RouterConfig, SUBNET_PATTERN, Subnet,
};
pub use notification::{
    Notification, Notifications, Recipient, RecipientKind, RecipientName, Topic,
};
pub use operation::{
    BackupRestore, Detach, ImageDownload, Operation, OperationChange, OperationEnd,
    OperationFailure, OperationSteps, OperationVm, Operations, Rebalance, Restore, RestoreStep,
    Takeover, VmImport, VmImportStep,
};
pub use placement::{Fit, NodeVerdict, RefusalReason, Resource, Verdict};
pub use point::{
    Attachment, AttachmentChange, AttachmentSource, Backup, BackupFailure, BackupTarget,
    Consistency, EndedJob, GuestAttachments, GuestStart, Job, JobKind, JobResult, LastBackup,
    Point, PointLogin, PointVolume, Points, Pruning, RestoreSource, Snapshot, SnapshotName,
    TargetLimit, Verification, VmPoints,
};
pub use pool::{DiskLocation, Pool, PoolChange, PoolDefinition, PoolStatus, Pools};
pub use project::{PortRange, Project, ProjectImage, ProjectUse};
pub use reconcile::{
    AgentStep, AgentStepKind, Ages, Halted, LocalImage, LocalView, LocalVm, LocalVmState, Need,
    Plan, reconcile,
};
pub use refusal::Refusal;
pub use rejection::Rejection;
pub use stamp::{PointStamp, Stamp};
pub use state::{DecodeError, State};
pub use team::{DeviceClient, IdentityProvider, SignIn, SignOnRule, TeamChange, Teams};
pub use text::Text;
pub use trash::{Restoration, TrashChange};
pub use vm::{
    Allow, Applies, BackupPolicy, BootDevice, BootMode, CardDefinition, CardModel, CdDrive,
    CloudInitReport, ContainerSettings, CpuModel, DefineVm, Definitions, Desired, Difference,
    DiskBus, DiskDefinition, DomainGrant, DomainName, DomainProtocol, DomainRoute, Firmware,
    FirstBoot, GuestHalt, GuestReport, GuestSize, GuestSystem, Hardware, HealthCheck, Hours,
    ImageNeeds, LAZY_BYTES_MIN, LanAddress, Listeners, MacAddress, Mebibytes, Network,
    NetworkShare, Observed, OnHostShutdown, Outbound, Phase, Placement, PlacementRules, Policies,
    Policy, PolicyChange, PolicySetting, Ports, Power, Protocol, Publication, PublishedPort,
    Resize, RestartPolicy, Retention, Rpo, Schedule, Seed, SnapshotPolicy, Strategy, SystemUuid,
    Vm, VmChange, VmDefinition, VmName, VmPhase, VolumeDefinition,
};

#[doc(hidden)]
pub use {
    explanation::{Explanation, RefusalClass},
    ids::{BootId, BranchId},
    pool::{CopyKind, POOL_FOLDER_PREFIX, Relocation},
    reconcile::reconcile_vms,
    state::VmIndex,
    text::{Mention, TextWriter},
};

// Forms of a VM in releases 0.1.0 and 0.2.0.
#[allow(deprecated, reason = "released items stay")]
pub use vm::{VmOptions, VmSpec};

// Names of release 0.1.0.
#[doc(hidden)]
pub use {
    event::{AuditOperation as Deed, EventKind as Happening},
    member::LogStatus as Standing,
};

// Names of releases up to 0.4.0.
#[doc(hidden)]
pub use {
    AgentStep as Action, AgentStepKind as Order, DiskStep as DiskDuty, EndedMigration as EndedMove,
    GuardRequest as GuardOrder, JobKind as JobTask, MigrationChange as MoveChange,
    MigrationEvent as MoveEvent, MigrationEventKind as MoveEventKind, MigrationKind as MoveKind,
    MigrationMode as MoveMode, MigrationStage as MoveStage, MigrationStep as MoveStep,
    Migrations as Moves, OperationSteps as OperationTask, PlannedFailover as Move,
    PlannedMigration as PlannedMove, VmRequest as VmOrder,
};
