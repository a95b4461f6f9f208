//! Detects when the port of a closed endpoint is free again.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};

use super::Transport;

/// Resources of the host that a transport uses.
pub struct Hold {
    held: Weak<()>,
    sockets: Vec<SocketAddr>,
}

impl Hold {
    /// Returns true when all clones of the transport are dropped and its sockets are closed. The endpoint closes them
    /// in the background, so this tries to bind them.
    pub fn is_free(&self) -> bool {
        self.held.strong_count() == 0
            && self
                .sockets
                .iter()
                .all(|socket| UdpSocket::bind(socket).is_ok())
    }
}

impl Transport {
    /// Returns a handle that tells when the port is free again.
    pub fn hold(&self) -> Hold {
        Hold {
            held: Arc::downgrade(&self.held),
            sockets: self.inner.endpoint.bound_sockets(),
        }
    }
}
