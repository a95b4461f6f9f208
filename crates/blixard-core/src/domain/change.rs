//! Applies the commands about one domain.

use super::check::check_room;
use super::issuance;
use super::record::{DomainCertificate, DomainChange, DomainSettings};
use super::refusal::DomainRefusal;
use crate::limits::{Checked, listed};
use crate::vm::DomainName;
use crate::{Answer, Outcome, State, UnixMs};

const HEALTH_PATH_BYTES_MAX: usize = 256;

pub(crate) fn change_domain(
    state: &mut State,
    name: &DomainName,
    change: &DomainChange,
    at: UnixMs,
) -> Outcome {
    match change {
        DomainChange::Set {
            certificate,
            health_path,
        } => set(
            state,
            name,
            certificate.as_deref(),
            health_path.as_deref(),
            at,
        )?,
        DomainChange::Delete => delete(state, name)?,
        DomainChange::Renew => renew(state, name)?,
        DomainChange::Step(version, step) => issuance::advance(state, name, *version, step, at)?,
    }
    Ok(Answer::Done)
}

/// Returns true if a text can be a part of a request line as it is.
fn is_path(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%?=&:@+,".contains(&byte);
    text.starts_with('/') && text.len() <= HEALTH_PATH_BYTES_MAX && text.bytes().all(is_allowed)
}

fn set(
    state: &mut State,
    name: &DomainName,
    certificate: Option<&DomainCertificate>,
    health_path: Option<&str>,
    at: UnixMs,
) -> Checked {
    if health_path.is_some_and(|path| !path.is_empty() && !is_path(path)) {
        return Err(DomainRefusal::InvalidHealthPath.into());
    }
    check_room(state, [name])?;
    if let Some(certificate) = certificate {
        issuance::install(state, name, certificate, at)?;
    }

    let settings = state.domains.entry(name.clone()).or_default();
    match health_path {
        None => {}
        Some("") => settings.health_path = None,
        Some(path) => settings.health_path = Some(path.to_owned()),
    }
    if *settings == DomainSettings::default() {
        state.domains.remove(name);
    }
    Ok(())
}

fn delete(state: &mut State, name: &DomainName) -> Checked {
    let routes = state.domain_routes();
    let users = routes.iter().filter(|(_, route)| route.name == *name);
    let vms = listed(users.map(|(vm, _)| &vm.name));
    let name = name.clone();
    if !vms.is_empty() {
        return Err(DomainRefusal::InUse { name, vms }.into());
    }
    if !state.domain_names().contains(&name) {
        return Err(DomainRefusal::NotFound { name }.into());
    }

    // The limits of its orders stay until they have ended.
    let settings = state.domains.entry(name).or_default();
    settings.certificate = None;
    settings.health_path = None;
    settings.issuance.drop_order();
    Ok(())
}

fn renew(state: &mut State, name: &DomainName) -> Checked {
    if !state.domain_names().contains(name) {
        return Err(DomainRefusal::NotFound { name: name.clone() }.into());
    }
    if !state.terminated_domains().contains(name) {
        return Err(DomainRefusal::NeedsNoCertificate { name: name.clone() }.into());
    }
    state.authority_for(name)?;
    let settings = state.domains.entry(name.clone()).or_default();
    settings.issuance.request();
    if settings.issuance.last_error.is_some() {
        // The order itself may be the cause.
        settings.issuance.drop_order();
    }
    Ok(())
}
