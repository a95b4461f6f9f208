//! Looks up the keys that the access list is about to refuse at a handshake. A key that was granted a moment ago
//! through another node may be missing from the list, or even from this node's replica.

use blixard_consensus::Raft;
use blixard_core::EndpointId;
use blixard_runtime::clock;
use blixard_transport::{KeyLookup, Protocol, Transport};
use futures::StreamExt;
use tokio::sync::{Semaphore, watch};

use crate::api::state::copies;

/// Most lookups that wait for the leader at once. Any key can cause a lookup, so further ones use only the replica.
const BARRIERS_MAX: usize = 16;

/// Answers the lookups of the access list, as long as the node runs.
pub(super) async fn answer(raft: &Raft, transport: &Transport, contact: watch::Receiver<bool>) {
    let barriers = Semaphore::new(BARRIERS_MAX);
    let mut lookups = transport.access().lookups();
    futures::stream::poll_fn(|context| lookups.poll_recv(context))
        .for_each_concurrent(None, |lookup| {
            look_up(raft, transport, *contact.borrow(), &barriers, lookup)
        })
        .await;
}

/// Copies the rights of one key to the access list.
async fn look_up(
    raft: &Raft,
    transport: &Transport,
    has_contact: bool,
    barriers: &Semaphore,
    mut lookup: KeyLookup,
) {
    let key = lookup.key;
    if lookup.protocol != Protocol::Api {
        // Only a client is worth a barrier. A refused member dials again, and the barrier may need the very connection
        // that waits for this lookup.
        copies::add_member(raft, transport, key);
        return;
    }

    if has_contact
        && !has_role(raft, key)
        && let Ok(_slot) = barriers.try_acquire()
    {
        tokio::select! {
            // Without an answer of the leader, the replica decides.
            _ = raft.barrier() => {}
            () = lookup.timed_out() => {}
        }
    }
    copies::update_client(raft, transport, key);
}

fn has_role(raft: &Raft, key: EndpointId) -> bool {
    raft.read(|state| state.rights_of(key, clock::now()).highest().is_some())
}
