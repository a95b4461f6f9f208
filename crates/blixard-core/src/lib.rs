//! Decision logic of Blixard, without side effects.
//!
//! This crate defines the domain types (nodes, images, vms, tokens, clients), the commands by which cluster state
//! changes, the state itself, and every decision taken on it: [`apply`](State::apply), the scheduler, the voter plan
//! and the agent's reconciliation. It performs no I/O, reads no clock, draws no random numbers and has no async code.
//! Time, ids and reachability are arguments, and plans are returned as data. So one log gives byte-equal state on every
//! replica, and tests run thousands of cases in seconds.

mod apply;
mod check;
mod cluster;
mod command;
mod compat;
#[doc(hidden)]
pub mod copies;
mod encoding;
mod error_code;
mod failover;
mod format;
mod ids;
mod image;
mod index;
mod index_tables;
pub mod limits;
mod migration;
mod names;
mod network;
mod operation;
mod reconcile;
mod rejection;
mod state;
#[doc(hidden)]
pub mod steps;
mod storage;
mod team;
mod vm;

pub use apply::DefinitionPlan;
pub use cluster::abilities::{HostAbilities, HostFeature, Lack, RunReport, Runs, WorkloadHealth};
pub use cluster::access::{Actor, Client, ClientRole, ParseRoleError, Token};
pub use cluster::architecture::Architecture;
pub use cluster::audit::{AUDIT_MAX, Audit, AuditEntry, AuditOperation, DataAccess};
pub use cluster::consensus_error::ConsensusError;
pub use cluster::device::{
    Device, DeviceChange, DeviceDefinition, DeviceIds, Devices, PciAddress, PciGroup, UsbPort,
};
pub use cluster::document::{
    ConfigFile, ConfigSource, ConfigSourceError, DocumentKey, DocumentKeyError, DocumentName,
    DocumentsSecret, GuestPath, GuestPathError,
};
pub use cluster::handover::RoundTrips;
pub use cluster::history::{Event, EventKind, History, Note, VmOrder};
pub use cluster::hosts::RunHardware;
pub use cluster::labels::{LabelChange, NodeLabels};
pub use cluster::level::{FeatureLevel, LEVEL_LABEL, LevelObstacle, Release};
pub use cluster::log::{Generation, LogPosition, elections};
pub use cluster::login::{LoginGeneration, LoginSecret, Logins};
pub use cluster::membership::{
    HEALTHY_WITHIN_MS, LOST_AFTER_MS, MembershipStep, RaftView, Role, STEADY_AFTER_MS,
};
pub use cluster::node::{Capacity, Node, Resources, SITE_LABEL, Settings, ZONE_LABEL};
pub use cluster::notes::SILENT_AFTER_MS;
pub use cluster::notification::{
    Notification, Notifications, Recipient, RecipientKind, RecipientName, Topic,
};
pub use cluster::recovery::{LogStatus, RecoveryPlan, RecoveryRefusal};
pub use cluster::zones::Zone;
pub use command::{Answer, Change, Command, Outcome, RequestKey};
pub use copies::stamp::{PointStamp, Stamp};
pub use encoding::decode_text;
pub use error_code::ErrorCode;
pub use failover::availability::{
    Availability, AvailabilityChange, AvailabilityEvent, AvailabilityEventKind, Lease,
    LeaseRequest, Permit, Protection,
};
pub use failover::endings::Proposal;
pub use failover::plan::{FailoverPlan, ReplicaAnswer, ReplicaPoint};
pub use failover::protection::{
    CopyAge, Enforcer, Grantor, GuardOrder, GuardStep, LeaderContacts, Move, ProtectionGap,
    lease_ms,
};
pub use format::DecodeError;
pub use ids::{
    BlobHash, ClusterId, ContentHash, DiskId, EndpointId, EntryId, HolderId, ImageId, NodeId,
    OperationId, ParseIdError, PointId, PointMark, PoolId, RequestId, Revision, RuleId, SecretHash,
    ShareId, TokenId, UnixMs, VmId,
};
#[doc(hidden)]
pub use ids::{BootId, BranchId};
pub use image::boot::{BootRecord, ByteRange};
pub use image::cache::{Cached, KeepReason};
pub use image::chunks;
pub use image::copies::COPY_LOST_AFTER_MS;
pub use image::prefetch::{FAILING_AFTER_MS, PREFETCHES_MAX, PREFETCHES_PER_NODE_MAX};
pub use image::record::{
    DiskFormat, DiskPart, Image, ImageKind, ImageName, Manifest, Part, Prefetch, PrefetchReason,
    Starts,
};
#[doc(hidden)]
pub use index_tables::VmIndex;
pub use migration::plan::{MoveKind, MoveMode, Obstacle, PlannedMove};
pub use migration::record::{
    Cordon, Departure, Drain, EndedMove, Hypervisor, Migration, MoveChange, MoveEvent,
    MoveEventKind, MoveStage, MoveStep, Moves,
};
pub use names::{
    DeviceName, LanName, NameError, PolicyName, PoolName, ProjectName, TargetName, VolumeName,
};
pub use network::addresses::{ConnectedClient, PrivateNetwork, SUBNET_PATTERN, Subnet};
pub use network::guests::{
    Grant, ListenedPort, MeshRoutes, NameScope, Reachability, RoutedGuest, RouterConfig,
};
pub use network::lan::{BRIDGE_PATTERN, LanDefinition, Lans};
pub use operation::record::{
    BackupRestore, Detach, ImageDownload, Operation, OperationChange, OperationEnd,
    OperationFailure, OperationTask, OperationVm, Operations, Rebalance, Restore, RestoreStep,
    Takeover,
};
#[doc(hidden)]
pub use reconcile::reconcile_vms;
pub use reconcile::{
    Action, Ages, Halted, LocalImage, LocalView, LocalVm, LocalVmState, Need, Order, Plan,
    reconcile,
};
pub use rejection::Rejection;
pub use state::State;
pub use storage::attachment::{
    Attachment, AttachmentChange, AttachmentSource, GuestAttachments, GuestStart,
};
pub use storage::backup_target::BackupTarget;
pub use storage::disk::Disk;
pub use storage::disk_groups::{DiskDuty, DiskGroup, GroupDisk};
pub use storage::last_copies::Original;
pub use storage::point::{
    Backup, BackupFailure, Consistency, EndedJob, Job, JobResult, JobTask, LastBackup, Point,
    PointLogin, PointVolume, Points, Pruning, RestoreSource, Snapshot, SnapshotName, Verification,
    VmPoints,
};
#[doc(hidden)]
pub use storage::pool::POOL_FOLDER_PREFIX;
pub use storage::pool::{DiskLocation, Pool, PoolChange, PoolDefinition, PoolStatus, Pools};
#[doc(hidden)]
pub use storage::relocation::{CopyKind, Relocation};
pub use storage::trash::{Deletion, DiskOwner, OwningVm, Restoration, TrashChange};
pub use storage::volume::{
    Failover, GroupName, Promotion, Replica, Salvage, Storage, StorageEvent, StorageEventKind,
    StorageReport, Volume,
};
pub use team::grant::{KeyGrants, Rights, RoleGrant};
pub use team::project::{PortRange, Project, ProjectUse};
pub use team::record::{ProjectImage, TeamChange, Teams};
pub use team::sign_on::{DeviceClient, Identity, IdentityProvider, SignIn, SignOnRule};
pub use vm::definition::{
    Allow, Applies, BackupPolicy, BootDevice, CardDefinition, CardModel, CdDrive,
    ContainerSettings, CpuModel, DefineVm, Definitions, Difference, DiskBus, DiskDefinition,
    FirstBoot, GuestSystem, Hardware, ImageNeeds, LanAddress, Listeners, MacAddress, Mebibytes,
    Network, OnHostShutdown, Outbound, PlacementRules, Policy, PolicySetting, Ports, Publication,
    Retention, Rpo, Schedule, SnapshotPolicy, SystemUuid, VmDefinition, VolumeDefinition,
};
pub use vm::fit::{Fit, RefusalReason, Resource};
pub use vm::options::{
    BootMode, CloudInitReport, Firmware, GuestReport, GuestSize, Resize, VmChange,
};
pub use vm::policies::{Policies, PolicyChange};
pub use vm::record::{
    Desired, GuestHalt, LAZY_BYTES_MIN, Observed, Phase, Placement, Power, Protocol, PublishedPort,
    RestartPolicy, Seed, Strategy, Vm, VmName, VmPhase,
};
pub use vm::schedule::{NodeVerdict, Verdict};

// Forms of a VM in releases 0.1.0 and 0.2.0.
#[allow(deprecated, reason = "released items stay")]
pub use {vm::options::VmOptions, vm::record::VmSpec};

// Names of release 0.1.0.
#[doc(hidden)]
pub use {
    cluster::audit::AuditOperation as Deed, cluster::history::EventKind as Happening,
    cluster::recovery::LogStatus as Standing,
};
