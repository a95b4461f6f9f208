//! The steps of every download: find the content, fetch it, unpack it, and store its files.
//!
//! A node takes these steps for the operation that downloads an image. A client and the dashboard's server take the
//! same steps for what no node can download. Only the folders, and the place that stores the files, differ.

use std::fs::File;
use std::io::Seek;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use blixard_api::{ClientError, FaultKind, ImageSource};
use blixard_containers::{Content, Pull};
use blixard_core::{Architecture, BlobHash, ErrorCode};
use blixard_disks::{InspectError, unpack_disk};
use blixard_images::registry::{self, Layers, Reference, RemoteImage};
use blixard_images::{Address, Download, Downloader, Event, ImageError, Library, Remote};

use super::Step;

/// Folder for unpacked disks, unless `TMPDIR` names another. On many hosts /tmp is in memory.
const SCRATCH_FOLDER: &str = "/var/tmp";
/// Folder in which each open file of this process has a path.
const OPEN_FILES: &str = if cfg!(target_os = "linux") {
    "/proc/self/fd"
} else {
    "/dev/fd"
};

/// Returns the user's folder for temporary files of the size of a disk.
pub fn scratch_folder() -> PathBuf {
    match std::env::var_os("TMPDIR") {
        Some(folder) if !folder.is_empty() => folder.into(),
        _ => SCRATCH_FOLDER.into(),
    }
}

/// Place of the content of an image.
pub enum Origin {
    /// A file on a web server.
    Server(Remote),
    /// An image in a registry.
    Registry {
        /// Name that the user has given.
        reference: Reference,
        /// Manifest that the registry has for that name.
        image: Box<RemoteImage>,
        /// Architecture for which the manifest was chosen.
        architecture: Architecture,
    },
}

impl Origin {
    /// Finds a URL, a name of the built-in library, or an image in a registry.
    pub async fn find(
        downloader: &Downloader,
        source: &str,
        checksum: Option<&str>,
        architecture: Architecture,
    ) -> anyhow::Result<Self> {
        if Reference::is_meant(source) {
            return Self::in_registry(downloader, source.parse()?, architecture).await;
        }
        let library = Library::new(downloader.clone(), None);
        let remote = library.locate(source, checksum, architecture).await?;
        Ok(Self::Server(remote))
    }

    pub(super) async fn in_registry(
        downloader: &Downloader,
        reference: Reference,
        architecture: Architecture,
    ) -> anyhow::Result<Self> {
        let image = registry::find(downloader, &reference, architecture).await?;
        Ok(Self::Registry {
            reference,
            image: Box::new(image),
            architecture,
        })
    }

    /// Returns the architecture that a list of images names for the content.
    pub fn listed_architecture(&self) -> Option<Architecture> {
        match self {
            Self::Server(remote) => remote.architecture,
            Self::Registry { .. } => None,
        }
    }
}

/// Settings of the host that downloads.
pub struct Fetcher {
    /// Connects to servers, and receives the progress.
    pub downloader: Downloader,
    /// Folder for temporary files of the size of a disk.
    pub scratch: PathBuf,
    /// Archive that has the runtime of containers. Without a value, Debian's own.
    pub debian_mirror: Option<Address>,
    /// True on a node and in the dashboard's server. Their users have no access to the files of this host, so a
    /// download that cannot be unpacked is removed, and errors do not name it.
    pub serves_others: bool,
}

/// Content in the form that a node stores.
pub struct Fetched {
    /// The files. A disk has the format qcow2 or raw.
    pub content: Content,
    /// Name of the content, for messages.
    pub name: String,
    /// The files as they were downloaded.
    pub cached: Cached,
}

/// Downloaded files. They stay for another attempt, unless they are removed.
pub enum Cached {
    /// The file of a web server.
    File(Download),
    /// The layers of an image in a registry.
    Layers(Layers),
}

impl Fetcher {
    /// Returns the settings of the user who runs this process.
    pub fn of_user(downloader: Downloader) -> Self {
        Self {
            downloader,
            scratch: scratch_folder(),
            debian_mirror: None,
            serves_others: false,
        }
    }

