//! Requests to the servers of publishers: redirects, and the decision whether and when to retry.

use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use reqwest::header::{ACCEPT_ENCODING, HeaderName, LOCATION, RETRY_AFTER};
use reqwest::{Client, Response, StatusCode, redirect};

use super::address::Address;
use crate::support::output;

/// Longest time in which a server may send nothing.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const REDIRECTS_MAX: usize = 10;
/// Failed attempts in a row, before a download gives up.
pub(super) const ATTEMPTS_MAX: u32 = 6;
/// Wait after the first of them. It doubles each time.
const RETRY_WAIT: Duration = Duration::from_millis(250);
/// Longest wait that a server may ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);
/// Shortest wait of which the user is told.
const NOTED_WAIT_MIN: Duration = Duration::from_secs(3);
/// Largest list of hashes, images or releases.
const SMALL_BYTES_MAX: usize = 4 << 20;

/// Failure of a request, caused by the network or the server.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(super) struct RequestError {
    reason: String,
    pub(super) cause: Cause,
    /// True if a retry may succeed.
    is_transient: bool,
    retry_after: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Status(StatusCode),
    WebPage,
    Certificate,
    Other,
}

impl RequestError {
    pub(super) fn new(reason: impl ToString, cause: Cause, is_transient: bool) -> Self {
        Self {
            reason: reason.to_string(),
            cause,
            is_transient,
            retry_after: None,
        }
    }

    fn of_network(error: reqwest::Error, is_redirected: bool) -> Self {
        let reason = format!("{:#}", anyhow::Error::from(error.without_url()));
        // The error of rustls is wrapped in several I/O errors, which hide their sources.
        let cause = if reason.contains("certificate") {
            Cause::Certificate
        } else {
            Cause::Other
        };
        Self::new(reason, cause, cause != Cause::Certificate || is_redirected)
    }
}

/// Successful response, or one with status 416.
pub(super) struct DownloadResponse {
    pub(super) response: Response,
    /// Address that has answered, if the request was redirected.
    pub(super) mirror: Option<Address>,
}

impl DownloadResponse {
    pub(super) fn header(&self, name: HeaderName) -> Option<String> {
        Some(String::from_utf8_lossy(self.response.headers().get(name)?.as_bytes()).into_owned())
    }

    /// Returns the next piece of the content.
    pub(super) async fn chunk(&mut self) -> Result<Option<bytes::Bytes>, RequestError> {
        self.response
            .chunk()
            .await
            .map_err(|error| RequestError::of_network(error, self.mirror.is_some()))
    }

    /// Fails if the first piece of the content is HTML or XML. Servers send disks as `text/html` too, so the type of
    /// the content says nothing.
    pub(super) fn ensure_no_page(&self, first: &[u8]) -> Result<(), RequestError> {
        let text = first
            .strip_prefix("\u{feff}".as_bytes())
            .unwrap_or(first)
            .trim_ascii_start();
        let is_text = text
            .iter()
            .take(15)
            .all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
        // A VDI image begins with three brackets and a text.
        if !is_text || !text.starts_with(b"<") || text.starts_with(b"<<") {
            return Ok(());
        }
        let reason = format!("{} answers with a web page", self.server());
        Err(RequestError::new(
            reason,
            Cause::WebPage,
            self.mirror.is_some(),
        ))
    }

    fn server(&self) -> String {
        self.mirror.as_ref().map_or_else(
            || "the server".to_owned(),
            |mirror| format!("it redirects to {mirror}, which"),
        )
    }

    fn refusal(&self) -> RequestError {
        let status = self.response.status();
        let is_transient = match status.as_u16() {
            408 | 425 | 429 | 500 | 502.. => true,
            // The next redirect may lead to a mirror that is up to date.
            403 | 404 | 410 => self.mirror.is_some(),
            _ => false,
        };
        let retry_after = self
            .header(RETRY_AFTER)
            .and_then(|value| match value.trim().parse() {
                Ok(seconds) => Some(Duration::from_secs(seconds)),
                Err(_) => httpdate::parse_http_date(&value)
                    .ok()?
                    .duration_since(SystemTime::now())
                    .ok(),
            });

        let mut reason = format!("{} answers {status}", self.server());
        reason.extend(retry_after.map(|wait| format!(", and asks to wait {} s", wait.as_secs())));
        RequestError {
            reason,
            cause: Cause::Status(status),
            is_transient,
            retry_after,
        }
    }
}

/// Client with the host's certificates and the proxy of the environment.
pub(super) struct Http {
    client: Client,
    /// True if a hash verifies the content. Only then may a server redirect from HTTPS to HTTP.
    is_verified: bool,
}

