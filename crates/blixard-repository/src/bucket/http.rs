//! The HTTP client of a bucket. It adds a checksum to each upload, and turns each refusal into an error with a type.

use std::error::Error;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use blixard_disks::CHUNK_BYTES;
use futures::StreamExt;
use http::header::{PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper_util::client::legacy;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use reqwest::Url;
use rustls::{ClientConfig, RootCertStore};
use tokio::time::{Instant, timeout_at};

use super::budget::FLOOR_BYTES_PER_S;
use super::connector::Connector;

/// Shortest time limit of a request, with its answer.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(300);
/// Time that a server gets for its answer to the slowest upload.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Uploads that may share the floor of a budget: the workers of the two backups that a node makes at once.
const UPLOADS_MAX: u64 = 16;
/// Bytes of a refusal that are read.
const REFUSAL_BYTES_MAX: usize = 16 << 10;
/// Codes with which servers ask for the bucket in the host name.
const VIRTUAL_HOST_CODES: [&str; 4] = [
    "PathStyleDomainForbidden",
    "SecondLevelDomainForbidden",
    "VirtualHostDomainRequired",
    "InvalidPathAccess",
];

/// Client for `object_store`.
#[derive(Clone)]
pub(super) struct Client {
    /// It follows no redirect, which would send the backup to an address that no admin has chosen.
    pool: legacy::Client<Connector, HttpRequestBody>,
    connector: Connector,
}

/// Answer of a server that is not a success.
#[derive(Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    code: Option<String>,
    message: Option<String>,
    /// Region of the bucket, if the server names it.
    region: Option<String>,
}

impl Client {
    /// Creates the client. With `certificates` in PEM, it trusts only those.
    pub(super) fn new(endpoint: Option<&Url>, certificates: Option<&str>) -> io::Result<Self> {
        let host = endpoint.and_then(Url::host_str).unwrap_or_default();
        let is_local =
            matches!(host, "localhost" | "127.0.0.1" | "[::1]") || host.ends_with(".localhost");
        let proxies = if is_local {
            Matcher::builder().build_lossy()
        } else {
            Matcher::from_env()
        };
        Self::with_proxies(endpoint, certificates, proxies)
    }

    fn with_proxies(
        endpoint: Option<&Url>,
        certificates: Option<&str>,
        proxies: Matcher,
    ) -> io::Result<Self> {
        let tls = match certificates {
            Some(certificates) => blixard_outbound::tls::trusting(certificates)?,
            None => {
                let mut authorities = RootCertStore::empty();
                // Plain HTTP needs no authorities, and loading them takes time.
                if endpoint.is_none_or(|url| url.scheme() != "http") {
                    authorities
                        .add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                    if authorities.is_empty() {
                        return Err(io::Error::other(
                            "this host trusts no certificate authority: install the package ca-certificates, or give \
                             the server's certificate with --ca-file",
                        ));
                    }
                }
                ClientConfig::builder_with_provider(blixard_outbound::tls::crypto())
                    .with_safe_default_protocol_versions()
                    .map_err(io::Error::other)?
                    .with_root_certificates(authorities)
                    .with_no_client_auth()
            }
        };
        let connector = Connector::new(tls, proxies);
        let pool = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(connector.clone());
        Ok(Self { pool, connector })
    }

    /// Sends a request. Its time limit also covers the body of the answer.
    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let agent = HeaderValue::from_static(concat!("blixard/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().insert(USER_AGENT, agent);
        if let Some(login) = self.connector.proxy_login(request.uri()) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, login);
        }

        let deadline = Instant::now() + time_limit(request.body().content_length() as u64);
        let response = timeout_at(deadline, self.pool.request(request))
            .await
            .map_err(|_| timed_out())?;
        let response = response.map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
        Ok(response.map(|body| {
            let frames = futures::stream::try_unfold(body, move |mut body| async move {
                match timeout_at(deadline, body.frame()).await {
                    Ok(Some(Ok(frame))) => Ok(Some((frame, body))),
                    Ok(Some(Err(error))) => Err(HttpError::new(HttpErrorKind::Interrupted, error)),
                    Ok(None) => Ok(None),
                    Err(_) => Err(timed_out()),
                }
            });
            HttpResponseBody::new(StreamBody::new(frames))
        }))
    }
}

