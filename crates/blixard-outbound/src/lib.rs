//! HTTP requests to services outside of the cluster, at addresses that an admin has set.
//!
//! Notifications, the forwarded log and traces share this client. It reports why a service refused a request and when
//! to retry; the caller decides whether to retry.
//!
//! This crate is a part of `blixard-node` and of the program `blixard`. Its items may change in any release.

mod format;
mod headers;
mod message;
mod recipient;
pub mod tls;
mod url;

use std::fmt;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use bytes::Bytes;
use reqwest::header::{HeaderMap, RETRY_AFTER};
use reqwest::{Response, StatusCode, Url, redirect};

pub use format::WebhookFormat;
pub use headers::{read_authorization, read_headers};
pub use message::{Message, Retry, SendError};
pub use recipient::HttpRecipient;
pub use url::{http_url, percent_decoded, unquoted, with_path};

/// Time limit for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// Time limit of a request. It is long, because a request that is given up is repeated, and may then arrive twice.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes of an answer that are read.
const ANSWER_BYTES_MAX: usize = 4096;
/// Bytes of a service's reason that are shown.
const REASON_BYTES_MAX: usize = 300;
/// Longest wait that a service can ask for. A wrong clock or value must not silence a node for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// Length from which a part of a URL or header counts as a secret. Shorter parts are ordinary words.
const SECRET_BYTES_MIN: usize = 8;

/// Answer of a service that is not a success.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub struct Rejected {
    /// Status of the answer.
    pub status: StatusCode,
    /// Wait that the service asks for before the next request.
    pub retry_after: Option<Duration>,
    /// Beginning of the answer's body, as one line without secrets.
    reason: String,
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the server answered {}", self.status)?;
        if self.status.is_redirection() {
            return f.write_str(": redirects are not followed, so use the final URL");
        }
        if self.reason.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.reason)
        }
    }
}

/// Returns true if a URL names this host.
pub fn is_loopback(url: &Url) -> bool {
    matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"))
}

/// Client for requests to one service. Each request has its own connection.
#[derive(Debug)]
pub struct Client(reqwest::Client);

impl Client {
    /// Returns a client that uses the proxy of the environment, unless the service is on this host.
    ///
    /// # Errors
    /// When the host's certificates cannot be read.
    pub async fn new(url: &Url) -> anyhow::Result<Self> {
        Self::build(url, is_loopback(url), None).await
    }

    /// Returns a client like [`Self::new`] for callers that read whole answers. `certificates` in PEM replace the
    /// host's authorities.
    ///
    /// # Errors
    /// When the certificates cannot be read.
    pub async fn plain(url: &Url, certificates: Option<&str>) -> anyhow::Result<reqwest::Client> {
        Ok(Self::build(url, is_loopback(url), certificates).await?.0)
    }

    /// Returns a client that uses no proxy.
    ///
    /// # Errors
    /// When the host's certificates cannot be read.
    pub async fn direct(url: &Url) -> anyhow::Result<Self> {
        Self::build(url, true, None).await
    }

    async fn build(url: &Url, is_direct: bool, certificates: Option<&str>) -> anyhow::Result<Self> {
        tls::crypto();

        let mut builder = reqwest::Client::builder()
            // A redirect would send the request to an address that no admin has chosen.
            .redirect(redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(TIMEOUT)
            .pool_max_idle_per_host(0)
            .user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")));
        if is_direct {
            builder = builder.no_proxy();
        }
        if let Some(pem) = certificates {
            builder = builder.tls_backend_preconfigured(tls::trusting(pem)?);
        } else if is_direct && url.scheme() == "http" {
            // Plain HTTP needs no root certificates. An empty list lets the client work on a host that has none.
            builder = builder.tls_certs_only([]);
        }

        // `build` blocks, because it reads the host's certificates.
        blixard_runtime::tasks::blocking(move || builder.build())
            .await?
            .map(Self)
            .context("prepare HTTPS")
    }

    /// Sends a POST request, and returns the beginning of the answer.
    ///
    /// # Errors
    /// With [`Rejected`] if the answer is not a success. No error contains the URL.
    pub async fn post(
        &self,
        url: &Url,
        headers: HeaderMap,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<Vec<u8>> {
        let secrets = secrets(url, &headers);
        let request = self.0.post(url.clone()).headers(headers).body(body.into());
        let answer = request.send().await.map_err(reqwest::Error::without_url)?;

        let status = answer.status();
        let retry_after = answer
            .headers()
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok());
        let retry_after = retry_after.and_then(|value| parse_retry_after(value, SystemTime::now()));
        let body = beginning(answer).await;
        if status.is_success() {
            return Ok(body);
        }
        Err(Rejected {
            status,
            retry_after,
            reason: excerpt(&String::from_utf8_lossy(&body), &secrets),
        }
        .into())
    }
}

/// Reads the beginning of an answer's body. The status counts even if the body breaks off or never ends.
async fn beginning(mut answer: Response) -> Vec<u8> {
    let mut body = Vec::new();
    let read = async {
        while body.len() < ANSWER_BYTES_MAX
            && let Ok(Some(chunk)) = answer.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
    };
    let _ = tokio::time::timeout(CONNECT_TIMEOUT, read).await;

    body.truncate(ANSWER_BYTES_MAX);
    body
}

/// Parses the header `Retry-After`: a number of seconds, or a date.
fn parse_retry_after(value: &str, now: SystemTime) -> Option<Duration> {
    let wait = match value.trim().parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok()?,
        Err(_) => httpdate::parse_http_date(value.trim())
            .ok()?
            .duration_since(now)
            .ok()?,
    };
    Some(wait.min(RETRY_AFTER_MAX))
}

