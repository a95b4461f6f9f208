//! Request of the protocol `blixard/share/1`. Each stream carries one request, followed only by the requested bytes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Limit on the length of a request: a secret, a part and a number.
pub(super) const REQUEST_BYTES_MAX: usize = 64;

/// Request for a part of a share, from a given byte on.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// Secret of the ticket.
    pub(crate) secret: [u8; 32],
    /// Requested part.
    pub(crate) part: SharePart,
    /// Position of the first requested byte: a multiple of `PIECE_BYTES`, the unit in which a blob is verified.
    pub(crate) from_bytes: u64,
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Request({:?} from {})", self.part, self.from_bytes)
    }
}

/// Part of a share. Each is a blob. The ticket holds the hash of the listing, and the listing that of the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SharePart {
    /// The encoded listing.
    Listing,
    /// The content of all files.
    Content,
}

impl Request {
    /// Decodes a request.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(bytes) {
            Ok((request, [])) => Some(request),
            _ => None,
        }
    }

    /// Encodes the request.
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data always encodes into memory")
    }
}
