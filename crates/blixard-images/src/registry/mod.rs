//! Pulls the images of containers, by the distribution specification of the Open Container Initiative.
//!
//! ```text
//! reference.rs   the name of an image, as users write it
//! documents.rs   index and manifest, and the choice of a platform
//! ```
//!
//! The digest of the first document covers all further content. Layers are downloads like any other.

mod documents;
mod reference;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use blixard_core::{Architecture, ErrorCode};
use reqwest::Method;
use reqwest::header::{ACCEPT, HeaderName};

use crate::address::Address;
use crate::download::{self, Download, Hashes, Remote};
use crate::downloader::Downloader;
use crate::error::ImageError;
use crate::http::{self, ATTEMPTS_MAX, Cause, DownloadResponse, Http, RequestError};
use crate::session::Session;
pub use documents::{Descriptor, Digest, Document, choose, unusable};
pub use reference::Reference;

/// Most documents on the way to a manifest. An index may list another index.
const DOCUMENTS_MAX: usize = 4;
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// Image in a registry. Its layers are not downloaded yet.
pub struct RemoteImage {
    repository: Repository,
    /// Digest of the document that the reference has named. It names the same content at any later time.
    pub digest: Digest,
    /// The settings, in JSON.
    pub config: Vec<u8>,
    layers: Vec<Descriptor>,
}

/// Downloaded layers. They stay for the next attempt, unless the caller removes them.
pub struct Layers {
    /// From the lowest layer up. An image may have a layer twice.
    order: Vec<Digest>,
    files: BTreeMap<Digest, Download>,
}

struct Repository {
    downloader: Downloader,
    http: Http,
    /// True if the user's settings allow plain HTTP for the registry.
    is_listed: bool,
    /// URL of the repository, without a slash at its end.
    url: String,
    session: Arc<Session>,
}

/// Finds the image of a reference for an architecture.
///
/// # Errors
/// With an [`ImageError`] in its chain if the registry, the network or the content is the cause.
pub async fn find(
    downloader: &Downloader,
    reference: &Reference,
    architecture: Architecture,
) -> anyhow::Result<RemoteImage> {
    let repository = Repository::open(downloader, reference).await?;
    let version = reference.version();
    let mut content = repository.manifest(&version, reference.digest()).await?;
    let digest = Digest::of(&content);

    for _ in 0..DOCUMENTS_MAX {
        match Document::parse(&content)? {
            Document::Index(entries) => {
                let chosen = &documents::choose(&entries, architecture)?.digest;
                content = repository
                    .manifest(&chosen.to_string(), Some(chosen))
                    .await?;
            }
            Document::Manifest { config, layers } => {
                let path = format!("blobs/{}", config.digest);
                let config = repository.read(&path, Some(&config.digest)).await?;
                return Ok(RemoteImage {
                    repository,
                    digest,
                    config,
                    layers,
                });
            }
        }
    }
    Err(unusable("its indexes list each other without end").into())
}

impl RemoteImage {
    /// Returns true if the requests for the image use a login of the user, or the user's consent to plain HTTP.
    pub fn needs_user(&self) -> bool {
        self.repository.session.has_login() || self.repository.is_listed
    }

    /// Downloads and verifies the layers.
    ///
    /// # Errors
    /// Like [`find`].
    pub async fn download(&self) -> anyhow::Result<Layers> {
        let mut files = BTreeMap::new();
        for layer in &self.layers {
            if files.contains_key(&layer.digest) {
                continue;
            }
            let mut remote = self.repository.remote(&format!("blobs/{}", layer.digest))?;
            remote.checksum = Some(Hashes::Text(layer.digest.hex().to_owned()));
            remote.bytes_max = Some(layer.size);
            let file = download::fetch(&self.repository.downloader, &remote).await?;
            files.insert(layer.digest.clone(), file);
        }
        let order = self
            .layers
            .iter()
            .map(|layer| layer.digest.clone())
            .collect();
        Ok(Layers { order, files })
    }
}

