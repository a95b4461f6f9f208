//! The HTTP client of a bucket. It adds a checksum to each upload, and turns each refusal into an error with a type.

use std::error::Error;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use futures::StreamExt;
use http::{HeaderValue, Method, StatusCode};
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::Url;

/// Time limit for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit of a request. All workers together send their chunks within it at 30 KiB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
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
#[derive(Debug, Clone)]
pub(super) struct Client(reqwest::Client);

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
        // This fails only if rustls has a crypto provider already, which is fine.
        let _ = rustls::crypto::ring::default_provider().install_default();

        let mut builder = reqwest::Client::builder()
            // A redirect would send the backup to an address that no admin has chosen.
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")));
        let host = endpoint.and_then(Url::host_str).unwrap_or_default();
        if matches!(host, "localhost" | "127.0.0.1" | "[::1]") || host.ends_with(".localhost") {
            builder = builder.no_proxy();
        }
        if let Some(certificates) = certificates {
            builder =
                builder.tls_backend_preconfigured(blixard_outbound::tls::trusting(certificates)?);
        } else if endpoint.is_some_and(|url| url.scheme() == "http") {
            // Plain HTTP needs no root certificates. Loading none lets the client work on a host that has none.
            builder = builder.tls_certs_only([]);
        }
        let client = builder.build();
        client
            .map(Self)
            .map_err(|error| io::Error::other(format!("prepare HTTPS: {error}")))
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

        let response = HttpService::call(&self.0, request).await?;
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
