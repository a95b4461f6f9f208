//! Requests to the servers of publishers: redirects, and the decision whether and when to retry.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_TYPE, HeaderName, LOCATION, RETRY_AFTER,
    WWW_AUTHENTICATE,
};
use reqwest::{Client, Method, Response, StatusCode, redirect};

use crate::address::Address;
use crate::downloader::Downloader;

/// Longest time in which a server may send nothing.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const REDIRECTS_MAX: usize = 10;
/// Failed attempts in a row, before a download gives up.
pub(crate) const ATTEMPTS_MAX: u32 = 6;
/// Wait after the first failed attempt. It doubles with each further failure.
const RETRY_WAIT: Duration = Duration::from_millis(250);
/// Longest wait that a server may ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);
/// Shortest wait of which the user is told.
const NOTED_WAIT_MIN: Duration = Duration::from_secs(3);
/// Largest list of hashes, images or releases, and largest document of a registry.
const SMALL_BYTES_MAX: usize = 4 << 20;

/// Failure of a request, caused by the network or the server.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct RequestError {
    reason: String,
    pub(crate) cause: Cause,
    /// True if a retry may succeed.
    is_transient: bool,
    retry_after: Option<Duration>,
    /// The ways to log in that the requested server has offered. Those of a mirror do not count.
    pub(crate) challenges: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    Status(StatusCode),
    WebPage,
    Certificate,
    Other,
}

impl RequestError {
    pub(crate) fn new(reason: impl ToString, cause: Cause, is_transient: bool) -> Self {
        Self {
            reason: reason.to_string(),
            cause,
            is_transient,
            retry_after: None,
            challenges: Vec::new(),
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
        // A bad certificate is final, unless it is a mirror's: the next redirect may lead to another mirror.
        Self::new(reason, cause, cause != Cause::Certificate || is_redirected)
    }
}

/// Successful response, or one with status 416.
pub(crate) struct DownloadResponse {
    pub(crate) response: Response,
    /// Address that has answered, if the request was redirected.
    pub(crate) mirror: Option<Address>,
    /// False after a redirect to another scheme, host or port.
    is_of_requested_server: bool,
}

impl DownloadResponse {
    pub(crate) fn header(&self, name: HeaderName) -> Option<String> {
        Some(String::from_utf8_lossy(self.response.headers().get(name)?.as_bytes()).into_owned())
    }

    /// Returns the next piece of the content.
    pub(crate) async fn chunk(&mut self) -> Result<Option<bytes::Bytes>, RequestError> {
        self.response
            .chunk()
            .await
            .map_err(|error| RequestError::of_network(error, self.mirror.is_some()))
    }

    /// Returns the content of a small file.
    pub(crate) async fn small_content(&mut self) -> anyhow::Result<Vec<u8>> {
        let mut content = Vec::new();
        while let Some(piece) = self.chunk().await? {
            content.extend_from_slice(&piece);
            ensure!(
                content.len() <= SMALL_BYTES_MAX,
                "it has more than {SMALL_BYTES_MAX} bytes"
            );
        }
        Ok(content)
    }

    /// Fails if the first piece of the content is HTML or XML. Servers send disks as `text/html` too, so the type of
    /// the content says nothing.
    pub(crate) fn ensure_no_page(&self, first: &[u8]) -> Result<(), RequestError> {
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

    /// Converts a response with an unwanted status into an error, and decides whether a retry may succeed.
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
            challenges: self.challenges(),
        }
    }

    fn challenges(&self) -> Vec<String> {
        if self.response.status() != StatusCode::UNAUTHORIZED || !self.is_of_requested_server {
            return Vec::new();
        }
        let values = self.response.headers().get_all(WWW_AUTHENTICATE).iter();
        values
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
            .collect()
    }
}

/// DNS resolver with the addresses that have passed the downloader's check, by host name. The client connects to these
/// addresses, so that a second DNS answer cannot lead it to a forbidden one (DNS rebinding).
#[derive(Clone, Default)]
struct CheckedAddresses(Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>);

