//! Watches the network paths to other members. Reports to the cluster when two members can reach each other only
//! through a relay or another member, and when a direct path is back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_core::{Actor, Change, Command, NodeId, Note};

use blixard_consensus::Raft;
use blixard_runtime::clock;
use blixard_transport::{PathKind, Transport};

/// Interval between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// Number of equal checks in a row before a change is reported. A connection starts at a relay, and sometimes moves
/// there for a moment.
const EQUAL_CHECKS_MIN: u32 = 3;

/// Path to each node: whether it is direct, and for how many checks in a row.
#[derive(Debug, Default)]
struct PathHistory(BTreeMap<NodeId, (bool, u32)>);

impl PathHistory {
    /// Records a check and returns the changes to report. `indirect` are the nodes that were last reported as reached
    /// indirectly. A node without a connection is ignored.
    fn record(
        &mut self,
        paths: &BTreeMap<NodeId, PathKind>,
        indirect: &BTreeSet<NodeId>,
    ) -> Vec<Note> {
        let previous = std::mem::take(&mut self.0);
        let mut changes = Vec::new();
        for (&node, path) in paths {
            let is_direct = match path {
                PathKind::Lan | PathKind::DirectV6 | PathKind::DirectV4 => true,
                PathKind::PeerRelay | PathKind::Relay => false,
                PathKind::None => continue,
            };
            let checks = match previous.get(&node) {
                Some((was_direct, checks)) if *was_direct == is_direct => checks.saturating_add(1),
                _ => 1,
            };
            self.0.insert(node, (is_direct, checks));

            let is_reported_direct = !indirect.contains(&node);
            if checks >= EQUAL_CHECKS_MIN && is_direct != is_reported_direct {
                changes.push(Note::Path {
                    to: node,
                    is_direct,
                });
            }
        }
        changes
    }
}

/// Logs the paths that differ from the `logged` ones. The end of a connection is no change: unused ones end too, and a
/// lost node gets a warning of its own.
fn log_changes(logged: &mut BTreeMap<NodeId, PathKind>, paths: &BTreeMap<NodeId, PathKind>) {
    logged.retain(|node, _| paths.contains_key(node));
    for (node, path) in paths.iter().filter(|(_, path)| **path != PathKind::None) {
        if let Some(before) = logged.insert(*node, *path)
            && before != *path
        {
            tracing::info!(
                from = before.word(),
                to = path.word(),
                "the path to node {node} changed"
            );
        }
    }
}

/// Checks the paths as long as the node runs. Of two nodes, the one with the lower number reports.
pub(super) async fn watch_paths(me: NodeId, raft: Raft, transport: Transport) {
    let mut history = PathHistory::default();
    let mut logged = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let traffic = transport.traffic();

        let (mut paths, indirect): (BTreeMap<NodeId, PathKind>, _) = raft.read(|state| {
            let paths = state.nodes.iter().filter_map(|(node, known)| {
                Some((*node, traffic.peers.get(&known.endpoint)?.path))
            });
            (paths.collect(), state.history.indirect_peers(me))
        });
        log_changes(&mut logged, &paths);

        paths.retain(|node, _| *node > me);
        for note in history.record(&paths, &indirect) {
            let command = Command {
                request: None,
                at: clock::now(),
                by: Actor::Node(me),
                change: Change::Note(note),
            };
            if let Err(error) = raft.propose(&command).await {
                tracing::debug!(%error, "failed to report the path to another node; retrying");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_path_change_is_reported_once_and_a_short_one_is_not() {
        let mut history = PathHistory::default();
        let mut indirect = BTreeSet::new();
        let mut reported = vec![];
        let kinds = [
            [PathKind::Relay, PathKind::DirectV4].as_slice(),
            &[
                PathKind::PeerRelay,
                PathKind::Relay,
                PathKind::PeerRelay,
                PathKind::Relay,
            ],
            &[
                PathKind::None,
                PathKind::Relay,
                PathKind::Lan,
                PathKind::DirectV6,
            ],
            &[PathKind::Lan; 3],
        ];
        for path in kinds.concat() {
            for note in history.record(&BTreeMap::from([(NodeId(2), path)]), &indirect) {
                let Note::Path { to, is_direct } = note else {
                    continue;
                };
                if is_direct {
                    indirect.remove(&to)
                } else {
                    indirect.insert(to)
                };
                reported.push(is_direct);
            }
        }
        assert_eq!(reported, [false, true]);
    }
}
