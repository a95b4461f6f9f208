//! Export of traces to a collector, over OTLP with HTTP. Off unless an endpoint is set.

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_outbound::{self as outbound, Client, Rejected};
use blixard_runtime::trace::TARGET;
use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider};
use parking_lot::Mutex;
use reqwest::Url;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::registry::LookupSpan;

use super::output;

/// Variables with the endpoint and its file of headers. Commands read them directly, and nodes through their settings.
const ENDPOINT_VARIABLE: &str = "BLIXARD_TRACING_OTLP_ENDPOINT";
const HEADERS_VARIABLE: &str = "BLIXARD_TRACING_HEADERS_FILE";
/// Path of the traces below the endpoint, as collectors expect it.
const PATH: &str = "/v1/traces";
/// Time limit for sending a batch, connecting included. The exporter has a thread of its own, so it delays nothing
/// else.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which spans are collected before they are sent.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// Trace exporter of this process. Sends the remaining spans when it is dropped.
pub(crate) struct Traces(SdkTracerProvider);

impl Traces {
    /// Starts the export of a node's traces, if its settings have an endpoint.
    ///
    /// # Errors
    /// Fails when the endpoint is not a usable URL.
    #[cfg(feature = "node")]
    pub(crate) fn of_node(
        config: &blixard_node::config::TracingConfig,
        name: String,
    ) -> anyhow::Result<Option<Self>> {
        let Some(endpoint) = &config.otlp_endpoint else {
            return Ok(None);
        };
        let headers_file = config.headers_file.clone();
        Self::start(endpoint, headers_file, name, warn_in_log)
            .context("tracing.otlp_endpoint")
            .map(Some)
    }

    /// Starts the export of a command's traces, if the environment has an endpoint.
    ///
    /// # Errors
    /// Fails when the endpoint is not a usable URL.
    pub(crate) fn of_command() -> anyhow::Result<Option<Self>> {
        let Some(endpoint) = variable(ENDPOINT_VARIABLE) else {
            return Ok(None);
        };
        let headers_file = variable(HEADERS_VARIABLE).map(PathBuf::from);
        Self::start(&endpoint, headers_file, "command".to_owned(), warn_user)
            .context(ENDPOINT_VARIABLE)
            .map(Some)
    }

    fn start(
        endpoint: &str,
        headers_file: Option<PathBuf>,
        process: String,
        warn: fn(&str),
    ) -> anyhow::Result<Self> {
        let url = outbound::with_path(&outbound::http_url(endpoint)?, PATH);
        let exporter = SpanExporter::builder()
            .with_http()
            // The library gets only the origin, so that none of its errors can show a password. `Collector` has the
            // whole URL.
            .with_endpoint(url.origin().ascii_serialization())
            .with_http_client(Collector {
                url,
                headers_file,
                warn,
                state: Mutex::default(),
            })
            .with_timeout(EXPORT_TIMEOUT)
            .build()
            .context("set up the export of traces")?;
        let config = BatchConfigBuilder::default()
            .with_scheduled_delay(BATCH_DELAY)
            .build();
        let processor = BatchSpanProcessor::builder(exporter)
            .with_batch_config(config)
            .build();
        let instance = KeyValue::new("service.instance.id", process);
        let resource = Resource::builder_empty()
            .with_service_name("blixard")
            .with_attribute(instance)
            .build();
        Ok(Self(
            SdkTracerProvider::builder()
                .with_span_processor(processor)
                .with_resource(resource)
                .build(),
        ))
    }

    /// Returns the layer that collects the exported spans, and no others.
    pub(crate) fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: tracing::Subscriber + for<'span> LookupSpan<'span>,
    {
        let layer = tracing_opentelemetry::layer().with_tracer(self.0.tracer("blixard"));
        layer.with_filter(Targets::new().with_target(TARGET, tracing::Level::INFO))
    }
}

/// Returns the value of an environment variable, unless it is empty.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

#[cfg(feature = "node")]
fn warn_in_log(error: &str) {
    tracing::warn!(error, "failed to send traces");
}

fn warn_user(error: &str) {
    output::note(&output::clean(&format!(
        "warning: failed to send traces: {error}"
    )));
}

impl Drop for Traces {
    fn drop(&mut self) {
        // A collector that does not answer must not delay the end of the process. The spans are lost then.
        let _ = self.0.shutdown_with_timeout(EXPORT_TIMEOUT);
    }
}

/// Sends batches to the collector, and blocks the exporter's own thread meanwhile. The exporter repeats a batch after
/// the statuses for which OTLP allows it, within its time limit.
#[derive(Debug)]
struct Collector {
    url: Url,
    headers_file: Option<PathBuf>,
    /// Reports a failure to the user.
    warn: fn(&str),
    state: Mutex<CollectorState>,
}

#[derive(Debug, Default)]
struct CollectorState {
    client: Option<Client>,
    /// Time before which the collector wants no request.
    paused_until: Option<Instant>,
    /// `Some` while exports fail, with the HTTP status if the collector has answered. A failure is reported only when
    /// this value changes.
    failing: Option<Option<StatusCode>>,
}

impl Collector {
    fn export(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut state = self.state.lock();
        let mut answer = Response::builder();
        // During the pause that the collector has asked for, this answers in its place, and sends no request.
        if let Some(end) = state.paused_until
            && let Some(wait) = end.checked_duration_since(Instant::now())
        {
            answer = answer
                .status(StatusCode::TOO_MANY_REQUESTS)
                .header(RETRY_AFTER, wait.as_secs() + 1);
            return Ok(answer.body(Bytes::new())?);
        }

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let posted = runtime.block_on(self.post(&mut state.client, request));
        // A DNS lookup may still block a thread, and dropping the runtime would wait for it.
        runtime.shutdown_background();
        let Err(error) = posted else {
            state.failing = None;
            return Ok(answer.body(Bytes::new())?);
        };

        let rejected = error.downcast_ref::<Rejected>();
        let status = rejected.map(|rejected| rejected.status);
        if state.failing.replace(status) != Some(status) {
            (self.warn)(&format!("{error:#}"));
        }
        let pause = rejected.and_then(|rejected| rejected.retry_after);
        state.paused_until = pause.map(|pause| Instant::now() + pause);
        match status {
            Some(status) => Ok(answer.status(status).body(Bytes::new())?),
            None => Err(error.into()),
        }
    }

    async fn post(
        &self,
        client: &mut Option<Client>,
        request: Request<Bytes>,
    ) -> anyhow::Result<()> {
        let (parts, body) = request.into_parts();
        let mut headers = parts.headers;
        if let Some(path) = &self.headers_file {
            headers.extend(outbound::read_headers(path)?);
        }

        let client = match client {
            Some(client) => client,
            // Plain HTTP goes to a collector nearby, which a proxy for the internet would not reach.
            None if self.url.scheme() == "http" => client.insert(Client::direct(&self.url).await?),
            None => client.insert(Client::new(&self.url).await?),
        };
        let posted =
            tokio::time::timeout(EXPORT_TIMEOUT, client.post(&self.url, headers, body)).await;
        posted
            .ok()
            .context("the collector does not answer")?
            .map(drop)
    }
}

impl HttpClient for Collector {
    fn send_bytes<'life, 'send>(
        &'life self,
        request: Request<Bytes>,
    ) -> Pin<Box<dyn Future<Output = Result<Response<Bytes>, HttpError>> + Send + 'send>>
    where
        'life: 'send,
        Self: 'send,
    {
        Box::pin(std::future::ready(self.export(request)))
    }
}