/// Returns the parts of a request that may be secret. Many servers repeat the path or a token when they refuse.
fn secrets(url: &Url, headers: &HeaderMap) -> Vec<String> {
    let segments = url.path().split('/').chain([url.username()]);
    let values = url
        .query()
        .unwrap_or_default()
        .split('&')
        .map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
    let sensitive = headers.values().filter(|value| value.is_sensitive());
    let tokens = sensitive.filter_map(|value| value.to_str().ok()?.rsplit(' ').next());
    let long = segments
        .chain(values)
        .chain(tokens)
        .filter(|part| part.len() >= SECRET_BYTES_MIN);

    let mut parts = Vec::new();
    if url.path().len() > 1 {
        parts.push(url.path());
    }
    parts.extend(url.password());
    parts.extend(long);
    parts
        .into_iter()
        .flat_map(|part| [part.to_owned(), percent_decoded(part)])
        .collect()
}

/// Returns the beginning of a service's text as one line, without control characters and without these secrets.
pub fn excerpt(text: &str, secrets: &[String]) -> String {
    let secrets = secrets.iter().filter(|secret| !secret.is_empty());
    let text = secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "***"));

    let words: Vec<&str> = text
        .split(|c: char| c.is_whitespace() || c.is_control() || c == char::REPLACEMENT_CHARACTER)
        .filter(|word| !word.is_empty())
        .collect();
    shortened(&words.join(" "), REASON_BYTES_MAX)
}

/// Cuts a text that is longer than `bytes_max`, and marks the cut.
pub(crate) fn shortened(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        text.to_owned()
    } else {
        format!("{}...", &text[..text.floor_char_boundary(bytes_max)])
    }
}

/// Formats a time as RFC 3339, in UTC.
pub fn rfc3339(at: blixard_core::UnixMs) -> String {
    humantime::format_rfc3339_millis(blixard_runtime::clock::system_time(at)).to_string()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
        for (value, expected_ms) in [
            ("7", Some(7000)),
            (" 0.5", Some(500)),
            ("Tue, 14 Nov 2023 22:13:50 GMT", Some(30_000)),
            ("Tue, 14 Nov 2023 22:13:00 GMT", None),
            ("99999999", Some(3_600_000)),
            ("-1", None),
            ("NaN", None),
            ("soon", None),
        ] {
            assert_eq!(
                parse_retry_after(value, now),
                expected_ms.map(Duration::from_millis),
                "{value}"
            );
        }
    }

    #[test]
    fn a_reason_is_one_short_line_without_secrets() {
        let url = "https://ada:p%2Fw@host/hooks/abc?token=0123456789"
            .parse()
            .unwrap();
        let headers =
            HeaderMap::from_iter([
                headers::parse_header("Authorization: Bearer tk_abcdefgh").unwrap()
            ]);
        let text = "Cannot POST /hooks/abc?token=0123456789\r\n\x1b[2J for p/w, tk_abcdefgh";
        assert_eq!(
            excerpt(text, &secrets(&url, &headers)),
            "Cannot POST ***?token=*** [2J for ***, ***"
        );
        assert_eq!(excerpt(&"ö".repeat(999), &[]), "ö".repeat(150) + "...");
    }
}
