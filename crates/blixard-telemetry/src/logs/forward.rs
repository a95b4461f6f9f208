//! Forwards the stored lines to a collector. They are read from the store, so a collector that was away gets them later.
//!
//! Lines that the collector can never accept are skipped, because they would hold up all later ones. After any other
//! failure, such as a wrong token, the lines wait until an admin has corrected it.

use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::NodeId;
use blixard_runtime::backoff;
use reqwest::StatusCode;

use super::collector::Sender;
use super::{Filter, Logs};
use crate::logs::config::LogsConfig;
use blixard_outbound::Rejected;

const POSITION_FILE: &str = "forwarded";
/// Pause when all lines are sent, so that the next request has several.
const BATCH_WAIT: Duration = Duration::from_secs(1);
/// Waits after failures.
const RETRY_WAIT_MIN: Duration = Duration::from_secs(2);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(60);
/// Time for which lines are retried after status 500 of OTLP. OTLP calls it final, but proxies send it too.
const INTERNAL_ERROR_MAX: Duration = Duration::from_secs(5 * 60);
/// Message of the warning about refused lines. The warning is forwarded too, so a refusal of only such warnings is not
/// logged: that would loop.
const REFUSED: &str = "the collector of the log refused some lines as invalid; skipping them";

struct Forwarder {
    node: NodeId,
    sender: Sender,
    /// Most lines in a request. It is halved while the collector finds requests too large.
    lines_max: usize,
    /// Failures in a row.
    failures: u32,
    /// Status of the last failure, if the collector answered, and the time since which failures have had it.
    failing: Option<(Option<StatusCode>, Instant)>,
}

impl Forwarder {
    /// Sends the next lines. Returns the line number after which to continue, and true if no further lines are stored
    /// yet.
    async fn send_next(&mut self, logs: &Logs, filter: &Filter) -> anyhow::Result<(u64, bool)> {
        let page = logs
            .page(self.node, filter.clone())
            .await
            .context("read the stored log")?;
        let mut lines = &page.lines[..];
        while !lines.is_empty() {
            lines = &lines[..lines.len().min(self.lines_max)];
            let refusal = match self.sender.send(lines).await {
                Ok(refusal) => refusal,
                Err(error)
                    if status_of(&error) == Some(StatusCode::PAYLOAD_TOO_LARGE)
                        && lines.len() > 1 =>
                {
                    self.lines_max = lines.len() / 2;
                    continue;
                }
                Err(error) if self.is_final(&error) => Some(format!("{error:#}")),
                Err(error) => return Err(error),
            };

            if let Some(error) = refusal {
                self.lines_max = usize::MAX;
                if lines.iter().any(|line| line.message != REFUSED) {
                    tracing::warn!(lines = lines.len(), error, "{REFUSED}");
                }
            }
            break;
        }

        if lines.len() < page.lines.len()
            && let Some(last) = lines.last()
        {
            return Ok((last.number, false));
        }
        self.lines_max = usize::MAX;
        Ok((page.next, page.next == page.newest))
    }

    /// Returns true if the collector will never accept the lines.
    fn is_final(&self, error: &anyhow::Error) -> bool {
        match status_of(error) {
            // Loki answers 400 to lines that are too old, and keeps the others.
            Some(
                StatusCode::BAD_REQUEST
                | StatusCode::PAYLOAD_TOO_LARGE
                | StatusCode::UNPROCESSABLE_ENTITY,
            ) => true,
            status @ Some(StatusCode::INTERNAL_SERVER_ERROR) if self.sender.is_otlp() => {
                self.failing.is_some_and(|(last, since)| {
                    last == status && since.elapsed() >= INTERNAL_ERROR_MAX
                })
            }
            _ => false,
        }
    }

    /// Logs a failure unless it is like the last one, and returns the time to wait.
    fn record_failure(&mut self, error: &anyhow::Error) -> Duration {
        let status = status_of(error);
        if self.failing.is_none_or(|(last, _)| last != status) {
            self.failing = Some((status, Instant::now()));
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to forward the log; retrying"
            );
        }

        self.failures = self.failures.saturating_add(1);
        let asked = error
            .downcast_ref::<Rejected>()
            .and_then(|rejected| rejected.retry_after);
        backoff::after(self.failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX).max(asked.unwrap_or_default())
    }
}

fn status_of(error: &anyhow::Error) -> Option<StatusCode> {
    error
        .downcast_ref::<Rejected>()
        .map(|rejected| rejected.status)
}

impl Logs {
    /// Forwards all lines that the configured collector has not got yet, and then new ones. Returns at once if no
    /// collector is configured.
    pub async fn forward(self, node: NodeId, config: LogsConfig) {
        let Ok(Some(collector)) = config.collector() else {
            return;
        };
        let sender = Sender::new(node, config, collector);
        let mut forwarder = Forwarder {
            node,
            sender,
            lines_max: usize::MAX,
            failures: 0,
            failing: None,
        };

        let path = self.inner.folder.join(POSITION_FILE);
        let mut filter = Filter::default();
        filter.search.wait = true;
        filter.search.after = tokio::fs::read_to_string(&path)
            .await
            .ok()
            .and_then(|number| number.parse().ok())
            .unwrap_or(0);

        loop {
            let (next, is_last) = match forwarder.send_next(&self, &filter).await {
                Ok(sent) => sent,
                Err(error) => {
                    tokio::time::sleep(forwarder.record_failure(&error)).await;
                    continue;
                }
            };

            forwarder.failures = 0;
            if forwarder.failing.take().is_some() {
                tracing::info!("forwarding the log again");
            }
            if filter.search.after != next {
                filter.search.after = next;
                // Without the file, lines are sent twice after a restart.
                let _ = tokio::fs::write(&path, next.to_string()).await;
            }
            if is_last {
                tokio::time::sleep(BATCH_WAIT).await;
            }
        }
    }
}
