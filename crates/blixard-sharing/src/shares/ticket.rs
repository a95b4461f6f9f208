//! Ticket of a share: the node that has it, the secret that gives access, and the hash of its listing.

use std::fmt;
use std::str::FromStr;

use blixard_core::Part;
use serde::{Deserialize, Serialize};

use super::listing::LISTING_BYTES_MAX;
use blixard_transport::{PeerAddress, TicketError, TicketKind, decode_content};

/// Ticket with which a share can be fetched from anywhere, without being a member or a client of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareTicket {
    /// Node that has the share.
    pub node: PeerAddress,
    /// Secret that gives access. The node stores only its hash.
    pub secret: [u8; 32],
    /// Hash and length of the listing, so that no node can send other content.
    pub listing: Part,
}

impl fmt::Debug for ShareTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "ShareTicket(of {}, at {})",
            self.listing.hash.short(),
            self.node.endpoint.short()
        )
    }
}

impl ShareTicket {
    /// Decodes the content of a ticket.
    pub(crate) fn decode(content: &[u8]) -> Result<Self, TicketError> {
        decode_content(content, |ticket: &Self| {
            (1..=LISTING_BYTES_MAX as u64).contains(&ticket.listing.bytes)
        })
    }
}

impl fmt::Display for ShareTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&TicketKind::Share.seal(self))
    }
}

impl FromStr for ShareTicket {
    type Err = TicketError;
    fn from_str(text: &str) -> Result<Self, TicketError> {
        Self::decode(&TicketKind::Share.unseal(text)?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::{BlobHash, EndpointId};

    use super::*;

    #[test]
    fn a_ticket_round_trips_and_hides_its_secret() {
        let addresses = vec!["127.0.0.1:7001".parse().unwrap()];
        let node = PeerAddress {
            endpoint: EndpointId([7; 32]),
            addresses,
            relay_url: None,
        };
        let ticket = ShareTicket {
            node,
            secret: [9; 32],
            listing: Part {
                hash: BlobHash([3; 32]),
                bytes: 70,
            },
        };
        assert_eq!(ticket.to_string().parse(), Ok(ticket.clone()));
        assert!(!format!("{ticket:?}").contains("9, 9"));
        for bytes in [0, LISTING_BYTES_MAX as u64 + 1] {
            let endless = ShareTicket {
                listing: Part {
                    bytes,
                    ..ticket.listing
                },
                ..ticket.clone()
            };
            assert_eq!(
                endless.to_string().parse::<ShareTicket>(),
                Err(TicketError::Content)
            );
        }
    }
}