/// Returns the time limit of a request, which has to suffice while the uploads yield as far as they can. Rate limits
/// need no allowance, because an object waits for them before its request.
fn time_limit(body_bytes: u64) -> Duration {
    // Only chunks are sent at the same time. A larger object, such as their list, has the window for itself.
    let other_bytes = body_bytes.min(CHUNK_BYTES) * (UPLOADS_MAX - 1);
    let sending = Duration::from_secs((body_bytes + other_bytes) / FLOOR_BYTES_PER_S);
    REQUEST_TIMEOUT_MIN.max(sending + ANSWER_TIMEOUT)
}

fn timed_out() -> HttpError {
    let error = io::Error::new(io::ErrorKind::TimedOut, "the request timed out");
    HttpError::new(HttpErrorKind::Timeout, error)
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl HttpConnector for Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // A bucket with Object Lock needs a checksum. Only this header is known to all servers.
        if request.method() == Method::PUT {
            let body = request.body().clone().collect().await?.to_bytes();
            let checksum = data_encoding::BASE64.encode(&Md5::digest(&body));
            let checksum = HeaderValue::try_from(checksum).expect("Base64 is visible ASCII");
            request.headers_mut().insert("content-md5", checksum);
        }

        let response = self.send(request).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let refusal = Refusal::read(response).await;
        Err(HttpError::new(HttpErrorKind::Unknown, refusal))
    }
}

impl Refusal {
    async fn read(response: HttpResponse) -> Self {
        let (head, body) = response.into_parts();
        let mut pieces = body.bytes_stream();
        let mut xml = Vec::new();
        while xml.len() < REFUSAL_BYTES_MAX
            && let Some(Ok(piece)) = pieces.next().await
        {
            xml.extend_from_slice(&piece);
        }

        let xml = String::from_utf8_lossy(&xml);
        let element = |name: &str| {
            let (_, rest) = xml.split_once(&format!("<{name}>"))?;
            Some(rest.split_once('<')?.0.to_owned())
        };
        let header = head.headers.get("x-amz-bucket-region");
        let header = header.and_then(|value| value.to_str().ok());
        Self {
            status: head.status,
            code: element("Code"),
            message: element("Message"),
            region: header.map(str::to_owned).or_else(|| element("Region")),
        }
    }

    fn has_code(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }

    /// Returns true if the object is missing. A bucket that is gone is no reason to call its objects damaged.
    pub(super) fn is_missing_object(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && !self.has_code("NoSuchBucket")
    }

    /// Returns true if the same request may succeed later.
    pub(super) fn is_temporary(&self) -> bool {
        let is_lasting = matches!(
            self.status,
            StatusCode::NOT_IMPLEMENTED | StatusCode::INSUFFICIENT_STORAGE
        );
        (self.status.is_server_error() && !is_lasting)
            || self.status == StatusCode::REQUEST_TIMEOUT
            || self.status == StatusCode::TOO_MANY_REQUESTS
            || self.has_code("RequestTimeout")
    }

    /// Returns advice on the command-line flags that would fix the refusal. `region` is the region that the request
    /// used.
    pub(super) fn advice(&self, region: &str) -> Option<String> {
        if let Some(right) = self.region.as_deref().filter(|right| *right != region)
            && super::is_region(right)
        {
            return Some(format!("use --region {right}"));
        }
        if VIRTUAL_HOST_CODES.iter().any(|code| self.has_code(code)) {
            return Some("use --virtual-host".to_owned());
        }
        if self.status.is_redirection() || self.has_code("AuthorizationHeaderMalformed") {
            return Some("check --endpoint, --region and --virtual-host".to_owned());
        }
        None
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(code) = &self.code else {
            return write!(f, "the server answered {}", self.status);
        };
        let message = self.message.as_deref().unwrap_or("no reason was given");
        write!(f, "the server answered {code}: {message}")
    }
}

impl Error for Refusal {}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
