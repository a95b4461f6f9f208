//! Imports images, and the VMs of other hypervisors.
//!
//! ```no_run
//! use blixard_client::import::{Importer, Purpose};
//!
//! # async fn example(client: &blixard_api::Client) -> anyhow::Result<()> {
//! let importer = Importer::new(client, |progress| println!("{progress:?}"));
//! let image = importer.import(&"base".parse()?, "debian", None, Purpose::Boot).await?;
//! # Ok(())
//! # }
//! ```

mod download;
mod fetch;
mod pinned;
mod saved;
mod source;
mod upload;
mod vm;

use std::path::{Path, PathBuf};

use blixard_api::{AddImage, Client, ImageSource, ImageView, OperationView};
use blixard_core::{Architecture, ImageName, OperationId};
use blixard_images::{Downloader, Event, Library};
use futures::future::BoxFuture;

#[doc(hidden)]
pub use download::FailureOnNode;
#[doc(hidden)]
pub use fetch::{Cached, Fetched, Fetcher, Origin, scratch_folder, store_content};
#[doc(hidden)]
pub use pinned::{Pinned, short_name_of};
#[doc(hidden)]
pub use source::{check_source, locate, name_after, name_of_file, reference_of};
#[doc(hidden)]
pub use upload::{ReadFailure, Upload};
#[doc(hidden)]
pub use vm::{ImportedVm, VmDisk};

/// The use for which an image is imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// A disk whose boot loader shows its architecture.
    Boot,
    /// A disk or container for this architecture.
    BootOn(Architecture),
    /// Content of a volume or a CD drive.
    Data,
}

impl Purpose {
    /// Adds the architecture of a disk that boots, if one is known.
    #[doc(hidden)]
    #[must_use]
    pub fn on(self, architecture: Option<Architecture>) -> Self {
        match (self, architecture) {
            (Self::Boot, Some(architecture)) => Self::BootOn(architecture),
            _ => self,
        }
    }
}

/// Progress of an import. Its texts are for people, and may have characters from a server.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// The present step.
    #[non_exhaustive]
    Step {
        /// Description of the step.
        text: String,
        /// Bytes of the step that are done.
        bytes_done: u64,
        /// Bytes of the whole step, if they are known.
        bytes_total: Option<u64>,
    },
    /// A remark or a warning.
    Note(String),
}

impl Progress {
    /// Converts an event. The end of a step is no progress.
    #[doc(hidden)]
    pub fn of(event: Event<'_>) -> Option<Self> {
        Some(match event {
            Event::Note(text) => Self::Note(text.to_owned()),
            Event::Receiving {
                name,
                bytes_done,
                bytes_total,
                ..
            } => Self::step(format!("downloading {name}"), bytes_done, bytes_total),
            Event::Sending {
                name,
                bytes_done,
                bytes_total,
            } => Self::step(format!("uploading {name}"), bytes_done, bytes_total),
            Event::Verifying(name) => Self::step(format!("verifying {name}"), 0, None),
            Event::Converting(step) => Self::step(step.to_owned(), 0, None),
            Event::Working { step, bytes } => Self::step(step.to_owned(), bytes, None),
            Event::Idle => return None,
        })
    }

    fn step(text: String, bytes_done: u64, bytes_total: Option<u64>) -> Self {
        Self::Step {
            text,
            bytes_done,
            bytes_total,
        }
    }
}

/// Function that waits for the end of an operation, and returns its last view.
#[doc(hidden)]
pub type Follow = fn(&Importer, OperationId) -> BoxFuture<'_, anyhow::Result<OperationView>>;

/// Imports images into a cluster.
pub struct Importer {
    client: Client,
    downloader: Downloader,
    follow: Follow,
    /// The user's `images.toml`.
    own_list: Option<PathBuf>,
    downloads_here: bool,
}

impl Importer {
    /// Creates an importer that passes its progress to `observer`. The images go to the project of the client.
    pub fn new(client: &Client, observer: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        let downloader = Downloader::new(move |event| {
            if let Some(progress) = Progress::of(event) {
                observer(progress);
            }
        });
        Self::for_program(client, downloader, download::follow, None)
    }

