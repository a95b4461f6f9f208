//! Requests about catalogs: the images that this cluster and others publish, and pulls of images from other clusters.

use axum::extract::State;
use blixard_core::{AuditOperation, DocumentName, ImageName};

use crate::api::faults::ImageFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::state::Server;
use crate::catalogs::{Catalog, NOTE_CHARS_MAX, PublishedImage, PullState};
use blixard_api::{
    CatalogView, Fault, OriginView, PublishImage, PublishedView, PullImage, PullView,
};

pub(crate) async fn list(State(server): State<Server>) -> Result<Json<Vec<CatalogView>>, Fault> {
    let catalogs = server.inner.catalogs.list().await?;
    Ok(Json(
        catalogs
            .into_iter()
            .map(|catalog| view(&server, catalog))
            .collect(),
    ))
}

fn view(server: &Server, catalog: Catalog) -> CatalogView {
    let pulls = server.inner.catalogs.names();
    let images = server.inner.raft.read(|state| {
        let mut views = Vec::new();
        for published in catalog.images {
            let id = published.image.manifest.id();
            views.push(PublishedView {
                name: published.name,
                id,
                kind: published.image.manifest.kind(),
                bytes: published.image.manifest.bytes(),
                manifest: published.image.manifest,
                note: published.image.note,
                published_at: published.published_at,
                here_as: state.images.get(&id).map(|image| image.name.clone()),
                coming: pulls.contains_key(&id),
            });
        }
        views
    });
    let origin = catalog.contact.map(|contact| OriginView {
        write: false,
        met_at: contact.met_at,
        failure: contact.failure,
    });
    CatalogView {
        name: catalog.document,
        origin,
        images,
    }
}

pub(crate) async fn publish(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<ImageName>,
    Body(context, request): Body<PublishImage>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if request
        .note
        .as_ref()
        .is_some_and(|note| note.chars().count() > NOTE_CHARS_MAX)
    {
        return Err(ImageFault::NoteTooLong.into());
    }
    let manifest = server.inner.raft.read(|state| {
        access
            .any_image(state, &name)
            .map(|image| image.manifest.clone())
    });
    let manifest = manifest.ok_or_else(|| ImageFault::ImageNotFound(name.clone()))?;
    server
        .inner
        .catalogs
        .publish(
            &name,
            &PublishedImage {
                manifest,
                note: request.note,
            },
        )
        .await?;
    tracing::info!(client = %context.caller.0.short(), image = %name, "image published");
    server.record(
        context.caller.0,
        AuditOperation::PublishImage,
        name.to_string(),
    );
    Ok(Json(()))
}

pub(crate) async fn withdraw(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<ImageName>,
) -> Result<Json<()>, Fault> {
    server.inner.catalogs.withdraw(&name).await?;
    tracing::info!(client = %context.caller.0.short(), image = %name, "published image withdrawn");
    server.record(
        context.caller.0,
        AuditOperation::WithdrawImage,
        name.to_string(),
    );
    Ok(Json(()))
}

pub(crate) async fn pull(
    State(server): State<Server>,
    Path((catalog, published)): Path<(DocumentName, ImageName)>,
    Body(context, request): Body<PullImage>,
) -> Result<Json<PullView>, Fault> {
    let PullImage { name, again } = request;
    let pulled = server
        .inner
        .catalogs
        .pull(&catalog, &published, name.as_ref(), context.caller.0, again)
        .await;
    let (image, state) = pulled?;
    let view = PullView {
        image,
        here: false,
        bytes_done: 0,
        bytes_total: 0,
        sources: 0,
        failure: None,
    };
    Ok(Json(match state {
        PullState::Added => PullView { here: true, ..view },
        PullState::Running(None) => view,
        PullState::Running(Some(status)) => PullView {
            bytes_done: status.progress.bytes_done,
            bytes_total: status.progress.bytes_total,
            sources: status.progress.sources,
            failure: status.failure.map(|failure| failure.reason),
            ..view
        },
    }))
}
