//! Imports an image from a registry of containers. This host pulls and converts it, so its logins stay here.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

use anyhow::bail;
use blixard_api::{AddImage, Client, ImageSource, ImageView};
use blixard_containers::{Container, Runtime, Settings};
use blixard_core::{Architecture, ImageName};
use blixard_images::registry::{self, Layers, Reference};
use blixard_images::{Downloader, container};
use tokio::task::spawn_blocking;

use super::import::{Purpose, upload};
use super::library::{downloader, library};
use crate::failure::{Exit, Failure, exit_of};
use crate::support::files::{self, Source};
use crate::support::output;
use crate::support::progress::StatusLine;

/// Pulls an image for an architecture, and adds it. The same content under the same name is no error.
pub(super) async fn import(
    client: &Client,
    name: &ImageName,
    reference: &Reference,
    architecture: Architecture,
    purpose: Purpose,
) -> anyhow::Result<ImageView> {
    let downloader = downloader();
    let image = registry::find(&downloader, reference, architecture).await?;
    output::note(&format!(
        "note: pulling {}",
        reference.pinned_to(&image.digest)
    ));
    let settings = Settings::parse(&image.config)?;
    let layers = image.download().await?;

    let add = async {
        let cmdline = container::cmdline(&settings.id().to_string());
        let (container, disk) = merge(settings, &layers).await?;
        let (source, purpose) = match disk {
            Some(disk) => (upload_disk(client, reference, &disk).await?, purpose),
            None if purpose == Purpose::Data => {
                bail!(Failure::usage(format!(
                    "{reference} is a container, and has no disk for a volume or a CD drive"
                )))
            }
            // The kernel shows the architecture.
            None => (
                upload_container(client, &downloader, container, architecture, cmdline).await?,
                Purpose::Boot,
            ),
        };

        let line = StatusLine::start();
        line.set(&format!("the node is checking image {name}"));
        let request = AddImage {
            name: name.clone(),
            source,
        };
        Ok(purpose.add(client, &request).await?)
    };
    let added = add.await;

    // After other failures, the next attempt can use the layers.
    let exit = added.as_ref().map_or_else(exit_of, |_| Exit::Success);
    if matches!(
        exit,
        Exit::Success | Exit::Usage | Exit::Conflict | Exit::Damaged
    ) {
        layers.remove();
    }
    added
}

/// Returns the merged layers, and their disk if they are those of a containerDisk.
async fn merge(settings: Settings, layers: &Layers) -> anyhow::Result<(Container, Option<File>)> {
    let line = StatusLine::start();
    line.set("merging the layers");
    let paths = Vec::from_iter(layers.paths().map(Path::to_owned));
    let work = move || {
        let paths = paths.iter().map(AsRef::as_ref);
        let container = Container::merge(settings, paths, &files::scratch_folder())?;
        let disk = container.enclosed_disk()?;
        Ok((container, disk))
    };
    spawn_blocking(work).await?
}

async fn upload_disk(
    client: &Client,
    reference: &Reference,
    disk: &File,
) -> anyhow::Result<ImageSource> {
    // The file has no name, so that nothing stays if this process is killed.
    let path = format!("/dev/fd/{}", disk.as_raw_fd());
    let source = Source::open_disk(path.as_ref(), Some(&reference.to_string())).await?;
    Ok(ImageSource::Disk {
        disk: upload(client, source).await?.hash,
    })
}

async fn upload_container(
    client: &Client,
    downloader: &Downloader,
    container: Container,
    architecture: Architecture,
    cmdline: String,
) -> anyhow::Result<ImageSource> {
    container.check(architecture)?;
    let runtime = Runtime::provide(downloader, &library().debian_mirror()?, architecture).await?;

    let line = StatusLine::start();
    line.set("writing the root disk");
    let (root, runtime) = spawn_blocking(move || (container.root_disk(&runtime), runtime)).await?;
    drop(line);
    let root = root?;

    let send = async |name: &str, file| {
        let blob = upload(client, Source::of_file(name.to_owned(), file)?).await?;
        anyhow::Ok(blob.hash)
    };
    Ok(ImageSource::Kernel {
        kernel: send("the kernel", runtime.kernel).await?,
        initrd: Some(send("the initial ramdisk", runtime.initrd).await?),
        root: Some(send("the root disk", root).await?),
        cmdline,
    })
}
