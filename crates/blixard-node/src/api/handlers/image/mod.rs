//! Requests about images: upload blobs, create images from them, list, export and delete images.

pub(crate) mod cache;
pub(crate) mod catalog;
pub(crate) mod compare;
pub(crate) mod download;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body as RawBody;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use blixard_core::{
    Answer, Architecture, BlobHash, Change, DiskFormat, DiskPart, FeatureLevel, Image, ImageId,
    ImageName, Manifest, Node, NodeId, OperationChange, OperationId, Part, Prefetch, ProjectName,
    TeamChange, VmImportStep,
};
use blixard_hypervisor::InspectError;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, TryFutureExt, TryStreamExt};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http_body_util::BodyExt;

use crate::api::faults::ImageFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::{BYTES, Json};
use crate::api::services::view::GroupStatus;
use crate::api::state::Server;
use crate::api::state::uploads::Upload;
use blixard_agent::agent::FreeSpaceError;
use blixard_api::{
    AddImage, BlobView, BootView, Fault, FileOffer, ImageSource, ImageView, PrefetchView,
};
use blixard_blobs::{ImportError, ImportedBlob};
use blixard_runtime::metrics::outcome;
use blixard_runtime::{clock, tasks};

/// Program that checks disks in addition to Blixard's own check.
const QEMU_IMG: &str = "qemu-img";
/// Most uploads that wait to become part of an image.
const UPLOADS_MAX: usize = 64;
/// Amount of space that is freed at a time during an upload. It is large enough to cost little, and small enough to
/// fill the cache up to its limit.
const SPACE_STEP_BYTES: u64 = 4 << 20;
/// Time after which an upload is dropped if no image uses it.
const UPLOAD_KEPT: Duration = Duration::from_secs(3600);

pub(crate) async fn upload(
    State(server): State<Server>,
    access: Access,
    body: RawBody,
) -> Result<Json<BlobView>, Fault> {
    let content = TryStreamExt::map_err(body.into_data_stream(), std::io::Error::other);
    let blob = store_upload(&server, content).await?;
    Ok(own_upload(&server, &access, blob))
}

/// Lets the projects of the caller use its upload.
fn own_upload(server: &Server, access: &Access, blob: BlobView) -> Json<BlobView> {
    let projects = access.rights().projects();
    server.inner.uploads.allow(blob.hash, projects);
    Json(blob)
}

pub(crate) async fn upload_file(
    State(server): State<Server>,
    access: Access,
    Body(_, offer): Body<FileOffer>,
) -> Result<Json<BlobView>, Fault> {
    let (file, mut progress) = offer
        .take()
        .await
        .map_err(|error| ImageFault::OfferNotFound {
            reason: error.to_string(),
        })?;
    let mut reserve = space_reserver(&server);
    let admit = move |bytes| {
        let reported = progress.add(bytes);
        let reserved = reserve(bytes);
        async move { reported.and(reserved.await) }
    };
    let blob = keep_upload(&server, server.inner.images.import_file(file, admit)).await?;
    Ok(own_upload(&server, &access, blob))
}

/// Stores a file of this node until an image uses it.
pub(super) async fn store_file(server: &Server, file: std::fs::File) -> Result<BlobView, Fault> {
    let admit = space_reserver(server);
    keep_upload(server, server.inner.images.import_file(file, admit)).await
}

/// Stores a blob until an image uses it.
pub(crate) async fn store_upload(
    server: &Server,
    content: impl Stream<Item = std::io::Result<Bytes>> + Send,
) -> Result<BlobView, Fault> {
    let mut reserve = space_reserver(server);
    let content = content.and_then(move |piece| reserve(piece.len()).map_ok(|()| piece));
    keep_upload(server, server.inner.images.import(content)).await
}

