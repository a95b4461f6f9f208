//! Merges the logs of several nodes by time: first the stored lines, then new ones as they come.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::{Client, ClientError, FaultKind, LogSearch};
use blixard_core::{NodeId, UnixMs};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior};

use super::source::{NodeLine, Source};
use crate::failure::{Exit, Failure, text_of};
use crate::support::{hosts, output};

/// Most requests at once. A node accepts 256 of one client.
const REQUESTS_MAX: usize = 64;
/// Smallest difference of clocks that is reported.
const CLOCK_NOTE_MS: u64 = 100;
/// Time for which a new line is held back, so that earlier lines of other nodes can arrive.
const ORDER_WAIT: Duration = Duration::from_millis(200);
/// Most lines that are held back.
const HELD_LINES_MAX: usize = 10_000;
/// Wait before a node that did not answer is asked again. Also the pause between requests in a cluster that has too
/// many nodes for a waiting request to each.
const RETRY_WAIT: Duration = Duration::from_secs(2);
/// Interval of the search for nodes that have joined.
const MEMBERS_EVERY: Duration = Duration::from_secs(10);

/// Receiver of merged lines.
pub(super) type Show<'a> = &'a mut dyn FnMut(&NodeLine) -> anyhow::Result<()>;

/// Logs of the selected nodes.
pub(super) struct Merge<'a> {
    client: &'a Client,
    /// Selected nodes; all if empty.
    nodes: &'a [NodeId],
    search: LogSearch,
    since: UnixMs,
    sources: Vec<Source>,
}

fn note_missing(node: NodeId, error: ClientError) {
    let why = output::for_people(&text_of(&error.into()));
    output::note(&format!(
        "warning: lines of {} are missing: {why}",
        hosts::mention(node)
    ));
}

fn note_clock(source: &Source) {
    let node = source.node;
    let ms = source.clock_ahead_ms;
    if ms.unsigned_abs() >= CLOCK_NOTE_MS {
        let seconds = ms.unsigned_abs() as f64 / 1000.0;
        let side = if ms > 0 { "ahead of" } else { "behind" };
        output::note(&format!(
            "the clock of {} is {seconds:.1} s {side} this host's; its times are corrected",
            hosts::mention(node)
        ));
    }
}

/// Returns true if a later request may succeed.
fn may_pass(error: &ClientError) -> bool {
    match error {
        ClientError::Fault(fault) => {
            !matches!(fault.kind, FaultKind::Forbidden | FaultKind::NotFound)
        }
        ClientError::Refused(..) | ClientError::Unreadable(_) => false,
        _ => true,
    }
}

fn show_sorted(lines: &mut Vec<NodeLine>, show: Show<'_>) -> anyhow::Result<()> {
    lines.sort_by_key(|line| line.order);
    lines.drain(..).try_for_each(|line| show(&line))
}

impl<'a> Merge<'a> {
    /// Connects to the nodes, and names those that do not answer. Fails if none answers, unless the caller `follows`
    /// the logs and the nodes may return.
    pub(super) async fn open(
        client: &'a Client,
        nodes: &'a [NodeId],
        (search, since): (LogSearch, UnixMs),
        follows: bool,
    ) -> anyhow::Result<Self> {
        let mut merge = Self {
            client,
            nodes,
            search,
            since,
            sources: Vec::new(),
        };
        merge.sources = merge.members().await?;
        if let Some(node) = nodes
            .iter()
            .find(|node| merge.sources.iter().all(|source| source.node != **node))
        {
            let failure = Failure::new(
                Exit::NotFound,
                format!("there is no {} in the cluster", hosts::mention(node)),
            );
            return Err(failure
                .next_step("`blixard cluster status` lists the hosts")
                .into());
        }

        let results = futures::stream::iter(&mut merge.sources).map(async |source: &mut Source| {
            let error = source.connect(client).await.err()?;
            Some((source.node, error))
        });
        let failures: Vec<_> = results.buffer_unordered(REQUESTS_MAX).collect().await;
        let mut failures: Vec<_> = failures.into_iter().flatten().collect();
        failures.sort_by_key(|(node, _)| *node);

        let will_wait = follows && failures.iter().any(|(_, error)| may_pass(error));
        if failures.len() == merge.sources.len() && !failures.is_empty() && !will_wait {
            return Err(failures.remove(0).1.into());
        }
        for (node, error) in failures {
            note_missing(node, error);
        }
        for source in &merge.sources {
            note_clock(source);
        }
        Ok(merge)
    }

