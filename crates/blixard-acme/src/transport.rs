//! Carries the requests of the ACME client to a CA.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use blixard_core::UnixMs;
use blixard_core::domain::AuthoritySettings;
use blixard_runtime::clock;
use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest answer. A chain of certificates has a few KiB.
const ANSWER_BYTES_MAX: usize = 256 << 10;

/// Client for one CA. Clones share their state.
#[derive(Clone)]
pub(crate) struct Transport {
    client: reqwest::Client,
    /// End of the CA's last rate limit. The errors of the ACME client do not have that header.
    retry_at: Arc<Mutex<Option<UnixMs>>>,
}

impl Transport {
    pub(crate) async fn new(settings: &AuthoritySettings) -> anyhow::Result<Self> {
        let url = blixard_outbound::http_url(&settings.directory)?;
        anyhow::ensure!(
            url.scheme() == "https" || blixard_outbound::is_loopback(&url),
            "the URL of a CA has to begin with https://"
        );
        let client = blixard_outbound::Client::plain(&url, settings.roots_pem.as_deref()).await?;
        let retry_at = Arc::default();
        Ok(Self { client, retry_at })
    }

    /// Returns the time before which the CA has asked not to try again.
    pub(crate) fn retry_at(&self) -> Option<UnixMs> {
        *self.retry_at.lock()
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> anyhow::Result<BytesResponse> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let request = self.client.request(head.method, head.uri.to_string());
        let request = request.headers(head.headers).body(body);
        let sent = request.timeout(REQUEST_TIMEOUT).send().await;
        let mut answer = sent.context("connect to the CA")?;

        let status = answer.status();
        if [
            StatusCode::TOO_MANY_REQUESTS,
            StatusCode::SERVICE_UNAVAILABLE,
        ]
        .contains(&status)
            && let Some(value) = answer.headers().get(RETRY_AFTER)
        {
            let value = value.to_str().unwrap_or_default();
            *self.retry_at.lock() = parse_retry_after(value, clock::now());
        }

        let mut content = Vec::new();
        while let Some(chunk) = answer.chunk().await.context("read the CA's answer")? {
            content.extend_from_slice(&chunk);
            anyhow::ensure!(
                content.len() <= ANSWER_BYTES_MAX,
                "the CA's answer is too long"
            );
        }
        let mut response = Response::new(Full::new(Bytes::from(content)));
        *response.status_mut() = status;
        *response.headers_mut() = answer.headers().clone();
        Ok(response.into())
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let sent = self.clone().send(request);
        Box::pin(async {
            sent.await
                .map_err(|error| Error::Other(format!("{error:#}").into()))
        })
    }
}

/// Reads a number of seconds, or a date.
fn parse_retry_after(value: &str, now: UnixMs) -> Option<UnixMs> {
    if let Ok(seconds) = value.trim().parse::<u64>() {
        return Some(now.plus_ms(seconds.saturating_mul(1000)));
    }
    let date = httpdate::parse_http_date(value.trim()).ok()?;
    let seconds = date.duration_since(UNIX_EPOCH).ok()?.as_secs();
    Some(UnixMs(seconds * 1000))
}