impl Resolve for CheckedAddresses {
    fn resolve(&self, name: Name) -> Resolving {
        let known = self.0.lock();
        let checked = known.get(name.as_str()).cloned();
        Box::pin(async move {
            let addresses = match checked {
                Some(checked) if checked.is_empty() => return Err("the name has no address".into()),
                Some(checked) => checked,
                // This is a proxy, or the downloader may reach any server.
                None => tokio::net::lookup_host((name.as_str(), 0)).await?.collect(),
            };
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// Client with the host's certificates and the proxy of the environment.
pub(crate) struct Http {
    client: Client,
    downloader: Downloader,
    checked: CheckedAddresses,
    /// True if a hash verifies the content. Only then may a server redirect from HTTPS to HTTP.
    is_verified: bool,
}

impl Http {
    pub(crate) fn new(downloader: &Downloader, is_verified: bool) -> anyhow::Result<Self> {
        // This fails if a provider is installed already.
        #[expect(deprecated, reason = "the successor of ring would be a second library")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = Client::builder().user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")));
        let checked = CheckedAddresses::default();
        let builder = builder
            .dns_resolver(Arc::new(checked.clone()))
            .redirect(redirect::Policy::none())
            .connect_timeout(SILENCE_MAX)
            .read_timeout(SILENCE_MAX);
        Ok(Self {
            client: builder.build().context("prepare HTTPS")?,
            downloader: downloader.clone(),
            checked,
            is_verified,
        })
    }

    /// Checks that a server may be reached, and fixes its addresses for the next request.
    async fn check(&self, address: &Address) -> anyhow::Result<()> {
        if let Some(allowed) = self.downloader.allowed_addresses(address).await? {
            let host = address.url().host_str().unwrap_or_default().to_owned();
            let mut checked = self.checked.0.lock();
            checked.insert(host, allowed);
        }
        Ok(())
    }

    /// Sends a form, and follows no redirect.
    pub(crate) async fn post(
        &self,
        address: &Address,
        form: String,
    ) -> anyhow::Result<DownloadResponse> {
        self.check(address).await?;
        let request = self.client.post(address.url().clone());
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let sent = request.body(form).send().await;
        let answer = DownloadResponse {
            response: sent.map_err(|error| RequestError::of_network(error, false))?,
            mirror: None,
            is_of_requested_server: true,
        };
        ensure!(answer.response.status().is_success(), answer.refusal());
        Ok(answer)
    }

    pub(crate) async fn get(
        &self,
        address: &Address,
        headers: &[(HeaderName, String)],
    ) -> anyhow::Result<DownloadResponse> {
        self.send(&Method::GET, address, headers).await
    }

    /// Sends a request, and follows redirects. Only the requested server gets the header `Authorization`.
    ///
    /// reqwest's own handling of redirects is not used. It would pass a signed query on in `Referer`, and would not
    /// tell whether a mirror has caused a failure.
    pub(crate) async fn send(
        &self,
        method: &Method,
        address: &Address,
        headers: &[(HeaderName, String)],
    ) -> anyhow::Result<DownloadResponse> {
        let mut mirror: Option<Address> = None;
        for _ in 0..=REDIRECTS_MAX {
            let current = mirror.clone().unwrap_or_else(|| address.clone());
            self.check(&current).await?;
            let request = self
                .client
                .request(method.clone(), current.url().clone())
                .header(ACCEPT_ENCODING, "identity");
            let is_of_requested_server = current.url().origin() == address.url().origin();
            let sent = headers
                .iter()
                .filter(|(name, _)| is_of_requested_server || name != AUTHORIZATION)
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

            let answer = DownloadResponse {
                response,
                mirror,
                is_of_requested_server,
            };
            let next = match (answer.response.status().as_u16(), answer.header(LOCATION)) {
                (200 | 203 | 206, _) => return Ok(answer),
                (416, _) if !headers.is_empty() => return Ok(answer),
                (301..=303 | 307 | 308, Some(location)) => current.join(&location),
                _ => bail!(answer.refusal()),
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
                bail!(RequestError::new(
                    "the server redirects from HTTPS to HTTP",
                    Cause::Other,
                    false,
                ));
            }
            mirror = Some(next);
        }
        bail!(RequestError::new(
            "the server redirects without end",
            Cause::Other,
            false,
        ))
    }
}

/// Waits before the next attempt, after a number of `failures` in a row. Returns the error if it is final.
pub(crate) async fn back_off(
    downloader: &Downloader,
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
        downloader.note(&format!(
            "note: {error}; trying again in {} s",
            wait.as_secs()
        ));
    }
    tokio::time::sleep(wait).await;
    Ok(())
}

/// Downloads a small text file. With `may_be_page` false, a web page is an error.
pub(crate) async fn text(
    downloader: &Downloader,
    address: &Address,
    may_be_page: bool,
    attempts_max: u32,
) -> anyhow::Result<String> {
    let http = Http::new(downloader, false)?;
    let attempt = || async {
        let mut answer = http.get(address, &[]).await?;
        let content = answer.small_content().await?;
        if !may_be_page {
            answer.ensure_no_page(&content)?;
        }
        blixard_core::decode_text(&content).context("it is not text")
    };

    let text = with_retries(downloader, attempts_max, attempt).await;
    text.with_context(|| format!("download {address}"))
}

/// Repeats an attempt after transient failures, up to `attempts_max` attempts in all.
pub(crate) async fn with_retries<T, F: Future<Output = anyhow::Result<T>>>(
    downloader: &Downloader,
    attempts_max: u32,
    attempt: impl Fn() -> F,
) -> anyhow::Result<T> {
    let mut failures = 0;
    loop {
        let error = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        failures += 1;
        back_off(downloader, error, failures, attempts_max).await?;
    }
}

/// Downloads a small text file that the command can do without, so it gives up sooner.
pub(crate) async fn optional_text(
    downloader: &Downloader,
    address: &Address,
    may_be_page: bool,
) -> anyhow::Result<String> {
    const TIME_MAX: Duration = Duration::from_secs(15);
    let late = |_| {
        anyhow::anyhow!(
            "download {address}: no answer within {} s",
            TIME_MAX.as_secs()
        )
    };
    tokio::time::timeout(TIME_MAX, text(downloader, address, may_be_page, 3))
        .await
        .map_err(late)?
}
