//! Requests about replicas, failovers and recoveries.

use blixard_api::{FailoverView, ReplicaView, VmRecoveryView, WhatIfView};
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::failover::{manual, protection, what_if};
use crate::api::handlers::{copies, replica};
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::{Listed, Named};
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::POST,
            "/v1/ended-protections",
            protection::ended,
            "Say which protections some changes would end. Changes nothing.",
            json::<Vec<String>>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/replicas",
            replica::of_vm,
            "Show the ages of a VM's replicas.",
            json::<Vec<ReplicaView>>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/volumes/{volume}/replicas",
            replica::of_volume,
            "Show the ages of a volume's replicas.",
            json::<Vec<ReplicaView>>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/failover",
            manual::fail_over_vm,
            "Continue a VM from one of its replicas.",
            json::<FailoverView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/recover",
            copies::recover,
            "List the copies of a VM whose disks are lost, and continue from one of them.",
            json::<VmRecoveryView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/volumes/{volume}/failover",
            manual::fail_over_volume,
            "Continue a detached volume from one of its replicas.",
            json::<FailoverView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/what-if",
            what_if::show,
            "Show what the loss of nodes would do to their VMs.",
            json::<WhatIfView>,
        ),
    ]
}
