//! Begins and carries out the download of an image, from a URL or from a registry of containers.
//!
//! The steps of a download are those of `blixard-client`, which a client takes for what no node can download.
//!
//! Each operation has a folder of its own, so a node that restarts continues its file. The secrets of a URL are only in
//! the memory of the node that has got the request.

use std::fmt::Display;

use blixard_api::{AddImage, BeginDownload, Fault, FaultKind};
use blixard_client::import::{Fetched, Origin, store_content};
use blixard_core::limits::URL_BYTES_MAX;
use blixard_core::steps::NodeStep;
use blixard_core::{
    Architecture, Change, ErrorCode, ImageDownload, Node, OperationChange, OperationId, ProjectName,
};
use blixard_images::registry::Reference;
use blixard_images::{Downloader, Event, Hashes, ImageError, Remote, built_in_entry};
use blixard_runtime::tasks;
use blixard_storage::{Activity, Runner};
use futures::TryFutureExt;
use tokio_util::sync::CancellationToken;

use crate::api::handlers::image;
use crate::api::messages::request::RequestContext;
use crate::api::state::Server;

fn failure(code: ErrorCode, message: impl Display) -> Fault {
    Fault::with_code(FaultKind::Conflict, code, message)
}

/// Converts the error of a download. An operation stores only a message, so that gets the advice too.
fn fault_of(error: anyhow::Error) -> Fault {
    let Some(known) = ImageError::find_in(&error) else {
        return failure(ErrorCode::DownloadFailed, format!("{error:#}"));
    };
    match &known.next_step {
        Some(next_step) => {
            failure(known.code, format!("{error:#}; {next_step}")).with_hint(next_step.as_str())
        }
        None => failure(known.code, format!("{error:#}")),
    }
}

fn invalid(field: &str, error: &ImageError) -> Fault {
    let mut fault = Fault::invalid_field(format!("download.{field}"), error);
    if error.next_step.is_some() {
        fault.next_step.clone_from(&error.next_step);
    }
    fault
}

/// Begins the operation that downloads an image.
pub(crate) async fn begin(
    server: &Server,
    context: RequestContext,
    id: OperationId,
    owner: Option<ProjectName>,
    request: BeginDownload,
) -> Result<(), Fault> {
    let me = server.inner.me;
    let mut download = check(server, id, &request).await?;
    download.project = owner;
    if download.has_secret {
        let is_witness = server
            .inner
            .raft
            .read(|state| state.nodes.get(&me).is_some_and(Node::is_witness));
        if is_witness {
            let text = format!("node {me} is a witness, and passes no secret of a URL on");
            return Err(failure(ErrorCode::DownloadFailed, text).then("ask another host"));
        }
        server.inner.downloads.secrets().insert(id, request);
    }

    let change = Change::Operation(id, OperationChange::Download(download));
    let result = server.change(context, change).await;
    // After an unknown outcome, the operation may run.
    if result
        .as_ref()
        .is_err_and(|fault| fault.kind != FaultKind::Unknown)
    {
        server.inner.downloads.secrets().remove(&id);
    }
    result.map(drop)
}

/// Checks a request, and returns it without its secrets.
async fn check(
    server: &Server,
    id: OperationId,
    request: &BeginDownload,
) -> Result<ImageDownload, Fault> {
    for (field, text) in [
        ("source", Some(&request.source)),
        ("checksum", request.checksum.as_ref()),
    ] {
        if text.is_some_and(|text| text.len() > URL_BYTES_MAX) {
            let problem = format!("the {field} has more than {URL_BYTES_MAX} bytes");
            return Err(Fault::invalid_field(format!("download.{field}"), problem));
        }
    }

    let mut download = ImageDownload::new(
        request.name.clone(),
        request.source.clone(),
        server.inner.me,
    );
    download.is_data = request.data;
    download.architecture = request.architecture;
    let mut servers = Vec::new();
    if Reference::is_meant(&request.source) {
        let registry = request
            .source
            .parse()
            .and_then(|reference: Reference| reference.address());
        servers.push(registry.map_err(|error| invalid("source", &error))?);
        if request.checksum.is_some() {
            let problem =
                "an image in a registry takes no checksum: write it as NAME@sha256:DIGEST";
            return Err(Fault::invalid_field("download.checksum", problem));
        }
    } else if request.source.contains("://") {
        let remote = Remote::at(&request.source).map_err(|error| invalid("source", &error))?;
        download.source = remote.address.to_string();
        servers.push(remote.address);
    } else if !is_built_in(&request.source) {
        let problem = "the source is no URL, no image in a registry, and no name of the built-in library: see `blixard image search`";
        return Err(Fault::invalid_field("download.source", problem));
    }
    if let Some(text) = &request.checksum {
        match Hashes::parse(text).map_err(|error| invalid("checksum", &error))? {
            Hashes::Text(text) => download.checksum = Some(text),
            Hashes::At(address) => {
                download.checksum = Some(address.to_string());
                servers.push(address);
            }
        }
    }

    // Each request of the download checks this again, also after a redirect.
    let downloader = downloader(server, id, |_| ());
    for address in &servers {
        download.has_secret |= address.has_secret();
        let allowed = downloader.allowed_addresses(address).await;
        allowed.map_err(|error| fault_of(error.into()))?;
    }
    Ok(download)
}

