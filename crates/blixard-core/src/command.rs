//! Commands: the only way in which cluster state changes.
//!
//! A command carries all input of apply, time and ids included, because apply reads nothing else but the state. Every
//! node's log stores encoded commands, so the variants of feature level 1 never change, and new ones go to the end.
#![allow(deprecated, reason = "logs have commands with deprecated forms")]

mod requirements;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cluster::{
    Actor, Architecture, Client, FeatureLevel, LabelChange, LogPosition, Node, Settings, Token,
};
use crate::device::DeviceChange;
use crate::disk::{Failover, StorageReport};
use crate::document::DocumentsSecret;
use crate::domain::{AuthorityChange, DomainChange};
use crate::host::RunReport;
use crate::image::{BootRecord, Image, PrefetchReason};
use crate::lease::AvailabilityChange;
use crate::login::LoginSecret;
use crate::migration::MigrationChange;
use crate::network::{LanDefinition, Subnet};
use crate::notification::{Recipient, RecipientName};
use crate::operation::OperationChange;
use crate::point::{
    AttachmentChange, BackupTarget, Job, JobResult, PointVolume, RestoreSource, TargetLimit,
};
use crate::pool::PoolChange;
use crate::stamp::StampReport;
use crate::team::TeamChange;
use crate::trash::TrashChange;
use crate::vm::DomainName;
use crate::vm::{
    BootMode, DefineVm, Difference, GuestHalt, GuestReport, Network, Observed, PolicyChange,
    VmChange, VmName, VmSpec, VolumeDefinition,
};
use crate::{
    AuditOperation, ClusterId, ContentHash, DataAccess, DiskId, EndpointId, ImageId, LanName,
    NodeId, Note, OperationId, PointId, Rejection, RequestId, Revision, SecretHash, TargetName,
    TokenId, UnixMs, VmId,
};

/// Identity of a request.
///
/// The content hash covers the request, not the command: each try of one request makes another command, with its own
/// ids, secrets and times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestKey {
    /// Id chosen by the client, a new one for each request.
    pub id: RequestId,
    /// Hash of the request's content, which reveals an id that is reused for another request.
    pub content: ContentHash,
}

/// Change of the state, with its origin and time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Identity of the request that led to the command. With it, a request that arrives twice has one effect and one
    /// answer, for example when a client retries after a lost answer. Reports and decisions have none: nodes derive
    /// them again from what they observe.
    pub request: Option<RequestKey>,
    /// Time when the node accepted the request, by that node's clock.
    pub at: UnixMs,
    /// Origin of the command.
    pub by: Actor,
    /// The change to make.
    pub change: Change,
}

