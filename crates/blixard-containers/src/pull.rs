//! Downloads the layers of an image, and converts them. All blocking work runs on threads of its own.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use anyhow::{Context, ensure};
use blixard_core::{Architecture, ErrorCode};
use blixard_images::registry::{Layers, RemoteImage};
use blixard_images::{Address, Downloader, Event, ImageError, container};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::{Container, Runtime, Settings, saved};

const DEBIAN_MIRROR: &str = "https://deb.debian.org/debian";

/// Lets a process convert one image at a time, because the merge keeps the names and attributes of all files of the
/// image in memory.
static TURN: Semaphore = Semaphore::const_new(1);

/// Settings for the pull of an image.
pub struct Pull {
    /// Downloads the runtime, and receives the progress.
    pub downloader: Downloader,
    /// Folder for temporary files. They have no names, so none stays if the process is killed.
    pub scratch: PathBuf,
    /// Archive that has the runtime. Without a value, Debian's own.
    pub debian_mirror: Option<Address>,
    /// Architecture on which a container is to run.
    pub architecture: Architecture,
    /// True if the image is for a volume or a CD drive, and so must be a containerDisk.
    pub is_data: bool,
}

/// Files of a pulled image.
pub enum Content {
    /// The disk of a containerDisk, in any format.
    Disk(File),
    /// A container with its runtime.
    Container {
        /// The kernel.
        kernel: File,
        /// The initial ramdisk.
        initrd: File,
        /// The root disk, in the format raw.
        root: File,
        /// The kernel's command line.
        cmdline: String,
    },
}

/// Merged layers, with the permit of `TURN`. Blocking work continues after its future is dropped, so the permit stays
/// with the layers, and not with the future.
struct Merged {
    container: Container,
    turn: SemaphorePermit<'static>,
}

/// File of a layer. It fails once the future that waits for the merge is dropped.
struct LayerFile {
    file: File,
    waiter: Weak<()>,
}

impl Read for LayerFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.waiter.strong_count() == 0 {
            return Err(io::Error::other("the pull is cancelled"));
        }
        self.file.read(buffer)
    }
}

impl Pull {
    /// Downloads and converts an image. The caller removes the layers when it needs no further attempt.
    ///
    /// # Errors
    /// With an [`ImageError`] in its chain if a server, the network or the content is the cause.
    pub async fn run(&self, image: &RemoteImage) -> anyhow::Result<(Content, Layers)> {
        let settings = Settings::parse(&image.config)?;
        let layers = image.download().await?;
        let error = match self.convert_layers(settings, &layers).await {
            Ok(content) => return Ok((content, layers)),
            Err(error) => error,
        };

        // These errors blame the image, so its layers are of no further use. After other failures, the next attempt can
        // use the layers.
        if let Some(ErrorCode::InvalidRequest | ErrorCode::Conflict | ErrorCode::Damaged) =
            ImageError::find_in(&error).map(|cause| cause.code)
        {
            layers.remove();
        }
        Err(error)
    }

    /// Converts an image that `docker save` or a similar tool has written.
    ///
    /// # Errors
    /// Like [`Self::run`].
    pub async fn run_on_saved(&self, path: &Path) -> anyhow::Result<Content> {
        let path = path.to_owned();
        let architecture = self.architecture;
        let scratch = self.scratch.clone();
        self.convert(move || saved::merge(&path, architecture, &scratch))
            .await
    }

    async fn convert_layers(&self, settings: Settings, layers: &Layers) -> anyhow::Result<Content> {
        let waiter = Arc::new(());
        let mut files = Vec::new();
        for path in layers.paths() {
            files.push(LayerFile {
                file: File::open(path).with_context(|| format!("open {}", path.display()))?,
                waiter: Arc::downgrade(&waiter),
            });
        }

        let scratch = self.scratch.clone();
        self.convert(move || Container::merge(settings, files, &scratch))
            .await
    }

    /// Converts the container that a blocking function merges.
    async fn convert(
        &self,
        merge: impl FnOnce() -> anyhow::Result<Container> + Send + 'static,
    ) -> anyhow::Result<Content> {
        let (merged, disk) = self.merge(merge).await?;
        if let Some(disk) = disk {
            return Ok(Content::Disk(disk));
        }
        let no_disk = "the image is a container, and has no disk for a volume or a CD drive";
        ensure!(
            !self.is_data,
            ImageError::new(ErrorCode::InvalidRequest, no_disk)
        );
        merged.container.check(self.architecture)?;
        let settings = &merged.container.settings;
        let cmdline = container::cmdline(&settings.id().to_string(), &settings.volumes());

        let mirror = match &self.debian_mirror {
            Some(address) => address.url().as_str().trim_end_matches('/'),
            None => DEBIAN_MIRROR,
        };
        let runtime = Runtime::provide(&self.downloader, mirror, self.architecture).await?;

        let write = move || {
            let root = merged.container.root_disk(&runtime)?;
            drop(merged.turn);
            Ok(Content::Container {
                kernel: runtime.kernel,
                initrd: runtime.initrd,
                root,
                cmdline,
            })
        };
        self.step("writing the root disk", write).await
    }

    /// Returns the merged layers, and their disk if they are those of a containerDisk.
    async fn merge(
        &self,
        merge: impl FnOnce() -> anyhow::Result<Container> + Send + 'static,
    ) -> anyhow::Result<(Merged, Option<File>)> {
        let waiting = Event::Converting("waiting for the conversion of another image");
        let turn = match TURN.try_acquire() {
            Ok(turn) => turn,
            Err(_) => {
                self.downloader.tell(waiting);
                TURN.acquire().await?
            }
        };

        let merge = move || {
            let container = merge()?;
            let disk = container.enclosed_disk()?;
            Ok((Merged { container, turn }, disk))
        };
        self.step("merging the layers", merge).await
    }

    /// Runs blocking work, and shows its name meanwhile.
    async fn step<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        self.downloader.tell(Event::Converting(name));
        let result = tokio::task::spawn_blocking(work).await;
        self.downloader.tell(Event::Idle);
        result?
    }
}
