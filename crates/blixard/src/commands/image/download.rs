//! Has the cluster download an image. The command downloads on its own host only what the cluster cannot.

use blixard_api::{BeginDownload, BeginOperation, Client, ErrorCode, OperationView};
use blixard_core::ImageName;
use blixard_images::registry::Reference;
use blixard_images::{Download, Remote};

use super::Purpose;
use super::library::downloader;
use crate::commands::operation::follow::Follower;
use crate::failure::{Exit, Failure, exit_of};
use crate::support::output;

/// Variables that name a proxy, through which the user wants downloads to go.
const PROXIES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];

/// Host that is to download an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Host {
    /// A node, if it can.
    Node,
    Own,
}

fn has_proxy() -> bool {
    let is_set = |name: &str| std::env::var_os(name).is_some();
    PROXIES
        .iter()
        .any(|name| is_set(name) || is_set(&name.to_uppercase()))
}

/// Has a node download and import an image. Returns false if this host has to do that.
pub(super) async fn on_node(
    client: &Client,
    name: &ImageName,
    remote: &Remote,
    purpose: Purpose,
    host: Host,
) -> anyhow::Result<bool> {
    // A password or a signed link stays on this host.
    if remote.has_secret() {
        return Ok(false);
    }
    let mut request = BeginDownload::new(name.clone(), remote.address.url().as_str());
    request.checksum = remote.checksum.as_ref().map(|it| it.text().to_owned());
    let Some(begun) = begin(client, request, purpose, host).await? else {
        return Ok(false);
    };

    if remote.checksum.is_none() {
        output::note(
            "note: the download is not verified; --checksum takes a hash, or the URL of a list of hashes",
        );
    }
    follow(client, begun).await
}

/// Has a node pull and import an image from a registry. Returns false if this host has to do that.
pub(super) async fn pull_on_node(
    client: &Client,
    name: &ImageName,
    reference: &Reference,
    purpose: Purpose,
    host: Host,
) -> anyhow::Result<bool> {
    let request = BeginDownload::new(name.clone(), reference);
    match begin(client, request, purpose, host).await? {
        Some(begun) => follow(client, begun).await,
        None => Ok(false),
    }
}

/// Returns true for a failure of a node after which this host may still succeed.
fn is_for_this_host(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::AddressNotAllowed | ErrorCode::DownloadFailed
    )
}

/// Begins the operation, unless this host has to download.
async fn begin(
    client: &Client,
    mut request: BeginDownload,
    purpose: Purpose,
    host: Host,
) -> anyhow::Result<Option<OperationView>> {
    if host == Host::Own || has_proxy() {
        return Ok(None);
    }
    match purpose {
        Purpose::Boot => {}
        Purpose::BootOn(architecture) => request.architecture = Some(architecture),
        Purpose::Data => request.data = true,
    }

    let request = BeginOperation::Download(request);
    match client.begin_operation(&request).await {
        Err(error) if error.needs_upgrade() || is_for_this_host(error.code()) => Ok(None),
        begun => Ok(Some(begun?)),
    }
}

/// Waits for the end of the operation. Returns false if this host has to download.
async fn follow(client: &Client, begun: OperationView) -> anyhow::Result<bool> {
    let mut follower = Follower::start(client).await?;
    let ended = follower.until(&begun.id.into(), |_| false).await?;
    let Some(failure) = &ended.failure else {
        return Ok(true);
    };

    let exit = match failure.code {
        code if is_for_this_host(code) => {
            let reason = output::clean(&failure.message);
            output::note(&format!(
                "note: this host downloads the image, because the node could not: {reason}"
            ));
            return Ok(false);
        }
        // The command had these exit codes before it began an operation.
        ErrorCode::InvalidRequest => Exit::Usage,
        ErrorCode::Damaged => Exit::Damaged,
        ErrorCode::Conflict | ErrorCode::NameTaken | ErrorCode::LimitReached => Exit::Conflict,
        _ => follower.exit(),
    };
    Err(Failure::new(exit, &failure.message)
        .code(failure.code)
        .into())
}

/// Downloads a file on this host for `import`. The file stays for the next attempt, unless it was imported or refused.
pub(super) async fn here(
    remote: &Remote,
    import: impl AsyncFnOnce(&Download) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let download = blixard_images::fetch(&downloader(), remote).await?;
    let imported = import(&download).await;
    match &imported {
        Ok(()) => download.remove(),
        Err(error) if exit_of(error) == Exit::Success => download.remove(),
        Err(error) if exit_of(error) == Exit::Conflict => download.set_aside(),
        Err(_) => {}
    }
    imported
}
