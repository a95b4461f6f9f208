//! Requests about policies.

use axum::extract::State;
use blixard_api::{Fault, PolicyView, PutPolicy};
use blixard_core::{Change, Policy, PolicyChange, PolicyName, Rejection};

use crate::api::faults::PolicyFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::{EncodedJson, Json};
use crate::api::state::Server;

fn view(state: &blixard_core::State, policy: &Policy) -> PolicyView {
    let selected = state
        .vms_of_project(policy.name.project(), None)
        .filter(|vm| !vm.desired.deleting && policy.selects(&state.definition(vm)));
    PolicyView::new(policy.clone(), selected.count())
}

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
) -> Result<EncodedJson, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let views = server.long_response(move |state, _| {
        let listed = state.policies.all();
        let listed = listed.filter(|policy| access.lists(policy.name.project()));
        let mut views = Vec::from_iter(listed.map(|policy| view(state, policy)));
        views.sort_by(|a, b| a.definition.name.cmp(&b.definition.name));
        Ok(views)
    });
    views.await
}

pub(crate) async fn show(
    State(server): State<Server>,
    Path(name): Path<PolicyName>,
) -> Result<Json<PolicyView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let found = server
        .inner
        .raft
        .read(|state| Some(view(state, state.policies.named(&name)?)));
    Ok(Json(found.ok_or(Rejection::UnknownPolicy(name))?))
}

pub(crate) async fn put(
    State(server): State<Server>,
    Path(name): Path<PolicyName>,
    Body(context, request): Body<PutPolicy>,
) -> Result<Json<PolicyView>, Fault> {
    let mut policy = request.definition;
    policy.name = policy.name.in_project(&name.project_name());
    if policy.name != name {
        return Err(Fault::from(PolicyFault::Renamed {
            in_path: name,
            in_definition: policy.name,
        }));
    }
    policy
        .check_zones()
        .map_err(|error| Fault::invalid_field("definition", error))?;

    let written = Box::new(policy.clone());
    let change = match (request.only_new, request.revision) {
        (true, None) => PolicyChange::Create(written),
        (false, None) => PolicyChange::Define(written),
        (false, Some(revision)) => PolicyChange::Replace(written, revision),
        (true, Some(_)) => return Err(PolicyFault::NewWithRevision.into()),
    };
    let raft = &server.inner.raft;
    if request.dry_run {
        server.read_barrier(Freshness::default()).await?;
        raft.read(|state| {
            state.check_level(&Change::Policy(change.clone()))?;
            state.plan_policy(&change)
        })?;
    } else {
        server.change(context, Change::Policy(change)).await?;
    }
    Ok(Json(raft.read(|state| view(state, &policy))))
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<PolicyName>,
) -> Result<Json<()>, Fault> {
    let change = Change::Policy(PolicyChange::Delete(name));
    server.change(context, change).await?;
    Ok(Json(()))
}
