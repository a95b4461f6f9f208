//! Limits for open connections: of one key, and of all unknown peers or all clients together.
//!
//! Strangers can create any number of keys, so they share a fixed number of connections. Members and clients have
//! known keys, so one that opens too many connections takes none from the others.

use std::collections::HashMap;
use std::sync::Arc;

use blixard_core::EndpointId;
use parking_lot::Mutex;

use super::Protocol;

/// Code that closes a connection above a limit.
pub const BUSY: u32 = 429;

/// Maximum connections of all unknown keys for one protocol. Such a peer must send its request within seconds. While it
/// fetches shared content, it stays connected as long as that takes.
const UNKNOWN_KEYS_MAX: usize = 256;
/// Maximum connections of one unknown key for one protocol. A joining node needs one, and may have left another
/// before a restart.
const CONNECTIONS_PER_UNKNOWN_KEY_MAX: usize = 4;
/// Maximum connections of all clients. Each running command has one.
const CLIENTS_MAX: usize = 1024;
/// Maximum connections of one client, which limits the concurrent commands of a script. Each may hold 2.5 MB of
/// answers for a reader that reads nothing.
const CONNECTIONS_PER_CLIENT_MAX: usize = 128;
/// Maximum connections of one member for one protocol. It needs one, but connections of a dead process remain until
/// they time out.
const CONNECTIONS_PER_MEMBER_MAX: usize = 64;

/// Protocol and key of a connection, and true if it counts towards the limit for all keys together.
type Counted = (Protocol, EndpointId, bool);

/// Counts the open connections. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct ConnectionSlots {
    taken: Arc<Mutex<HashMap<Counted, usize>>>,
}

/// A counted connection. Dropping this reduces the count.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    taken: Arc<Mutex<HashMap<Counted, usize>>>,
    of: Counted,
}

impl ConnectionSlots {
    /// Counts a new connection, or returns the reason why there are too many.
    pub(super) fn take(
        &self,
        protocol: Protocol,
        key: EndpointId,
        is_member: bool,
    ) -> Result<ConnectionSlot, &'static str> {
        let (per_key_max, all_max) = match protocol {
            Protocol::Join if is_member => (CONNECTIONS_PER_MEMBER_MAX, usize::MAX),
            Protocol::Join
            | Protocol::Login
            | Protocol::Share
            | Protocol::SharedDocuments
            | Protocol::Published => (CONNECTIONS_PER_UNKNOWN_KEY_MAX, UNKNOWN_KEYS_MAX),
            Protocol::Api => (CONNECTIONS_PER_CLIENT_MAX, CLIENTS_MAX),
            Protocol::Raft
            | Protocol::Peer
            | Protocol::Hop
            | Protocol::Blobs
            | Protocol::Documents
            | Protocol::Values
            | Protocol::Replicas
            | Protocol::Guests => (CONNECTIONS_PER_MEMBER_MAX, usize::MAX),
        };

        let mut taken = self.taken.lock();
        let of = (protocol, key, all_max < usize::MAX);
        if taken.get(&of).is_some_and(|count| *count >= per_key_max) {
            return Err("this key has too many connections open: close some");
        }
        if all_max < usize::MAX {
            let all: usize = taken
                .iter()
                .filter(|((other, _, is_limited), _)| *other == protocol && *is_limited)
                .map(|(_, count)| count)
                .sum();
            if all >= all_max {
                return Err(
                    "too many connections are open at this node: try again, or use another node",
                );
            }
        }

        *taken.entry(of).or_default() += 1;
        Ok(ConnectionSlot {
            taken: self.taken.clone(),
            of,
        })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        if let Some(count) = taken.get_mut(&self.of) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.of);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn key(number: usize) -> EndpointId {
        let mut key = EndpointId([0; 32]);
        key.0[..8].copy_from_slice(&(number as u64).to_be_bytes());
        key
    }

    #[test]
    fn connections_of_unknown_keys_do_not_block_members_and_clients() {
        let slots = ConnectionSlots::default();
        let unknown_keys: Vec<ConnectionSlot> = (0..UNKNOWN_KEYS_MAX)
            .map(|n| slots.take(Protocol::Join, key(n), false).unwrap())
            .collect();
        assert!(
            slots
                .take(Protocol::Join, key(9_999), false)
                .unwrap_err()
                .contains("at this node")
        );
        let _member = slots.take(Protocol::Join, key(10_000), true).unwrap();
        let _client = slots.take(Protocol::Api, key(0), false).unwrap();
        drop(unknown_keys);
        assert!(slots.take(Protocol::Join, key(9_999), false).is_ok());
    }

    #[test]
    fn connections_of_members_do_not_block_unknown_keys() {
        let slots = ConnectionSlots::default();
        let _members: Vec<ConnectionSlot> = (0..UNKNOWN_KEYS_MAX)
            .map(|n| slots.take(Protocol::Join, key(n), true).unwrap())
            .collect();
        assert!(slots.take(Protocol::Join, key(9_999), false).is_ok());
    }

    #[test]
    fn connections_are_limited_per_key() {
        let slots = ConnectionSlots::default();
        for (protocol, max) in [
            (Protocol::Join, 4),
            (Protocol::Share, 4),
            (Protocol::Api, 128),
            (Protocol::Raft, 64),
            (Protocol::Peer, 64),
            (Protocol::Blobs, 64),
            (Protocol::Documents, 64),
            (Protocol::Values, 64),
        ] {
            let held: Vec<ConnectionSlot> = (0..max)
                .map(|_| slots.take(protocol, key(1), false).unwrap())
                .collect();
            assert!(
                slots
                    .take(protocol, key(1), false)
                    .unwrap_err()
                    .contains("this key"),
                "{protocol:?}"
            );
            assert!(slots.take(protocol, key(2), false).is_ok());
            drop(held);
            assert!(slots.take(protocol, key(1), false).is_ok());
        }
        assert!(
            slots.taken.lock().is_empty(),
            "closed connections are still counted"
        );
    }
}
