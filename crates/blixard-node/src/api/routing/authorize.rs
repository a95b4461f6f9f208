//! Checks the role of a client before the handler of a route runs, both for the client's own requests and for those
//! that a member makes on its behalf. Also appends the request's project to a name in the path that has no project.

use axum::extract::{FromRequestParts, RawPathParams, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use blixard_api::Fault;
use blixard_api::headers::CLIENT_HEADER;
use blixard_core::{ClientRole, EndpointId, PolicyName, ProjectName, Rejection, VmId};
use blixard_runtime::clock;
use blixard_transport::http::Caller;
use http::request::Parts;

use super::route::Scope;
use crate::api::faults::{AccessFault, VmFault};
use crate::api::messages::access::Access;
use crate::api::state::Server;

/// Beginnings of the paths that continue with the name of a VM, volume or policy.
const NAMED_PATHS: [&str; 4] = [
    "/v1/vms/",
    "/v1/definitions/",
    "/v1/volumes/",
    "/v1/policies/",
];

/// State of the authorizing layer: the server, the least role that a route needs, and the scope of that role.
pub(super) type Requirement = (Server, ClientRole, Scope);

fn caller_of(request: &Request) -> Result<EndpointId, Fault> {
    let caller = request.extensions().get::<Caller>();
    let caller = caller.ok_or(AccessFault::UnknownCaller)?;
    Ok(caller.0)
}

/// Adds the project of the request to the name in its path, unless the name has one. This runs before the routing.
pub(super) async fn qualify_path(
    State(server): State<Server>,
    mut request: Request,
    next: Next,
) -> Result<Response, Fault> {
    let uri = request.uri();
    let mut starts = NAMED_PATHS.into_iter();
    let Some((start, rest)) =
        starts.find_map(|start| Some((start, uri.path().strip_prefix(start)?)))
    else {
        return Ok(next.run(request).await);
    };
    let caller = caller_of(&request)?;
    let rights = server
        .inner
        .raft
        .read(|state| state.rights_of(caller, clock::now()));
    let access = Access::new(request.headers(), rights, ClientRole::Viewer)?;

    let (name, rest) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let has_project = name.contains('.') || name.to_ascii_lowercase().contains("%2e");
    if !has_project && !name.is_empty() && !access.home().is_default() {
        let query = uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        let qualified = format!("{start}{name}.{}{rest}{query}", access.home());
        *request.uri_mut() = qualified.parse().map_err(Fault::bad_request)?;
    }
    Ok(next.run(request).await)
}

/// Calls the handler if the caller has the required role.
pub(super) async fn for_client(
    State(requirement): State<Requirement>,
    request: Request,
    next: Next,
) -> Result<Response, Fault> {
    let client = caller_of(&request)?;
    authorize(&requirement, client, request, next).await
}

/// Does the same for the client that a member names. The handler sees the client as the caller.
pub(super) async fn for_member(
    State(requirement): State<Requirement>,
    mut request: Request,
    next: Next,
) -> Result<Response, Fault> {
    // This node trusts the member about the client that made the request.
    let named = request.headers().get(CLIENT_HEADER);
    let client = named.and_then(|text| text.to_str().ok()?.parse().ok());
    let client: EndpointId = client.ok_or_else(|| {
        Fault::bad_request(format!("{CLIENT_HEADER} must have the key of the client"))
    })?;
    request.extensions_mut().insert(Caller(client));
    authorize(&requirement, client, request, next).await
}

async fn authorize(
    requirement: &Requirement,
    client: EndpointId,
    request: Request,
    next: Next,
) -> Result<Response, Fault> {
    let (mut parts, body) = request.into_parts();
    let parameters = RawPathParams::from_request_parts(&mut parts, &()).await;
    let subject = parameters.iter().flatten().next();

    let mut access = check(requirement, client, &parts, subject);
    if access.is_err() {
        // A role that was just granted through another node may not have arrived here. Without a leader it never
        // arrives, and the role that this node knows applies.
        let _ = requirement.0.read_or_fall_back().await;
        access = check(requirement, client, &parts, subject);
    }
    let access = access.inspect_err(|_| {
        let path = parts.uri.path();
        tracing::info!(client = %client.short(), method = %parts.method, path, "request forbidden");
    })?;
    parts.extensions.insert(access);
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// Checks the role. `subject` is the name and the value of the first parameter in the path.
fn check(
    (server, least, scope): &Requirement,
    client: EndpointId,
    parts: &Parts,
    subject: Option<(&str, &str)>,
) -> Result<Access, Fault> {
    let now = clock::now();
    server.inner.raft.read(|state| {
        let access = Access::new(&parts.headers, state.rights_of(client, now), *least)?;
        // A mistyped project would otherwise look like an empty one.
        if access.is_cluster_wide() && *scope == Scope::Listed {
            state.check_project(access.home())?;
        }
        let Err(refusal) = state.check_cluster_role(client, *least, now) else {
            return Ok(access);
        };
        // The client lacks the role for the whole cluster. A role in a project may be enough, depending on the scope.
        if access.rights().projects().next().is_none() {
            return Err(refusal.into());
        }

        match (scope, subject) {
            // A list of another project would look like an empty one.
            (Scope::Listed, _) if access.has_chosen() => {
                access.check_project(access.home().as_str())?;
            }
            (Scope::Listed | Scope::Open, _) if access.rights().highest() >= Some(*least) => {}
            (Scope::Listed, _) => access.check_project(access.home().as_str())?,
            (Scope::Named, Some(("name", name))) => {
                access.vm(&name.parse().map_err(Fault::bad_request)?)?;
            }
            (Scope::Named, Some(("volume", name))) => {
                access.volume(&name.parse().map_err(Fault::bad_request)?)?;
            }
            (Scope::Named, Some(("policy", name))) => {
                let name: PolicyName = name.parse().map_err(Fault::bad_request)?;
                access.check_named(name.project(), || {
                    Rejection::UnknownPolicy(name.clone()).into()
                })?;
            }
            (Scope::Named, Some(("id", id))) => {
                let vm = id.parse().ok().and_then(|id: VmId| state.vms.get(&id));
                let vm = vm.ok_or(VmFault::Deleted)?;
                let project = ProjectName::of_name(vm.name.as_str());
                access.check_named(project, || VmFault::Deleted.into())?;
            }
            _ => return Err(refusal.into()),
        }
        Ok(access)
    })
}
