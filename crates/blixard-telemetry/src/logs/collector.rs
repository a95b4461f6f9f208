//! Sends one batch of lines to a collector: syslog, Loki or OTLP.

use anyhow::Context;
use blixard_api::LogLine;
use blixard_core::NodeId;
use bytes::Bytes;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use reqwest::{StatusCode, Url};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};

use super::formats;
use crate::logs::config::{Collector, LogsConfig};
use blixard_outbound::{self as outbound, Client, Rejected, with_path};

/// Longest syslog message in a datagram. Servers should accept this size.
const DATAGRAM_BYTES_MAX: usize = 2048;

pub(super) struct Sender {
    node: NodeId,
    config: LogsConfig,
    collector: Collector,
    /// URLs at which the collector may take lines, the likeliest first.
    urls: Vec<Url>,
    client: Option<Client>,
}

impl Sender {
    pub(super) fn new(node: NodeId, config: LogsConfig, collector: Collector) -> Self {
        Self {
            node,
            config,
            urls: urls(&collector),
            collector,
            client: None,
        }
    }

    pub(super) fn is_otlp(&self) -> bool {
        matches!(self.collector, Collector::Otlp(_))
    }

    /// Sends lines. Returns the collector's reason if it has accepted only some of them.
    pub(super) async fn send(&mut self, lines: &[LogLine]) -> anyhow::Result<Option<String>> {
        let node = self.node;
        let messages = lines.iter().map(|line| formats::syslog(node, line));
        match &self.collector {
            Collector::SyslogUdp(address) => send_datagrams(address, messages).await.map(|()| None),
            Collector::SyslogTcp(address) => {
                let sent =
                    tokio::time::timeout(outbound::TIMEOUT, send_frames(address, messages)).await;
                sent.context("the collector does not answer")?
                    .map(|()| None)
            }
            Collector::Loki(_) => self
                .post(formats::loki(node, lines).to_string().into())
                .await
                .map(|_| None),
            Collector::Otlp(_) => {
                let answer = self
                    .post(formats::otlp(node, lines).to_string().into())
                    .await?;
                Ok(partial_refusal(&answer))
            }
        }
    }

    /// Posts a body to the first URL, and to the second if the collector does not know the first path. A URL that works
    /// is tried first from then on.
    async fn post(&mut self, body: Bytes) -> anyhow::Result<Vec<u8>> {
        let config = self.config.clone();
        let headers = blixard_runtime::tasks::blocking(move || headers(&config)).await??;
        let client = match &self.client {
            Some(client) => client,
            None => self.client.insert(Client::new(&self.urls[0]).await?),
        };

        let first = client
            .post(&self.urls[0], headers.clone(), body.clone())
            .await;
        if self.urls.len() == 1 || !is_unknown_path(&first) {
            return first;
        }
        let second = client.post(&self.urls[1], headers, body).await;
        if second.is_ok() {
            self.urls.swap(0, 1);
        }
        if is_unknown_path(&second) {
            first
        } else {
            second
        }
    }
}

/// Returns the URLs of a collector's API. The setting may be that URL, or a base below which the API has its usual path.
fn urls(collector: &Collector) -> Vec<Url> {
    let (given, usual_base, path) = match collector {
        Collector::SyslogUdp(_) | Collector::SyslogTcp(_) => return Vec::new(),
        Collector::Loki(url) if url.path().trim_end_matches('/').ends_with("/loki") => {
            (url, "/loki", "/api/v1/push")
        }
        Collector::Loki(url) => (url, "/loki", "/loki/api/v1/push"),
        Collector::Otlp(url) => (url, "/otlp", "/v1/logs"),
    };

    let completed = with_path(given, path);
    let base = given.path().trim_end_matches('/');
    if base.is_empty() || base.ends_with(path) {
        vec![completed]
    } else if base.ends_with(usual_base) {
        vec![completed, given.clone()]
    } else {
        vec![given.clone(), completed]
    }
}

fn is_unknown_path(result: &anyhow::Result<Vec<u8>>) -> bool {
    let Err(error) = result else {
        return false;
    };
    let status = error
        .downcast_ref::<Rejected>()
        .map(|rejected| rejected.status);
    matches!(
        status,
        Some(StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED)
    )
}

/// Reads the headers of a request. The files are read each time, so a new token needs no restart.
fn headers(config: &LogsConfig) -> anyhow::Result<HeaderMap> {
    let mut headers =
        HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
    if let Some(path) = &config.headers_file {
        headers.extend(outbound::read_headers(path).context("logs.headers_file")?);
    }
    if let Some(path) = &config.authorization_file {
        headers.insert(
            AUTHORIZATION,
            outbound::read_authorization(path).context("logs.authorization_file")?,
        );
    }
    Ok(headers)
}

/// Returns the reason in a successful answer of OTLP that reports rejected records.
fn partial_refusal(answer: &[u8]) -> Option<String> {
    let answer: Value = serde_json::from_slice(answer).ok()?;
    let partial = &answer["partialSuccess"];
    // OTLP allows both forms of a number.
    let count = &partial["rejectedLogRecords"];
    let count = count.as_u64().or_else(|| count.as_str()?.parse().ok())?;
    if count == 0 {
        return None;
    }
    let reason = outbound::excerpt(partial["errorMessage"].as_str().unwrap_or_default(), &[]);
    Some(format!("the server rejected {count} of them: {reason}"))
}

async fn send_datagrams(
    address: &str,
    messages: impl Iterator<Item = String>,
) -> anyhow::Result<()> {
    let server = tokio::net::lookup_host(address)
        .await?
        .next()
        .context("the host has no address")?;
    let socket = UdpSocket::bind(if server.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    })
    .await?;
    for message in messages {
        socket
            .send_to(
                &message.as_bytes()[..message.floor_char_boundary(DATAGRAM_BYTES_MAX)],
                server,
            )
            .await?;
    }
    Ok(())
}

async fn send_frames(address: &str, messages: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let framed: String = messages
        .map(|message| format!("{} {message}", message.len()))
        .collect();
    // A connection for each batch, because a write to one that the server has closed would be lost.
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(framed.as_bytes()).await?;
    Ok(stream.shutdown().await?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_the_api_or_its_base() {
        for (setting, expected) in [
            ("loki+http://logs:3100", "/loki/api/v1/push"),
            ("loki+http://logs/loki/api/v1/push", "/loki/api/v1/push"),
            ("loki+http://logs/loki/", "/loki/api/v1/push /loki/"),
            (
                "loki+http://logs/insert",
                "/insert /insert/loki/api/v1/push",
            ),
            ("otlp+http://logs/", "/v1/logs"),
            ("otlp+http://logs/otlp/v1/logs", "/otlp/v1/logs"),
            ("otlp+http://loki:3100/otlp", "/otlp/v1/logs /otlp"),
            ("otlp+http://logs/ingest", "/ingest /ingest/v1/logs"),
        ] {
            let config = LogsConfig {
                forward: Some(setting.to_owned()),
                ..LogsConfig::default()
            };
            let urls = urls(&config.collector().unwrap().unwrap());
            assert_eq!(
                urls.iter().map(Url::path).collect::<Vec<_>>().join(" "),
                expected
            );
        }
    }
}
