//! The importer of `blixard-client` as commands use it: with the user's library, progress on the terminal, standard
//! input as a file, and the exit codes of downloads.

use std::io::IsTerminal;
use std::path::Path;

use anyhow::bail;
use blixard_api::{Client, ErrorCode, OperationView};
use blixard_client::import::{FailureOnNode, Importer, Purpose, Upload, usual_architecture};
use blixard_core::{ImageName, OperationId};
use blixard_images::Entry;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::library::{downloader, library, own_list};
use crate::commands::operation::follow::Follower;
use crate::failure::{Exit, Failure};
use crate::support::files;

/// Returns the importer of the user who runs this process.
pub(in crate::commands) fn importer(client: &Client) -> Importer {
    Importer::for_program(client, downloader(), follow, own_list())
}

fn follow(importer: &Importer, id: OperationId) -> BoxFuture<'_, anyhow::Result<OperationView>> {
    let follow = async move {
        let mut follower = Follower::start(importer.client()).await?;
        follower.until(&id.into(), |_| false).await
    };
    follow.boxed()
}

/// Gives the failure of a node's download the exit code that the same failure has on this host.
pub(super) fn with_exit_code(error: anyhow::Error) -> anyhow::Error {
    let Some(failure) = error.downcast_ref::<FailureOnNode>() else {
        return error;
    };
    let exit = match failure.code {
        ErrorCode::InvalidRequest => Exit::Usage,
        ErrorCode::Damaged => Exit::Damaged,
        ErrorCode::Conflict | ErrorCode::NameTaken | ErrorCode::LimitReached => Exit::Conflict,
        _ => Exit::WaitFailed,
    };
    Failure::new(exit, failure).code(failure.code).into()
}

/// Opens a file, or standard input for `-`.
pub(super) async fn open(path: &Path) -> anyhow::Result<Upload> {
    if !files::is_stdio(path) {
        return Upload::open(path).await;
    }
    if std::io::stdin().is_terminal() {
        bail!(Failure::usage(
            "standard input is a terminal: pipe the image in, or name a file instead of -"
        ));
    }
    Ok(Upload::of_stream(
        "standard input".to_owned(),
        tokio::io::stdin(),
    ))
}

/// Opens a disk like [`open`]. Unpacks and converts a file first, if a node cannot use it as it is.
pub(super) async fn open_disk(path: &Path) -> anyhow::Result<Upload> {
    if files::is_stdio(path) {
        return open(path).await;
    }
    Upload::open_disk(path, &downloader()).await
}

/// Imports a disk. It is not an error if an image with this name and the same content exists.
pub(in crate::commands) async fn import_file(
    client: &Client,
    name: &ImageName,
    file: &Path,
    purpose: Purpose,
) -> anyhow::Result<()> {
    let disk = open_disk(file).await?;
    importer(client).import_disk(name, disk, purpose).await?;
    Ok(())
}

/// Downloads the image of a name of the library, and imports it. Returns the entry for the cluster's architecture.
pub(in crate::commands) async fn import_entry(
    client: &Client,
    name: &ImageName,
    entry: Entry,
) -> anyhow::Result<Entry> {
    let entry = entry.for_architecture(name, usual_architecture(client).await?);
    let remote = library().remote(name, &entry).await?;
    let importer = importer(client);
    let imported = importer.import_remote(name, remote, Purpose::Boot).await;
    imported.map_err(with_exit_code)?;
    Ok(entry)
}

/// Imports a disk from a URL, a registry, a name of the library, or a path that starts in `folder`.
pub(in crate::commands) async fn import_source(
    client: &Client,
    name: &ImageName,
    source: &str,
    checksum: Option<&str>,
    folder: &Path,
    purpose: Purpose,
) -> anyhow::Result<()> {
    let importer = importer(client);
    let imported = importer.import_from(folder, name, source, checksum, purpose);
    imported.await.map(drop).map_err(with_exit_code)
}
