//! Requests about images, their copies and catalogs.

use blixard_api::{
    BlobView, CatalogView, CollectedView, ComparedView, ImageView, NodeCacheView, PullView,
    VerificationView,
};
use blixard_core::ClientRole::{Operator, Viewer};
use blixard_core::NodeId;
use http::Method;

use crate::api::handlers::image::{self, cache, catalog, compare};
use crate::api::messages::openapi::{bytes, json};
use crate::api::routing::route::Scope::{Listed, Open};
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::{Image, Node};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Operator,
            Method::POST,
            "/v1/blobs",
            image::upload,
            "Upload a blob for an image.",
            json::<BlobView>,
        )
        .scoped(Open),
        route(
            Operator,
            Method::POST,
            "/v1/blobs/local",
            image::upload_file,
            "Read a blob from an open file on the node's host.",
            json::<BlobView>,
        )
        .scoped(Open),
        route(
            Viewer,
            Method::GET,
            "/v1/images",
            image::list,
            "List the images.",
            json::<Vec<ImageView>>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/images",
            image::add,
            "Create an image from uploaded blobs.",
            json::<ImageView>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/images/{name}",
            image::show,
            "Show an image.",
            json::<ImageView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::DELETE,
            "/v1/images/{name}",
            image::delete,
            "Remove an image from the catalog.",
            json::<()>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::GET,
            "/v1/images/{name}/compare",
            compare::compare,
            "Compare an image's disk with that of another.",
            json::<ComparedView>,
        ),
        route(
            Operator,
            Method::GET,
            "/v1/images/{name}/parts/{part}",
            image::export,
            "Read a part of an image.",
            bytes,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/images/{name}/pin",
            cache::pin,
            "Pin an image on a node.",
            json::<NodeId>,
        )
        .about(Image, "/cache/{id}/pin"),
        route(
            Operator,
            Method::POST,
            "/v1/images/{name}/unpin",
            cache::unpin,
            "Unpin an image on a node.",
            json::<NodeId>,
        )
        .about(Image, "/cache/{id}/unpin"),
        route(
            Operator,
            Method::POST,
            "/v1/images/{name}/verify",
            cache::verify,
            "Verify a node's copy of an image, and repair it if it is damaged.",
            json::<VerificationView>,
        )
        .about(Image, "/cache/{id}/verify"),
        route(
            Viewer,
            Method::GET,
            "/v1/images/{name}/verify",
            cache::verification,
            "Show the running or last verification of a node's copy.",
            json::<VerificationView>,
        )
        .about(Image, "/cache/{id}/verify"),
        route(
            Viewer,
            Method::GET,
            "/v1/cache",
            cache::list,
            "List the image cache of each node, and the next images to be removed.",
            json::<Vec<NodeCacheView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/cache/gc",
            cache::collect,
            "Remove the image data of a node that nothing references.",
            json::<CollectedView>,
        )
        .about(Node, "/cache/gc"),
        route(
            Viewer,
            Method::GET,
            "/v1/catalogs",
            catalog::list,
            "List the published images of this cluster and of followed clusters.",
            json::<Vec<CatalogView>>,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/catalogs/catalog/images/{name}",
            catalog::publish,
            "Publish an image for clusters with the catalog's ticket.",
            json::<()>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/catalogs/catalog/images/{name}",
            catalog::withdraw,
            "Withdraw a published image. Clusters that have pulled it keep it.",
            json::<()>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/catalogs/{document}/images/{name}/pull",
            catalog::pull,
            "Pull an image of a followed cluster, or show the progress of the pull.",
            json::<PullView>,
        ),
    ]
}
