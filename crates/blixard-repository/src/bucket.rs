//! Objects in an S3 bucket. The credentials always come from the target, never from the host or its cloud.

mod budget;
mod connector;
mod flow;
mod http;
mod socket;

use std::error::Error;
use std::io;
use std::time::{Duration, Instant};

use blixard_core::BackupTarget;
use blixard_runtime::{backoff, tasks};
use futures::StreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::HttpError;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload, RetryConfig};
use reqwest::Url;

use crate::{Direction, Pacing, damaged};
use http::Refusal;

const DEFAULT_REGION: &str = "us-east-1";
/// Most tries of a request that is not part of long work: a client is waiting for the answer.
const QUICK_TRIES_MAX: u32 = 5;
/// Time for which long work waits for a server that has a temporary failure.
const OUTAGE_MAX: Duration = Duration::from_secs(10 * 60);
/// Shortest and longest wait between two tries.
const RETRY_WAIT_MIN: Duration = Duration::from_millis(200);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(10);
/// Interval at which a request in progress checks whether its work has to end.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Characters of a server's reason that are shown.
const REASON_CHARS_MAX: usize = 200;

pub(crate) struct Bucket {
    client: AmazonS3,
    root: Path,
    region: String,
    /// Texts that no error may contain.
    secrets: [String; 2],
}

/// Progress of the long work, such as a backup, to which a request belongs. Such a request is retried for up to
/// `OUTAGE_MAX`. With `None`, it gives up after `QUICK_TRIES_MAX` tries.
pub(crate) type Waiter<'a> = Option<&'a Pacing>;

