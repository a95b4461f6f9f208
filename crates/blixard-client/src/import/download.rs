//! Chooses the host that downloads an image: a node, as an operation, or this host for what no node can download.

use std::time::Duration;

use blixard_api::{BeginDownload, BeginOperation, ImageSource, ImageView, OperationView};
use blixard_core::{ErrorCode, ImageName, OperationId};
use blixard_images::registry::Reference;
use blixard_images::{Event, Remote};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::fetch::{Fetched, Fetcher, Origin, store_content};
use super::{Importer, Purpose, Upload, usual_architecture};

/// Variables that name a proxy, through which the user wants downloads to go.
const PROXIES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];
/// Interval at which the operation of a download is read.
const POLL: Duration = Duration::from_millis(200);

/// Failure of the operation that downloads an image.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct FailureOnNode {
    /// The cause, for programs.
    pub code: ErrorCode,
    message: String,
}

impl Importer {
    /// Imports a file from a web server.
    #[doc(hidden)]
    pub async fn import_remote(
        &self,
        name: &ImageName,
        remote: Remote,
        purpose: Purpose,
    ) -> anyhow::Result<ImageView> {
        let fetcher = Fetcher::of_user(self.downloader.clone());
        self.download(&fetcher, name, Origin::Server(remote), purpose)
            .await
    }

    /// Imports an image from a registry.
    #[doc(hidden)]
    pub async fn import_reference(
        &self,
        name: &ImageName,
        reference: &Reference,
        purpose: Purpose,
    ) -> anyhow::Result<ImageView> {
        // A pull takes minutes, so a cluster that cannot be reached is reported before.
        let usual = usual_architecture(&self.client).await?;
        let architecture = match purpose {
            Purpose::BootOn(chosen) => chosen,
            Purpose::Boot | Purpose::Data => usual,
        };
        let origin = Origin::in_registry(&self.downloader, reference.clone(), architecture).await?;
        if let Origin::Registry { image, .. } = &origin {
            let pinned = reference.pinned_to(&image.digest);
            self.downloader.note(&format!("note: pulling {pinned}"));
        }

        let mut fetcher = Fetcher::of_user(self.downloader.clone());
        fetcher.debian_mirror = self.library().debian_mirror()?;
        self.download(&fetcher, name, origin, purpose).await
    }

    async fn download(
        &self,
        fetcher: &Fetcher,
        name: &ImageName,
        origin: Origin,
        purpose: Purpose,
    ) -> anyhow::Result<ImageView> {
        let purpose = purpose.on(origin.listed_architecture());
        if !self.downloads_here
            && let Some(request) = request_for_node(fetcher, name, &origin, purpose)
            && let Some(operation) = self.begin(request).await?
        {
            if matches!(&origin, Origin::Server(remote) if remote.checksum.is_none()) {
                self.downloader.note(
                    "note: the download is not verified; --checksum takes a hash, or the URL of a list of hashes",
                );
            }
            if self.succeeds(operation).await? {
                return Ok(self.client.image(name).await?);
            }
        }

        let Fetched {
            content,
            name: label,
            cached,
        } = fetcher.fetch(&origin, purpose == Purpose::Data).await?;
        let added = async {
            let source = store_content(content, label, |label, file| async move {
                self.upload(Upload::of_file(label, file)?).await
            });
            match source.await? {
                // The kernel shows the architecture.
                source @ ImageSource::Kernel { .. } => self.add(name, source, Purpose::Boot).await,
                source => self.add(name, source, purpose).await,
            }
        };
        let added = added.await;
        match &added {
            Ok(_) => cached.remove(),
            Err(error) => cached.keep_after(error),
        }
        added
    }

    /// Begins the operation. Returns `None` if the cluster is too old, or may not reach the server.
    async fn begin(&self, request: BeginDownload) -> anyhow::Result<Option<OperationId>> {
        let request = BeginOperation::Download(request);
        match self.client.begin_operation(&request).await {
            Ok(begun) => Ok(Some(begun.id)),
            Err(error) if error.needs_upgrade() || is_for_this_host(error.code()) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits for the end of the operation. Returns false if this host has to download.
    async fn succeeds(&self, operation: OperationId) -> anyhow::Result<bool> {
        let ended = (self.follow)(self, operation).await?;
        let Some(failure) = ended.failure else {
            return Ok(true);
        };
        let code = failure.code;
        let message = failure.message;
        if !is_for_this_host(code) {
            return Err(FailureOnNode { code, message }.into());
        }
        self.downloader.note(&format!(
            "note: this host downloads the image, because the cluster could not: {message}"
        ));
        Ok(false)
    }
}

/// Returns the request that has a node download an image. Returns `None` if the download needs this user's proxy,
/// credentials or mirror.
fn request_for_node(
    fetcher: &Fetcher,
    name: &ImageName,
    origin: &Origin,
    purpose: Purpose,
) -> Option<BeginDownload> {
    if has_proxy() {
        return None;
    }
    let mut request = match origin {
        // A password or a signed link stays on this host.
        Origin::Server(remote) if remote.has_secret() => return None,
        Origin::Server(remote) => {
            let mut request = BeginDownload::new(name.clone(), remote.address.url());
            if let Some(checksum) = &remote.checksum {
                request.checksum = Some(checksum.text().to_owned());
            }
            request
        }
        // A node has neither the login nor the settings of this user.
        Origin::Registry { image, .. } if image.needs_user() || fetcher.debian_mirror.is_some() => {
            return None;
        }
        Origin::Registry {
            reference, image, ..
        } => BeginDownload::new(name.clone(), reference.pinned_to(&image.digest)),
    };
    match purpose {
        Purpose::Boot => {}
        Purpose::BootOn(architecture) => request.architecture = Some(architecture),
        Purpose::Data => request.data = true,
    }
    Some(request)
}

fn has_proxy() -> bool {
    PROXIES.iter().any(|name| {
        std::env::var_os(name).is_some() || std::env::var_os(name.to_uppercase()).is_some()
    })
}

/// Returns true for a failure of a node after which this host may still succeed.
fn is_for_this_host(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::AddressNotAllowed | ErrorCode::DownloadFailed
    )
}

/// Waits for the end of a download, and passes its progress to the observer of the importer.
pub(super) fn follow(
    importer: &Importer,
    id: OperationId,
) -> BoxFuture<'_, anyhow::Result<OperationView>> {
    let follow = async move {
        loop {
            tokio::time::sleep(POLL).await;
            let view = importer.client.operation(id).await?;
            let Some(progress) = &view.progress else {
                return Ok(view);
            };
            importer.downloader.tell(Event::Working {
                step: &progress.step,
                bytes: progress.bytes_done,
            });
        }
    };
    follow.boxed()
}
