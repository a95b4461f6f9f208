//! Objects in an S3 bucket. The credentials always come from the target, never from the host or its cloud.

use std::error::Error;
use std::io;
use std::time::Duration;

use blixard_core::BackupTarget;
use blixard_runtime::tasks;
use futures::StreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{HttpClient, HttpConnector};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig};
use reqwest::Url;

use crate::damaged;

const DEFAULT_REGION: &str = "us-east-1";
/// Time limit for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit of a request. All workers together send their chunks within it at 30 KiB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Repetitions of a request that has failed, and their waits.
const RETRIES_MAX: usize = 4;
const RETRY_WAIT_MIN: Duration = Duration::from_millis(200);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(2);
/// Characters of a server's reason that are shown.
const REASON_CHARS_MAX: usize = 200;

pub(crate) struct Bucket {
    client: AmazonS3,
    root: Path,
    /// Texts that no error may contain.
    secrets: [String; 2],
}

/// Gives `object_store` an HTTP client with our settings.
#[derive(Debug)]
struct Connector(reqwest::Client);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.0.clone()))
    }
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

impl Bucket {
    /// Prepares the client for `BUCKET[/PATH]`. Sends no request.
    pub(crate) fn open(location: &str, target: &BackupTarget) -> io::Result<Self> {
        let (bucket, root) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty()
            || !bucket
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        {
            return Err(invalid(
                "the name of a bucket has only letters, digits, `.`, `_` and `-`: use s3://BUCKET/PATH",
            ));
        }
        let root = Path::parse(root)
            .map_err(|_| invalid("the path in the bucket has an empty part, `.` or `..`"))?;
        let Some((id, secret)) = target
            .access_key_id
            .clone()
            .zip(target.secret_access_key.clone())
        else {
            return Err(invalid(
                "a bucket needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        };
        // These become parts of a header and of a host name.
        let region = target.region.as_deref().unwrap_or(DEFAULT_REGION);
        if !id.chars().all(|c| c.is_ascii_graphic())
            || !region
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
        {
            return Err(invalid(
                "the id of the access key or the region has a space or an unusual character",
            ));
        }
        let endpoint = target.endpoint.as_deref().map(parse_endpoint).transpose()?;

        let backoff = BackoffConfig {
            init_backoff: RETRY_WAIT_MIN,
            max_backoff: RETRY_WAIT_MAX,
            base: 2.0,
        };
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            .with_access_key_id(&id)
            .with_secret_access_key(&secret)
            .with_retry(RetryConfig {
                backoff,
                max_retries: RETRIES_MAX,
                retry_timeout: REQUEST_TIMEOUT,
            })
            // Some servers lack the request that deletes several objects.
            .with_disable_bulk_delete(true)
            .with_http_connector(Connector(http_client(endpoint.as_ref())?));
        if let Some(endpoint) = &endpoint {
            builder = builder.with_endpoint(endpoint.as_str().trim_end_matches('/'));
        }
        Ok(Self {
            client: builder.build().map_err(io::Error::other)?,
            root,
            secrets: [secret, id],
        })
    }

    fn path(&self, name: &str) -> Path {
        self.root
            .parts()
            .chain(name.split('/').map(Into::into))
            .collect()
    }

    pub(crate) fn get(&self, name: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
        self.run(async {
            let (mut body, mut content) = (
                self.client.get(&self.path(name)).await?.into_stream(),
                Vec::new(),
            );
            while let Some(piece) = body.next().await {
                content.extend_from_slice(&piece?);
                if content.len() as u64 > bytes_max {
                    return Ok(Err(damaged(format!("it has more than {bytes_max} bytes"))));
                }
            }
            Ok(Ok(content))
        })?
    }

    pub(crate) fn put(&self, name: &str, content: Vec<u8>) -> io::Result<()> {
        self.run(self.client.put(&self.path(name), content.into()))
            .map(drop)
    }

    pub(crate) fn delete(&self, name: &str) -> io::Result<()> {
        self.run(self.client.delete(&self.path(name)))
    }

    pub(crate) fn list(&self, prefix: &str, each: &mut dyn FnMut(&str)) -> io::Result<()> {
        let prefix = self.path(prefix);
        self.run(async {
            let mut objects = self.client.list(Some(&prefix));
            while let Some(object) = objects.next().await {
                let location = object?.location;
                let rest = location
                    .as_ref()
                    .strip_prefix(prefix.as_ref())
                    .and_then(|rest| rest.strip_prefix('/'));
                rest.into_iter().for_each(&mut *each);
            }
            Ok(())
        })
    }

    fn run<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        tasks::bulk().block_on(request).map_err(|error| {
            let cause =
                std::iter::successors(Some(&error as &dyn Error), |error| (*error).source()).last();
            let cause = cause.map(ToString::to_string).unwrap_or_default();
            let reason = reason_in(
                &self
                    .secrets
                    .iter()
                    .fold(cause, |text, secret| text.replace(secret, "***")),
            );
            // A bucket that is gone is no reason to call its objects damaged.
            let is_missing = matches!(error, object_store::Error::NotFound { .. })
                && !reason.contains("NoSuchBucket");
            if is_missing {
                io::Error::new(io::ErrorKind::NotFound, "it does not exist")
            } else {
                io::Error::other(reason)
            }
        })
    }
}

/// Returns one short line for an error, with the code and message of an S3 server in place of its XML.
fn reason_in(text: &str) -> String {
    let element = |name: &str| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let reason = match element("Code") {
        Some(code) => format!(
            "the server answered {code}: {}",
            element("Message").unwrap_or("no reason was given")
        ),
        None => text.to_owned(),
    };
    reason
        .chars()
        .take(REASON_CHARS_MAX)
        .collect::<String>()
        .replace(char::is_control, " ")
}

fn parse_endpoint(text: &str) -> io::Result<Url> {
    let is_plain = |url: &Url| {
        url.username().is_empty()
            && url.password().is_none()
            && url.query().or(url.fragment()).is_none()
    };
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && is_plain(url));
    url.ok_or_else(|| {
        invalid(
            "the endpoint must be a URL such as https://s3.example.org, without a user or a query",
        )
    })
}

fn http_client(endpoint: Option<&Url>) -> io::Result<reqwest::Client> {
    // This fails if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();

    let mut builder = reqwest::Client::builder()
        // A redirect would send the backup to an address that no admin has chosen.
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
        .user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")));
    if endpoint
        .is_some_and(|url| matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]")))
    {
        builder = builder.no_proxy();
    }
    if endpoint.is_some_and(|url| url.scheme() == "http") {
        // This works on a host without certificates.
        builder = builder.tls_certs_only([]);
    }
    builder
        .build()
        .map_err(|error| io::Error::other(format!("prepare HTTPS: {error}")))
}
