//! HTTP requests to services outside of the cluster, at addresses that an admin has set.

use std::time::Duration;

use anyhow::{Context, bail};
use reqwest::{RequestBuilder, StatusCode, Url, redirect};

/// Time limit of one delivery. A member that forwards a request for one waits longer.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(8);

/// Answer of a service that is not a success.
#[derive(Debug, thiserror::Error)]
#[error("the server answered {0}")]
pub(crate) struct Rejected(pub(crate) StatusCode);

/// Parses the URL of an HTTP service. The error does not repeat it, because it may contain a secret.
pub(crate) fn http_url(text: &str) -> anyhow::Result<Url> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.context("expected a URL that begins with https:// or http://")
}

/// Returns a client for requests to one service.
pub(crate) async fn client(url: &Url) -> anyhow::Result<reqwest::Client> {
    // This fails if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // A redirect would send the request to an address that no admin has chosen.
    let mut builder = reqwest::Client::builder().redirect(redirect::Policy::none()).timeout(TIMEOUT);
    if matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]")) {
        builder = builder.no_proxy();
    }
    let builder = builder.user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")));
    // This reads the host's certificates.
    blixard_runtime::tasks::blocking(move || builder.build()).await?.context("prepare HTTPS")
}

/// Sends a request. Fails with [`Rejected`] unless the answer is a success.
pub(crate) async fn send(request: RequestBuilder) -> anyhow::Result<()> {
    let status = request.send().await.map_err(reqwest::Error::without_url)?.status();
    if !status.is_success() {
        bail!(Rejected(status));
    }
    Ok(())
}

/// Formats a time as RFC 3339, in UTC.
pub(crate) fn rfc3339(at: blixard_core::UnixMs) -> String {
    humantime::format_rfc3339_millis(blixard_runtime::clock::system_time(at)).to_string()
}