impl Layers {
    /// Returns the files, from the lowest layer up.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.order.iter().map(|digest| self.files[digest].path())
    }

    /// Removes the files.
    pub fn remove(self) {
        self.files.into_values().for_each(Download::remove);
    }
}

impl Repository {
    async fn open(downloader: &Downloader, reference: &Reference) -> anyhow::Result<Self> {
        let http = Http::new(downloader, false)?;
        let server = reference.server();
        let is_listed = downloader.allows_plain_http(reference.registry());
        let is_plain = (is_listed || reference.is_on_loopback())
            && !has_tls(&http, &reference.address()?).await;
        let scheme = if is_plain { "http" } else { "https" };
        Ok(Self {
            downloader: downloader.clone(),
            http,
            is_listed,
            url: format!("{scheme}://{server}/v2/{}", reference.repository()),
            session: Arc::new(Session::new(
                downloader,
                reference.registry(),
                reference.repository(),
            )),
        })
    }

    fn remote(&self, path: &str) -> Result<Remote, ImageError> {
        let mut remote = Remote::at(&format!("{}/{path}", self.url))?;
        remote.if_missing = "check the name and the tag of the image".to_owned();
        remote.session = Some(self.session.clone());
        Ok(remote)
    }

    async fn send(&self, method: &Method, remote: &Remote) -> anyhow::Result<DownloadResponse> {
        let headers = [(ACCEPT, documents::MEDIA_TYPES.join(", "))];
        let address = &remote.address;
        self.session
            .send(&self.http, method, address, &headers)
            .await
    }

    /// Returns an index or manifest. Docker Hub counts each download of such a document against its pull limit. So a
    /// user's cache keeps the last copy, which is used while a `HEAD` request shows the same digest.
    async fn manifest(&self, version: &str, digest: Option<&Digest>) -> anyhow::Result<Vec<u8>> {
        let path = format!("manifests/{version}");
        if !self.downloader.is_of_user() {
            return self.read(&path, digest).await;
        }

        let remote = self.remote(&path)?;
        let file = self.downloader.path_of("manifests", &remote.address)?;
        if let Ok(known) = fs::read(&file)
            && digest.is_none_or(|digest| *digest == Digest::of(&known))
            && self.present_digest(&remote).await == Some(Digest::of(&known))
        {
            return Ok(known);
        }

        let content = self.read(&path, digest).await?;
        // A file that is missing or incomplete only costs another download.
        let _ = fs::write(&file, &content);
        Ok(content)
    }

    /// Asks for the digest of a document without its content. Returns `None` after any failure: the caller then
    /// downloads the document, and that request reports the error.
    async fn present_digest(&self, remote: &Remote) -> Option<Digest> {
        let answer = self.send(&Method::HEAD, remote).await.ok()?;
        answer.header(CONTENT_DIGEST)?.parse().ok()
    }

    /// Returns a document, which must have the digest if there is one.
    async fn read(&self, path: &str, digest: Option<&Digest>) -> anyhow::Result<Vec<u8>> {
        let remote = self.remote(path)?;
        let attempt = || async {
            let mut answer = self.send(&Method::GET, &remote).await?;
            answer.small_content().await
        };
        let content = http::with_retries(&self.downloader, ATTEMPTS_MAX, attempt)
            .await
            .with_context(|| format!("download {}", remote.address))
            .map_err(|error| download::explained(error, &remote, false))?;

        if let Some(expected) = digest {
            let found = Digest::of(&content);
            let message = format!("{} has the digest {found}", remote.address);
            let damaged = ImageError::new(ErrorCode::Damaged, message)
                .next_step("the registry or a proxy has changed the content: push the image again");
            ensure!(found == *expected, damaged);
        }
        Ok(content)
    }
}

/// Returns false if a server does not speak TLS. One whose certificate is not trusted does speak it.
async fn has_tls(http: &Http, registry: &Address) -> bool {
    let Err(error) = http.get(registry, &[]).await else {
        return true;
    };
    let cause = error
        .downcast_ref::<RequestError>()
        .map(|error| error.cause);
    cause != Some(Cause::Other)
}
