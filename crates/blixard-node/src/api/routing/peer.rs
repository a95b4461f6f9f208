//! Responses of this node to other members, over the `blixard/peer/1` protocol: its view of the Raft group, and
//! everything that only this node knows or can do. The other side is `peer_client.rs`. Requests of clients that members
//! forward to each other come from the table in `routes.rs`.
//!
//! When a member makes a request for a client, this node checks again that the role it knows for the client is
//! sufficient.

use axum::body::Body as RawBody;
use axum::extract::State;
use axum::handler::Handler;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use blixard_core::ClientRole::{self, Admin, Operator, Viewer};
use blixard_core::{BlobHash, ImageId, VmId};
use serde::Deserialize;

use super::route::{MemberRoute, Scope};
use super::{authorize, from_routes};
use crate::api::handlers::cluster::recovery;
use crate::api::handlers::image::cache;
use crate::api::handlers::monitoring::{self, changes};
use crate::api::handlers::operation;
use crate::api::handlers::sharing::share;
use crate::api::handlers::transfer::queue;
use crate::api::messages::extract::{Inputs, reader};
use crate::api::messages::handler::BoxedHandler;
use crate::api::messages::request::{Path, Query};
use crate::api::messages::response::Json;
use crate::api::services::peer_client::ProbeAnswer;
use crate::api::state::Server;
use blixard_api::{Fault, LiveView};
use blixard_runtime::clock;

fn route<T: Inputs + 'static>(
    least: Option<ClientRole>,
    method: MethodFilter,
    path: &'static str,
    handler: impl Handler<T, Server>,
) -> MemberRoute {
    MemberRoute {
        path,
        least,
        scope: Scope::Cluster,
        handler: on(method, BoxedHandler::new(handler)),
        reader: reader(method, T::TYPES),
    }
}

impl MemberRoute {
    /// Lets a member make the request for a client that has the role only in a project. The response is not filtered:
    /// the asking member leaves out what the client may not see.
    fn for_projects(self) -> Self {
        Self {
            scope: Scope::Open,
            ..self
        }
    }
}

fn table() -> impl Iterator<Item = MemberRoute> {
    const GET: MethodFilter = MethodFilter::GET;
    const POST: MethodFilter = MethodFilter::POST;
    let own = [
        route(None, GET, "/group", async |State(server): State<Server>| {
            Json(server.inner.raft.view())
        }),
        route(
            None,
            GET,
            "/standing",
            async |State(server): State<Server>| Json(server.inner.raft.log_status()),
        ),
        route(Some(Admin), GET, "/recovery", recovery::show_for_member),
        route(Some(Admin), POST, "/recovery", recovery::recover_for_member),
        route(None, GET, "/probe", answer_probe),
        route(None, GET, "/vms/{vm}/live", serve_live),
        route(Some(Operator), GET, "/blobs/{hash}", serve_blob).for_projects(),
        route(
            Some(Viewer),
            GET,
            "/transfers",
            async |State(server): State<Server>| Json(queue::local_view(&server)),
        ),
        route(
            Some(Viewer),
            GET,
            "/shares",
            async |State(server): State<Server>| Json(share::local_view(&server).await),
        ),
        route(
            Some(Viewer),
            GET,
            "/usage",
            async |State(server): State<Server>| Json(monitoring::local_usage(&server).await),
        )
        .for_projects(),
        route(
            Some(Viewer),
            GET,
            "/operations/{id}/progress",
            operation::progress_here,
        )
        .for_projects(),
        route(Some(Viewer), GET, "/changes", changes::watch_here).for_projects(),
        route(None, GET, "/clock", async |State(_): State<Server>| {
            Json(clock::now())
        }),
        route(
            Some(Viewer),
            GET,
            "/cache",
            async |State(server): State<Server>| Json(cache::local_view(&server).await),
        ),
    ];
    own.into_iter().chain(from_routes::forwarded())
}

/// Returns for each request a route that parses its inputs and does nothing with them.
pub(crate) fn readers() -> impl Iterator<Item = (&'static str, MethodRouter)> {
    table().map(|route| (route.path, route.reader))
}

pub(crate) fn router(server: Server) -> axum::Router {
    let router = table().fold(
        axum::Router::new(),
        |router,
         MemberRoute {
             path,
             least,
             scope,
             handler,
             ..
         }| {
            let handler = match least {
                Some(least) => handler.route_layer(from_fn_with_state(
                    (server.clone(), least, scope),
                    authorize::for_member,
                )),
                None => handler,
            };
            router.route(path, handler)
        },
    );
    router.with_state(server)
}

async fn answer_probe(State(server): State<Server>) -> Json<ProbeAnswer> {
    Json(ProbeAnswer {
        running: server.running_here().await.as_deref().cloned(),
    })
}

#[derive(schemars::JsonSchema, Deserialize)]
struct LiveQuery {
    image: ImageId,
}

async fn serve_live(
    State(server): State<Server>,
    Path(vm): Path<VmId>,
    Query(query): Query<LiveQuery>,
) -> Json<LiveView> {
    Json(server.live(vm, query.image).await)
}

async fn serve_blob(
    State(server): State<Server>,
    Path(hash): Path<BlobHash>,
) -> Result<Response, Fault> {
    let content = server
        .inner
        .images
        .export(hash)
        .map_err(anyhow::Error::from)?;
    Ok(RawBody::from_stream(content).into_response())
}
