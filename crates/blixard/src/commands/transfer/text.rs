//! Text output of `blixard transfer`.

use blixard_api::{NodeTransfersView, QueuedState, QueuedView};
use blixard_core::ImageName;

use crate::support::hosts;
use crate::support::output::{self, Table};

/// Returns the images in transfer. An image appears once for each of its transfers.
pub(super) fn images(views: &[NodeTransfersView]) -> Vec<ImageName> {
    views
        .iter()
        .flat_map(|view| &view.transfers)
        .map(|queued| queued.image.clone())
        .collect()
}

fn state(queued: &QueuedView) -> &'static str {
    match queued.state {
        QueuedState::Queued => "queued",
        QueuedState::Running => "running",
        QueuedState::Paused => "paused",
        QueuedState::Failed => "failed",
    }
}

/// Explains why a transfer waits, what failed before, and when it is cancelled.
fn why(queued: &QueuedView) -> String {
    let reason = state_reason(queued);
    let Some(ms) = queued.deadline_in_ms else {
        return reason;
    };
    let deadline = format!("times out in {}", output::span(ms));
    if reason.is_empty() {
        return deadline;
    }
    format!("{reason}; {deadline}")
}

fn state_reason(queued: &QueuedView) -> String {
    let failure = output::sentence(queued.failed().unwrap_or_default());
    match (queued.state, queued.retry_in_ms) {
        (QueuedState::Failed, Some(ms)) => format!("{failure} (retry in {})", output::span(ms)),
        (QueuedState::Failed, None) => format!("{failure} (no retry until it is resumed)"),
        (QueuedState::Paused, _) => "until it is resumed".to_owned(),
        (QueuedState::Queued, _) if failure.is_empty() => "waiting for other transfers".to_owned(),
        (QueuedState::Queued | QueuedState::Running, _) => failure,
    }
}

/// Formats the transfers to each node, and the nodes that did not answer.
pub(super) fn queues(views: &[NodeTransfersView]) -> String {
    let is_idle = views
        .iter()
        .all(|view| view.transfers.is_empty() && view.silent.is_none());
    if is_idle {
        "no transfers\n".to_owned()
    } else {
        table(views).render()
    }
}

/// Returns a table with, for each node, one row for each transfer, and then one if the node did not answer.
pub(crate) fn table(views: &[NodeTransfersView]) -> Table {
    let mut table = Table::new(&[
        "HOST", "IMAGE", "FOR", "STATE", "DONE", "OF", "REUSED", "RATE", "LEFT", "FROM", "WHY",
    ]);
    table.may_drop(&["REUSED", "OF", "FROM", "FOR"]);
    for view in views {
        for queued in &view.transfers {
            let is_running = queued.state == QueuedState::Running;
            let rate = if is_running {
                format!("{}/s", output::bytes(queued.bytes_per_s))
            } else {
                String::new()
            };
            let from = match (is_running, queued.sources) {
                (false, _) => String::new(),
                (true, 1) => "1 host".to_owned(),
                (true, sources) => format!("{sources} hosts"),
            };
            table.row([
                &hosts::name(view.node),
                &queued.image,
                &queued.priority,
                &state(queued),
                &output::bytes(queued.bytes_done),
                &output::bytes(queued.bytes_total),
                &output::bytes(queued.bytes_reused),
                &rate,
                &queued.eta_ms.map(output::span).unwrap_or_default(),
                &from,
                &why(queued),
            ]);
        }
        if let Some(silent) = &view.silent {
            table.row([
                &hosts::name(view.node),
                &"",
                &"",
                &"unknown",
                &"",
                &"",
                &"",
                &"",
                &"",
                &"",
                &output::sentence(silent),
            ]);
        }
    }
    table
}

