//! Image tools for the web dashboard. They convert uploads, and run the downloads that no operation of the cluster can
//! run: names from the user's own list of images, and for `blixard ui`, URLs that only the user's host reaches.

use std::fs::File;

use anyhow::{Context, anyhow, bail, ensure};
use blixard_client::import::{Fetcher, Origin, Progress};
use blixard_containers::Content;
use blixard_images::{Downloader, FREE_BYTES_MIN, Library};
use blixard_ui::{ImageOrigin, ImageTools, ImportProgress};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, TryStreamExt};
use tokio::io::AsyncWriteExt;

use super::library::own_list;
use crate::failure::next_step_of;

/// Returns the tools for the dashboard of a user.
pub(in crate::commands) fn tools_of_user() -> ImageTools {
    ImageTools::new(
        || catalog().boxed(),
        |origin, progress| {
            let downloader = reporting_to(progress);
            prepare(origin, downloader).boxed()
        },
    )
}

/// Returns the tools for the dashboard that a node serves. A node can reach servers that the dashboard's users must not
/// reach, so downloads are limited to the addresses that guests may reach.
#[cfg(feature = "node")]
pub(in crate::commands) fn tools_of_node() -> ImageTools {
    ImageTools::new(
        || catalog().boxed(),
        |origin, progress| {
            let is_allowed = |address| blixard_router::guest_may_reach(address, None);
            let downloader = reporting_to(progress).only_from(is_allowed);
            prepare(origin, downloader).boxed()
        },
    )
}

async fn catalog() -> anyhow::Result<serde_json::Value> {
    Ok(serde_json::to_value(super::library().all().await?)?)
}

fn reporting_to(progress: ImportProgress) -> Downloader {
    Downloader::new(move |event| match Progress::of(event) {
        Some(Progress::Step {
            text,
            bytes_done,
            bytes_total,
            ..
        }) => progress.set(&text, bytes_done, bytes_total),
        Some(Progress::Note(text)) => {
            tracing::info!(text, "a download for the dashboard has a note")
        }
        _ => {}
    })
}

/// Returns the qcow2 or raw disk of an origin.
async fn prepare(origin: ImageOrigin, downloader: Downloader) -> anyhow::Result<File> {
    let mut fetcher = Fetcher::of_user(downloader);
    fetcher.serves_others = true;
    let disk = match origin {
        ImageOrigin::Upload(content) => receive(&fetcher, content).await,
        ImageOrigin::Download { source, checksum } => {
            download(&fetcher, &source, checksum.as_deref()).await
        }
    };

    // The dashboard shows only the message of an error, so the advice is appended to the message.
    disk.map_err(|error| match next_step_of(&error) {
        Some(next_step) => anyhow!("{error:#}; {next_step}"),
        None => error,
    })
}

async fn receive(
    fetcher: &Fetcher,
    mut content: BoxStream<'static, std::io::Result<Bytes>>,
) -> anyhow::Result<File> {
    let folder = fetcher.scratch.display();
    let file = tempfile::NamedTempFile::new_in(&fetcher.scratch)
        .with_context(|| format!("write in {folder}"))?;
    let mut output = tokio::fs::File::from_std(file.reopen()?);
    while let Some(bytes) = content.try_next().await.context("receive the file")? {
        let space = rustix::fs::fstatvfs(file.as_file())?;
        let has_space = space.f_bavail.saturating_mul(space.f_frsize) >= FREE_BYTES_MIN;
        ensure!(
            has_space,
            "{folder} is almost full; set TMPDIR to another folder"
        );
        output.write_all(&bytes).await?;
    }
    output.flush().await?;

    // The browser gets its answer when the stream is dropped, and need not wait for the conversion.
    drop(content);
    fetcher
        .unpack(file.reopen()?, Some(file.path()), "the file")
        .await
}

async fn download(fetcher: &Fetcher, source: &str, checksum: Option<&str>) -> anyhow::Result<File> {
    // The source is never treated as a path: a user of the dashboard must not read files of the host that serves it.
    let library = Library::new(fetcher.downloader.clone(), own_list());
    let remote = library.locate(source, checksum, Default::default()).await?;

    let fetched = fetcher.fetch(&Origin::Server(remote), true).await?;
    fetched.cached.remove();
    let Content::Disk(disk) = fetched.content else {
        bail!("the download is no disk");
    };
    Ok(disk)
}