impl Http {
    pub(super) fn new(is_verified: bool) -> anyhow::Result<Self> {
        // This fails if a provider is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = Client::builder().user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")));
        let builder = builder
            .redirect(redirect::Policy::none())
            .connect_timeout(SILENCE_MAX)
            .read_timeout(SILENCE_MAX);
        Ok(Self {
            client: builder.build().context("prepare HTTPS")?,
            is_verified,
        })
    }

    /// Sends a request, and follows redirects. reqwest would pass a signed query on in `Referer`, and not tell whether
    /// a failure is that of a mirror.
    pub(super) async fn get(
        &self,
        address: &Address,
        headers: &[(HeaderName, String)],
    ) -> Result<DownloadResponse, RequestError> {
        let mut mirror: Option<Address> = None;
        for _ in 0..=REDIRECTS_MAX {
            let current = mirror.clone().unwrap_or_else(|| address.clone());
            let request = self
                .client
                .get(current.url().clone())
                .header(ACCEPT_ENCODING, "identity");
            let sent = headers
                .iter()
                .fold(request, |request, (name, value)| {
                    request.header(name, value)
                })
                .send()
                .await;
            let response = sent.map_err(|error| {
                let mut error = RequestError::of_network(error, mirror.is_some());
                error.reason.insert_str(
                    0,
                    &mirror
                        .as_ref()
                        .map_or(String::new(), |to| format!("it redirects to {to}: ")),
                );
                error
            })?;

            let answer = DownloadResponse { response, mirror };
            let next = match (answer.response.status().as_u16(), answer.header(LOCATION)) {
                (200 | 203 | 206, _) => return Ok(answer),
                (416, _) if !headers.is_empty() => return Ok(answer),
                (301..=303 | 307 | 308, Some(location)) => current.join(&location),
                _ => return Err(answer.refusal()),
            };

            let next = next.ok_or(RequestError::new(
                "the server redirects to no HTTP address",
                Cause::Other,
                true,
            ))?;
            if !self.is_verified
                && current.url().scheme() == "https"
                && next.url().scheme() != "https"
            {
                return Err(RequestError::new(
                    "the server redirects from HTTPS to HTTP",
                    Cause::Other,
                    false,
                ));
            }
            mirror = Some(next);
        }
        Err(RequestError::new(
            "the server redirects without end",
            Cause::Other,
            false,
        ))
    }
}

/// Waits before the next attempt, after a number of `failures` in a row. Returns the error if it is final.
pub(super) async fn back_off(
    error: anyhow::Error,
    failures: u32,
    attempts_max: u32,
) -> anyhow::Result<()> {
    let asked = match error.downcast_ref::<RequestError>() {
        Some(failed) if failed.is_transient && failures < attempts_max => {
            failed.retry_after.unwrap_or_default()
        }
        _ => return Err(error),
    };
    if asked > RETRY_AFTER_MAX {
        return Err(error);
    }

    let wait = asked.max(RETRY_WAIT * 2_u32.pow(failures - 1));
    if wait >= NOTED_WAIT_MIN {
        output::note(&format!(
            "note: {}; trying again in {} s",
            output::clean(&error.to_string()),
            wait.as_secs()
        ));
    }
    tokio::time::sleep(wait).await;
    Ok(())
}

/// Downloads a small text file. With `may_be_page` false, a web page is an error.
pub(super) async fn text(
    address: &Address,
    may_be_page: bool,
    attempts_max: u32,
) -> anyhow::Result<String> {
    let http = Http::new(false)?;
    let attempt = async || {
        let mut answer = http.get(address, &[]).await?;
        let mut content = Vec::new();
        while let Some(piece) = answer.chunk().await? {
            content.extend_from_slice(&piece);
            ensure!(
                content.len() <= SMALL_BYTES_MAX,
                "it has more than {SMALL_BYTES_MAX} bytes"
            );
        }
        if !may_be_page {
            answer.ensure_no_page(&content)?;
        }
        blixard_node::decode_text(&content).context("it is not text")
    };

    let mut failures = 0;
    loop {
        let error = match attempt().await {
            Ok(text) => return Ok(text),
            Err(error) => error,
        };
        failures += 1;
        back_off(error, failures, attempts_max)
            .await
            .with_context(|| format!("download {address}"))?;
    }
}

/// Downloads a small text file that the command can do without, so it gives up sooner.
pub(super) async fn optional_text(address: &Address, may_be_page: bool) -> anyhow::Result<String> {
    const TIME_MAX: Duration = Duration::from_secs(15);
    let late = |_| {
        anyhow::anyhow!(
            "download {address}: no answer within {} s",
            TIME_MAX.as_secs()
        )
    };
    tokio::time::timeout(TIME_MAX, text(address, may_be_page, 3))
        .await
        .map_err(late)?
}
