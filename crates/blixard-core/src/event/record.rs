//! History of the cluster: the last events, and the facts that the leader noted last.
//!
//! Every event follows from a command, so all replicas have the same events and a restart loses none. Some things
//! happen without a command, such as an election or a node that falls silent. The leader or the node itself proposes a
//! [`Note`] for them, which becomes an event.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::cluster::{Actor, ClientRole, FeatureLevel, Settings};
use crate::disk::StorageEvent;
use crate::lease::AvailabilityEvent;
use crate::migration::MigrationEvent;
use crate::notification::RecipientName;
use crate::point::JobKind;
use crate::vm::VmName;
use crate::{ImageName, NodeId, TargetName, TokenId, UnixMs};

/// Event in the history of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Number of the event. The first event has number 1, and each further event the next number.
    pub number: u64,
    /// Time of the event, by the clock of the node that accepted the command.
    pub at: UnixMs,
    /// Origin of the command that caused it.
    pub by: Actor,
    /// Content of the event.
    pub what: EventKind,
}

/// Kind of an event, with its details. Items appear under the names that they had at the time, since they may no longer
/// exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The cluster was created.
    Founded {
        /// The node that created it.
        node: NodeId,
    },
    /// A node joined the cluster.
    NodeJoined {
        /// The node.
        node: NodeId,
    },
    /// A node was removed from the cluster.
    NodeRemoved {
        /// The node.
        node: NodeId,
        /// True if the removal was forced, so that data may have been lost.
        force: bool,
    },
    /// A node's process started and has caught up.
    NodeStarted {
        /// The node.
        node: NodeId,
    },
    /// A node no longer answers the leader.
    NodeLost {
        /// The node.
        node: NodeId,
    },
    /// A node answers again.
    NodeBack {
        /// The node.
        node: NodeId,
    },
    /// Another node became the leader.
    LeaderChanged {
        /// The node.
        node: NodeId,
        /// The term of the leader.
        term: u64,
    },
    /// The set of voters changed.
    VotersChanged {
        /// The present voters.
        voters: BTreeSet<NodeId>,
    },
    /// Settings of the cluster were changed.
    SettingsChanged {
        /// The new settings.
        settings: Settings,
    },
    /// A join token was created.
    TokenMade {
        /// The token.
        token: TokenId,
    },
    /// A join token was revoked.
    TokenRevoked {
        /// The token.
        token: TokenId,
    },
    /// A client got access to the cluster, or another role.
    ClientGranted {
        /// Its name.
        name: String,
        /// Its role.
        role: ClientRole,
    },
    /// A client lost its access to the cluster.
    ClientRevoked {
        /// Its name.
        name: String,
    },
    /// An image was added to the catalog.
    ImageAdded {
        /// The image.
        image: ImageName,
        /// The node with its first copy.
        node: NodeId,
    },
    /// A node was assigned a copy of an image, which it has to fetch.
    ImageWanted {
        /// The image.
        image: ImageName,
        /// The node.
        node: NodeId,
    },
    /// A node has a copy of an image.
    ImageFetched {
        /// The image.
        image: ImageName,
        /// The node.
        node: NodeId,
    },
    /// A node no longer has a copy of an image.
    ImageDropped {
        /// The image.
        image: ImageName,
        /// The node.
        node: NodeId,
    },
    /// An image was removed from the catalog.
    ImageRemoved {
        /// The image.
        image: ImageName,
    },
    /// A vm was created.
    VmCreated {
        /// The vm.
        vm: VmName,
    },
    /// A user gave an order to a vm.
    VmOrdered {
        /// The vm.
        vm: VmName,
        /// The order.
        order: VmRequest,
    },
    /// A vm was placed on a node.
    VmPlaced {
        /// The vm.
        vm: VmName,
        /// The node.
        node: NodeId,
    },
    /// A guest runs.
    VmStarted {
        /// The vm.
        vm: VmName,
        /// The node.
        node: NodeId,
        /// Restarts by the restart policy in this run.
        restarts: u32,
    },
    /// A guest stopped, as requested.
    VmStopped {
        /// The vm.
        vm: VmName,
        /// The node.
        node: NodeId,
        /// End of the guest, in words.
        reason: String,
    },
    /// A guest ended by itself, or could not be started.
    VmFailed {
        /// The vm.
        vm: VmName,
        /// The node.
        node: NodeId,
        /// Cause of the failure.
        reason: String,
        /// True if the node will try again without a request of a user.
        retrying: bool,
    },
    /// A guest kept running while the process of its node was down.
    VmAdopted {
        /// The vm.
        vm: VmName,
        /// The node.
        node: NodeId,
    },
    /// The node of a vm was removed from the cluster, and the vm lost its disk.
    VmLost {
        /// The vm.
        vm: VmName,
        /// The node on which it was placed.
        node: NodeId,
    },
    /// A vm and all its files were deleted.
    VmDeleted {
        /// The vm.
        vm: VmName,
    },
    /// A node could not fetch an image.
    ImageFailing {
        /// The image.
        image: ImageName,
        /// The node.
        node: NodeId,
        /// Cause of the failure.
        reason: String,
        /// True if the node will try again without a request of a user.
        retrying: bool,
    },
    /// A node was assigned a prefetch of an image.
    ImageAhead {
        /// The image.
        image: ImageName,
        /// The node.
        node: NodeId,
        /// Reason for the prefetch.
        reason: String,
    },
    /// The cluster continued without the majority of its voters.
    Recovered {
        /// The node with which it continued.
        node: NodeId,
        /// The nodes that were given up.
        lost: BTreeSet<NodeId>,
    },
    /// The network path between two nodes changed, and the change lasted.
    PathChanged {
        /// The node with the lower number.
        node: NodeId,
        /// The other one.
        to: NodeId,
        /// True if packets go directly from host to host, false if they go through a relay or other nodes.
        is_direct: bool,
    },
    /// The feature level rose.
    LevelRaised {
        /// The new level.
        level: FeatureLevel,
    },
    /// The definition of a VM was changed.
    VmChanged {
        /// The VM.
        vm: VmName,
        /// Names of the changed properties.
        properties: String,
    },
    /// A VM got another name.
    VmRenamed {
        /// The VM, by its new name.
        vm: VmName,
        /// Its old name.
        from: VmName,
    },
    /// A recipient of notifications was added.
    RecipientAdded {
        /// Its name.
        name: RecipientName,
    },
    /// A recipient of notifications was removed.
    RecipientRemoved {
        /// Its name.
        name: RecipientName,
    },
    /// An admin has replaced the secret for logins to guests.
    LoginsRotated,
    /// A target for backups was added, or got other credentials.
    TargetAdded {
        /// Its name.
        name: TargetName,
    },
    /// A target for backups was removed.
    TargetRemoved {
        /// Its name.
        name: TargetName,
    },
    /// A job of a VM has ended.
    JobEnded {
        /// The VM.
        vm: VmName,
        /// Its node.
        node: NodeId,
        /// The job.
        task: JobKind,
        /// Cause of its failure.
        failure: Option<String>,
    },
    /// Something has happened to a volume or a replica.
    Storage(StorageEvent),
    /// Something has happened to a lease or a protected VM.
    Availability(AvailabilityEvent),
    /// Something has happened to a move, a cordon or a suspended guest.
    Move(MigrationEvent),
    /// A retention has deleted backups of a VM, or has failed to.
    BackupsPruned {
        /// The VM.
        vm: VmName,
        /// Its node.
        node: NodeId,
        /// Target of the backups.
        target: TargetName,
        /// Number of deleted backups.
        deleted: u32,
        /// Reason why others remain, or why their space is not free.
        failure: Option<String>,
    },
}

