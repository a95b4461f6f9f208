//! Reasons to reject a command. A rejection is an answer, not a failure: every replica gives the same one.
//!
//! The variants here are released. A new reason belongs in the `refusal.rs` of its topic.

use serde::{Deserialize, Serialize};

use crate::notification::RecipientName;
use crate::vm::VmName;
use crate::{
    ClusterId, DeviceName, ImageName, NodeId, PointId, PolicyName, PoolName, ProjectName, Refusal,
    Revision, RuleId, TargetName, TokenId, VolumeName,
};

/// Reason why a command was rejected, with advice for the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    /// The command came before the first one, [`crate::Change::InitCluster`].
    #[error("the cluster has not been created yet")]
    NoCluster,
    /// The command is a second [`crate::Change::InitCluster`].
    #[error("the cluster {0} exists already")]
    ClusterExists(ClusterId),
    /// A value is outside its limits.
    #[error("{0}")]
    Invalid(String),
    /// The token does not exist.
    #[error("no token {0} is known: make one with `blixard cluster token create`")]
    UnknownToken(TokenId),
    /// The secret does not belong to the token.
    #[error("the ticket's secret is wrong: make a new ticket with `blixard cluster token create`")]
    WrongSecret,
    /// The token has expired.
    #[error("the ticket has expired: make a new one with `blixard cluster token create`")]
    TokenExpired,
    /// The token has no uses left.
    #[error("the ticket has been used up: make a new one with `blixard cluster token create`")]
    TokenUsedUp,
    /// The token was revoked.
    #[error("the ticket was revoked: make a new one with `blixard cluster token create`")]
    TokenRevoked,
    /// A new node presented no token.
    #[error(
        "a node that is not a member needs a ticket: make one with `blixard cluster token create`"
    )]
    TokenMissing,
    /// The node's number belongs to a node with another key.
    #[error("node {0} is already in the cluster with another key: choose another --id")]
    NodeIdTaken(NodeId),
    /// The node's key belongs to a node with another number.
    #[error("this node is already in the cluster as node {0}: start it with --id {0}")]
    NodeKnownAs(NodeId),
    /// The key belongs to a node that was removed.
    #[error(
        "this node was removed from the cluster: start it with an empty data directory to join anew"
    )]
    NodeRemoved,
    /// The node does not exist.
    #[error("there is no node {0} in the cluster")]
    UnknownNode(NodeId),
    /// The node is the last one, which cannot be removed.
    #[error("node {0} is the only node of the cluster")]
    LastNode(NodeId),
    /// Vms are placed on the node.
    #[error(
        "node {node} has vms placed on it ({vms}): delete them, or use --force to give up their disks"
    )]
    NodeHasVms {
        /// The node.
        node: NodeId,
        /// Names of the vms.
        vms: String,
    },
    /// The node holds the last copy of an image.
    #[error(
        "node {node} holds the last copy of {images}: wait for the copy elsewhere, or use --force to give it up"
    )]
    NodeHasLastCopy {
        /// The node.
        node: NodeId,
        /// Names of the images.
        images: String,
    },
    /// The cluster already has as many of something as it may.
    #[error("the cluster has {limit} {what} already, which is the limit")]
    LimitReached {
        /// Kind of the items that are limited.
        what: String,
        /// The limit.
        limit: u64,
    },
    /// The client is the last admin, which can be neither revoked nor given a lesser role.
    #[error("this is the only admin: make another client admin first with `blixard client grant`")]
    LastAdmin,
    /// The client does not exist.
    #[error("no such client key")]
    UnknownClient,
    /// An image with this name and other content exists.
    #[error(
        "an image named {0} exists with other content: choose another name, or delete it first"
    )]
    ImageNameTaken(ImageName),
    /// The catalog has the same content under another name.
    #[error("the same image is in the catalog as {0}")]
    ImageKnownAs(ImageName),
    /// The image does not exist.
    #[error("there is no such image")]
    UnknownImage,
    /// Vms use the image.
    #[error("image {image} is used by {vms}: delete them first")]
    ImageInUse {
        /// The image.
        image: ImageName,
        /// Names of the vms.
        vms: String,
    },
    /// A vm with this name exists.
    #[error("a vm named {0} exists already")]
    VmNameTaken(VmName),
    /// The vm does not exist.
    #[error("there is no such vm")]
    UnknownVm,
    /// The vm is being deleted.
    #[error("vm {0} is being deleted")]
    VmDeleting(VmName),
    /// The command is about an outdated placement or run of the vm.
    #[error("the placement is stale: the vm is at epoch {epoch}")]
    StaleEpoch {
        /// Current epoch of the vm.
        epoch: u64,
    },
    /// The vm already has a node.
    #[error("the vm is placed on node {0} already")]
    AlreadyPlaced(NodeId),
    /// The node cannot carry the vm.
    #[error("node {node} cannot carry the vm: {reason}")]
    DoesNotFit {
        /// The node.
        node: NodeId,
        /// Reason, such as a missing resource.
        reason: String,
    },
    /// The actor has no right to this change.
    #[error("{0}")]
    NotAllowed(String),
    /// Another request had the same id.
    #[error("another request had this id: give each request an id of its own")]
    RequestIdTaken,
    /// The node has to keep its copy of an image.
    #[error("node {node} keeps its copy of image {image}: {reason}")]
    CopyNeeded {
        /// The image.
        image: ImageName,
        /// The node.
        node: NodeId,
        /// Reason why the copy is needed.
        reason: String,
    },
    /// Another recipient of notifications has the name.
    #[error(
        "a recipient named {0} exists already: choose another name with --name, or remove it first"
    )]
    RecipientNameTaken(RecipientName),
    /// No recipient of notifications has the name.
    #[error("there is no recipient named {0}: see `blixard notify list`")]
    UnknownRecipient(RecipientName),
    /// The VM has another definition than the one that the request expects.
    #[error("VM {vm} was changed since it was read, and has revision {revision}: read it again")]
    StaleRevision {
        /// The VM.
        vm: VmName,
        /// Its present revision.
        revision: Revision,
    },
    /// The request is well formed, but the objects that it names do not allow it. Below feature level 5, apply gives
    /// each [`Rejection::Refused`] this form.
    #[error("{0}")]
    Impossible(String),
    /// The VM is protected against deletion.
    #[error("VM {0} is locked: `blixard vm set {0} --locked=off` allows its deletion")]
    VmProtected(VmName),
    /// No target for backups has the name.
    #[error("there is no target named {0}: see `blixard backup target list`")]
    UnknownTarget(TargetName),
    /// The VM has no such snapshot.
    #[error("VM {vm} has no snapshot {snapshot}: see `blixard vm snapshot list {vm}`")]
    UnknownSnapshot {
        /// The VM.
        vm: VmName,
        /// Name or id of the snapshot.
        snapshot: String,
    },
    /// No volume has the name.
    #[error("there is no volume named {0}: see `blixard volume list`")]
    UnknownVolume(VolumeName),
    /// No project has the name. This and the next variants occur from feature level 4 on.
    #[error("there is no project named {0}: see `blixard project list`")]
    UnknownProject(ProjectName),
    /// A project with this name exists.
    #[error("a project named {0} exists already: `blixard project set {0}` changes it")]
    ProjectNameTaken(ProjectName),
    /// The change would raise a sum of a project above its limit.
    #[error("{0}")]
    OverQuota(String),
    /// No rule of single sign-on has the id.
    #[error("there is no rule {0}: see `blixard sso list`")]
    UnknownRule(RuleId),
    /// No policy has the name.
    #[error("there is no policy named {0}: see `blixard policy list`")]
    UnknownPolicy(PolicyName),
    /// A policy with this name exists.
    #[error("a policy named {0} exists already: `blixard policy set {0}` changes it")]
    PolicyNameTaken(PolicyName),
    /// A policy no longer has the revision that a change of it expects.
    #[error("policy {0} was changed meanwhile: read it again, and repeat the change")]
    StalePolicy(PolicyName),
    /// The guest of a VM does not have this snapshot or backup.
    #[error("{point} is not attached to VM {vm}: see `blixard backup attachments {vm}`")]
    NotAttached {
        /// The VM.
        vm: VmName,
        /// The snapshot or backup.
        point: PointId,
    },
    /// A node has no pool of this name.
    #[error("node {0} has no pool named {1}: see `blixard pool list`")]
    UnknownPool(NodeId, PoolName),
    /// A node has no device of this name.
    #[error("node {0} has no device named {1}: see `blixard device list`")]
    UnknownDevice(NodeId, DeviceName),
    /// The objects that the request names do not allow it. Apply answers so from feature level 5 on, and the checks
    /// without a command at each level.
    #[error("{0}")]
    Refused(Refusal),
}
