//! Decision logic of Blixard, without side effects.
//!
//! This crate defines the domain types (nodes, images, vms, tokens, clients), the commands by which cluster state
//! changes, the state itself, and every decision taken on it: [`apply`](State::apply), the scheduler, the voter plan
//! and the agent's reconciliation. It performs no I/O, reads no clock, draws no random numbers and has no async code.
//! Time, ids and reachability are arguments, and plans are returned as data. So one log gives byte-equal state on every
//! replica, and tests run thousands of cases in seconds.

mod abilities;
mod access;
mod addresses;
mod apply;
mod audit;
mod availability;
mod backup_plan;
mod backup_target;
mod boot;
mod cache;
mod check;
pub mod chunks;
mod command;
mod consensus_error;
mod copies;
mod definition;
mod definition_store;
mod disk;
mod disk_groups;
mod disk_owners;
mod disk_version;
mod document;
mod encoding;
mod error_code;
mod failover_plan;
mod fit;
mod format;
mod handover;
mod history;
mod hosts;
mod ids;
mod image;
mod index;
mod index_tables;
mod lan;
mod last_copies;
mod level;
pub mod limits;
mod log;
mod login;
mod membership;
mod move_plan;
mod moves;
mod names;
mod network;
mod node;
mod notes;
mod notification;
mod operation;
mod operation_plan;
mod point;
mod prefetch;
mod protection;
mod reconcile;
mod recovery;
mod rejection;
mod renamed;
mod replica_plan;
mod schedule;
mod secrets;
mod state;
mod storage;
mod trash;
mod vm;
mod vm_options;
mod zones;

pub use abilities::{HostAbilities, HostFeature, Lack, RunReport, Runs};
pub use access::{Actor, Client, ClientRole, ParseRoleError, Token};
pub use addresses::{ConnectedClient, PrivateNetwork, SUBNET_PATTERN, Subnet};
pub use apply::DefinitionPlan;
pub use audit::{AUDIT_MAX, Audit, AuditEntry, AuditOperation, DataAccess};
pub use availability::{
    Availability, AvailabilityChange, AvailabilityEvent, AvailabilityEventKind, Lease,
    LeaseRequest, Permit, Protection,
};
pub use backup_target::BackupTarget;
pub use boot::{BootRecord, ByteRange};
pub use cache::{Cached, KeepReason};
pub use command::{Answer, Change, Command, Outcome, RequestKey};
pub use consensus_error::ConsensusError;
pub use copies::COPY_LOST_AFTER_MS;
pub use definition::{
    Allow, Applies, BackupPolicy, BootDevice, CardDefinition, CardModel, CdDrive, CpuModel,
    DefineVm, Definitions, Difference, DiskBus, DiskDefinition, FirstBoot, Hardware, LanAddress,
    Listeners, MacAddress, Mebibytes, Network, OnHostShutdown, Outbound, PlacementRules, Ports,
    Publication, Retention, Rpo, Schedule, SystemUuid, VmDefinition, VolumeDefinition,
};
pub use disk::Disk;
pub use disk_groups::{DiskDuty, DiskGroup, GroupDisk};
pub use document::{
    ConfigFile, ConfigSource, ConfigSourceError, DocumentKey, DocumentKeyError, DocumentName,
    DocumentsSecret, GuestPath, GuestPathError,
};
pub use encoding::decode_text;
pub use error_code::ErrorCode;
pub use failover_plan::{FailoverPlan, ReplicaAnswer, ReplicaPoint};
pub use fit::{Fit, RefusalReason, Resource};
pub use format::DecodeError;
pub use handover::RoundTrips;
pub use history::{Event, EventKind, History, Note, VmOrder};
pub use hosts::RunHardware;
pub use ids::{
    BlobHash, ClusterId, ContentHash, DiskId, EndpointId, HolderId, ImageId, NodeId, OperationId,
    ParseIdError, PointId, RequestId, Revision, SecretHash, ShareId, TokenId, UnixMs, VmId,
};
pub use image::{
    DiskFormat, DiskPart, Image, ImageKind, ImageName, Manifest, Part, Prefetch, PrefetchReason,
    Starts,
};
#[doc(hidden)]
pub use index_tables::VmIndex;
pub use lan::{BRIDGE_PATTERN, LanDefinition, Lans};
pub use last_copies::Original;
pub use level::{FeatureLevel, LEVEL_LABEL, LevelObstacle, Release};
pub use log::{Generation, LogPosition, elections};
pub use login::{LoginGeneration, LoginSecret, Logins};
pub use membership::{
    HEALTHY_WITHIN_MS, LOST_AFTER_MS, MembershipStep, RaftView, Role, STEADY_AFTER_MS,
};
pub use move_plan::{MoveKind, MoveMode, Obstacle, PlannedMove};
pub use moves::{
    Cordon, Departure, Drain, EndedMove, Hypervisor, Migration, MoveChange, MoveEvent,
    MoveEventKind, MoveStage, MoveStep, Moves,
};
pub use names::{LanName, NameError, TargetName, VolumeName};
pub use network::{Grant, ListenedPort, MeshRoutes, Reachability, RoutedGuest, RouterConfig};
pub use node::{Capacity, Node, Resources, SITE_LABEL, Settings, ZONE_LABEL};
pub use notes::SILENT_AFTER_MS;
pub use notification::{
    Notification, Notifications, Recipient, RecipientKind, RecipientName, Topic,
};
pub use operation::{
    BackupRestore, Detach, Operation, OperationChange, OperationEnd, OperationFailure,
    OperationTask, OperationVm, Operations, Rebalance, Restore, RestoreStep,
};
pub use point::{
    Backup, BackupFailure, Consistency, EndedJob, Job, JobResult, JobTask, LastBackup, Point,
    PointLogin, PointVolume, Points, Pruning, RestoreSource, Snapshot, SnapshotName, Verification,
    VmPoints,
};
pub use prefetch::{FAILING_AFTER_MS, PREFETCHES_MAX, PREFETCHES_PER_NODE_MAX};
pub use protection::{
    CopyAge, Enforcer, Grantor, GuardOrder, GuardStep, LeaderContacts, Move, ProtectionGap,
    lease_ms,
};
pub use reconcile::{
    Action, Ages, Halted, LocalImage, LocalView, LocalVm, LocalVmState, Need, Order, Plan,
    reconcile,
};
pub use recovery::{LogStatus, RecoveryPlan, RecoveryRefusal};
pub use rejection::Rejection;
pub use schedule::{NodeVerdict, Verdict};
pub use state::State;
pub use storage::{
    Failover, GroupName, Promotion, Replica, Salvage, Storage, StorageEvent, StorageEventKind,
    StorageReport, Volume,
};
pub use trash::{Deletion, DiskOwner, OwningVm, Restoration, TrashChange};
pub use vm::{
    Desired, GuestHalt, LAZY_BYTES_MIN, Observed, Phase, Placement, Power, Protocol, PublishedPort,
    RestartPolicy, Seed, Strategy, Vm, VmName, VmPhase,
};
pub use vm_options::{
    BootMode, CloudInitReport, Firmware, GuestReport, GuestSize, Resize, VmChange,
};
pub use zones::Zone;

// Forms of a VM in releases 0.1.0 and 0.2.0.
#[allow(deprecated, reason = "released items stay")]
pub use {vm::VmSpec, vm_options::VmOptions};

// Names of release 0.1.0.
#[doc(hidden)]
pub use {
    audit::AuditOperation as Deed, history::EventKind as Happening, recovery::LogStatus as Standing,
};
