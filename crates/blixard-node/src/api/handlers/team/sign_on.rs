//! Requests of admins about the identity provider and the rules of single sign-on.

use axum::extract::State;
use blixard_api::{Fault, RuleView, SignOnView};
use blixard_core::{Change, IdentityProvider, RuleId, SignOnRule, TeamChange};
use blixard_oidc::{Issuer, check_url};

use crate::api::faults;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::state::Server;

fn view(server: &Server) -> Result<Json<SignOnView>, Fault> {
    server.inner.raft.read(|state| {
        let teams = &state.teams;
        let rules = teams.rules.values().cloned().map(RuleView::from).collect();
        let cluster = state.cluster.ok_or_else(Fault::wrong_answer)?;
        Ok(Json(SignOnView::new(
            teams.provider.clone(),
            cluster,
            rules,
        )))
    })
}

pub(crate) async fn show(State(server): State<Server>) -> Result<Json<SignOnView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    view(&server)
}

pub(crate) async fn set(
    State(server): State<Server>,
    Body(context, mut provider): Body<IdentityProvider>,
) -> Result<Json<SignOnView>, Fault> {
    provider.check()?;
    check_url(&provider.issuer).map_err(|error| Fault::invalid_field("issuer", error))?;
    // The admin learns of a wrong URL now, and not a colleague at the first login.
    let issuer = Issuer::discover(&provider.issuer, provider.certificates.as_deref()).await;
    let issuer = issuer.map_err(faults::team::of_new_provider)?;
    issuer.url().clone_into(&mut provider.issuer);

    let change = Change::Team(TeamChange::SetProvider(Some(provider)));
    server.change(context, change).await?;
    view(&server)
}

pub(crate) async fn unset(
    State(server): State<Server>,
    context: RequestContext,
) -> Result<Json<SignOnView>, Fault> {
    let change = Change::Team(TeamChange::SetProvider(None));
    server.change(context, change).await?;
    view(&server)
}

pub(crate) async fn add_rule(
    State(server): State<Server>,
    Body(context, rule): Body<SignOnRule>,
) -> Result<Json<RuleView>, Fault> {
    if let Some(issuer) = &rule.issuer {
        check_url(issuer).map_err(|error| Fault::invalid_field("issuer", error))?;
    }
    server.read_barrier(Freshness::default()).await?;
    server.inner.raft.read(|state| {
        let provider = state.teams.provider.as_ref();
        rule.check_new(provider.map(|provider| provider.issuer.as_str()))
    })?;
    let change = Change::Team(TeamChange::AddRule(rule.clone()));
    server.change(context, change).await?;
    Ok(Json(rule.into()))
}

pub(crate) async fn remove_rule(
    State(server): State<Server>,
    context: RequestContext,
    Path(id): Path<RuleId>,
) -> Result<Json<()>, Fault> {
    let change = Change::Team(TeamChange::RemoveRule(id));
    server.change(context, change).await?;
    Ok(Json(()))
}
