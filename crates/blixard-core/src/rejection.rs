//! Reasons to reject a command. A rejection is an answer, not a failure: every replica gives the same one.
//!
//! The variants here are released, and `rejection_text.rs` has their texts. A new reason belongs in the `refusal.rs`
//! of its topic.

use serde::{Deserialize, Serialize};

use crate::notification::RecipientName;
use crate::vm::VmName;
use crate::{
    ClusterId, DeviceName, ImageName, NodeId, PointId, PolicyName, PoolName, ProjectName, Refusal,
    Revision, RuleId, TargetName, TokenId, VolumeName,
};

/// Reason why a command was rejected, with advice for the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    /// The command came before the first one, [`crate::Change::InitCluster`].
    NoCluster,
    /// The command is a second [`crate::Change::InitCluster`].
    ClusterExists(ClusterId),
    /// A value is outside its limits. Below feature level 5, apply gives each such [`Rejection::Refused`] this form.
    Invalid(String),
    /// The token does not exist.
    UnknownToken(TokenId),
    /// The secret does not belong to the token.
    WrongSecret,
    /// The token has expired.
    TokenExpired,
    /// The token has no uses left.
    TokenUsedUp,
    /// The token was revoked.
    TokenRevoked,
    /// A new node presented no token.
    TokenMissing,
    /// The node's number belongs to a node with another key.
    NodeIdTaken(NodeId),
    /// The node's key belongs to a node with another number.
    NodeKnownAs(NodeId),
    /// The key belongs to a node that was removed.
    NodeRemoved,
    /// The node does not exist.
    UnknownNode(NodeId),
    /// The node is the last one, which cannot be removed.
    LastNode(NodeId),
    /// Vms are placed on the node.
    NodeHasVms {
        /// The node.
        node: NodeId,
        /// Names of the vms.
        vms: String,
    },
    /// The node holds the last copy of an image.
    NodeHasLastCopy {
        /// The node.
        node: NodeId,
        /// Names of the images.
        images: String,
    },
    /// The cluster already has as many of something as it may.
    LimitReached {
        /// Kind of the items that are limited.
        what: String,
        /// The limit.
        limit: u64,
    },
    /// The client is the last admin, which can be neither revoked nor given a lesser role.
    LastAdmin,
    /// The client does not exist.
    UnknownClient,
    /// An image with this name and other content exists.
    ImageNameTaken(ImageName),
    /// The catalog has the same content under another name.
    ImageKnownAs(ImageName),
    /// The image does not exist.
    UnknownImage,
    /// Vms use the image.
    ImageInUse {
        /// The image.
        image: ImageName,
        /// Names of the vms.
        vms: String,
    },
    /// A vm with this name exists.
    VmNameTaken(VmName),
    /// The vm does not exist.
    UnknownVm,
    /// The vm is being deleted.
    VmDeleting(VmName),
    /// The command is about an outdated placement or run of the vm.
    StaleEpoch {
        /// Current epoch of the vm.
        epoch: u64,
    },
    /// The vm already has a node.
    AlreadyPlaced(NodeId),
    /// The node cannot carry the vm.
    DoesNotFit {
        /// The node.
        node: NodeId,
        /// Reason, such as a missing resource.
        reason: String,
    },
    /// The actor has no right to this change: the form of such a [`Rejection::Refused`] below feature level 5.
    NotAllowed(String),
    /// Another request had the same id.
    RequestIdTaken,
    /// The node has to keep its copy of an image.
    CopyNeeded {
        /// The image.
        image: ImageName,
        /// The node.
        node: NodeId,
        /// Reason why the copy is needed.
        reason: String,
    },
    /// Another recipient of notifications has the name.
    RecipientNameTaken(RecipientName),
    /// No recipient of notifications has the name.
    UnknownRecipient(RecipientName),
    /// The VM has another definition than the one that the request expects.
    StaleRevision {
        /// The VM.
        vm: VmName,
        /// Its present revision.
        revision: Revision,
    },
    /// The request is well formed, but the objects that it names do not allow it. Below feature level 5, apply gives
    /// each such [`Rejection::Refused`] this form.
    Impossible(String),
    /// The VM is protected against deletion.
    VmProtected(VmName),
    /// No target for backups has the name.
    UnknownTarget(TargetName),
    /// The VM has no such snapshot.
    UnknownSnapshot {
        /// The VM.
        vm: VmName,
        /// Name or id of the snapshot.
        snapshot: String,
    },
    /// No volume has the name.
    UnknownVolume(VolumeName),
    /// No project has the name. This and the next variants occur from feature level 4 on.
    UnknownProject(ProjectName),
    /// A project with this name exists.
    ProjectNameTaken(ProjectName),
    /// A project would exceed a limit: the form of such a [`Rejection::Refused`] below feature level 5.
    OverQuota(String),
    /// No rule of single sign-on has the id.
    UnknownRule(RuleId),
    /// No policy has the name.
    UnknownPolicy(PolicyName),
    /// A policy with this name exists.
    PolicyNameTaken(PolicyName),
    /// A policy no longer has the revision that a change of it expects.
    StalePolicy(PolicyName),
    /// The guest of a VM does not have this snapshot or backup.
    NotAttached {
        /// The VM.
        vm: VmName,
        /// The snapshot or backup.
        point: PointId,
    },
    /// A node has no pool of this name.
    UnknownPool(NodeId, PoolName),
    /// A node has no device of this name.
    UnknownDevice(NodeId, DeviceName),
    /// A topic has refused the request. Apply returns this variant from feature level 5 on. Checks outside of apply
    /// return it at every level.
    Refused(Refusal),
}
