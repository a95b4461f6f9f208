//! Names of the protocols that run over the transport.

/// A protocol between nodes, or between a client and a node. Both sides use the same names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Protocol {
    /// Consensus, between members.
    Raft,
    /// Requests between members: consoles, logs and live views of each other's VMs.
    Peer,
    /// Packets that members forward for each other.
    Hop,
    /// The control API, for clients.
    Api,
    /// Requests to join the cluster. Open to any key: one request of limited size per connection.
    Join,
    /// Shared files, for peers that have a ticket. Open to any key: requests of limited size, each with the secret
    /// of the ticket.
    Share,
    /// Image content, between members.
    Blobs,
    /// Synchronization of documents, between members.
    Documents,
    /// Values of documents, between members.
    Values,
    /// Documents of this cluster, for peers that have a ticket. Open to any key: requests of limited size, each
    /// with the secret of the ticket.
    SharedDocuments,
    /// Content of images that this cluster publishes, for peers that have the ticket of its catalog. Open to
    /// unknown peers, which first send the secret of the ticket.
    Published,
    /// Points and snapshots for replicas, between members.
    Replicas,
    /// Packets of guests, between members.
    Guests,
    /// Single sign-on of a key. Open to any key: one request of limited size per connection.
    Login,
}

impl Protocol {
    /// Name in the TLS handshake.
    pub fn alpn(self) -> &'static [u8] {
        match self {
            Self::Raft => b"blixard/raft/1",
            Self::Peer => b"blixard/peer/1",
            Self::Hop => b"blixard/hop/1",
            Self::Api => b"blixard/api/1",
            Self::Join => b"blixard/join/1",
            Self::Share => b"blixard/share/1",
            Self::Blobs => iroh_blobs_alpn(),
            Self::Documents => iroh_docs_alpn(),
            Self::Values => b"blixard/values/1",
            Self::SharedDocuments => b"blixard/documents/1",
            Self::Published => b"blixard/images/1",
            Self::Replicas => b"blixard/replicas/1",
            Self::Guests => b"blixard/net/1",
            Self::Login => b"blixard/login/1",
        }
    }

    /// Name in metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Peer => "peer",
            Self::Hop => "hop",
            Self::Api => "api",
            Self::Join => "join",
            Self::Share => "share",
            Self::Blobs => "blobs",
            Self::Documents => "documents",
            Self::Values => "values",
            Self::SharedDocuments => "shared_documents",
            Self::Published => "published",
            Self::Replicas => "replicas",
            Self::Guests => "guests",
            Self::Login => "login",
        }
    }

    /// Returns true when one side sends large amounts of data, which must not delay Raft.
    pub(super) fn is_bulk(self) -> bool {
        matches!(
            self,
            Self::Blobs | Self::Share | Self::Published | Self::Replicas | Self::Guests
        )
    }

    pub(super) fn of_alpn(alpn: &[u8]) -> Option<Self> {
        let members = [
            Self::Raft,
            Self::Peer,
            Self::Hop,
            Self::Blobs,
            Self::Documents,
            Self::Values,
            Self::Replicas,
            Self::Guests,
        ];
        let mut all = members.into_iter().chain([
            Self::Api,
            Self::Join,
            Self::Login,
            Self::Share,
            Self::SharedDocuments,
            Self::Published,
        ]);
        all.find(|protocol| protocol.alpn() == alpn)
    }
}

/// Protocol name of iroh-blobs. A test in `blixard-node` compares it with the library's.
const fn iroh_blobs_alpn() -> &'static [u8] {
    b"/iroh-bytes/4"
}

/// Protocol name of iroh-docs. A test in `blixard-node` compares it with the library's.
const fn iroh_docs_alpn() -> &'static [u8] {
    b"/iroh-sync/1"
}