    /// Creates an importer for a program that shows each event itself, and whose user may have a list of images.
    #[doc(hidden)]
    pub fn for_program(
        client: &Client,
        downloader: Downloader,
        follow: Follow,
        own_list: Option<PathBuf>,
    ) -> Self {
        Self {
            client: client.clone(),
            downloader,
            follow,
            own_list,
            downloads_here: false,
        }
    }

    /// With true, this host downloads every image itself, even if a node could download it.
    #[doc(hidden)]
    #[must_use]
    pub fn download_here(mut self, downloads_here: bool) -> Self {
        self.downloads_here = downloads_here;
        self
    }

    #[doc(hidden)]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Imports an image from a file, a URL, a registry, or a name of the built-in library.
    ///
    /// A node downloads the image if it can, and continues if the caller goes away. Otherwise this host downloads and
    /// uploads it. `checksum` is a SHA-256 or SHA-512 hash of a download, or the URL of a list of hashes. The same
    /// content under the same name is no error.
    ///
    /// # Errors
    /// When the source cannot be read, does not match the checksum, or is refused by the cluster.
    pub async fn import(
        &self,
        name: &ImageName,
        source: &str,
        checksum: Option<&str>,
        purpose: Purpose,
    ) -> anyhow::Result<ImageView> {
        self.import_from(Path::new("."), name, source, checksum, purpose)
            .await
    }

    /// Imports like `import`, but a relative path starts in `folder`.
    #[doc(hidden)]
    pub async fn import_from(
        &self,
        folder: &Path,
        name: &ImageName,
        source: &str,
        checksum: Option<&str>,
        purpose: Purpose,
    ) -> anyhow::Result<ImageView> {
        if let Some(reference) = reference_of(source, checksum, folder)? {
            return self.import_reference(name, &reference, purpose).await;
        }

        let file = folder.join(source);
        if checksum.is_none() && blixard_containers::is_saved_container(&file) {
            return self.import_saved(name, &file, purpose).await;
        }
        if !file.is_file()
            && let Some(remote) =
                locate(&self.library(), source, usual_architecture(&self.client)).await?
        {
            let remote = remote.with_checksum(checksum)?;
            return self.import_remote(name, remote, purpose).await;
        }

        if checksum.is_some() {
            return Err(source::checksum_without_download().into());
        }
        let disk = Upload::open_disk(&file, &self.downloader).await?;
        self.import_disk(name, disk, purpose).await
    }

    /// Uploads a disk, and adds it as an image.
    #[doc(hidden)]
    pub async fn import_disk(
        &self,
        name: &ImageName,
        disk: Upload,
        purpose: Purpose,
    ) -> anyhow::Result<ImageView> {
        let disk = self.upload(disk).await?;
        self.add(name, ImageSource::Disk { disk }, purpose).await
    }

    /// Adds an image whose files are uploaded.
    #[doc(hidden)]
    pub async fn add(
        &self,
        name: &ImageName,
        source: ImageSource,
        purpose: Purpose,
    ) -> anyhow::Result<ImageView> {
        let _step = Step::begin(
            &self.downloader,
            &format!("the host is checking image {name}"),
        );
        let name = name.clone();
        let request = AddImage { name, source };
        let added = match purpose {
            Purpose::Boot => self.client.add_image(&request).await,
            Purpose::BootOn(architecture) => {
                self.client.add_image_for(&request, architecture).await
            }
            Purpose::Data => self.client.add_data_image(&request).await,
        };
        Ok(added?)
    }

    fn library(&self) -> Library {
        Library::new(self.downloader.clone(), self.own_list.clone())
    }
}

/// Returns the architecture for which a cluster wants the images of the library.
#[doc(hidden)]
pub async fn usual_architecture(client: &Client) -> anyhow::Result<Architecture> {
    let cluster = client.cluster_without_digest(true).await?;
    Ok(cluster.architecture.parse().unwrap_or_default())
}

/// Step in progress. Dropping it tells the observer that the step has ended, also after an error.
struct Step<'a>(&'a Downloader);

impl<'a> Step<'a> {
    fn begin(downloader: &'a Downloader, text: &str) -> Self {
        downloader.tell(Event::Converting(text));
        Self(downloader)
    }
}

impl Drop for Step<'_> {
    fn drop(&mut self) {
        self.0.tell(Event::Idle);
    }
}
