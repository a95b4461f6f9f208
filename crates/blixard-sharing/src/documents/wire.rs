//! Messages of the protocol `blixard/documents/1`. Each stream carries one request and one answer. A request is the
//! length of its head, the head, and the value if it writes one.

use std::fmt;

use blixard_core::{BlobHash, DocumentKey};
use iroh_docs::SignedEntry;
use serde::{Deserialize, Serialize};

use super::VALUE_BYTES_MAX;
use super::sums::{BUCKETS, SUM_BYTES, Sums};

/// Bytes of all entries in one answer. A client that lacks more entries asks again.
pub(super) const PAGE_BYTES: usize = 512 << 10;
/// Longest head of a request: all checksums, or an entry with the longest key.
pub(super) const HEAD_BYTES_MAX: usize = 4 << 10;
/// Longest answer: a value, or a page of entries with the checksums.
pub(super) const ANSWER_BYTES_MAX: usize = VALUE_BYTES_MAX as usize + (64 << 10);
/// Length of the shortest identifier of an entry: the public keys of its document and its author. iroh-docs would panic
/// on a shorter one.
const ENTRY_ID_BYTES_MIN: usize = 64;

/// Request of a ticket holder.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// Secret of the ticket.
    pub(super) secret: [u8; 32],
    /// Operation on the document.
    pub(super) ask: Ask,
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Request({})", self.ask.word())
    }
}

/// Operation that a ticket holder asks for.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ask {
    /// Get the entries of each bucket that differs.
    Compare {
        /// Checksums of the client's entries.
        sums: Sums,
        /// Number of differing entries that the client has already received, and that the answer leaves out.
        skip: u32,
        /// Hash of all checksums that the client received last. While it still matches, the node waits for a change
        /// before it answers.
        seen: Option<[u8; 32]>,
    },
    /// Get the value of a key.
    Value {
        /// The key.
        key: DocumentKey,
        /// Hash of the value, from its entry.
        hash: BlobHash,
    },
    /// Store an entry. Its value follows, unless the entry is a deletion.
    Give {
        /// The entry, signed with the keys of the document and of its author.
        entry: Box<SignedEntry>,
    },
}

impl Ask {
    /// Name of the operation in the log.
    pub(super) fn word(&self) -> &'static str {
        match self {
            Self::Compare { .. } => "compare",
            Self::Value { .. } => "value",
            Self::Give { .. } => "give",
        }
    }
}

/// Answer to a request.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DocumentResponse {
    /// Entries of buckets that differ.
    Entries {
        /// Checksums of the answering node's entries.
        sums: Sums,
        /// One page of the entries.
        entries: Vec<SignedEntry>,
        /// True when more entries follow on the next page.
        is_more: bool,
    },
    /// The value. `None` when the key has another value by now, or the value is not available.
    Value(Option<Vec<u8>>),
    /// Result of storing an entry.
    Given(Result<(), Refused>),
}

/// Reason why an entry was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refused {
    /// The ticket is for reading.
    #[error("the ticket is for reading only")]
    ReadOnly,
    /// The entry is not valid for this document, is not signed correctly, or is dated too far ahead.
    #[error("the entry is not signed for this document, or is dated too far ahead")]
    Unsound,
    /// The received bytes are not the value of the entry.
    #[error("the value does not match the entry")]
    WrongValue,
    /// The document is full.
    #[error("the document is full")]
    Full,
    /// The node failed.
    #[error("the node failed")]
    Failed,
}

/// Checks that an entry's identifier is long enough for iroh-docs to slice it.
fn is_whole(entry: &SignedEntry) -> bool {
    entry.entry().id().as_ref().len() >= ENTRY_ID_BYTES_MIN
}

/// Checks that there is exactly one checksum for each bucket.
fn is_all(sums: &Sums) -> bool {
    sums.len() == BUCKETS * SUM_BYTES
}

impl Request {
    /// Decodes the head of a request.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (request, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        let is_sound = match &request.ask {
            Ask::Compare { sums, .. } => is_all(sums),
            Ask::Value { .. } => true,
            Ask::Give { entry } => is_whole(entry),
        };
        if !rest.is_empty() || !is_sound {
            return None;
        }
        Some(request)
    }

    /// Encodes the head of the request.
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data always encodes into memory")
    }
}

impl DocumentResponse {
    /// Decodes an answer.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (answer, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        let is_sound = match &answer {
            Self::Entries { sums, entries, .. } => is_all(sums) && entries.iter().all(is_whole),
            Self::Value(_) | Self::Given(_) => true,
        };
        if !rest.is_empty() || !is_sound {
            return None;
        }
        Some(answer)
    }

    /// Encodes the answer.
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data always encodes into memory")
    }
}