fn is_built_in(source: &str) -> bool {
    source
        .parse()
        .is_ok_and(|name| built_in_entry(&name).is_some())
}

fn downloader(
    server: &Server,
    id: OperationId,
    observer: impl Fn(Event<'_>) + Send + Sync + 'static,
) -> Downloader {
    let subnet = server.inner.raft.read(|state| state.network.subnet());
    server.inner.downloads.downloader(id, subnet, observer)
}

/// Removes the files and the secrets of the downloads that have ended, or have gone to another node.
pub(crate) fn remove_ended(server: &Server) {
    let server = server.clone();
    tasks::bulk().spawn_blocking(move || {
        let inner = &server.inner;
        // The node may have the secret of an operation before it has its record.
        let runs_here = |id| {
            inner.raft.read(|state| {
                let operation = state.operations.get(id)?;
                Some(operation.end.is_none() && operation.importing_node() == Some(inner.me))
            })
        };
        let ids = Vec::from_iter(inner.downloads.secrets().keys().copied());
        for id in ids.into_iter().filter(|id| runs_here(*id) == Some(false)) {
            inner.downloads.secrets().remove(&id);
        }
        inner
            .downloads
            .remove_ended(|id| runs_here(id) == Some(true));
    });
}

/// Cleans up when the runner drops an attempt, as it does after a cancellation.
pub(crate) struct CleanUpOnDrop(pub(crate) Server);

impl Drop for CleanUpOnDrop {
    fn drop(&mut self) {
        remove_ended(&self.0);
    }
}

/// Downloads a disk or a container, and adds it as an image.
pub(crate) async fn carry_out(
    server: &Server,
    context: RequestContext,
    id: OperationId,
    download: &ImageDownload,
) -> Result<(), Fault> {
    let runner = &server.inner.runner;
    show(
        runner,
        id,
        "other downloads of its host come first",
        0,
        None,
    );
    let _turn = server.inner.downloads.turn().await;

    show(runner, id, "connecting", 0, None);
    // The downloaded files stay in the folder of the operation, for another attempt.
    let (fetched, listed) = fetch(server, id, download).await?;
    let source = store_content(fetched.content, fetched.name, |_, file| {
        show(runner, id, "storing the image", 0, None);
        image::store_file(server, file).map_ok(|blob| blob.hash)
    });
    let source = source.await?;

    let request = AddImage {
        name: download.image.clone(),
        source,
    };
    let purpose = image::Purpose {
        data: download.is_data,
        architecture: download.architecture.or(listed),
        operation: None,
    };
    let added = image::add_for(
        server.clone(),
        context,
        download.project.clone(),
        purpose,
        request,
    );
    added.await.map(drop)
}

fn show(runner: &Runner, id: OperationId, step: &str, bytes_done: u64, bytes_total: Option<u64>) {
    let activity = Activity::Step {
        step: step.to_owned(),
        bytes_done,
        bytes_total: bytes_total.unwrap_or(0),
    };
    runner.show(NodeStep::Import(id), |shown| *shown = Some(activity));
}

/// Returns the files of a download, and the architecture of its entry in the library.
async fn fetch(
    server: &Server,
    id: OperationId,
    download: &ImageDownload,
) -> Result<(Fetched, Option<Architecture>), Fault> {
    let mut source = download.source.clone();
    let mut checksum = download.checksum.clone();
    if download.has_secret {
        let lost = "its host has restarted, and no longer has the secret of the URL: begin again";
        let request = server.inner.downloads.secrets().get(&id).cloned();
        let request = request.ok_or_else(|| failure(ErrorCode::DownloadFailed, lost))?;
        source = request.source;
        checksum = request.checksum;
    }

    let runner = server.inner.runner.clone();
    let downloader = downloader(server, id, move |event| match event {
        Event::Receiving {
            bytes_done,
            bytes_total,
            ..
        } => show(&runner, id, "downloading", bytes_done, bytes_total),
        Event::Verifying(_) => show(&runner, id, "verifying", 0, None),
        Event::Converting(step) => show(&runner, id, step, 0, None),
        Event::Working { step, bytes } => show(&runner, id, step, bytes, None),
        Event::Note(text) => tracing::info!(operation = %id, text, "a download has a note"),
        Event::Sending { .. } | Event::Idle => {}
    });
    let usual = server.inner.raft.read(|state| state.usual_architecture());
    let architecture = download.architecture.unwrap_or(usual);
    let fetcher = server.inner.downloads.fetcher(id, downloader);
    let is_data = download.is_data;
    let work = async move {
        std::fs::create_dir_all(&fetcher.scratch)?;
        let checksum = checksum.as_deref();
        let origin = Origin::find(&fetcher.downloader, &source, checksum, architecture).await?;
        if let Origin::Registry { image, .. } = &origin {
            tracing::info!(operation = %id, source, digest = %image.digest, "pulling an image");
        }
        let fetched = fetcher.fetch(&origin, is_data).await?;
        Ok((fetched, origin.listed_architecture()))
    };

    // The download writes to its file without a thread of its own, which must not delay consensus.
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    let fetched = tasks::bulk()
        .spawn(cancel.run_until_cancelled_owned(work))
        .await;
    let fetched = fetched.map_err(anyhow::Error::from)?;
    fetched.ok_or_else(Fault::wrong_answer)?.map_err(fault_of)
}
