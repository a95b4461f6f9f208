//! Forwards the stored lines to a collector. They are read from the store, so a collector that was away gets them later.

use std::time::Duration;

use anyhow::Context;
use blixard_api::LogLine;
use blixard_core::NodeId;
use blixard_runtime::backoff;
use reqwest::StatusCode;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};

use super::{Filter, Logs, formats};
use crate::config::{Collector, LogsConfig};
use crate::outbound::{self, Rejected};

const POSITION_FILE: &str = "forwarded";
/// Pause when all lines are sent, so that the next request has several.
const BATCH_WAIT: Duration = Duration::from_secs(1);
/// Waits after failures.
const RETRY_WAIT_MIN: Duration = Duration::from_secs(2);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(60);
/// Longest syslog message in a datagram. Servers should accept this size.
const DATAGRAM_BYTES_MAX: usize = 2048;
/// Text of the line about a refusal. If that line alone is refused, no further one follows.
const REFUSED: &str = "the collector of the log refused some lines as invalid; skipping them";

struct Sender {
    node: NodeId,
    config: LogsConfig,
    collector: Collector,
    client: Option<reqwest::Client>,
}

impl Sender {
    async fn send(&mut self, lines: &[LogLine]) -> anyhow::Result<()> {
        let messages = lines.iter().map(|line| formats::syslog(self.node, line));
        let (url, body) = match &self.collector {
            Collector::SyslogUdp(address) => {
                let server = tokio::net::lookup_host(address).await?.next().context("the host has no address")?;
                let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
                for message in messages {
                    socket
                        .send_to(&message.as_bytes()[..message.floor_char_boundary(DATAGRAM_BYTES_MAX)], server)
                        .await?;
                }
                return Ok(());
            }
            Collector::SyslogTcp(address) => {
                // A connection for each batch, because a write to one that the server has closed would be lost.
                let framed: String = messages.map(|message| format!("{} {message}", message.len())).collect();
                let mut stream = TcpStream::connect(address).await?;
                stream.write_all(framed.as_bytes()).await?;
                return Ok(stream.shutdown().await?);
            }
            Collector::Loki(url) => (url, formats::loki(self.node, lines)),
            Collector::Otlp(url) => (url, formats::otlp(self.node, lines)),
        };
        let client = match &self.client {
            Some(client) => client,
            None => self.client.insert(outbound::client(url).await?),
        };
        let mut request = client.post(url.clone()).header("content-type", "application/json").body(body.to_string());
        if let Some(path) = &self.config.authorization_file {
            let value = tokio::fs::read(path).await.with_context(|| format!("read {}", path.display()))?;
            let value = blixard_runtime::text::decode_text(&value).context("logs.authorization_file is not text")?;
            request = request.header("authorization", value.trim());
        }
        outbound::send(request).await
    }
}

impl Logs {
    /// Forwards all lines that the configured collector has not got yet, and then new ones. Returns if there is none.
    pub(crate) async fn forward(self, node: NodeId, config: LogsConfig) {
        let Ok(Some(collector)) = config.collector() else { return };
        let (path, mut sender) =
            (self.inner.folder.join(POSITION_FILE), Sender { node, config, collector, client: None });
        let (mut filter, mut failures) = (Filter::default(), 0);
        filter.search.wait = true;
        filter.search.after = tokio::fs::read_to_string(&path).await.ok().and_then(|it| it.parse().ok()).unwrap_or(0);
        loop {
            match self.forward_page(&mut sender, &filter).await {
                Ok((next, is_last)) => {
                    if std::mem::take(&mut failures) > 0 {
                        tracing::info!("forwarding the log again");
                    }
                    if std::mem::replace(&mut filter.search.after, next) != next {
                        // Without the file, lines are sent twice after a restart.
                        let _ = tokio::fs::write(&path, next.to_string()).await;
                    }
                    if is_last {
                        tokio::time::sleep(BATCH_WAIT).await;
                    }
                }
                Err(error) => {
                    failures += 1;
                    if failures == 1 {
                        tracing::warn!(error = format!("{error:#}"), "failed to forward the log; retrying");
                    }
                    tokio::time::sleep(backoff::after(failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX)).await;
                }
            }
        }
    }

    /// Sends the next page. Returns the number after which the following one begins, and true if there is none yet.
    async fn forward_page(&self, sender: &mut Sender, filter: &Filter) -> anyhow::Result<(u64, bool)> {
        let page = self.page(sender.node, filter.clone()).await.context("read the stored log")?;
        if !page.lines.is_empty() {
            let sent = tokio::time::timeout(outbound::TIMEOUT, sender.send(&page.lines)).await;
            match sent.context("the collector does not answer")? {
                // Loki answers so to lines that are too old. Sending them again would hold up all later ones.
                Err(error) if matches!(error.downcast_ref(), Some(Rejected(StatusCode::BAD_REQUEST))) => {
                    if page.lines.iter().any(|line| line.message != REFUSED) {
                        tracing::warn!(lines = page.lines.len(), "{REFUSED}");
                    }
                }
                sent => sent?,
            }
        }
        Ok((page.next, page.next == page.newest))
    }
}
