//! Requests about the image caches of nodes: content, eviction, pins and verification.

use axum::extract::State;
use blixard_core::{AuditOperation, ImageId, NodeId, Rejection};

use crate::api::faults::ImageFault;
use crate::api::messages::request::RequestContext;
use crate::api::messages::response::Json;
use crate::api::services::forward::ById;
use crate::api::services::peer_client;
use crate::api::state::Server;
use blixard_agent::agent::VerifyState;
use blixard_api::{
    CachedView, CollectedView, Fault, NodeCacheView, VerificationView, VerifiedState,
};

pub(crate) async fn list(
    State(server): State<Server>,
    context: RequestContext,
) -> Json<Vec<NodeCacheView>> {
    let silent = |node, why| NodeCacheView {
        node,
        silent: Some(why),
        used_bytes: 0,
        max_bytes: None,
        images: Vec::new(),
    };
    let mut views = peer_client::query_others(&server, context.caller.0, "/cache", silent).await;
    views.push(local_view(&server).await);
    views.sort_by_key(|view| view.node);
    Json(views)
}

/// Returns the cache of this node.
pub(crate) async fn local_view(server: &Server) -> NodeCacheView {
    let usage = server.inner.agent.cache_usage().await;
    let cached = server.inner.agent.cached();
    let images = server.inner.raft.read(|state| {
        let mut views = Vec::new();
        for cached in cached {
            // An image that was just deleted is about to be removed.
            let Some(image) = state.images.get(&cached.image) else {
                continue;
            };
            views.push(CachedView {
                image: image.name.clone(),
                image_id: image.id,
                bytes: image.manifest.bytes(),
                used_at: cached.used_at,
                pinned: cached.is_pinned,
                goes: cached.eviction.as_ref().ok().copied(),
                stays: cached.eviction.err(),
            });
        }
        views
    });
    let used_bytes = usage.used_bytes;
    let max_bytes = usage.max_bytes;
    NodeCacheView {
        node: server.inner.me,
        silent: None,
        used_bytes,
        max_bytes,
        images,
    }
}

/// Removes the image data on this node that nothing references.
pub(crate) async fn collect(State(server): State<Server>) -> Json<CollectedView> {
    let before = server.inner.agent.cache_usage().await.used_bytes;
    server.inner.images.collect().await;
    let used_bytes = server.inner.agent.cache_usage().await.used_bytes;
    Json(CollectedView {
        node: server.inner.me,
        freed_bytes: before.saturating_sub(used_bytes),
        used_bytes,
    })
}

pub(crate) async fn pin(
    State(server): State<Server>,
    context: RequestContext,
    ById(image): ById<ImageId>,
) -> Result<Json<NodeId>, Fault> {
    set_pin(&server, context, image, true).await
}

pub(crate) async fn unpin(
    State(server): State<Server>,
    context: RequestContext,
    ById(image): ById<ImageId>,
) -> Result<Json<NodeId>, Fault> {
    set_pin(&server, context, image, false).await
}

/// Pins an image on this node, or unpins it.
async fn set_pin(
    server: &Server,
    context: RequestContext,
    image: ImageId,
    is_pinned: bool,
) -> Result<Json<NodeId>, Fault> {
    let me = server.inner.me;
    if is_pinned {
        let (shares, holds) = server.inner.raft.read(|state| {
            let holds = state
                .images
                .get(&image)
                .is_some_and(|image| image.holders.contains(&me));
            (
                state.nodes.get(&me).is_some_and(|node| node.shares_images),
                holds,
            )
        });
        if !shares && !holds {
            return Err(ImageFault::CannotBePinned(me).into());
        }
    }
    server.inner.agent.pin(image, is_pinned).await?;
    let operation = if is_pinned {
        AuditOperation::PinImage
    } else {
        AuditOperation::UnpinImage
    };
    server.record(context.caller.0, operation, server.image_here(image));
    Ok(Json(me))
}

/// Starts a verification of this node's copy of an image.
pub(crate) async fn verify(
    State(server): State<Server>,
    ById(image): ById<ImageId>,
) -> Result<Json<VerificationView>, Fault> {
    if !server
        .inner
        .raft
        .read(|state| state.images.contains_key(&image))
    {
        return Err(Rejection::UnknownImage.into());
    }
    server.inner.agent.verify(image);
    verification(State(server), ById(image)).await
}

/// Returns the progress of the verification, or the result of the last one.
pub(crate) async fn verification(
    State(server): State<Server>,
    ById(image): ById<ImageId>,
) -> Result<Json<VerificationView>, Fault> {
    let me = server.inner.me;
    let name = server
        .inner
        .raft
        .read(|state| state.images.get(&image).map(|image| image.name.clone()));
    let name = name.ok_or(Rejection::UnknownImage)?;
    let known = server.inner.agent.verification(image);
    let known = known.ok_or(ImageFault::VerificationNotFound(me))?;
    let mut view = VerificationView {
        image: name,
        node: me,
        state: VerifiedState::Running,
        bytes_done: known.bytes_done,
        bytes_total: known.bytes_total,
        damaged: Vec::new(),
        refetched: false,
        failure: None,
    };
    match known.state {
        VerifyState::Running => {}
        VerifyState::Sound => view.state = VerifiedState::Sound,
        VerifyState::Damaged {
            parts,
            is_refetched,
        } => {
            view.state = VerifiedState::Damaged;
            view.damaged = parts;
            view.refetched = is_refetched;
        }
        VerifyState::Failed(why) => {
            view.state = VerifiedState::Failed;
            view.failure = Some(why);
        }
    }
    Ok(Json(view))
}
