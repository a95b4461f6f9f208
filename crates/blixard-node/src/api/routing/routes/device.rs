//! Requests about devices of hosts.

use blixard_api::{DeviceView, HostDevicesView};
use blixard_core::ClientRole::{Admin, Viewer};
use http::Method;

use crate::api::handlers::device;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::Listed;
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Node;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/devices",
            device::list,
            "List the named devices of all hosts.",
            json::<Vec<DeviceView>>,
        )
        .scoped(Listed),
        route(
            Admin,
            Method::GET,
            "/v1/host-devices",
            device::find,
            "List the USB and PCI devices that a host has now.",
            json::<HostDevicesView>,
        )
        .about(Node, "/host-devices"),
        route(
            Admin,
            Method::PUT,
            "/v1/devices/{device}",
            device::put,
            "Name a device of a host, so that VMs can get it.",
            json::<DeviceView>,
        )
        .about(Node, "/devices/{device}"),
        route(
            Admin,
            Method::DELETE,
            "/v1/devices/{device}",
            device::delete,
            "Remove the name of a device from a host.",
            json::<()>,
        ),
    ]
}
