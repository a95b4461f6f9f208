//! Tells the cluster the name of this node's host.

use std::time::Duration;

use blixard_consensus::Raft;
use blixard_core::{Actor, Change, Command, FeatureLevel, NodeId};
use blixard_runtime::{backoff, clock};

/// Shortest and longest wait before a report is repeated.
const RETRY_WAITS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Reports the name once after the node's start, if the cluster does not have it. Never returns.
pub(super) async fn report(raft: Raft, node: NodeId) {
    let name = nix::unistd::gethostname()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let mut applied = raft.watch();
    applied.notice();
    while !raft.read(|state| state.level >= FeatureLevel::THIRD && state.nodes.contains_key(&node))
    {
        applied.changed().await;
        applied.notice();
    }

    let mut failures = 0;
    while raft.read(|state| state.host_names.get(&node) != Some(&name)) {
        let change = Change::ReportHostName {
            node,
            name: name.clone(),
        };
        if raft
            .propose(&Command {
                request: None,
                at: clock::now(),
                by: Actor::Node(node),
                change,
            })
            .await
            .is_ok()
        {
            break;
        }
        failures += 1;
        tokio::time::sleep(backoff::after(failures, RETRY_WAITS.0, RETRY_WAITS.1)).await;
    }
    std::future::pending().await
}