/// Failure of one try of a request.
struct Failure {
    error: io::Error,
    is_temporary: bool,
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

/// Returns true if a text may become a part of a header and of a host name.
fn is_region(text: &str) -> bool {
    text.len() <= 63
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
}

/// Waits for a request. Fails when its work has to end meanwhile, because a request to a hung server may take long.
fn finish_unless_ended<T>(waiter: Waiter, request: impl Future<Output = T>) -> io::Result<T> {
    let mut request = std::pin::pin!(request);
    loop {
        let waiting = async { tokio::time::timeout(CHECK_EVERY, &mut request).await };
        if let Ok(answer) = tasks::bulk().block_on(waiting) {
            return Ok(answer);
        }
        if let Some(pacing) = waiter {
            // Advancing by 0 only checks whether the work has to end.
            pacing.progress().advance(0)?;
        }
    }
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

        let (Some(id), Some(secret)) = (&target.access_key_id, &target.secret_access_key) else {
            return Err(invalid(
                "a bucket needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        };
        let region = target.region.as_deref().unwrap_or(DEFAULT_REGION);
        if !id.chars().all(|c| c.is_ascii_graphic()) || !is_region(region) {
            return Err(invalid(
                "the id of the access key or the region has a space or an unusual character",
            ));
        }

        let mut endpoint = target.endpoint.as_deref().map(parse_endpoint).transpose()?;
        if target.virtual_host
            && let Some(endpoint) = &mut endpoint
        {
            put_into_host_name(bucket, endpoint)?;
        }

        let client = http::Client::new(endpoint.as_ref(), target.certificates.as_deref())?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            .with_access_key_id(id)
            .with_secret_access_key(secret)
            .with_virtual_hosted_style_request(target.virtual_host)
            // `run` repeats requests, because the library's waits cannot be interrupted.
            .with_retry(RetryConfig {
                max_retries: 0,
                ..RetryConfig::default()
            })
            // Some servers lack the request that deletes several objects.
            .with_disable_bulk_delete(true)
            .with_http_connector(client);
        if let Some(endpoint) = &endpoint {
            builder = builder.with_endpoint(endpoint.as_str().trim_end_matches('/'));
        }
        Ok(Self {
            client: builder.build().map_err(io::Error::other)?,
            root,
            region: region.to_owned(),
            secrets: [secret.clone(), id.clone()],
        })
    }

    fn path(&self, name: &str) -> Path {
        self.root
            .parts()
            .chain(name.split('/').map(Into::into))
            .collect()
    }

    pub(crate) fn get(&self, name: &str, bytes_max: u64, waiter: Waiter) -> io::Result<Vec<u8>> {
        self.run(waiter, async || {
            let mut body = self.client.get(&self.path(name)).await?.into_stream();
            let mut content = Vec::new();
            while let Some(piece) = body.next().await {
                content.extend_from_slice(&piece?);
                if content.len() as u64 > bytes_max {
                    return Ok(Err(damaged(format!("it has more than {bytes_max} bytes"))));
                }
            }
            Ok(Ok(content))
        })?
    }

    pub(crate) fn exists(&self, name: &str, waiter: Waiter) -> io::Result<bool> {
        match self.run(waiter, async || self.client.head(&self.path(name)).await) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Stores an object. Returns true if the bucket keeps it as one of several versions.
    pub(crate) fn put(&self, name: &str, content: Vec<u8>, waiter: Waiter) -> io::Result<bool> {
        let bytes = content.len() as u64;
        let content = PutPayload::from(content);
        let stored = self.run_upload(waiter, bytes, async || {
            self.client.put(&self.path(name), content.clone()).await
        })?;
        // A bucket whose versioning is switched off gives the version id "null".
        Ok(stored.version.is_some_and(|version| version != "null"))
    }

    pub(crate) fn delete(&self, name: &str, waiter: Waiter) -> io::Result<()> {
        self.run(waiter, async || self.client.delete(&self.path(name)).await)
    }

    pub(crate) fn list(
        &self,
        prefix: &str,
        each: &mut dyn FnMut(&str),
        waiter: Waiter,
    ) -> io::Result<()> {
        let prefix = self.path(prefix);
        // S3 lists in the order of the names, so a further try continues after the last one.
        let mut last: Option<Path> = None;
        self.run(waiter, async || {
            let mut objects = match &last {
                Some(last) => self.client.list_with_offset(Some(&prefix), last),
                None => self.client.list(Some(&prefix)),
            };
            while let Some(object) = objects.next().await {
                let location = object?.location;
                let rest = location.as_ref().strip_prefix(prefix.as_ref());
                if let Some(name) = rest.and_then(|rest| rest.strip_prefix('/')) {
                    each(name);
                }
                last = Some(location);
            }
            Ok(())
        })
    }

    /// Repeats a request while its failure is temporary.
    fn run<T>(
        &self,
        waiter: Waiter,
        request: impl AsyncFnMut() -> object_store::Result<T>,
    ) -> io::Result<T> {
        self.run_upload(waiter, 0, request)
    }

    /// Repeats a request with a body of `bytes` while its failure is temporary. Each try waits for the rate limit.
    fn run_upload<T>(
        &self,
        waiter: Waiter,
        bytes: u64,
        mut request: impl AsyncFnMut() -> object_store::Result<T>,
    ) -> io::Result<T> {
        let mut failing_since = None;
        let mut tries = 0;
        loop {
            tries += 1;
            if bytes > 0
                && let Some(pacing) = waiter
            {
                pacing.admit(Direction::Up, bytes)?;
            }
            let failure = match finish_unless_ended(waiter, request())? {
                Ok(answer) => return Ok(answer),
                Err(error) => self.describe(&error),
            };
            if !failure.is_temporary {
                return Err(failure.error);
            }

            let outage = failing_since.get_or_insert_with(Instant::now).elapsed();
            let wait = backoff::after(tries, RETRY_WAIT_MIN, RETRY_WAIT_MAX);
            match waiter {
                Some(pacing) if outage < OUTAGE_MAX => {
                    let reason = format!("waiting for the target: {}", failure.error);
                    pacing.progress().wait(wait, &reason)?;
                }
                None if tries < QUICK_TRIES_MAX => std::thread::sleep(wait),
                _ => return Err(failure.error),
            }
        }
    }

    fn describe(&self, error: &object_store::Error) -> Failure {
        let causes: Vec<&(dyn Error + 'static)> =
            std::iter::successors(Some(error as &dyn Error), |error| (*error).source()).collect();
        let refusal = causes
            .iter()
            .find_map(|cause| cause.downcast_ref::<Refusal>());
        if refusal.is_some_and(Refusal::is_missing_object) {
            return Failure {
                error: io::Error::new(io::ErrorKind::NotFound, "it does not exist"),
                is_temporary: false,
            };
        }

        let mut advice = None;
        let mut is_temporary = false;
        if let Some(refusal) = refusal {
            advice = refusal.advice(&self.region);
            is_temporary = refusal.is_temporary();
        } else if causes
            .iter()
            .any(|cause| blixard_outbound::tls::is_about_certificate(*cause))
        {
            advice = Some("give its certificate or that of its authority with --ca-file".into());
        } else {
            is_temporary = causes.iter().any(|cause| cause.is::<HttpError>());
        }

        let mut reason = causes.last().map(ToString::to_string).unwrap_or_default();
        for secret in &self.secrets {
            reason = reason.replace(secret, "***");
        }
        let reason: String = reason.chars().take(REASON_CHARS_MAX).collect();
        let reason = reason.replace(char::is_control, " ");
        // The advice comes first, because a long reason is cut at its end.
        let text = match advice {
            Some(advice) => format!("{advice} ({reason})"),
            None => reason,
        };
        Failure {
            error: io::Error::other(text),
            is_temporary,
        }
    }
}

fn parse_endpoint(text: &str) -> io::Result<Url> {
    match Url::parse(text) {
        Ok(url) if is_plain_http(&url) => Ok(url),
        _ => Err(invalid(
            "the endpoint must be a URL such as https://s3.example.org, without a user or a query",
        )),
    }
}

fn is_plain_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
        && url.username().is_empty()
        && url.password().is_none()
        && url.query().is_none()
        && url.fragment().is_none()
}

fn put_into_host_name(bucket: &str, endpoint: &mut Url) -> io::Result<()> {
    const NO_NAME: &str = "--virtual-host needs an endpoint with a name, not with an address";
    let domain = endpoint.domain().ok_or_else(|| invalid(NO_NAME))?;
    let host = format!("{bucket}.{domain}");
    endpoint.set_host(Some(&host)).map_err(|_| invalid(NO_NAME))
}
