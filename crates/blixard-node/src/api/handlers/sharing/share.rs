//! Requests about shares. Each share is on one node, which creates and stops it without a leader.

use axum::extract::State;
use blixard_core::{AuditOperation, NodeId, Part, SecretHash, ShareId};

use crate::api::faults::{self, SharingFault};
use crate::api::messages::body::Body;
use crate::api::messages::request::{Path, RequestContext, new_id};
use crate::api::messages::response::Json;
use crate::api::services::peer_client;
use crate::api::state::Server;
use blixard_api::{CreateShare, CreatedShare, Fault, NodeSharesView, ShareState, ShareView};
use blixard_runtime::clock;
use blixard_sharing::shares::{Share, ShareTicket};

async fn view(server: &Server, id: ShareId, share: Share) -> ShareView {
    let state = if share.is_expired(clock::now()) {
        ShareState::Expired
    } else if server.inner.shares.is_whole(&share).await {
        ShareState::Ready
    } else {
        ShareState::Lost
    };
    ShareView {
        id,
        state,
        name: share.name,
        is_folder: share.is_folder,
        files: share.files,
        bytes: share.content.map_or(0, |content| content.bytes),
        created_at: share.created_at,
        expires_at: share.expires_at,
    }
}

/// Returns the shares of this node.
pub(crate) async fn local_view(server: &Server) -> NodeSharesView {
    let mut shares = Vec::new();
    for (id, share) in server.inner.shares.list() {
        shares.push(view(server, id, share).await);
    }
    shares.sort_by_key(|share| share.created_at);
    NodeSharesView {
        node: server.inner.me,
        silent: None,
        shares,
    }
}

pub(crate) async fn list(
    State(server): State<Server>,
    context: RequestContext,
) -> Json<Vec<NodeSharesView>> {
    let silent = |node, why| NodeSharesView {
        node,
        silent: Some(why),
        shares: Vec::new(),
    };
    let mut views = peer_client::query_others(&server, context.caller.0, "/shares", silent).await;
    views.push(local_view(&server).await);
    views.sort_by_key(|view| view.node);
    Json(views)
}

pub(crate) async fn create(
    State(server): State<Server>,
    Body(context, request): Body<CreateShare>,
) -> Result<Json<CreatedShare>, Fault> {
    if request.ttl_ms == Some(0) {
        return Err(SharingFault::ShareWithoutLifetime.into());
    }
    let id = ShareId(new_id(context)?);
    let listing = {
        let uploads = server.inner.uploads.lock();
        uploads.get(&request.listing).map(|upload| Part {
            hash: request.listing,
            bytes: upload.blob.bytes,
        })
    };
    let Some(listing) = listing else {
        if server.inner.shares.list().contains_key(&id) {
            // This is a retry, and the first try has used the upload.
            return Err(SharingFault::ShareTicketLost(id).into());
        }
        return Err(SharingFault::ListingNotFound(request.listing).into());
    };
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(anyhow::Error::from)?;
    let expires_at = request.ttl_ms.map(|ttl_ms| clock::now().plus_ms(ttl_ms));
    let share = server
        .inner
        .shares
        .add(id, SecretHash::of(&secret), listing, expires_at)
        .await
        .map_err(faults::sharing::of_share)?;
    server.inner.uploads.mark_used(
        [Some(share.listing), share.content]
            .into_iter()
            .flatten()
            .map(|part| part.hash),
    );
    let object = format!(
        "{id} bytes={} node={}",
        share.content.map_or(0, |content| content.bytes),
        server.inner.me
    );
    server.record(context.caller.0, AuditOperation::CreateShare, object);
    let ticket = ShareTicket {
        node: server.inner.transport.address(),
        secret,
        listing,
    }
    .to_string();
    Ok(Json(CreatedShare {
        ticket,
        share: view(&server, id, share).await,
    }))
}

/// Stops a share of this node.
pub(crate) async fn stop(
    State(server): State<Server>,
    context: RequestContext,
    Path(share): Path<ShareId>,
) -> Result<Json<NodeId>, Fault> {
    let node = server.inner.me;
    if !server.inner.shares.stop(share).await? {
        return Err(SharingFault::ShareNotFound { node, share }.into());
    }
    let object = format!("{share} node={node}");
    server.record(context.caller.0, AuditOperation::StopShare, object);
    Ok(Json(node))
}
