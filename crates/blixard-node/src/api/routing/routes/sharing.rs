//! Requests about shared files and documents.

use blixard_api::{
    CreatedDocumentShare, CreatedShare, DocumentShareView, DocumentView, EntryView, NodeSharesView,
};
use blixard_core::ClientRole::{Operator, Viewer};
use blixard_core::NodeId;
use http::Method;

use crate::api::handlers::{documents, shares};
use crate::api::messages::openapi::{bytes, json, lines};
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Node;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/shares",
            shares::list,
            "List the files that each node shares.",
            json::<Vec<NodeSharesView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/shares",
            shares::create,
            "Share uploaded files: a listing, and the content that it names.",
            json::<CreatedShare>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/shares/{share}",
            shares::stop,
            "End a share, and the fetches that use it.",
            json::<NodeId>,
        )
        .about(Node, "/shares/{share}"),
        route(
            Viewer,
            Method::GET,
            "/v1/documents",
            documents::list,
            "List the documents.",
            json::<Vec<DocumentView>>,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}",
            documents::create,
            "Create a document, unless it exists.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/shares",
            documents::shares,
            "List the tickets of a document.",
            json::<Vec<DocumentShareView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/documents/{document}/shares",
            documents::share,
            "Create a ticket that lets other clusters read a document, or write it too.",
            json::<CreatedDocumentShare>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/shares/{share}",
            documents::stop_share,
            "Revoke a ticket of a document.",
            json::<()>,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}/origin",
            documents::join,
            "Join a document of another cluster with its ticket, under a free name.",
            json::<()>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/origin",
            documents::leave,
            "Leave a document of another cluster, and remove the local replica.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/entries",
            documents::entries,
            "List the keys of a document, with author and time.",
            json::<Vec<EntryView>>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/watch",
            documents::watch,
            "Follow the keys of a document.",
            lines::<EntryView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/value",
            documents::get,
            "Read the value of a key.",
            bytes,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}/value",
            documents::set,
            "Write the value of a key, of at most 1 MiB.",
            json::<EntryView>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/value",
            documents::delete,
            "Delete a key.",
            json::<EntryView>,
        ),
    ]
}
