//! Requests about shared files and documents.

use blixard_api::{
    CreatedDocumentShare, CreatedShare, DocumentShareView, DocumentView, EntryView, NodeSharesView,
};
use blixard_core::ClientRole::{Operator, Viewer};
use blixard_core::NodeId;
use http::Method;

use crate::api::handlers::sharing::{document, share};
use crate::api::messages::openapi::{bytes, json, lines};
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Node;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/shares",
            share::list,
            "List the files that each node shares.",
            json::<Vec<NodeSharesView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/shares",
            share::create,
            "Share uploaded files: a listing, and the content that it names.",
            json::<CreatedShare>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/shares/{share}",
            share::stop,
            "End a share, and the fetches that use it.",
            json::<NodeId>,
        )
        .about(Node, "/shares/{share}"),
        route(
            Viewer,
            Method::GET,
            "/v1/documents",
            document::list,
            "List the documents.",
            json::<Vec<DocumentView>>,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}",
            document::create,
            "Create a document, unless it exists.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/shares",
            document::shares,
            "List the tickets of a document.",
            json::<Vec<DocumentShareView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/documents/{document}/shares",
            document::share,
            "Create a ticket that lets other clusters read a document, or write it too.",
            json::<CreatedDocumentShare>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/shares/{share}",
            document::stop_share,
            "Revoke a ticket of a document.",
            json::<()>,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}/origin",
            document::join,
            "Join a document of another cluster with its ticket, under a free name.",
            json::<()>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/origin",
            document::leave,
            "Leave a document of another cluster, and remove the local replica.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/entries",
            document::entries,
            "List the keys of a document, with author and time.",
            json::<Vec<EntryView>>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/watch",
            document::watch,
            "Follow the keys of a document.",
            lines::<EntryView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/value",
            document::get,
            "Read the value of a key.",
            bytes,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}/value",
            document::set,
            "Write the value of a key, of at most 1 MiB.",
            json::<EntryView>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/value",
            document::delete,
            "Delete a key.",
            json::<EntryView>,
        ),
    ]
}
