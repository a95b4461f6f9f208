//! Events of the cluster.

use blixard_core::{
    AvailabilityEventKind, EventKind, ImageName, NodeId, StorageEventKind, Text, UnixMs, VmName,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An event in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct EventView {
    /// Sequence number. It rises by one with each event, and is the same on all nodes.
    pub number: u64,
    /// Time of the event.
    pub at: UnixMs,
    /// Kind of the event in two words, such as `vm started` or `node lost`.
    pub kind: String,
    /// Vm that the event is about, by its name at that time.
    pub vm: Option<VmName>,
    /// Image that the event is about.
    pub image: Option<ImageName>,
    /// Node that the event is about, or on which it happened.
    pub node: Option<NodeId>,
    /// Name of the client that caused the event, or the node that decided or noticed it, such as `node 2`.
    pub by: String,
    /// Description of the event in a sentence.
    pub text: String,
    /// That sentence in parts, if it mentions a host. Nodes before release 0.5.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parts: Option<Text>,
    /// Details of an event of the kind `failed over`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<FailoverEventView>,
}

/// A failover that has happened.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FailoverEventView {
    /// The lost node; `null` if a user asked for the failover, or a pool has failed.
    pub from: Option<NodeId>,
    /// Instant of the replica's point. Later writes are lost. It is `null` for a VM without disks, and for a
    /// replica with every flushed write.
    pub point_at: Option<UnixMs>,
}

impl FailoverEventView {
    /// Returns the details of an event, if it is a failover.
    pub fn of(event: &EventKind) -> Option<Self> {
        match event {
            EventKind::Availability(event) => match event.what {
                AvailabilityEventKind::Restarted { from, point_at } => Some(Self {
                    from: Some(from),
                    point_at,
                }),
                AvailabilityEventKind::LeftPool { point_at, .. } => Some(Self {
                    from: None,
                    point_at,
                }),
                AvailabilityEventKind::RestartedInSync { from, is_fenced } => Some(Self {
                    from: is_fenced.then_some(from),
                    point_at: None,
                }),
                _ => None,
            },
            EventKind::Storage(event) => match event.what {
                StorageEventKind::FailedOver(at) => Some(Self {
                    from: None,
                    point_at: Some(at),
                }),
                _ => None,
            },
            _ => None,
        }
    }
}

/// Selects events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// Only events about this vm.
    pub vm: Option<VmName>,
    /// Only events about this node.
    pub node: Option<NodeId>,
}