/// Change that a command makes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Creates the cluster. The first command of every log.
    InitCluster {
        /// The cluster's id.
        cluster: ClusterId,
        /// The first node.
        node: Node,
        /// The user who created the cluster and may use the control API.
        client: Client,
        /// Settings of the cluster.
        settings: Settings,
    },
    /// Changes the settings of the cluster.
    ChangeSettings(Settings),
    /// Creates a join token.
    CreateToken(Token),
    /// Revokes a join token.
    RevokeToken(TokenId),
    /// Admits a node that presented a token's secret. Updates the node if it is already a member.
    AdmitNode {
        /// The node. Apply sets [`Node::joined_at`].
        node: Node,
        /// Id of the presented token, and hash of the presented secret. A member that rejoins needs none.
        token: Option<(TokenId, SecretHash)>,
    },
    /// Updates a member's addresses, capacity, labels or version. The member itself sends it.
    UpdateNode(Node),
    /// Removes a node from the cluster.
    RemoveNode {
        /// The node.
        node: NodeId,
        /// Removes the node even if VMs are placed on it, which lose their disks, or if it holds the last copy of an
        /// image.
        force: bool,
    },
    /// Grants access to a client, or changes the role or the name of a known one.
    GrantClient(Client),
    /// Revokes the access of a client.
    RevokeClient(EndpointId),
    /// Adds an image to the catalog. Its holders have a complete copy.
    AddImage(Image),
    /// Removes an image from the catalog; nodes then drop their copies.
    DeleteImage(ImageId),
    /// Assigns a copy of an image to a node. The leader decides this, so that enough nodes hold the image.
    WantCopy {
        /// The image.
        image: ImageId,
        /// The node that is to fetch it.
        node: NodeId,
    },
    /// Reports that a node has, or no longer has, a complete and verified copy of an image.
    ReportCopy {
        /// The image.
        image: ImageId,
        /// The node that reports.
        node: NodeId,
        /// True if the node has the copy.
        present: bool,
    },
    /// Creates a VM, in the form of release 0.1.0.
    CreateVm {
        /// Its id, generated by the node that accepted the request.
        id: VmId,
        /// Its name.
        name: VmName,
        /// The requested specification.
        spec: VmSpec,
        /// True if it should run at once.
        start: bool,
    },
    /// Starts a VM.
    StartVm(VmId),
    /// Stops a VM.
    StopVm {
        /// The VM.
        id: VmId,
        /// Time that the guest gets to shut down before it is forced, in milliseconds.
        timeout_ms: u64,
    },
    /// Stops a VM, if it runs, and starts it again.
    RestartVm {
        /// The VM.
        id: VmId,
        /// Time that the guest gets to shut down before it is forced, in milliseconds.
        timeout_ms: u64,
    },
    /// Deletes a VM and all its files.
    DeleteVm(VmId),
    /// Places a VM on a node, as the scheduler decided. Rejected when `epoch` is not the next one or the node cannot
    /// carry the VM.
    PlaceVm {
        /// The VM.
        id: VmId,
        /// The node.
        node: NodeId,
        /// One more than the VM's last epoch.
        epoch: u64,
    },
    /// Reports the state of a VM.
    ReportVm {
        /// The VM.
        id: VmId,
        /// The node that reports.
        node: NodeId,
        /// The state, as observed by that node.
        observed: Observed,
    },
    /// Reports that a node has removed every file of a VM that is being deleted.
    ForgetVm {
        /// The VM.
        id: VmId,
        /// The node that reports.
        node: NodeId,
        /// The epoch of the placement.
        epoch: u64,
    },
    /// Records something that no other command shows, such as an election.
    Note(Note),
    /// Sets the secret from which members derive the keys of documents. The first secret stays.
    SetDocumentsSecret(DocumentsSecret),
    /// Asks to delete a node's copy of an image, to free disk space. Rejected when the copy is needed. Once this is
    /// accepted, the node no longer counts as a holder and removes the copy.
    ReleaseCopy {
        /// The image.
        image: ImageId,
        /// The node that asks.
        node: NodeId,
    },
    /// Records an operation that a node performed for a client without involving other nodes. This adds an entry to the
    /// audit trail and changes nothing else.
    RecordDeed {
        /// The node that performed it and reports it.
        node: NodeId,
        /// The client that requested it.
        client: EndpointId,
        /// The operation, for which [`AuditOperation::is_of_one_node`] holds.
        deed: AuditOperation,
        /// The object of the operation.
        object: String,
    },
    /// Records which parts of an image a boot reads. A complete record is never replaced, an incomplete one only by a
    /// better one.
    RecordBoot {
        /// The image.
        image: ImageId,
        /// The node that reports.
        node: NodeId,
        /// The parts that were read.
        record: BootRecord,
    },
    /// Assigns a prefetch to a node: it fetches a copy of an image before it needs one. The leader decides this.
    Prefetch {
        /// The image.
        image: ImageId,
        /// The node that is to fetch it, after everything more urgent.
        node: NodeId,
        /// Reason for the prefetch.
        reason: PrefetchReason,
    },
    /// Ends a prefetch.
    EndPrefetch {
        /// The image.
        image: ImageId,
        /// The node that was to fetch it.
        node: NodeId,
        /// True if the node itself refuses the copy, because it lacks disk space.
        is_refused: bool,
    },
    /// Continues a cluster that has lost the majority of its voters with one remaining node. No leader proposes this:
    /// the node writes it to its own log.
    Recover {
        /// The node with which the cluster continues.
        node: NodeId,
        /// The client that requested the recovery.
        client: EndpointId,
        /// The nodes that are given up, with all data on them.
        lost: BTreeSet<NodeId>,
        /// The last log entry before the recovery.
        after: LogPosition,
    },
    /// Raises the feature level. The leader decides this when all members can read the level.
    RaiseLevel {
        /// The level above the present one.
        level: FeatureLevel,
    },
    /// Adds an image like [`Change::AddImage`], with another boot mode than the default.
    AddImageWithMode {
        /// The image.
        image: Image,
        /// Its boot mode.
        mode: BootMode,
    },
    /// Changes a VM, in the form of release 0.2.0.
    ChangeVm {
        /// The VM.
        id: VmId,
        /// The change.
        change: VmChange,
    },
    /// Reports facts from inside a running guest.
    ReportGuest {
        /// The VM.
        id: VmId,
        /// The node that reports.
        node: NodeId,
        /// The run of the guest.
        run: u64,
        /// The facts.
        report: GuestReport,
    },
    /// Adds a recipient of notifications. It gets those that are queued from now on.
    AddRecipient {
        /// Its name.
        name: RecipientName,
        /// The recipient.
        recipient: Recipient,
    },
    /// Removes a recipient of notifications.
    RemoveRecipient(RecipientName),
    /// Reports that a recipient has got its notifications up to a number.
    ReportDelivery {
        /// The recipient.
        name: RecipientName,
        /// Number of the notification.
        number: u64,
    },
    /// Reports that a node's disk is nearly full, or has space again.
    ReportDisk {
        /// The node that reports.
        node: NodeId,
        /// True if the disk is nearly full.
        is_full: bool,
        /// Free space in MiB.
        free_mib: u64,
    },
    /// Creates a VM, or replaces its definition.
    DefineVm(Box<DefineVm>),
    /// Deletes a VM like [`Change::DeleteVm`], unless its definition has changed.
    DeleteVmAt {
        /// The VM.
        id: VmId,
        /// Revision that the VM must have.
        revision: Revision,
    },
    /// Reports that a node has, or no longer has, the file of a VM's disk.
    ReportVmDisk {
        /// The disk.
        disk: DiskId,
        /// The node that reports.
        node: NodeId,
        /// The epoch of the VM's placement.
        epoch: u64,
        /// True if the node has the file.
        present: bool,
    },
    /// Replaces the secret for logins to guests.
    RotateLogins(LoginSecret),
    /// Reports that a guest trusts the current login secret.
    ReportLogin {
        /// The VM.
        id: VmId,
        /// Number of that secret.
        generation: u64,
        /// True if the guest trusts no earlier secret.
        is_exclusive: bool,
    },
    /// Adds a target for backups, or replaces its credentials.
    AddTarget {
        /// Its name.
        name: TargetName,
        /// The target.
        target: BackupTarget,
    },
    /// Removes a target from the cluster. Its backups stay where they are.
    RemoveTarget(TargetName),
    /// Queues a job for the node of a VM.
    AddJob {
        /// The VM.
        id: VmId,
        /// The job.
        job: Job,
    },
    /// Creates a VM, and queues the restore that makes its disk.
    DefineVmFrom {
        /// The new VM.
        vm: Box<DefineVm>,
        /// Id of the job.
        job: PointId,
        /// Origin of the disk.
        source: RestoreSource,
        /// Volumes of the origin. The VM gets a new one for each.
        volumes: Vec<PointVolume>,
    },
    /// Reports the end of a job.
    EndJob {
        /// The VM.
        id: VmId,
        /// The node that reports.
        node: NodeId,
        /// Id of the job.
        job: PointId,
        /// Its result.
        result: JobResult,
    },
    /// Creates a volume, or changes the one with this id.
    DefineVolume {
        /// The volume.
        id: DiskId,
        /// Its definition.
        definition: VolumeDefinition,
    },
    /// Deletes a volume that no VM has, with its replicas.
    DeleteVolume(DiskId),
    /// Names all nodes that keep replicas of a VM or volume.
    SetReplicas {
        /// Id of the VM or volume.
        group: DiskId,
        /// The nodes.
        nodes: BTreeSet<NodeId>,
    },
    /// Gives a VM or volume to the node of one of its replicas.
    FailOver(Failover),
    /// Reports on volumes or replicas.
    ReportStorage {
        /// The node that reports.
        node: NodeId,
        /// The report.
        report: StorageReport,
    },
    /// Changes a lease or the protection of a VM, or fails a VM over from a fenced node.
    Availability(AvailabilityChange),
    /// Creates a LAN, or changes one that no VM uses.
    DefineLan(LanDefinition),
    /// Deletes a LAN that no VM uses.
    DeleteLan(LanName),
    /// Reports all networks that a node can give to guests.
    ReportNetworks {
        /// The node that reports.
        node: NodeId,
        /// The networks.
        networks: BTreeSet<Network>,
    },
    /// Gives the client that asks an address in the private network, and routes it to a node.
    ConnectClient {
        /// The node.
        node: NodeId,
        /// Number that the client has chosen for this connection.
        session: u32,
    },
    /// Migrates or suspends a VM, or cordons a node.
    Move(MigrationChange),
    /// Reports the name of a node's host.
    ReportHostName {
        /// The node.
        node: NodeId,
        /// The name, which may be any text.
        name: String,
    },
    /// Ends the snapshots and backups of a VM that are not complete.
    CancelJobs(VmId),
    /// Reports the state of a VM like [`Change::ReportVm`], and that its guest is halted.
    ReportHalt {
        /// The VM.
        id: VmId,
        /// The node that reports.
        node: NodeId,
        /// The state, as observed by that node.
        observed: Observed,
        /// Condition of the guest.
        halt: GuestHalt,
    },
    /// Deletes a VM or volume without the trash, or restores one from it.
    Trash(TrashChange),
    /// Reports what the guest of a VM has got from its host.
    ReportRun {
        /// The VM.
        id: VmId,
        /// The node that reports.
        node: NodeId,
        /// The report.
        report: RunReport,
    },
    /// Records in the audit trail that a node has let a client read or destroy data.
    RecordAccess {
        /// The node.
        node: NodeId,
        /// The client.
        client: EndpointId,
        /// The data, and what was done with it.
        access: DataAccess,
    },
    /// Chooses the subnet of the private network, while no guest has an address in it.
    SetSubnet(Subnet),
    /// Begins, advances or ends the operation with this id.
    Operation(OperationId, OperationChange),
    /// Assigns labels to a node, or removes some.
    LabelNode(NodeId, LabelChange),
    /// Adds an image like [`Change::AddImageWithMode`], and records its architecture.
    AddImageFor {
        /// The image.
        image: Image,
        /// Its boot mode.
        mode: BootMode,
        /// Its architecture.
        architecture: Architecture,
    },
    /// Changes a project, a grant or single sign-on.
    Team(TeamChange),
    /// Changes a policy.
    Policy(PolicyChange),
    /// Gives the running guest of a VM a snapshot or backup as read-only disks, or takes one away.
    Attachment(VmId, AttachmentChange),
    /// Adds or removes a pool, or reports on the pools of a node.
    Pool(PoolChange),
    /// Names a device of a host, removes a name, or reports on the devices of a node.
    Device(DeviceChange),
    /// Reports the stamp of one of a node's disks.
    #[doc(hidden)]
    ReportStamp(NodeId, Box<StampReport>),
    /// Sets or removes the rate limit of a target.
    LimitTarget {
        /// The target.
        name: TargetName,
        /// Its new limit.
        limit: Option<TargetLimit>,
    },
    /// Changes the settings of a domain, or records a step towards its certificate.
    Domain(DomainName, DomainChange),
    /// Changes the CA for the domains with a suffix.
    Authority(String, Box<AuthorityChange>),
}