    async fn members(&self) -> Result<Vec<Source>, ClientError> {
        let members = self.client.cluster_without_digest(true).await?.nodes;
        let selected = members
            .iter()
            .filter(|node| self.nodes.is_empty() || self.nodes.contains(&node.id));
        Ok(selected
            .map(|node| Source::new(node, &self.search, self.since))
            .collect())
    }

    /// Shows the lines that the nodes had when they were connected.
    pub(super) async fn stored(&mut self, show: Show<'_>) -> anyhow::Result<()> {
        let client = self.client;
        loop {
            futures::stream::iter(&mut self.sources)
                .for_each_concurrent(REQUESTS_MAX, |source| fill(client, source))
                .await;

            // No unread line is earlier than this.
            let unfinished = self
                .sources
                .iter()
                .filter(|source| source.has_earlier_lines());
            let limit = unfinished
                .filter_map(|source| source.lines.back())
                .map(|line| line.order)
                .min();

            let mut lines = Vec::new();
            for source in &mut self.sources {
                let count = source
                    .lines
                    .partition_point(|line| limit.is_none_or(|limit| line.order <= limit));
                lines.extend(source.lines.drain(..count));
            }
            show_sorted(&mut lines, show)?;
            if limit.is_none() {
                return Ok(());
            }
        }
    }

    /// Shows new lines, and those of nodes that return or join, until an error.
    pub(super) async fn follow(mut self, show: Show<'_>) -> anyhow::Result<()> {
        let slots = Semaphore::new(REQUESTS_MAX);
        let sources = std::mem::take(&mut self.sources);
        let mut followed: BTreeSet<NodeId> = sources.iter().map(|source| source.node).collect();
        // A request may wait at its node for new lines only while each node can have such a request.
        let next = |source, nodes: usize| {
            let may_wait = nodes <= REQUESTS_MAX;
            next_lines(self.client, source, &slots, may_wait)
        };
        let mut reads: FuturesUnordered<_> = sources
            .into_iter()
            .map(|source| next(source, followed.len()))
            .collect();

        let mut ticks = tokio::time::interval_at(Instant::now() + MEMBERS_EVERY, MEMBERS_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let members = futures::stream::unfold(ticks, async |mut ticks| {
            ticks.tick().await;
            Some((self.members().await.unwrap_or_default(), ticks))
        });
        let mut members = std::pin::pin!(members);

        let mut held = Vec::new();
        let mut due = Instant::now();
        loop {
            tokio::select! {
                Some((mut source, result)) = reads.next(), if held.len() < HELD_LINES_MAX => match result {
                    Ok(()) => {
                        if held.is_empty() {
                            due = Instant::now() + ORDER_WAIT;
                        }
                        held.extend(source.lines.drain(..));
                        reads.push(next(source, followed.len()));
                    }
                    Err(error) if reads.is_empty() => {
                        show_sorted(&mut held, show)?;
                        return Err(error.into());
                    }
                    Err(error) => note_missing(source.node, error),
                },
                Some(sources) = members.next() => for source in sources {
                    if followed.insert(source.node) {
                        reads.push(next(source, followed.len()));
                    }
                },
                () = tokio::time::sleep_until(due), if !held.is_empty() => show_sorted(&mut held, show)?,
            }
        }
    }
}

/// Reads until a source has lines, or its node has no more stored lines.
async fn fill(client: &Client, source: &mut Source) {
    while source.lines.is_empty() && source.has_earlier_lines() {
        if let Err(error) = source.read(client, false).await {
            note_missing(source.node, error);
        }
    }
}

/// Waits until a source has lines, however long its node is away. Fails when the node was removed or refuses.
async fn next_lines(
    client: &Client,
    mut source: Source,
    slots: &Semaphore,
    may_wait: bool,
) -> (Source, Result<(), ClientError>) {
    while source.lines.is_empty() {
        let slot = slots.acquire().await;
        let was_connected = source.is_connected();
        let result = if was_connected {
            source.read(client, may_wait).await
        } else {
            source.connect(client).await
        };
        drop(slot);
        match result {
            Err(error) if !may_pass(&error) => return (source, Err(error)),
            Err(error) if was_connected => note_missing(source.node, error),
            Ok(()) if !was_connected => {
                output::note(&format!(
                    "{} answers; its lines follow",
                    hosts::mention(source.node)
                ));
                note_clock(&source);
            }
            Ok(()) if may_wait || source.has_earlier_lines() || !source.lines.is_empty() => {}
            Ok(()) | Err(_) => tokio::time::sleep(RETRY_WAIT).await,
        }
    }
    (source, Ok(()))
}
