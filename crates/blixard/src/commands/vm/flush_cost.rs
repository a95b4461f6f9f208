//! Tells the user of `--rpo 0` what the distance to the replica costs.

use std::time::Duration;

use blixard_api::{Client, VmView};
use blixard_core::NodeId;

use crate::support::hosts;

/// Time limit for finding the distance. The leader chooses the host of a new replica within this time.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
const REPLICA_POLL: Duration = Duration::from_millis(100);

/// Returns a line about the nearest replica of a VM, or `None` if its distance is not known.
pub(super) async fn note(client: &Client, vm: &VmView) -> Option<String> {
    let search = tokio::time::timeout(SEARCH_TIMEOUT, nearest_replica(client, vm));
    let (round_trip_us, replica) = search.await.ok()??;
    Some(text(&hosts::mention(replica), round_trip_us))
}

/// Returns the round trip from the host of a VM to its nearest replica in microseconds, and the node of that replica.
async fn nearest_replica(client: &Client, vm: &VmView) -> Option<(u64, NodeId)> {
    let host = vm.node?;
    let mut replicas = vm.options.replicas.clone();
    while replicas.is_empty() {
        tokio::time::sleep(REPLICA_POLL).await;
        replicas = client.vm(&vm.name).await.ok()?.options.replicas;
    }

    // A user who may not list the peers gets no note.
    let mut peers = client.peers(Some(host)).await.ok()?;
    peers.retain(|peer| replicas.iter().any(|replica| replica.node == peer.node));
    let distances = peers
        .iter()
        .filter_map(|peer| Some((peer.round_trip_us?, peer.node)));
    distances.min()
}

fn text(host: &str, round_trip_us: u64) -> String {
    let ms = round_trip_us as f64 / 1e3;
    let rate = 1_000_000 / round_trip_us.max(1);
    format!(
        "{host} is {ms:.1} ms away: each flush takes that much longer, so one writer gets at most {rate} a second\n"
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_rate_is_one_flush_for_each_round_trip() {
        assert_eq!(
            super::text("attic", 21_300),
            "attic is 21.3 ms away: each flush takes that much longer, so one writer gets at most 46 a second\n"
        );
    }
}