impl Change {
    /// Returns the only VM that this change concerns: the plans for all other VMs, and for images, stay as they are.
    /// Returns `None` if the change may concern more. A change that removes the VM also concerns its
    /// [successor](crate::State::successor_of).
    #[doc(hidden)]
    pub fn only_vm(&self) -> Option<VmId> {
        match self {
            Self::DefineVm(command) if command.successor.is_none() => Some(command.id),
            Self::ReportVmDisk { disk, .. } => Some(disk.owning_vm()),
            // An outdated volume concerns the VM that has it, which only the state knows.
            Self::ReportStamp(_, report) => match &**report {
                StampReport::Current(stamp) => Some(stamp.disk.owning_vm()),
                StampReport::Outdated(_) => None,
            },
            Self::StartVm(id)
            | Self::StopVm { id, .. }
            | Self::RestartVm { id, .. }
            | Self::DeleteVm(id)
            | Self::DeleteVmAt { id, .. }
            | Self::PlaceVm { id, .. }
            | Self::ReportVm { id, .. }
            | Self::ReportHalt { id, .. }
            | Self::ReportGuest { id, .. }
            | Self::ReportRun { id, .. }
            | Self::ForgetVm { id, .. } => Some(*id),
            _ => None,
        }
    }

    /// Returns the change that adds an image, with the lowest feature level that can express its boot mode.
    pub fn add_image(image: Image, mode: BootMode) -> Self {
        if mode == BootMode::default() {
            Self::AddImage(image)
        } else {
            Self::AddImageWithMode { image, mode }
        }
    }
}

/// Result of a command that apply accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The change was made, or the state needed no change.
    Done,
    /// The VM that the command concerned, with its desired run.
    Vm {
        /// The VM.
        id: VmId,
        /// [`crate::Desired::run`].
        run: u64,
    },
    /// The image that the command concerned. If the catalog already had the same image, this is that one.
    Image(ImageId),
    /// The definition of an existing VM was replaced.
    Redefined {
        /// The VM.
        id: VmId,
        /// The changes, each with the time at which it takes effect.
        differences: Vec<Difference>,
    },
}

/// Outcome of applying a command. Equal on every replica.
pub type Outcome = Result<Answer, Rejection>;
