//! Requests about snapshots and backups that a guest has as disks.

use blixard_api::AttachmentView;
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::attachment;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::Named;
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Vm;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/attachments",
            attachment::list,
            "List the snapshots and backups that the guest of a VM has as read-only disks.",
            json::<Vec<AttachmentView>>,
        )
        .about(Vm, "/vms/{id}/attachments")
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/attachments",
            attachment::attach,
            "Begin to give a running guest the disks of a snapshot or backup, until it ends.",
            json::<AttachmentView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}/attachments/{point}",
            attachment::detach,
            "Begin to take the disks of a snapshot or backup from a guest, also if it has \
             them mounted.",
            json::<()>,
        )
        .scoped(Named),
    ]
}
