//! Connections for tunnels, apart from those for requests.
//!
//! A reader that pauses can end its whole connection, because QUIC limits the number of unread packets. So each tunnel
//! gets a connection of its own, up to a limit. A node accepts only a few connections from one key, so tunnels beyond
//! the limit share connections.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use blixard_core::EndpointId;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::{ConnectError, Connection, Protocol, Transport};

/// Most connections for the tunnels to one peer: a quarter of those that a node accepts from a member.
pub(super) const TUNNEL_CONNECTIONS_MAX: usize = 16;

/// A connection that is open, or being dialled.
type Slot = OnceCell<Connection>;
type Slots = Vec<Weak<Slot>>;

/// Connections that carry tunnels, by peer. Each closes with its last tunnel.
#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<HashMap<(EndpointId, Protocol), Slots>>);

/// Use of a connection by one tunnel.
#[derive(Debug, Clone)]
pub struct PooledConnection(Arc<Slot>);

impl std::ops::Deref for PooledConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.0
            .get()
            .expect("the pool hands out only open connections")
    }
}

impl Pool {
    /// Returns a new slot, or at the limit the slot with the fewest tunnels. Each tunnel holds one strong reference to
    /// its slot.
    fn choose(&self, peer: EndpointId, protocol: Protocol) -> Arc<Slot> {
        let is_usable = |slot: Arc<Slot>| {
            slot.get()
                .is_none_or(|connection| connection.close_reason().is_none())
        };
        let mut peers = self.0.lock();
        peers.retain(|_, slots| {
            slots.retain(|slot| slot.upgrade().is_some_and(is_usable));
            !slots.is_empty()
        });

        let slots = peers.entry((peer, protocol)).or_default();
        if slots.len() >= TUNNEL_CONNECTIONS_MAX
            && let Some(least_used) = slots.iter().min_by_key(|slot| slot.strong_count())
            && let Some(slot) = least_used.upgrade()
        {
            return slot;
        }
        let slot = Arc::default();
        slots.push(Arc::downgrade(&slot));
        slot
    }
}

impl Transport {
    /// Returns a connection for one more tunnel to a known peer.
    ///
    /// # Errors
    /// When the peer cannot be reached in time.
    pub async fn connect_for_tunnel(
        &self,
        peer: EndpointId,
        protocol: Protocol,
    ) -> Result<PooledConnection, ConnectError> {
        let slot = self.inner.tunnels.choose(peer, protocol);
        slot.get_or_try_init(|| self.dial_known(peer, protocol))
            .await?;
        Ok(PooledConnection(slot))
    }
}