    /// Downloads, verifies and converts the content of an image. With `is_data`, that must be a disk.
    pub async fn fetch(&self, origin: &Origin, is_data: bool) -> anyhow::Result<Fetched> {
        let (content, name, cached) = match origin {
            Origin::Server(remote) => {
                let download = blixard_images::fetch(&self.downloader, remote).await?;
                let content = Content::Disk(File::open(download.path())?);
                (content, download.name().to_owned(), Cached::File(download))
            }
            Origin::Registry {
                reference,
                image,
                architecture,
            } => {
                let pull = Pull {
                    downloader: self.downloader.clone(),
                    scratch: self.scratch.clone(),
                    debian_mirror: self.debian_mirror.clone(),
                    architecture: *architecture,
                    is_data,
                };
                let (content, layers) = pull.run(image).await?;
                (content, reference.to_string(), Cached::Layers(layers))
            }
        };

        let unpacked = match content {
            Content::Disk(file) => {
                let path = cached.path();
                self.unpack(file, path, &name).await.map(Content::Disk)
            }
            container => Ok(container),
        };
        match unpacked {
            Ok(content) => Ok(Fetched {
                content,
                name,
                cached,
            }),
            Err(error) => {
                if self.serves_others {
                    cached.remove();
                } else {
                    cached.keep_after(&error);
                }
                Err(error)
            }
        }
    }

    /// Returns `file` itself if it is a qcow2 or raw disk, and otherwise the disk that is unpacked or converted from
    /// it. `file` must be a regular file. `path` is `None` for a temporary file without a name.
    pub async fn unpack(
        &self,
        file: File,
        path: Option<&Path>,
        name: &str,
    ) -> anyhow::Result<File> {
        let path = match path {
            Some(path) => path.to_owned(),
            None => Path::new(OPEN_FILES).join(file.as_raw_fd().to_string()),
        };
        let scratch = self.scratch.clone();
        let downloader = self.downloader.clone();
        let _step = Step(&self.downloader);

        // The thread owns the file, because it outlives a dropped future, and the path may lead to the descriptor.
        let unpacked = tokio::task::spawn_blocking(move || {
            let unpacked = unpack_disk(&path, &scratch, &|step, bytes| {
                downloader.tell(Event::Working { step, bytes });
            })?;
            Ok(unpacked.unwrap_or(file))
        });
        match unpacked.await? {
            Ok(mut disk) => {
                disk.rewind()?;
                Ok(disk)
            }
            Err(InspectError::Refused { reason, .. }) => {
                let name = if self.serves_others { "the file" } else { name };
                let message = format!("{name} cannot be used: {reason}");
                Err(ImageError::new(ErrorCode::Conflict, message).into())
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Cached {
    fn path(&self) -> Option<&Path> {
        match self {
            Self::File(download) => Some(download.path()),
            Self::Layers(_) => None,
        }
    }

    /// Removes the files.
    pub fn remove(self) {
        match self {
            Self::File(download) => download.remove(),
            Self::Layers(layers) => layers.remove(),
        }
    }

    /// Keeps the files for the next attempt, unless their content was refused.
    pub(super) fn keep_after(self, error: &anyhow::Error) {
        if !is_refusal(error) {
            return;
        }
        match self {
            Self::File(download) => download.set_aside(),
            Self::Layers(layers) => layers.remove(),
        }
    }
}

fn is_refusal(error: &anyhow::Error) -> bool {
    if let Some(error) = ImageError::find_in(error) {
        return matches!(error.code, ErrorCode::Conflict | ErrorCode::Damaged);
    }
    match error.downcast_ref() {
        Some(ClientError::Fault(fault)) => {
            matches!(fault.kind, FaultKind::BadRequest | FaultKind::Conflict)
        }
        _ => false,
    }
}

/// Stores each file of an image as a blob. `store` gets the name of a file for messages, and returns its hash.
pub async fn store_content<Stored, Error>(
    content: Content,
    name: String,
    store: impl Fn(String, File) -> Stored,
) -> Result<ImageSource, Error>
where
    Stored: Future<Output = Result<BlobHash, Error>>,
{
    match content {
        Content::Disk(disk) => {
            let disk = store(name, disk).await?;
            Ok(ImageSource::Disk { disk })
        }
        Content::Container {
            kernel,
            initrd,
            root,
            cmdline,
        } => {
            let kernel = store("the kernel".to_owned(), kernel).await?;
            let initrd = store("the initial ramdisk".to_owned(), initrd).await?;
            let root = store("the root disk".to_owned(), root).await?;
            Ok(ImageSource::Kernel {
                kernel,
                initrd: Some(initrd),
                root: Some(root),
                cmdline,
            })
        }
    }
}