/// Runs an import, and keeps its blob until an image uses it. Refuses on a witness, or if too many uploads are waiting.
async fn keep_upload(
    server: &Server,
    import: impl Future<Output = Result<ImportedBlob, ImportError>>,
) -> Result<BlobView, Fault> {
    let me = server.inner.me;
    if server
        .inner
        .raft
        .read(|state| state.nodes.get(&me).is_some_and(Node::is_witness))
    {
        return Err(ImageFault::OnWitness(me).into());
    }
    if server.inner.uploads.lock().len() >= UPLOADS_MAX {
        return Err(ImageFault::UploadLimitReached { limit: UPLOADS_MAX }.into());
    }
    let imported = import.await;
    let metrics = &server.inner.metrics;
    metrics
        .imports
        .get_or_create(&outcome(imported.is_ok()))
        .inc();
    let blob = imported.map_err(fault_of_import)?;
    metrics.imported_bytes.inc_by(blob.bytes);
    let view = BlobView {
        hash: blob.hash,
        bytes: blob.bytes,
    };
    server.inner.uploads.add(blob);
    let inner = Arc::downgrade(&server.inner);
    tasks::spawn(async move {
        tokio::time::sleep(UPLOAD_KEPT).await;
        if let Some(inner) = inner.upgrade() {
            inner.uploads.drop_older_than(UPLOAD_KEPT);
        }
    });
    Ok(view)
}

fn fault_of_import(error: ImportError) -> Fault {
    match error {
        // The reservation of space is a part of the source, so its refusal arrives as an error of the source.
        ImportError::Source(cause)
            if cause
                .get_ref()
                .is_some_and(|inner| inner.is::<FreeSpaceError>()) =>
        {
            let reason = cause.to_string();
            ImageFault::NoRoom { reason }.into()
        }
        ImportError::Source(_) => {
            let reason = error.to_string();
            ImageFault::UploadInterrupted { reason }.into()
        }
        ImportError::Empty => Fault::bad_request(error),
        other => anyhow::Error::from(other).into(),
    }
}

/// Returns a function that frees space for the next bytes of an upload. It works in steps, because the size of the
/// upload is not known in advance.
fn space_reserver(
    server: &Server,
) -> impl FnMut(usize) -> BoxFuture<'static, std::io::Result<()>> + Send + use<> {
    let agent = server.inner.agent.clone();
    let images = server.inner.images.clone();
    let mut reserved_bytes = 0u64;
    move |bytes| {
        let bytes = bytes as u64;
        let mut wanted_bytes = None;
        if reserved_bytes < bytes {
            reserved_bytes = bytes.max(SPACE_STEP_BYTES);
            wanted_bytes = Some(reserved_bytes);
        }
        reserved_bytes -= bytes;
        let agent = agent.clone();
        let coming_bytes = images.pending_bytes();
        Box::pin(async move {
            let Some(wanted_bytes) = wanted_bytes else {
                return Ok(());
            };
            // Adds the space that was promised to running fetches.
            agent
                .free_space(wanted_bytes.saturating_add(coming_bytes))
                .await
                .map_err(std::io::Error::other)
        })
    }
}

#[derive(Debug, schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct Purpose {
    /// True for a CD or disk that need not boot.
    #[serde(default)]
    pub(crate) data: bool,
    /// Architecture of a disk. Without a value, that of its boot loader.
    pub(crate) architecture: Option<Architecture>,
    /// Import of a VM that gets the image, and removes it at its end unless the VM boots from it.
    pub(crate) operation: Option<OperationId>,
}

pub(crate) async fn add(
    State(server): State<Server>,
    access: Access,
    Query(purpose): Query<Purpose>,
    Body(context, request): Body<AddImage>,
) -> Result<Json<ImageView>, Fault> {
    let owner = access.image_owner(access.home())?;
    let blobs = match request.source {
        ImageSource::Disk { disk } => [Some(disk), None, None],
        ImageSource::Kernel {
            kernel,
            initrd,
            root,
            ..
        } => [Some(kernel), initrd, root],
    };
    for hash in blobs.into_iter().flatten() {
        if !access.is_cluster_wide() && server.inner.uploads.is_foreign(hash, access.home()) {
            return Err(ImageFault::UploadNotFound(hash).into());
        }
    }

    let id = add_for(server.clone(), context, owner, purpose, request).await?;
    server.inner.raft.read(|state| {
        let image = state.images.get(&id).ok_or(ImageFault::Deleted)?;
        Ok(Json(view(state, image, None, &access)))
    })
}

