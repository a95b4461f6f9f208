//! Requests about backups and their targets.

use blixard_api::{BackupLine, JobView, ProbeView, TargetKeyView, TargetView};
use blixard_core::ClientRole::{Admin, Operator, Viewer};
use http::Method;

use crate::api::handlers::backup::{self, restore};
use crate::api::messages::openapi::{json, lines};
use crate::api::routing::route::Scope::{Listed, Named};
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/backups",
            backup::create,
            "Begin a backup.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/targets",
            backup::targets,
            "List the targets for backups.",
            json::<Vec<TargetView>>,
        )
        .scoped(Listed),
        route(
            Admin,
            Method::PUT,
            "/v1/targets/{target}",
            backup::add_target,
            "Add a target for backups, or replace its credentials.",
            json::<()>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/targets/{target}",
            backup::remove_target,
            "Remove a target. Its backups stay.",
            json::<()>,
        ),
        route(
            Admin,
            Method::PUT,
            "/v1/targets/{target}/limit",
            backup::set_limit,
            "Limit the rate at which each node writes to a target.",
            json::<()>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/targets/{target}/limit",
            backup::remove_limit,
            "Remove the rate limit of a target.",
            json::<()>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/targets/{target}/probe",
            backup::probe_target,
            "Write and delete an object on a target, and report why retention would free no space.",
            json::<ProbeView>,
        ),
        route(
            Admin,
            Method::GET,
            "/v1/targets/{target}/key",
            backup::export_key,
            "Read the key that encrypts the backups on a target.",
            json::<TargetKeyView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/targets/{target}/backups",
            backup::list,
            "List the backups on a target.",
            lines::<BackupLine>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/targets/{target}/verify",
            backup::verify,
            "Read all content of backups, and report their damage.",
            lines::<BackupLine>,
        )
        .scoped(Listed),
        route(
            Admin,
            Method::DELETE,
            "/v1/targets/{target}/backups/{backup}",
            backup::delete,
            "Delete a backup. The answer is a job if the node of the backup's VM does that.",
            json::<Option<JobView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/targets/{target}/backups/{backup}/image",
            restore::import_image,
            "Import the image of a backup, unless the cluster has it.",
            lines::<BackupLine>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/targets/{target}/backups/{backup}/restore",
            restore::restore,
            "Begin to restore a backup whose image the cluster has.",
            json::<JobView>,
        )
        .scoped(Listed),
    ]
}
