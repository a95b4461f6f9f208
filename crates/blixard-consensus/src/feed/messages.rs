//! The messages on a stream of the feed. The receiver sends a [`Pull`], the source answers with an [`Offer`], and so on.
//!
//! A later release may append fields to a pull or an offer, because a decoder ignores the rest of a frame.

use std::io;

use blixard_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::environment::{LogId, Vote};
use crate::wire::decode;

/// A receiver's request for entries and news.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Pull {
    /// Index of the first entry that the receiver wants.
    pub(crate) next_index: u64,
    /// Index of the last entry that the receiver has applied.
    pub(crate) applied: u64,
    /// Term of the receiver's vote.
    pub(crate) term: u64,
    /// Members below the receiver. The list is empty if the receiver has sent it a moment ago.
    pub(crate) sightings: Vec<Sighting>,
}

/// News of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sighting {
    pub(crate) node: NodeId,
    /// Time since the member's source has heard from it.
    pub(crate) age_ms: u32,
    /// Index of the last entry that the member had applied then.
    pub(crate) applied: u64,
}

/// A source's answer to a pull. The stream ends after a refusal.
pub(crate) type Offer = Result<SourceStatus, FeedRefusal>;

/// The state of a source.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SourceStatus {
    /// `None` while the source knows no leader.
    pub(crate) position: Option<SourcePosition>,
    /// True if the frame of an append request follows.
    pub(crate) has_entries: bool,
}

/// How far a source has followed its leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SourcePosition {
    /// The vote of the leader. Its log contains `applied`.
    pub(crate) vote: Vote,
    /// The last entry that the source has applied.
    pub(crate) applied: LogId,
    /// Time since the source last had all that the leader had committed, if it ever had.
    pub(crate) lag_ms: Option<u32>,
}

/// Reason why a node is no source for a receiver.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum FeedRefusal {
    /// The node has no feed, or does not know the receiver as a member.
    NotFed,
    /// The node has as many receivers as it may.
    Full,
    /// The node no longer has the first wanted entry.
    Purged,
    /// The receiver has a later term, so it would refuse the node's entries.
    EarlierTerm,
}

/// Decodes a pull and the offer that follows it, and encodes both again. Fuzzing uses this to check the decoders.
#[doc(hidden)]
pub fn reread_feed(exchange: &[u8]) -> io::Result<Vec<u8>> {
    postcard::to_vec(&decode::<(Pull, Offer)>(exchange)?).map_err(io::Error::other)
}