/// Adds an image that belongs to the project `owner`. With `None`, all projects share the image.
pub(super) async fn add_for(
    server: Server,
    context: RequestContext,
    owner: Option<ProjectName>,
    purpose: Purpose,
    request: AddImage,
) -> Result<ImageId, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        // The uploads are already part of the image, and no longer found as uploads.
        let Answer::Image(id) = answer? else {
            return Err(Fault::wrong_answer());
        };
        return Ok(id);
    }
    // `_index` protects the index of the disk's chunks from removal until the image references it.
    let (manifest, _index) = manifest_of(&server, request.source, purpose.architecture).await?;
    let (mode, mut found) =
        match blixard_agent::agent::boot_mode_of(&server.inner.images, &manifest).await? {
            Err(InspectError::Refused { .. }) if purpose.data => Default::default(),
            mode => mode.map_err(|error| refused("disk", error))?,
        };
    let id = manifest.id();
    let me = server.inner.me;
    let importing = server.inner.agent.import(id, &manifest).await?;
    let hashes: Vec<BlobHash> = manifest.parts().iter().map(|part| part.hash).collect();
    let image = Image {
        id,
        name: request.name,
        manifest,
        added_at: clock::now(),
        holders: [me].into(),
        wanted: Default::default(),
    };
    let change = server.inner.raft.read(|state| {
        // A cluster below feature level 4 cannot record an architecture. A data disk does not boot, so it gets the
        // default architecture there instead of a refusal.
        if purpose.data && state.level < FeatureLevel::FOURTH {
            found = Architecture::default();
        }
        if let Some(operation) = purpose.operation {
            let architecture = purpose.architecture.unwrap_or(found);
            let step = VmImportStep::AddDisk {
                image: Box::new(image),
                mode,
                architecture,
            };
            return Change::Operation(operation, OperationChange::ImportVm(Box::new(step)));
        }
        match owner {
            Some(project) => {
                let architecture = purpose.architecture.unwrap_or(found);
                blixard_core::State::plan_project_image(project, image, mode, architecture)
            }
            None => state.plan_image(image, mode, purpose.architecture, found),
        }
    });
    let added = server.change(context, change).await;
    if added.is_err() {
        // The change may have been written anyway. Until this node has applied it, the agent would treat the image as
        // unwanted and remove it. If the change was not written after all, the agent removes the image once `importing`
        // is dropped.
        let raft = server.inner.raft.clone();
        tasks::spawn(async move {
            while raft.barrier().await.is_err() {}
            drop(importing);
        });
    }
    added?;
    // A running or paused fetch of this image does not notice that the upload has brought all content. Until that fetch
    // ends, this node would not count as a holder.
    if let Err(error) = server.inner.transfers.forget(id).await {
        tracing::warn!(image = %id.short(), error = format!("{error:#}"), "cannot end the transfer of an imported image");
    }
    server.inner.uploads.mark_used(hashes);
    Ok(id)
}

/// Checks the uploads of an image, and returns its manifest with the blob of its disk's chunk index.
async fn manifest_of(
    server: &Server,
    source: ImageSource,
    architecture: Option<Architecture>,
) -> Result<(Manifest, Option<ImportedBlob>), Fault> {
    match source {
        ImageSource::Disk { disk } => {
            let (disk, index) = disk_part(server, disk).await?;
            Ok((Manifest::Disk(disk), index))
        }
        ImageSource::Kernel {
            kernel,
            initrd,
            root,
            cmdline,
        } => {
            let kernel = kernel_part(server, kernel, architecture).await?;
            let (root, index) = match root {
                Some(root) => {
                    let (root, index) = disk_part(server, root).await?;
                    (Some(root), index)
                }
                None => (None, None),
            };
            let initrd = initrd.map(|initrd| part(server, initrd)).transpose()?;
            let manifest = Manifest::Kernel {
                kernel,
                initrd,
                root,
                cmdline,
            };
            Ok((manifest, index))
        }
    }
}