/// Formats the bytes that each node has sent and received.
pub(super) fn stats(views: &[NodeTransfersView]) -> String {
    let mut table = Table::new(&[
        "HOST", "PEER", "SENT", "RECEIVED", "REUSED", "DONE", "FAILED", "WHY",
    ]);
    for view in views {
        if let Some(silent) = &view.silent {
            table.row([
                &hosts::name(view.node),
                &"",
                &"",
                &"",
                &"",
                &"",
                &"",
                &output::sentence(silent),
            ]);
            continue;
        }
        let peers = &view.stats.peers;
        let sent: u64 = peers.iter().map(|peer| peer.sent_bytes).sum();
        let received: u64 = peers.iter().map(|peer| peer.received_bytes).sum();
        let failed = view.stats.failed.iter().filter(|(_, count)| **count > 0);
        let reused: u64 = view.stats.reused_bytes.values().sum();
        let classes = output::list(failed.map(|(class, count)| format!("{class}: {count}")));
        let count: u64 = view.stats.failed.values().sum();
        table.row([
            &hosts::name(view.node),
            &"all",
            &output::bytes(sent),
            &output::bytes(received),
            &output::bytes(reused),
            &view.stats.done,
            &count,
            &classes,
        ]);
        for peer in peers {
            let name = match peer.peer {
                Some(node) => hosts::name(node),
                None => peer.endpoint_id.short(),
            };
            let sent = output::bytes(peer.sent_bytes);
            let received = output::bytes(peer.received_bytes);
            table.row([
                &hosts::name(view.node),
                &name,
                &sent,
                &received,
                &"",
                &"",
                &"",
                &"",
            ]);
        }
    }
    table.render()
}

#[cfg(test)]
pub(super) mod tests {
    use blixard_api::TransferStatsView;
    use blixard_core::{ImageId, NodeId};

    use super::*;

    pub(in crate::commands::transfer) fn queued(state: QueuedState) -> QueuedView {
        QueuedView {
            image: "big".parse().expect("a name"),
            image_id: ImageId([1; 32]),
            priority: "copy".to_owned(),
            state,
            bytes_done: 1 << 20,
            bytes_total: 9 << 20,
            bytes_reused: 3 << 20,
            bytes_zero: 0,
            bytes_per_s: 2 << 20,
            eta_ms: None,
            sources: 1,
            holders: vec![NodeId(2)],
            failures: 0,
            failure: None,
            failure_class: None,
            retry_in_ms: None,
            deadline_in_ms: None,
        }
    }

    #[test]
    fn waiting_and_failed_transfers_have_a_reason() {
        assert_eq!(
            why(&queued(QueuedState::Queued)),
            "waiting for other transfers"
        );
        assert_eq!(why(&queued(QueuedState::Running)), "");
        assert_eq!(why(&queued(QueuedState::Paused)), "until it is resumed");
        let failure = Some("no answer".to_owned());
        let failure_class = Some("peer_gone".to_owned());
        let failed = QueuedView {
            failure,
            failure_class,
            ..queued(QueuedState::Failed)
        };
        assert_eq!(
            why(&failed),
            "peer gone: no answer (no retry until it is resumed)"
        );
        assert_eq!(
            why(&QueuedView {
                retry_in_ms: Some(5000),
                ..failed.clone()
            }),
            "peer gone: no answer (retry in 5s)"
        );
        let late = |state| {
            why(&QueuedView {
                deadline_in_ms: Some(40_000),
                ..queued(state)
            })
        };
        assert_eq!(late(QueuedState::Running), "times out in 40s");
        assert_eq!(
            late(QueuedState::Queued),
            "waiting for other transfers; times out in 40s"
        );
    }

    #[test]
    fn unreachable_nodes_have_a_row() {
        let view = |node, silent: Option<&str>, transfers| NodeTransfersView {
            node: NodeId(node),
            silent: silent.map(str::to_owned),
            transfers,
            stats: TransferStatsView::default(),
        };
        let running = QueuedView {
            eta_ms: Some(4000),
            ..queued(QueuedState::Running)
        };
        let views = [
            view(1, None, vec![running]),
            view(2, None, vec![]),
            view(3, Some("it is down"), vec![]),
        ];
        let text = queues(&views);
        let rows: Vec<String> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(
            rows[1],
            "1 big copy running 1 MiB 9 MiB 3 MiB 2 MiB/s 4s 1 host -"
        );
        assert_eq!(rows[2], "3 - - unknown - - - - - - it is down");
        assert_eq!(queues(&views[1..2]), "no transfers\n");
        assert_eq!(images(&views).len(), 1);
    }
}
