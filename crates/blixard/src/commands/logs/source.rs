//! Reads the log of one node, and converts its times to the clock of this host.

use std::collections::VecDeque;
use std::time::Duration;

use blixard_api::{Client, ClientError, Fault, FaultKind, LogLine, LogSearch, NodeState, NodeView};
use blixard_core::{NodeId, UnixMs};
use serde::Serialize;

use crate::support::{hosts, output};

/// Longest wait for a node that the cluster already knows to be unreachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Readings of a node's clock. The first one may include the time to connect.
const CLOCK_READINGS: usize = 2;

/// Line of a node, with its time by this host's clock.
#[derive(Debug, Clone, Serialize)]
pub(super) struct NodeLine {
    pub(super) node: NodeId,
    /// Milliseconds that were subtracted from the line's time.
    pub(super) clock_ahead_ms: i64,
    #[serde(flatten)]
    pub(super) line: LogLine,
    /// Time by which the line is merged: the latest of its node so far. Lines of one node thus keep their order.
    #[serde(skip)]
    pub(super) order: UnixMs,
}

/// Position in the log of a node.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) node: NodeId,
    is_unreachable: bool,
    search: LogSearch,
    /// Start of the search by this host's clock.
    since: UnixMs,
    pub(super) clock_ahead_ms: i64,
    /// Number of the newest line when the node was connected; `None` while it is not.
    end: Option<u64>,
    order: UnixMs,
    /// Lines that were read and not yet shown.
    pub(super) lines: VecDeque<NodeLine>,
}

/// Returns how far a clock is ahead that showed `theirs` between two moments. Returns 0 if it may be right.
fn clock_ahead_ms(theirs: UnixMs, sent: UnixMs, answered: UnixMs) -> i64 {
    if (sent..=answered).contains(&theirs) {
        return 0;
    }
    theirs
        .0
        .checked_signed_diff(sent.0.midpoint(answered.0))
        .unwrap_or(0)
}

impl Source {
    pub(super) fn new(node: &NodeView, search: &LogSearch, since: UnixMs) -> Self {
        Self {
            node: node.id,
            is_unreachable: node.state == NodeState::Unreachable,
            search: search.clone(),
            since,
            clock_ahead_ms: 0,
            end: None,
            order: UnixMs(0),
            lines: VecDeque::new(),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.end.is_some()
    }

    /// Returns true while the node has unread lines from before it was connected.
    pub(super) fn has_earlier_lines(&self) -> bool {
        self.end.is_some_and(|end| self.search.after < end)
    }

    /// Compares the clocks, and learns where the log ends.
    pub(super) async fn connect(&mut self, client: &Client) -> Result<(), ClientError> {
        let mut probe = LogSearch::default();
        probe.after = u64::MAX;
        let limit = if std::mem::take(&mut self.is_unreachable) {
            UNREACHABLE_TIMEOUT
        } else {
            Duration::MAX
        };

        // The reading with the shortest round trip is the most exact.
        let mut shortest_ms = u64::MAX;
        let mut end = None;
        for _ in 0..CLOCK_READINGS {
            let sent = output::now();
            let Ok(page) = tokio::time::timeout(limit, client.node_log(self.node, &probe)).await
            else {
                let message = format!("{} is unreachable", hosts::mention(self.node));
                return Err(Fault::new(FaultKind::Unavailable, message).into());
            };
            let page = page?;
            let answered = output::now();

            let round_trip_ms = answered.0.saturating_sub(sent.0);
            if round_trip_ms < shortest_ms {
                shortest_ms = round_trip_ms;
                self.clock_ahead_ms = clock_ahead_ms(page.now, sent, answered);
            }
            end = Some(page.newest);
        }

        self.search.since = Some(UnixMs(
            self.since.0.saturating_add_signed(self.clock_ahead_ms),
        ));
        self.end = end;
        Ok(())
    }

    /// Reads the next page. With `wait`, the node waits some seconds for a line. A failure disconnects the source.
    pub(super) async fn read(&mut self, client: &Client, wait: bool) -> Result<(), ClientError> {
        self.search.wait = wait;
        let page = client
            .node_log(self.node, &self.search)
            .await
            .inspect_err(|_| self.end = None)?;
        self.search.after = page.next;
        // The node may have lost its last lines in a power failure.
        self.end = self.end.map(|end| end.min(page.newest));
        for mut line in page.lines {
            line.at = UnixMs(line.at.0.saturating_sub_signed(self.clock_ahead_ms));
            self.order = self.order.max(line.at);
            self.lines.push_back(NodeLine {
                node: self.node,
                clock_ahead_ms: self.clock_ahead_ms,
                line,
                order: self.order,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_corrected_only_if_it_is_certainly_wrong() {
        let ahead = |theirs| clock_ahead_ms(UnixMs(theirs), UnixMs(10_000), UnixMs(10_100));
        assert_eq!(
            [10_000, 10_100, 70_050, 50].map(ahead),
            [0, 0, 60_000, -10_000]
        );
    }
}
