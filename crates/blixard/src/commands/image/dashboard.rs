//! Downloads and converts disks for the web dashboard, as `blixard image import` does.

use std::fs::File;
use std::io::Seek;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use blixard_hypervisor::{InspectError, unpack_disk};
use blixard_ui::{ImageOrigin, ImageTools, ImportProgress};
use futures::{FutureExt, TryStreamExt};
use tokio::io::AsyncWriteExt;

use super::address::Address;
use super::download::{self, FREE_BYTES_MIN, Hashes, Remote};
use super::library;
use crate::failure::next_step_of;
use crate::support::{files, progress};

pub(in crate::commands) fn tools() -> ImageTools {
    ImageTools::new(
        || async { Ok(serde_json::to_value(library::all().await?)?) }.boxed(),
        |origin, progress| {
            async { prepare(origin, progress).await.map_err(with_next_step) }.boxed()
        },
    )
}

fn with_next_step(error: anyhow::Error) -> anyhow::Error {
    next_step_of(&error)
        .map(|step| anyhow!("{error:#}; {step}"))
        .unwrap_or(error)
}

async fn prepare(origin: ImageOrigin, progress: ImportProgress) -> anyhow::Result<File> {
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
            let mut remote = remote(&source).await?;
            remote.checksum = checksum
                .as_deref()
                .map(Hashes::parse)
                .transpose()?
                .or(remote.checksum);
            let report =
                |step: &str, done, total| progress.set(&format!("downloading {step}"), done, total);
            let download = progress::observe(download::fetch(&remote), report).await?;
            let disk = unpacked(download.path(), progress).await;
            download.remove();
            disk
        }
    }
}

/// Returns the download for a URL or a name of the library. A user of the dashboard cannot name a file of its host.
async fn remote(source: &str) -> anyhow::Result<Remote> {
    if source.contains("://") {
        return Ok(Remote {
            address: Address::parse(source)?,
            checksum: None,
            if_missing: "check the URL".to_owned(),
        });
    }
    let unknown = || anyhow!("this is no URL, and no name in the catalog");
    let name = source.parse().map_err(|_| unknown())?;
    library::remote(&name, &library::find(&name).await?.ok_or_else(unknown)?).await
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