/// Checks that an upload is a kernel, and for the chosen architecture if there is one.
async fn kernel_part(
    server: &Server,
    hash: BlobHash,
    chosen: Option<Architecture>,
) -> Result<Part, Fault> {
    let kernel = part(server, hash)?;
    let path = server.inner.images.path(hash).await;
    let path = path.map_err(anyhow::Error::from)?;

    let inspect =
        tokio::task::spawn_blocking(move || blixard_hypervisor::kernel_architecture(&path));
    let found = inspect
        .await
        .map_err(anyhow::Error::from)?
        .map_err(|error| refused("kernel", error))?;
    if chosen.is_some_and(|chosen| chosen != found) {
        return Err(ImageFault::OtherArchitecture(found).into());
    }
    Ok(kernel)
}

/// Converts a failed check into a fault for users, without the path of the file in the store.
fn refused(part: &'static str, error: InspectError) -> Fault {
    match error {
        InspectError::Refused { reason, .. } => ImageFault::Unusable { part, reason }.into(),
        InspectError::Read { .. } => anyhow::Error::from(error).into(),
    }
}

fn part(server: &Server, hash: BlobHash) -> Result<Part, Fault> {
    upload_of(server, hash).map(|(part, _)| part)
}

/// Returns an uploaded blob and the index of its chunks.
fn upload_of(server: &Server, hash: BlobHash) -> Result<(Part, Option<Bytes>), Fault> {
    let uploads = server.inner.uploads.lock();
    let Upload { blob, .. } = uploads.get(&hash).ok_or(ImageFault::UploadNotFound(hash))?;
    Ok((
        Part {
            hash,
            bytes: blob.bytes,
        },
        blob.index.clone(),
    ))
}

async fn disk_part(
    server: &Server,
    hash: BlobHash,
) -> Result<(DiskPart, Option<ImportedBlob>), Fault> {
    let (part, index) = upload_of(server, hash)?;
    let path = server
        .inner
        .images
        .path(hash)
        .await
        .map_err(anyhow::Error::from)?;
    let inspect = tokio::task::spawn_blocking(move || {
        blixard_hypervisor::inspect_disk(&path, QEMU_IMG.as_ref())
    });
    let facts = inspect
        .await
        .map_err(anyhow::Error::from)?
        .map_err(|error| refused("disk", error))?;
    let format = match facts.format {
        blixard_hypervisor::DiskFormat::Raw => DiskFormat::Raw,
        blixard_hypervisor::DiskFormat::Qcow2 => DiskFormat::Qcow2,
    };
    let index = match index {
        Some(index) => Some(
            server
                .inner
                .images
                .import_index(index)
                .await
                .map_err(anyhow::Error::from)?,
        ),
        None => None,
    };
    let chunks = index.as_ref().map(|index| Part {
        hash: index.hash,
        bytes: index.bytes,
    });
    Ok((
        DiskPart {
            part,
            format,
            virtual_bytes: facts.virtual_bytes,
            chunks,
        },
        index,
    ))
}

/// Converts an image of the replicated state. With `seen`, marks the holders that do not respond.
fn view(
    state: &blixard_core::State,
    image: &Image,
    seen: Option<&GroupStatus>,
    access: &Access,
) -> ImageView {
    let unreachable = match seen {
        Some(seen) if seen.by_leader => {
            image.holders.difference(&seen.reachable).copied().collect()
        }
        _ => Vec::new(),
    };
    let owners = state
        .teams
        .image_projects
        .get(&image.id)
        .into_iter()
        .flatten();
    ImageView {
        id: image.id,
        name: access.name_of_image(state, image).clone(),
        kind: image.manifest.kind(),
        bytes: image.manifest.bytes(),
        manifest: image.manifest.clone(),
        holders: image.holders.iter().copied().collect(),
        unreachable,
        wanted: image.wanted.iter().copied().collect(),
        prefetches: state.prefetches_of(image.id).map(prefetch).collect(),
        used_by: access.listed_vms(state.vms_using(image.id).map(|vm| &vm.name)),
        projects: owners
            .filter(|owner| access.may_use(owner.as_str()))
            .cloned()
            .collect(),
        added_at: image.added_at,
        boot_mode: state.boot_mode_of_image(image.id),
        architecture: state.architecture_of_image(image.id).to_string(),
        is_container: image.manifest.is_container(),
        boot: state.boots.get(&image.id).map(|record| BootView {
            bytes: record.bytes(),
            places: record.ranges.len(),
            is_whole: record.is_whole,
        }),
    }
}

