//! Facts that nodes report for the history.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{ImageId, NodeId, VmId};

/// Fact that a node reports because no command shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Note {
    /// The sender is the leader.
    Leads {
        /// Its term.
        term: u64,
    },
    /// The present voters.
    Voters(BTreeSet<NodeId>),
    /// A member does not answer the leader.
    Lost(NodeId),
    /// A lost member answers again.
    Back(NodeId),
    /// The process of the sender started.
    Started {
        /// Guests that kept running while it was down.
        adopted: Vec<VmId>,
    },
    /// The sender could not fetch an image. It reports this once for each image until the image is complete.
    ImageFailing {
        /// The image.
        image: ImageId,
        /// Cause of the failure, for people.
        reason: String,
        /// True if the sender will try again without a request of a user.
        retrying: bool,
    },
    /// The sender reaches another node by another network path than before, and this has lasted for a while.
    Path {
        /// The other node.
        to: NodeId,
        /// True if packets go directly from host to host, false if they go through a relay or other nodes.
        is_direct: bool,
    },
}
