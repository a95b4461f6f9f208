//! Closes connections on which nothing arrives any more.
//!
//! QUIC does that after its idle time-out, but extends the time-out to three times the wait for an acknowledgement. One
//! packet that was delayed by an outage can thus keep a dead connection for a minute. Requests on it get no answer, and
//! iroh (1.7) sends each new dial to its dead address.

use std::collections::HashMap;
use std::time::Duration;

use iroh::endpoint::Connection;

use super::traffic::ConnectionMonitor;

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Number of consecutive checks without a new packet after which a connection is closed. Together the checks take
/// longer than QUIC's usual time-out. Checks are counted instead of time, so that a pause of this process does not
/// count as silence of its peers.
const SILENT_CHECKS_MAX: u32 = 3;

/// Closes each connection of an endpoint that falls silent. Never returns.
pub(super) async fn close_silent(monitor: ConnectionMonitor) {
    let mut silences = Silences::default();
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let open = monitor.all().into_iter().map(|(_, connection)| connection);
        silences.check(open);
    }
}

/// Last activity of each open connection, by its id.
#[derive(Default)]
struct Silences(HashMap<usize, Silence>);

struct Silence {
    received_packets: u64,
    /// Number of checks since `received_packets` last changed.
    checks: u32,
}

impl Silences {
    fn check(&mut self, open: impl Iterator<Item = Connection>) {
        let before = std::mem::take(&mut self.0);
        for connection in open {
            let id = connection.stable_id();
            let received_packets = connection.stats().udp_rx.datagrams;
            let checks = match before.get(&id) {
                Some(last) if last.received_packets == received_packets => last.checks + 1,
                _ => 0,
            };
            if checks >= SILENT_CHECKS_MAX {
                tracing::debug!(peer = %connection.remote_id().fmt_short(), "closed a silent connection");
                connection.close(0u32.into(), b"no packet has arrived for several seconds");
                continue;
            }
            let silence = Silence {
                received_packets,
                checks,
            };
            self.0.insert(id, silence);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;

    use iroh::endpoint::ConnectionError;

    use super::super::{Protocol, SecretKey, Transport, TransportConfig, handler};
    use super::*;

    async fn open() -> Transport {
        let config = TransportConfig {
            key: SecretKey::generate(),
            bind: vec![(Ipv4Addr::LOCALHOST, 0).into()],
            uses_relays: false,
        };
        Transport::open(config).await.unwrap()
    }

    /// The runtime has one thread, so no packet arrives between two checks unless the test waits.
    #[tokio::test]
    async fn a_connection_is_closed_only_after_several_checks_without_a_packet() {
        let caller = open().await;
        let peer = open().await;
        let answer = handler(async |connection: Connection| {
            while let Ok((mut send, _request)) = connection.accept_bi().await {
                send.finish().unwrap();
            }
        });
        peer.serve(vec![(Protocol::Join, answer)]);
        caller.learn(&peer.address());
        let connection = caller.connect(peer.id(), Protocol::Join).await.unwrap();

        let mut silences = Silences::default();
        for _ in 0..3 {
            let (mut send, mut recv) = connection.open_bi().await.unwrap();
            send.finish().unwrap();
            recv.read_to_end(0).await.unwrap();
            for _ in 0..3 {
                silences.check([connection.clone()].into_iter());
            }
            assert_eq!(connection.close_reason(), None);
        }

        silences.check([connection.clone()].into_iter());
        assert_eq!(
            connection.close_reason(),
            Some(ConnectionError::LocallyClosed)
        );
        caller.close().await;
        peer.close().await;
    }
}
