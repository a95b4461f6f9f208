//! Settings of the heartbeats, elections and snapshots of Raft.

use std::time::Duration;

use openraft::SnapshotPolicy;
use serde::{Deserialize, Serialize};

use super::environment::LARGE_MEMBERS;

/// Maximum number of entries in one append request. openraft limits a batch by this number.
pub(super) const APPEND_ENTRIES_MAX: u64 = 512;

/// Time limit for the answer to a heartbeat, on a LAN. Under load, the buffers of two home uplinks delay packets by a
/// second.
pub(super) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the time limit that openraft's runtime gives a request in place of `wanted`. It is at least
/// `HEARTBEAT_TIMEOUT`, so that openraft does not cut a heartbeat short. Votes have shorter limits of their own.
pub fn request_timeout(wanted: Duration) -> Duration {
    wanted.max(HEARTBEAT_TIMEOUT)
}

/// Timing and thresholds of consensus. The times apply to a LAN, and grow with the distance between the voters. An idle
/// leader sends heartbeats less often.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftConfig {
    /// Interval of the leader's heartbeats to voters, in milliseconds.
    pub heartbeat_ms: u64,
    /// Shortest election timeout of a voter, in milliseconds.
    pub election_min_ms: u64,
    /// Longest election timeout of a voter, in milliseconds.
    pub election_max_ms: u64,
    /// Number of entries after which a snapshot is written.
    pub snapshot_entries: u64,
    /// Number of entries that are kept behind a snapshot, so that a node that was away briefly does not need the
    /// snapshot.
    pub keep_entries: u64,
    /// Size of the largest cluster in which the leader sends the log to each member. In a larger one, members pass the
    /// log on.
    pub direct_members: usize,
}

impl Default for RaftConfig {
    fn default() -> Self {
        // With these values, a new leader is elected within half a second on a LAN: the lease of the old leader lasts
        // for `election_max_ms`, and candidates then wait for one more election timeout. Voters extend their timeouts
        // by themselves when heartbeats arrive less regularly.
        Self {
            heartbeat_ms: 50,
            election_min_ms: 200,
            election_max_ms: 250,
            snapshot_entries: 5000,
            keep_entries: 1000,
            direct_members: LARGE_MEMBERS,
        }
    }
}

/// Converts this node's settings to openraft's.
pub fn settings(config: RaftConfig) -> openraft::Config {
    openraft::Config {
        cluster_name: "blixard".into(),
        heartbeat_interval: config.heartbeat_ms,
        election_timeout_min: config.election_min_ms,
        election_timeout_max: config.election_max_ms,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        max_in_snapshot_log_to_keep: config.keep_entries,
        max_payload_entries: APPEND_ENTRIES_MAX,
        // `failure_detector.rs` decides when a heartbeat is due.
        enable_tick: false,
        // A disconnected voter must not raise the term.
        enable_pre_vote: Some(true),
        // A restarted leader must not call an election at once, because the others may have a new leader by then.
        enable_leader_restore: Some(false),
        // A host that was restored from an older copy has a shorter log than before. That must not stop the leader, and
        // each later leader in turn. The leader brings such a node up to date and logs a message.
        allow_log_reversion: Some(true),
        ..Default::default()
    }
}
