//! Comparison of images by the chunk indexes of their disks.

use axum::extract::State;
use blixard_core::chunks::{ChunkIndex, INDEX_BYTES_MAX};
use blixard_core::{EndpointId, ImageName, Part};
use http_body_util::{BodyExt, Limited};
use serde::Deserialize;

use crate::api::faults::ImageFault;
use crate::api::messages::access::Access;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_api::{ComparedView, Fault};

/// Selects the image to compare with.
#[derive(Debug, Clone, schemars::JsonSchema, Deserialize)]
pub(crate) struct CompareQuery {
    /// Base image of the comparison. Without a value, the image is compared with nothing.
    base: Option<ImageName>,
}

pub(crate) async fn compare(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Path(name): Path<ImageName>,
    Query(CompareQuery { base }): Query<CompareQuery>,
) -> Result<Json<ComparedView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let index = index_of(&server, &access, context.caller.0, &name).await?;
    let others = match &base {
        Some(base) => vec![index_of(&server, &access, context.caller.0, base).await?],
        None => Vec::new(),
    };
    let compared = tokio::task::spawn_blocking(move || index.compare(&others))
        .await
        .map_err(anyhow::Error::from)?;
    Ok(Json(ComparedView::new(base, compared)))
}

/// Returns the chunk index of an image's disk, from this node or from another holder of the image.
async fn index_of(
    server: &Server,
    access: &Access,
    client: EndpointId,
    name: &ImageName,
) -> Result<ChunkIndex, Fault> {
    let found = server.inner.raft.read(|state| {
        let image = access.any_image(state, name)?;
        let holders = image
            .holders
            .iter()
            .filter_map(|node| state.nodes.get(node))
            .map(|node| node.endpoint);
        Some((image.manifest.disk(), holders.collect::<Vec<_>>()))
    });
    let (disk, holders) = found.ok_or_else(|| ImageFault::ImageNotFound(name.clone()))?;
    let Some(disk) = disk else {
        return Err(ImageFault::NoDiskToCompare(name.clone()).into());
    };
    let Some(part) = disk.chunks else {
        return Err(ImageFault::NoChunkIndex(name.clone()).into());
    };
    let index = match server.inner.images.index_of(part, disk.part).await {
        Ok(index) => index,
        Err(_) => from_holders(server, client, &holders, part).await,
    };
    index.ok_or_else(|| ImageFault::UnreadableChunkIndex(name.clone()).into())
}

async fn from_holders(
    server: &Server,
    client: EndpointId,
    holders: &[EndpointId],
    part: Part,
) -> Option<ChunkIndex> {
    for holder in holders
        .iter()
        .filter(|holder| **holder != server.inner.transport.id())
    {
        let Ok(answer) =
            crate::api::services::peer_client::blob(server, *holder, client, part).await
        else {
            continue;
        };
        let bytes_max = usize::try_from(INDEX_BYTES_MAX).unwrap_or(usize::MAX);
        let Ok(body) = Limited::new(answer.into_body(), bytes_max).collect().await else {
            continue;
        };
        let bytes = body.to_bytes();
        if *blake3::hash(&bytes).as_bytes() == part.hash.0
            && let Ok(index) = ChunkIndex::decode(&bytes)
        {
            return Some(index);
        }
    }
    None
}
