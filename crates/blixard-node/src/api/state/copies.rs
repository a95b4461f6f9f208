//! Copies of the replicated state in modules that cannot read it: the access list, and the peers of the documents.
//!
//! The tasks of `node/upkeep.rs` pause between two updates, so the copies lag behind the state. A request that changes
//! access therefore updates the copy itself before it answers. A starting node does the same before it reports that it
//! is ready.
//!
//! Keys, grants and passes are written inside [`Raft::read`]. No entry is applied meanwhile, so an older state never
//! overwrites a newer one.

use blixard_consensus::Raft;
use blixard_core::{Change, EndpointId, Node, TeamChange};
use blixard_sharing::documents::{DocumentPeers, Documents};
use blixard_transport::{PeerAddress, Transport, relay};

/// Part of the copies that a change makes outdated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outdated {
    /// The grants of one key.
    Client(EndpointId),
    /// The grants of any number of keys.
    Clients,
    /// The relay passes.
    Passes,
    /// The members, in the access list and in the peers of the documents.
    Members,
}

impl Outdated {
    /// Returns the part that a client's change affects, or `None` if the change neither grants nor revokes.
    pub(crate) fn by(change: &Change) -> Option<Self> {
        match change {
            Change::GrantClient(client) => Some(Self::Client(client.key)),
            Change::RevokeClient(key)
            | Change::Team(TeamChange::Grant(key, ..) | TeamChange::Revoke(key, _)) => {
                Some(Self::Client(*key))
            }
            Change::Team(
                TeamChange::DeleteProject(_)
                | TeamChange::SetProvider(_)
                | TeamChange::RemoveRule(_),
            ) => Some(Self::Clients),
            Change::CreateToken(_) | Change::RevokeToken(_) => Some(Self::Passes),
            Change::RemoveNode { .. } => Some(Self::Members),
            _ => None,
        }
    }
}

/// Returns the key and the addresses of a member.
pub(crate) fn address_of(node: &Node) -> PeerAddress {
    PeerAddress {
        endpoint: node.endpoint,
        addresses: node.addresses.clone(),
        relay_url: node.relay_url.clone(),
    }
}

/// Updates the whole access list and the known addresses.
pub(crate) fn update_access(raft: &Raft, transport: &Transport, has_caught_up: bool) {
    update_members(raft, transport, has_caught_up);
    update_clients(raft, transport);
    update_passes(raft, transport);
}

/// Updates the members and their addresses. A replica that has not caught up may lack members, so it removes none.
pub(crate) fn update_members(raft: &Raft, transport: &Transport, has_caught_up: bool) {
    let addresses = raft.read(|state| Vec::from_iter(state.nodes.values().map(address_of)));
    let own = transport.id();
    for address in addresses.iter().filter(|address| address.endpoint != own) {
        transport.learn(address);
    }

    raft.read(|state| {
        let keys = state.nodes.values().map(|node| node.endpoint);
        if has_caught_up {
            transport.access().set_members(keys);
        } else {
            transport.access().add_members(keys);
        }
    });
    transport.access().set_group(raft.members());
}

/// Adds one key and its addresses, if the key belongs to a member.
pub(crate) fn add_member(raft: &Raft, transport: &Transport, key: EndpointId) {
    raft.read(|state| {
        if let Some(node) = state.node_of(&key) {
            transport.learn(&address_of(node));
            transport.access().add_members([key]);
        }
    });
}

/// Updates the grants of all keys.
pub(crate) fn update_clients(raft: &Raft, transport: &Transport) {
    raft.read(|state| {
        let clients = state.client_keys().map(|key| (key, state.grants_of(key)));
        transport.access().set_grants(clients);
    });
}

/// Updates the grants of one key.
pub(crate) fn update_client(raft: &Raft, transport: &Transport, key: EndpointId) {
    raft.read(|state| transport.access().set_grants_of(key, state.grants_of(key)));
}

/// Updates the relay passes of the join tokens.
pub(crate) fn update_passes(raft: &Raft, transport: &Transport) {
    raft.read(|state| {
        let passes = state
            .tokens
            .values()
            .filter(|token| !token.revoked && token.uses_left != Some(0))
            .map(|token| (relay::pass(&token.secret_hash), token.expires_at));
        transport.access().set_passes(passes);
    });
}

/// Updates the secret of the documents and the members that share them. While the replicated state lists no members,
/// this uses the members that the previous process has `saved`.
pub(crate) fn update_document_peers(
    raft: &Raft,
    documents: &Documents,
    own: EndpointId,
    saved: &[EndpointId],
) {
    raft.read(|state| {
        let mut peers = DocumentPeers {
            secret: state.documents_secret,
            members: state.nodes.values().map(|node| node.endpoint).collect(),
        };
        if peers.members.is_empty() {
            peers.members.extend(saved);
        }
        peers.members.remove(&own);
        documents.set_peers(peers);
    });
}