/// Order of a user to a vm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VmRequest {
    /// Start the vm.
    Start,
    /// Stop the vm.
    Stop,
    /// Stop the vm and start it again.
    Restart,
    /// Delete the vm.
    Delete,
}

impl EventKind {
    /// Returns the event in two or three words, such as `vm started`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Founded { .. } => "cluster founded",
            Self::NodeJoined { .. } => "node joined",
            Self::NodeRemoved { .. } => "node removed",
            Self::NodeStarted { .. } => "node started",
            Self::NodeLost { .. } => "node lost",
            Self::NodeBack { .. } => "node back",
            Self::LeaderChanged { .. } => "leader changed",
            Self::VotersChanged { .. } => "voters changed",
            Self::SettingsChanged { .. } => "settings changed",
            Self::TokenMade { .. } => "token made",
            Self::TokenRevoked { .. } => "token revoked",
            Self::ClientGranted { .. } => "client granted",
            Self::ClientRevoked { .. } => "client revoked",
            Self::ImageAdded { .. } => "image added",
            Self::ImageWanted { .. } => "image wanted",
            Self::ImageFetched { .. } => "image fetched",
            Self::ImageDropped { .. } => "image dropped",
            Self::ImageRemoved { .. } => "image removed",
            Self::VmCreated { .. } => "vm created",
            Self::VmOrdered { .. } => "vm ordered",
            Self::VmPlaced { .. } => "vm placed",
            Self::VmStarted { restarts: 0, .. } => "vm started",
            Self::VmStarted { .. } => "vm restarted",
            Self::VmStopped { .. } => "vm stopped",
            Self::VmFailed { .. } => "vm failed",
            Self::VmAdopted { .. } => "vm adopted",
            Self::VmLost { .. } => "vm lost",
            Self::VmDeleted { .. } => "vm deleted",
            Self::ImageFailing { .. } => "image failing",
            Self::ImageAhead { .. } => "image ahead",
            Self::Recovered { .. } => "cluster recovered",
            Self::PathChanged { .. } => "path changed",
            Self::LevelRaised { .. } => "level raised",
            Self::VmChanged { .. } => "vm changed",
            Self::VmRenamed { .. } => "vm renamed",
            Self::RecipientAdded { .. } => "recipient added",
            Self::RecipientRemoved { .. } => "recipient removed",
            Self::LoginsRotated => "logins rotated",
            Self::TargetAdded { .. } => "target added",
            Self::TargetRemoved { .. } => "target removed",
            Self::JobEnded { task, failure, .. } => {
                task.event_names()[usize::from(failure.is_some())]
            }
            Self::BackupsPruned { failure: None, .. } => "backups pruned",
            Self::BackupsPruned { .. } => "retention failed",
            Self::Storage(event) => event.name(),
            Self::Availability(event) => event.name(),
            Self::Move(event) => event.name(),
        }
    }

    /// Returns the vm that the event is about.
    pub fn vm(&self) -> Option<&VmName> {
        match self {
            Self::VmCreated { vm }
            | Self::VmOrdered { vm, .. }
            | Self::VmPlaced { vm, .. }
            | Self::VmStarted { vm, .. }
            | Self::VmStopped { vm, .. }
            | Self::VmFailed { vm, .. }
            | Self::VmAdopted { vm, .. }
            | Self::VmLost { vm, .. }
            | Self::VmChanged { vm, .. }
            | Self::VmRenamed { vm, .. }
            | Self::JobEnded { vm, .. }
            | Self::BackupsPruned { vm, .. }
            | Self::VmDeleted { vm } => Some(vm),
            Self::Storage(event) => event.of.vm(),
            Self::Availability(event) => event.vm.as_ref(),
            Self::Move(event) => event.vm.as_ref(),
            _ => None,
        }
    }

    /// Returns the image that the event is about.
    pub fn image(&self) -> Option<&ImageName> {
        match self {
            Self::ImageAdded { image, .. }
            | Self::ImageWanted { image, .. }
            | Self::ImageFetched { image, .. }
            | Self::ImageDropped { image, .. }
            | Self::ImageFailing { image, .. }
            | Self::ImageAhead { image, .. }
            | Self::ImageRemoved { image } => Some(image),
            _ => None,
        }
    }

    /// Returns the node that the event is about, or on which it happened.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Founded { node }
            | Self::Recovered { node, .. }
            | Self::PathChanged { node, .. }
            | Self::NodeJoined { node }
            | Self::NodeRemoved { node, .. }
            | Self::NodeStarted { node }
            | Self::NodeLost { node }
            | Self::NodeBack { node }
            | Self::LeaderChanged { node, .. }
            | Self::ImageAdded { node, .. }
            | Self::ImageWanted { node, .. }
            | Self::ImageFetched { node, .. }
            | Self::ImageDropped { node, .. }
            | Self::ImageFailing { node, .. }
            | Self::ImageAhead { node, .. }
            | Self::VmPlaced { node, .. }
            | Self::VmStarted { node, .. }
            | Self::VmStopped { node, .. }
            | Self::VmFailed { node, .. }
            | Self::VmAdopted { node, .. }
            | Self::JobEnded { node, .. }
            | Self::BackupsPruned { node, .. }
            | Self::VmLost { node, .. } => Some(*node),
            Self::Storage(event) => event.node,
            Self::Availability(event) => Some(event.node),
            Self::Move(event) => Some(event.node),
            _ => None,
        }
    }
}

/// The kept part of the cluster's history.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct History {
    /// The last events, oldest first.
    pub events: VecDeque<Event>,
    /// Number of all events so far, including those no longer kept.
    pub count: u64,
    /// Last noted leader, and its term.
    pub leader: Option<(NodeId, u64)>,
    /// Last noted voters.
    pub voters: BTreeSet<NodeId>,
    /// Members that were noted as lost.
    pub lost: BTreeSet<NodeId>,
}

impl History {
    /// Returns the nodes that `me` last reported as reachable only through a relay or other nodes. Without a report,
    /// nodes count as directly reachable.
    pub fn indirect_peers(&self, me: NodeId) -> BTreeSet<NodeId> {
        let mut found = BTreeSet::new();
        for event in &self.events {
            match event.what {
                EventKind::PathChanged {
                    node,
                    to,
                    is_direct: false,
                } if node == me => drop(found.insert(to)),
                EventKind::PathChanged {
                    node,
                    to,
                    is_direct: true,
                } if node == me => drop(found.remove(&to)),
                _ => {}
            }
        }
        found
    }
}
