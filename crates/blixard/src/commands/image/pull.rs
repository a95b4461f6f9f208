//! Imports an image from a registry of containers. A node pulls a public image if it can, and this host any other.

use std::fs::File;
use std::os::fd::AsRawFd;

use blixard_api::{AddImage, Client, ImageSource, ImageView};
use blixard_containers::{Content, Pull};
use blixard_core::{Architecture, ImageName};
use blixard_images::registry::{self, Reference};

use super::download::{self, Host};
use super::import::{Purpose, upload};
use super::library::{downloader, library};
use crate::failure::{Exit, exit_of};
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
    host: Host,
) -> anyhow::Result<ImageView> {
    let downloader = downloader();
    let image = registry::find(&downloader, reference, architecture).await?;
    let pinned = reference.pinned_to(&image.digest);
    output::note(&format!("note: pulling {pinned}"));

    // A node has neither the login nor the mirror of this user.
    let debian_mirror = library().debian_mirror()?;
    if !image.has_login()
        && debian_mirror.is_none()
        && download::pull_on_node(client, name, &pinned, purpose, host).await?
    {
        return Ok(client.image(name).await?);
    }

    let pull = Pull {
        downloader,
        scratch: files::scratch_folder(),
        debian_mirror,
        architecture,
        is_data: purpose == Purpose::Data,
    };
    let (content, layers) = pull.run(&image).await?;
    let added = add(client, name, reference, content, purpose).await;

    // After other failures, the next attempt can use the layers.
    let exit = added.as_ref().map_or_else(exit_of, |_| Exit::Success);
    if matches!(exit, Exit::Success | Exit::Conflict | Exit::Damaged) {
        layers.remove();
    }
    added
}

/// Uploads the files of an image, and adds it.
async fn add(
    client: &Client,
    name: &ImageName,
    reference: &Reference,
    content: Content,
    purpose: Purpose,
) -> anyhow::Result<ImageView> {
    let send = async |name: &str, file| {
        let blob = upload(client, Source::of_file(name.to_owned(), file)?).await?;
        anyhow::Ok(blob.hash)
    };
    let (source, purpose) = match content {
        Content::Disk(disk) => (upload_disk(client, reference, &disk).await?, purpose),
        Content::Container {
            kernel,
            initrd,
            root,
            cmdline,
        } => {
            let source = ImageSource::Kernel {
                kernel: send("the kernel", kernel).await?,
                initrd: Some(send("the initial ramdisk", initrd).await?),
                root: Some(send("the root disk", root).await?),
                cmdline,
            };
            // The kernel shows the architecture.
            (source, Purpose::Boot)
        }
    };

    let line = StatusLine::start();
    line.set(&format!("the node is checking image {name}"));
    let request = AddImage {
        name: name.clone(),
        source,
    };
    Ok(purpose.add(client, &request).await?)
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