fn prefetch((node, prefetch): (NodeId, &Prefetch)) -> PrefetchView {
    PrefetchView {
        node,
        reason: prefetch.reason.to_string(),
        refused: prefetch.is_refused,
    }
}

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
    Query(freshness): Query<Freshness>,
) -> Result<Json<Vec<ImageView>>, Fault> {
    server.read_barrier(freshness).await?;
    let seen = server.group_status().await;
    let mut images: Vec<ImageView> = server.inner.raft.read(|state| {
        state
            .images
            .values()
            .filter(|image| access.sees_image(state, image.id))
            .map(|image| view(state, image, Some(&seen), &access))
            .collect()
    });
    images.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Json(images))
}

pub(crate) async fn show(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<ImageName>,
    Query(freshness): Query<Freshness>,
) -> Result<Json<ImageView>, Fault> {
    server.read_barrier(freshness).await?;
    let seen = server.group_status().await;
    let found = server.inner.raft.read(|state| {
        Ok(view(
            state,
            visible(state, &access, &name)?,
            Some(&seen),
            &access,
        ))
    });
    found.map(Json)
}

fn visible<'a>(
    state: &'a blixard_core::State,
    access: &Access,
    name: &ImageName,
) -> Result<&'a Image, Fault> {
    access
        .image(state, name)
        .ok_or_else(|| ImageFault::ImageNotFound(name.clone()).into())
}

pub(crate) async fn delete(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Path(name): Path<ImageName>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        return answer.map(|_| Json(()));
    }
    let id = server
        .inner
        .raft
        .read(|state| visible(state, &access, &name).map(|image| image.id))?;
    let change = match access.image_owner(access.home())? {
        Some(project) => Change::Team(TeamChange::RemoveImage(project, id)),
        None => Change::DeleteImage(id),
    };
    server.change(context, change).await?;
    Ok(Json(()))
}

/// Response with a part of an image.
fn part_response(part: Part, content: RawBody) -> Response {
    let length = part.bytes.to_string();
    (
        [(CONTENT_TYPE, BYTES.to_owned()), (CONTENT_LENGTH, length)],
        content,
    )
        .into_response()
}

pub(crate) async fn export(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Path((name, wanted)): Path<(ImageName, String)>,
) -> Result<Response, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let image = server
        .inner
        .raft
        .read(|state| visible(state, &access, &name).cloned())?;
    read_part(&server, context, Image { name, ..image }, &wanted).await
}

/// Reads a part of an image from this node, or from another that holds it.
pub(super) async fn read_part(
    server: &Server,
    context: RequestContext,
    image: Image,
    wanted: &str,
) -> Result<Response, Fault> {
    let Image {
        name,
        manifest,
        holders,
        ..
    } = image;
    let part = match (&manifest, wanted) {
        (Manifest::Disk(disk), "disk") => Some(disk.part),
        (Manifest::Kernel { kernel, .. }, "kernel") => Some(*kernel),
        (Manifest::Kernel { initrd, .. }, "initrd") => *initrd,
        (Manifest::Kernel { root, .. }, "root") => root.map(|root| root.part),
        _ => None,
    };
    let Some(part) = part else {
        let part = wanted.to_owned();
        return Err(ImageFault::PartNotFound { image: name, part }.into());
    };
    if server.inner.images.is_complete(&manifest).await {
        let content = server
            .inner
            .images
            .export(part.hash)
            .map_err(anyhow::Error::from)?;
        return Ok(part_response(part, RawBody::from_stream(content)));
    }
    let holders = server.inner.raft.read(|state| {
        holders
            .iter()
            .filter_map(|node| state.nodes.get(node))
            .map(|node| node.endpoint)
            .collect::<Vec<_>>()
    });
    for holder in holders {
        if let Ok(answer) =
            crate::api::services::peer_client::blob(server, holder, context.caller.0, part).await
        {
            return Ok(part_response(
                part,
                RawBody::new(answer.into_body().map_err(axum::Error::new)),
            ));
        }
    }
    Err(ImageFault::HoldersAreSilent(name).into())
}
