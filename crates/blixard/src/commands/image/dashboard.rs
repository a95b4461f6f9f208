//! Converts the uploads of the web dashboard, and downloads what no operation of the cluster can: the names of the
//! user's own list, and for `blixard ui` the servers that only its host reaches.

use std::fs::File;
use std::io::Seek;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use blixard_disks::{InspectError, unpack_disk};
use blixard_images::{Downloader, Event, FREE_BYTES_MIN};
use blixard_ui::{ImageOrigin, ImageTools, ImportProgress};
use futures::{FutureExt, TryStreamExt};
use tokio::io::AsyncWriteExt;

use super::library::library_with;
use crate::failure::next_step_of;
use crate::support::files;

/// Returns the tools for the dashboard of a user.
pub(in crate::commands) fn tools_of_user() -> ImageTools {
    ImageTools::new(
        || catalog().boxed(),
        |origin, progress| {
            let downloader = reporting_to(progress.clone());
            prepare(origin, downloader, progress).boxed()
        },
    )
}

/// Returns the tools for the dashboard of a node, which reaches servers that its users must not.
#[cfg(feature = "node")]
pub(in crate::commands) fn tools_of_node() -> ImageTools {
    ImageTools::new(
        || catalog().boxed(),
        |origin, progress| {
            let is_allowed = |address| blixard_router::guest_may_reach(address, None);
            let downloader = reporting_to(progress.clone()).only_from(is_allowed);
            prepare(origin, downloader, progress).boxed()
        },
    )
}

async fn catalog() -> anyhow::Result<serde_json::Value> {
    Ok(serde_json::to_value(super::library().all().await?)?)
}

fn reporting_to(progress: ImportProgress) -> Downloader {
    Downloader::new(move |event| match event {
        Event::Receiving {
            name,
            bytes_done,
            bytes_total,
            ..
        } => {
            progress.set(&format!("downloading {name}"), bytes_done, bytes_total);
        }
        Event::Verifying(name) => progress.set(&format!("verifying {name}"), 0, None),
        Event::Converting(step) => progress.set(step, 0, None),
        Event::Note(text) => tracing::info!(text, "a download for the dashboard has a note"),
        Event::Idle => {}
    })
}

async fn prepare(
    origin: ImageOrigin,
    downloader: Downloader,
    progress: ImportProgress,
) -> anyhow::Result<File> {
    disk_of(origin, downloader, progress)
        .await
        .map_err(with_next_step)
}

fn with_next_step(error: anyhow::Error) -> anyhow::Error {
    next_step_of(&error)
        .map(|step| anyhow!("{error:#}; {step}"))
        .unwrap_or(error)
}

async fn disk_of(
    origin: ImageOrigin,
    downloader: Downloader,
    progress: ImportProgress,
) -> anyhow::Result<File> {
    match origin {
        ImageOrigin::Upload(mut content) => {
            let folder = files::scratch_folder();
            let file = tempfile::NamedTempFile::new_in(&folder)
                .with_context(|| format!("write in {}", folder.display()))?;
            let mut output = tokio::fs::File::from_std(file.reopen()?);
            while let Some(bytes) = content.try_next().await.context("receive the file")? {
                let space = rustix::fs::fstatvfs(file.as_file())?;
                let has_space = space.f_bavail.saturating_mul(space.f_frsize) >= FREE_BYTES_MIN;
                ensure!(
                    has_space,
                    "{} is almost full; set TMPDIR to another folder",
                    folder.display()
                );
                output.write_all(&bytes).await?;
            }
            output.flush().await?;
            drop(content);
            unpacked(file.path(), progress).await
        }
        ImageOrigin::Download { source, checksum } => {
            // A user of the dashboard cannot name a file of its host.
            let remote = library_with(downloader.clone())
                .locate(&source, checksum.as_deref(), Default::default())
                .await?;
            let download = blixard_images::fetch(&downloader, &remote).await?;
            let disk = unpacked(download.path(), progress).await;
            download.remove();
            disk
        }
    }
}

async fn unpacked(path: &Path, progress: ImportProgress) -> anyhow::Result<File> {
    let file = File::open(path)?;
    let path = path.to_owned();
    let unpack = move || {
        unpack_disk(&path, &files::scratch_folder(), &|step, bytes| {
            progress.set(step, bytes, None)
        })
    };
    let mut disk = match tokio::task::spawn_blocking(unpack).await? {
        Err(InspectError::Refused { reason, .. }) => {
            return Err(anyhow!("the file cannot be used: {reason}"));
        }
        unpacked => unpacked?.unwrap_or(file),
    };
    disk.rewind()?;
    Ok(disk)
}
