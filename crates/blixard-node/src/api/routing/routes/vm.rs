//! Requests about VMs and their guests.

use blixard_api::{AdjustedView, ExplainView, LoginView, VmChangesView, VmView};
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::vm::{self, console, guest};
use crate::api::messages::openapi::{json, lines, stream};
use crate::api::routing::route::Scope::{Listed, Named};
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Vm;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/vms",
            vm::list,
            "List the vms.",
            json::<Vec<VmView>>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/vm-changes",
            vm::changes,
            "List the VMs that have changed, as the queried node knows them.",
            json::<VmChangesView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/vms",
            vm::create,
            "Create a vm.",
            json::<VmView>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}",
            vm::show,
            "Show a vm.",
            json::<VmView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}",
            vm::delete,
            "Delete a vm with its disk.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/start",
            vm::start,
            "Start a vm.",
            json::<VmView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/stop",
            vm::stop,
            "Stop a vm.",
            json::<VmView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/restart",
            vm::restart,
            "Restart a vm.",
            json::<VmView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/explain",
            vm::explain,
            "Explain for each node why the vm can run there or not.",
            json::<ExplainView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/watch",
            vm::watch,
            "Follow a vm until it is deleted.",
            lines::<VmView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::GET,
            "/v1/vms/{name}/console",
            console::show,
            "Open the serial console.",
            stream,
        )
        .about(Vm, "/vms/{id}/console")
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/change",
            vm::alter,
            "Change a vm.",
            json::<VmView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/adjust",
            guest::adjust,
            "Apply changes to the guest.",
            json::<AdjustedView>,
        )
        .about(Vm, "/vms/{id}/adjust")
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/login",
            guest::log_in,
            "Sign an ssh login.",
            json::<LoginView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::GET,
            "/v1/vms/{name}/tunnel",
            guest::port,
            "Connect to a port of the guest.",
            stream,
        )
        .about(Vm, "/vms/{id}/tunnel")
        .scoped(Named),
        route(
            Operator,
            Method::GET,
            "/v1/vms/{name}/screen",
            guest::screen,
            "Connect to the screen by VNC.",
            stream,
        )
        .about(Vm, "/vms/{id}/screen")
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/suspend",
            vm::suspend,
            "Save the memory of a guest, and end it. The next start continues it.",
            json::<VmView>,
        )
        .scoped(Named),
    ]
}
