//! Requests about domains and their CAs.

use axum::extract::State;
use blixard_api::{AuthorityView, DomainView, Fault, PutAuthority, SetDomain};
use blixard_core::domain::{
    Authority, AuthorityChange, AuthoritySettings, DomainCertificate, DomainChange, LETS_ENCRYPT,
    PrivateKey,
};
use blixard_core::{Change, DomainName, UnixMs};
use blixard_runtime::{clock, tasks};

use crate::api::faults::DomainFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::domain_views::domain_views;
use crate::api::state::Server;

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
) -> Result<Json<Vec<DomainView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let mut views = server.inner.raft.read(domain_views);
    views.retain(|view| access.lists(&view.project));
    Ok(Json(views))
}

/// Checks the caller's role in the project of a name. The fault does not name a project that the caller may not see.
async fn check_access(server: &Server, access: &Access, name: &DomainName) -> Result<(), Fault> {
    server.read_barrier(Freshness::default()).await?;
    let raft = &server.inner.raft;
    let project = raft.read(|state| state.project_of_domain(name).to_owned());
    access.check_named(&project, || DomainFault::NotGranted(name.clone()).into())
}

async fn change_domain(
    server: &Server,
    context: RequestContext,
    name: DomainName,
    change: DomainChange,
) -> Result<Json<DomainView>, Fault> {
    let change = Change::Domain(name.clone(), change);
    server.change(context, change).await?;
    Ok(Json(server.inner.raft.read(|state| {
        let view = domain_views(state)
            .into_iter()
            .find(|view| view.name == name);
        let project = state.project_of_domain(&name).to_owned();
        view.unwrap_or_else(|| DomainView::new(name, project))
    })))
}

fn uploaded_certificate(
    name: &DomainName,
    request: &SetDomain,
) -> Result<Option<Box<DomainCertificate>>, DomainFault> {
    let (chain, key) = match (&request.certificate, &request.key) {
        (None, None) => return Ok(None),
        (None, Some(_)) => return Err(DomainFault::KeyWithoutCertificate),
        (Some(chain), key) => (chain, key.as_ref().unwrap_or(chain)),
    };
    let checked = blixard_proxy::check_certificate(name.as_str(), chain, key, clock::now().0)
        .map_err(|error| DomainFault::BadCertificate {
            reason: error.to_string(),
            next_step: error.next_step(),
        })?;
    Ok(Some(Box::new(DomainCertificate {
        chain_pem: checked.certificate.chain_pem,
        key: PrivateKey(checked.certificate.key_pem),
        issuer: checked.issuer,
        expires_at: UnixMs(checked.expires_at_ms),
        renewal: None,
    })))
}

pub(crate) async fn set(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<DomainName>,
    Body(context, request): Body<SetDomain>,
) -> Result<Json<DomainView>, Fault> {
    check_access(&server, &access, &name).await?;
    let change = DomainChange::Set {
        certificate: uploaded_certificate(&name, &request)?,
        health_path: request.health_path,
    };
    change_domain(&server, context, name, change).await
}

pub(crate) async fn renew(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Path(name): Path<DomainName>,
) -> Result<Json<DomainView>, Fault> {
    check_access(&server, &access, &name).await?;
    change_domain(&server, context, name, DomainChange::Renew).await
}

pub(crate) async fn delete(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Path(name): Path<DomainName>,
) -> Result<Json<()>, Fault> {
    check_access(&server, &access, &name).await?;
    let change = Change::Domain(name, DomainChange::Delete);
    server.change(context, change).await.map(|_| Json(()))
}

fn authority_view((suffix, authority): (&String, &Authority)) -> AuthorityView {
    let mut view = AuthorityView::default();
    view.suffix.clone_from(suffix);
    view.directory.clone_from(&authority.settings.directory);
    view.account.clone_from(&authority.account.url);
    view.awaits_new_account = authority.is_exposed;
    view
}

pub(crate) async fn list_authorities(
    State(server): State<Server>,
) -> Result<Json<Vec<AuthorityView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let raft = &server.inner.raft;
    Ok(Json(raft.read(|state| {
        state.authorities.iter().map(authority_view).collect()
    })))
}

pub(crate) async fn put_authority(
    State(server): State<Server>,
    Path(suffix): Path<String>,
    Body(context, request): Body<PutAuthority>,
) -> Result<Json<AuthorityView>, Fault> {
    if !request.agrees_to_terms {
        return Err(DomainFault::TermsNotAgreed.into());
    }
    let settings = AuthoritySettings {
        directory: request.directory.unwrap_or_else(|| LETS_ENCRYPT.to_owned()),
        roots_pem: request.roots,
        email: request.email,
    };

    // All that the cluster could refuse comes first, because CAs limit the number of new accounts.
    server.read_barrier(Freshness::default()).await?;
    let raft = &server.inner.raft;
    let present = raft.read(|state| {
        state.check_level(&Change::Authority(
            suffix.clone(),
            Box::new(AuthorityChange::Delete),
        ))?;
        state.check_authority(&suffix, &settings)?;
        Ok::<_, Fault>(state.authorities.get(&suffix).cloned())
    })?;
    let account = match &present {
        Some(present)
            if present.settings == settings
                && !present.is_exposed
                && blixard_acme::is_valid(present).await =>
        {
            present.account.clone()
        }
        _ => {
            let created = blixard_acme::create_account(&settings).await;
            created.map_err(|error| DomainFault::NoAccount {
                reason: blixard_outbound::excerpt(&format!("{error:#}"), &[]),
            })?
        }
    };

    let replaced = present.filter(|present| present.account != account);
    let change = Box::new(AuthorityChange::Set(settings, account));
    server
        .change(context, Change::Authority(suffix.clone(), change))
        .await?;
    if let Some(replaced) = replaced {
        tasks::spawn(blixard_acme::deactivate(replaced));
    }
    let view = raft.read(|state| state.authorities.get_key_value(&suffix).map(authority_view));
    Ok(Json(view.unwrap_or_default()))
}

pub(crate) async fn delete_authority(
    State(server): State<Server>,
    context: RequestContext,
    Path(suffix): Path<String>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let raft = &server.inner.raft;
    let present = raft.read(|state| state.authorities.get(&suffix).cloned());
    let change = Change::Authority(suffix, Box::new(AuthorityChange::Delete));
    server.change(context, change).await?;
    if let Some(deleted) = present {
        tasks::spawn(blixard_acme::deactivate(deleted));
    }
    Ok(Json(()))
}
