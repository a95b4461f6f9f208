//! Ticket of a document: the nodes that serve it, the secret that gives access, and the right to read or write.

use std::fmt;
use std::str::FromStr;

use blixard_core::DocumentName;
use iroh_docs::{NamespaceId, NamespaceSecret};
use serde::{Deserialize, Serialize};

use super::stored::Space;
use blixard_transport::{PeerAddress, TicketError, TicketKind, decode_content};

/// Limit on the nodes in a ticket. One reachable node is enough, and more nodes would make the ticket too long to paste
/// comfortably.
pub const TICKET_NODES_MAX: usize = 8;

/// Access that a ticket gives to its document.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DocumentRight {
    /// Read. Holds the document's public key, with which all of its entries are verified.
    Read([u8; 32]),
    /// Read and write. Holds the document's secret key.
    Write([u8; 32]),
}

impl DocumentRight {
    /// Returns true for a ticket that allows writing.
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Write(_))
    }
}

/// Ticket with which another cluster reads a document, or also writes it, without becoming a member.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentTicket {
    /// Nodes that serve the document.
    pub nodes: Vec<PeerAddress>,
    /// Secret that gives access. The nodes store only its hash.
    pub secret: [u8; 32],
    /// Name of the document in the cluster that shares it.
    pub name: DocumentName,
    /// Access that the ticket gives.
    pub right: DocumentRight,
}

impl fmt::Debug for DocumentTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "DocumentTicket(of {}, at {} nodes)",
            self.name,
            self.nodes.len()
        )
    }
}

impl DocumentTicket {
    /// Decodes the content of a ticket.
    pub(crate) fn decode(content: &[u8]) -> Result<Self, TicketError> {
        decode_content(content, |ticket: &Self| {
            (1..=TICKET_NODES_MAX).contains(&ticket.nodes.len())
        })
    }

    /// Returns the document as the store identifies it.
    pub(super) fn space(&self) -> Space {
        match &self.right {
            DocumentRight::Read(id) => Space {
                id: NamespaceId::from(id),
                secret: None,
            },
            DocumentRight::Write(secret) => {
                Space::written_with(NamespaceSecret::from_bytes(secret))
            }
        }
    }
}

impl fmt::Display for DocumentTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&TicketKind::Document.seal(self))
    }
}

impl FromStr for DocumentTicket {
    type Err = TicketError;
    fn from_str(text: &str) -> Result<Self, TicketError> {
        Self::decode(&TicketKind::Document.unseal(text)?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::EndpointId;

    use super::*;

    #[test]
    fn a_ticket_round_trips_and_hides_its_secrets() {
        let node = PeerAddress {
            endpoint: EndpointId([7; 32]),
            addresses: vec!["127.0.0.1:7001".parse().unwrap()],
            relay_url: None,
        };
        let right = DocumentRight::Write([8; 32]);
        let ticket = DocumentTicket {
            nodes: vec![node.clone()],
            secret: [9; 32],
            name: DocumentName::config(),
            right,
        };
        assert_eq!(ticket.to_string().parse(), Ok(ticket.clone()));
        let shown = format!("{ticket:?}");
        assert!(
            !shown.contains("9, 9") && !shown.contains("8, 8"),
            "{shown}"
        );
        for nodes in [vec![], vec![node; TICKET_NODES_MAX + 1]] {
            let odd = DocumentTicket {
                nodes,
                ..ticket.clone()
            };
            assert_eq!(
                odd.to_string().parse::<DocumentTicket>(),
                Err(TicketError::Content)
            );
        }
        let read = DocumentTicket {
            right: DocumentRight::Read(ticket.space().id.to_bytes()),
            ..ticket.clone()
        };
        assert_eq!(read.space().id, ticket.space().id);
        assert!(read.space().secret.is_none() && ticket.space().secret.is_some());
    }
}
