//! Gives and revokes the grants that expire or are limited to one project, including those from rules of single
//! sign-on.

use super::record::TeamChange;
use super::refusal::TeamRefusal;
use super::sign_on::{IdentityProvider, SignIn, SignOnRule};
use crate::access::{self, Identity, KeyGrants, RoleGrant};
use crate::cluster::{Client, ClientRole, FeatureLevel};
use crate::limits::{
    self, Checked, GRANTS_PER_KEY_MAX, KEYS_PER_IDENTITY_MAX, LIMITED_KEYS_MAX, SIGN_ON_RULES_MAX,
    SIGN_ON_TEXT_BYTES_MAX, WORD_CHARS_MAX, check_limit,
};
use crate::{Answer, Change, EndpointId, Outcome, ProjectName, Rejection, RuleId, State, UnixMs};

impl State {
    /// Checks that an admin can give a key a grant.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_grant(
        &self,
        key: EndpointId,
        name: &str,
        grant: &RoleGrant,
        at: UnixMs,
    ) -> Checked {
        limits::word("the client's name", name, WORD_CHARS_MAX)?;
        check_role_in(self, grant.role, grant.project.as_ref())?;
        if !grant.holds_at(at) || grant.rule.is_some() {
            return Err(TeamRefusal::GrantHasEnded.into());
        }

        let is_permanent = grant.project.is_none() && grant.expires_at.is_none();
        let stays_admin =
            grant.project.is_some() || is_permanent && grant.role == ClientRole::Admin;
        if !stays_admin && self.is_last_admin(key) {
            return Err(Rejection::LastAdmin);
        }
        match self.teams.keys.get(&key) {
            _ if is_permanent => Ok(()),
            Some(known) => {
                let is_kept =
                    |held: &&RoleGrant| held.rule.is_some() || held.project != grant.project;
                let count = known.grants.iter().filter(is_kept).count() + 1;
                limits::at_most("grants of one key", count, GRANTS_PER_KEY_MAX)
            }
            None => check_room_for_key(self),
        }
    }

    /// Checks that a rule of single sign-on can be added.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_rule(&self, rule: &SignOnRule) -> Checked {
        rule.check()?;
        check_role_in(self, rule.role, rule.project.as_ref())?;
        if self.teams.rules.contains_key(&rule.id()) {
            return Ok(());
        }
        let what = "rules of single sign-on";
        check_limit(self.teams.rules.len(), SIGN_ON_RULES_MAX, what)
    }

    /// Returns the change that removes the grants which have ended, if there are any.
    pub fn plan_expiry(&self, now: UnixMs) -> Option<Change> {
        let mut grants = self.teams.keys.values().flat_map(|key| &key.grants);
        let has_ended = grants.any(|grant| !grant.holds_at(now));
        has_ended.then_some(Change::Team(TeamChange::Expire))
    }
}

/// Checks that a role can hold in a project, or in the whole cluster.
fn check_role_in(state: &State, role: ClientRole, project: Option<&ProjectName>) -> Checked {
    let Some(project) = project else {
        return Ok(());
    };
    if role == ClientRole::Admin {
        return Err(TeamRefusal::AdminOfProject.into());
    }
    state.check_project(project)
}

fn check_room_for_key(state: &State) -> Checked {
    let what = "keys that expire or belong to projects";
    check_limit(state.teams.keys.len(), LIMITED_KEYS_MAX, what)
}

pub(super) fn grant_role(
    state: &mut State,
    key: EndpointId,
    name: &str,
    grant: &RoleGrant,
    at: UnixMs,
) -> Outcome {
    state.check_grant(key, name, grant, at)?;
    if grant.project.is_none() && grant.expires_at.is_none() {
        let client = Client {
            key,
            name: name.to_owned(),
            added_at: at,
            role: grant.role,
        };
        return access::grant_client(state, &client, at);
    }

    let known = key_grants(state, key, name, at);
    name.clone_into(&mut known.name);
    known
        .grants
        .retain(|held| held.rule.is_some() || held.project != grant.project);
    known.grants.push(grant.clone());
    if grant.project.is_none() {
        state.clients.remove(&key);
    } else if let Some(client) = state.clients.get_mut(&key) {
        name.clone_into(&mut client.name);
    }
    Ok(Answer::Done)
}

/// Returns the record of a key, and creates it if needed. The caller must add a grant to a new record, because the
/// state allows no key without a grant.
fn key_grants<'a>(
    state: &'a mut State,
    key: EndpointId,
    name: &str,
    at: UnixMs,
) -> &'a mut KeyGrants {
    let added_at = state.clients.get(&key).map_or(at, |client| client.added_at);
    state.teams.keys.entry(key).or_insert_with(|| KeyGrants {
        name: name.to_owned(),
        added_at,
        grants: Vec::new(),
        identity: None,
    })
}

pub(super) fn revoke_role(
    state: &mut State,
    key: EndpointId,
    project: Option<&ProjectName>,
) -> Outcome {
    let grants = state.grants_of(key);
    if !grants.iter().any(|held| held.project.as_ref() == project) {
        return Err(Rejection::UnknownClient);
    }
    if project.is_none() {
        if state.is_last_admin(key) {
            return Err(Rejection::LastAdmin);
        }
        state.clients.remove(&key);
    }
    state.retain_grants_of(key, |grant| grant.project.as_ref() != project);
    Ok(Answer::Done)
}

pub(super) fn set_provider(state: &mut State, provider: Option<&IdentityProvider>) -> Outcome {
    if let Some(provider) = provider {
        provider.check()?;
    }
    // Users of another issuer lose the grants that rules have given them. Grants from admins, and those of CI jobs,
    // stay.
    let rules = state.teams.rules.clone();
    let issuer = provider.map(|provider| &provider.issuer);
    state.retain_grants(|identity, grant| {
        let rule = grant.rule.and_then(|id| rules.get(&id));
        rule.is_none_or(|rule| rule.issuer.is_some())
            || identity.map(|identity| &identity.issuer) == issuer
    });
    state.teams.provider = provider.cloned();
    Ok(Answer::Done)
}

pub(super) fn add_rule(state: &mut State, rule: &SignOnRule) -> Outcome {
    state.check_rule(rule)?;
    state.teams.rules.insert(rule.id(), rule.clone());
    Ok(Answer::Done)
}

pub(super) fn remove_rule(state: &mut State, id: RuleId) -> Outcome {
    if state.teams.rules.remove(&id).is_none() {
        return Err(Rejection::UnknownRule(id));
    }
    state.retain_grants(|_, grant| grant.rule != Some(id));
    Ok(Answer::Done)
}

/// Returns the grants of a login. An admin may have removed a rule or the provider since the node has read them.
pub(super) fn grants_for(state: &State, sign_in: &SignIn, at: UnixMs) -> Vec<RoleGrant> {
    let provider = state.teams.provider.as_ref();
    let mut grants = Vec::new();
    for id in &sign_in.rules {
        let Some(rule) = state.teams.rules.get(id) else {
            continue;
        };
        let issuer = rule
            .issuer
            .as_ref()
            .or(provider.map(|provider| &provider.issuer));
        if issuer == Some(&sign_in.identity.issuer) {
            grants.push(RoleGrant {
                role: rule.role,
                project: rule.project.clone(),
                expires_at: Some(at.plus_ms(rule.grant_ttl_s(provider) * 1000)),
                rule: Some(*id),
            });
        }
    }
    grants
}

pub(super) fn sign_in(state: &mut State, sign_in: &SignIn, at: UnixMs) -> Outcome {
    let SignIn {
        key,
        name,
        identity,
        ..
    } = sign_in;
    limits::word("the client's name", name, WORD_CHARS_MAX)?;
    limits::text("the subject", &identity.subject, SIGN_ON_TEXT_BYTES_MAX)?;
    let mut grants = grants_for(state, sign_in, at);
    let ends_earlier_roles = state.level >= FeatureLevel::FIFTH && is_of_user(state, sign_in);
    if grants.is_empty() && ends_earlier_roles {
        end_roles_without_reason(state, sign_in);
        return Ok(Answer::Done);
    }
    if grants.is_empty() {
        return Err(TeamRefusal::NoRuleMatches {
            user: name.to_string(),
        }
        .into());
    }

    let known = state.teams.keys.get(key);
    let of_admins = known.iter().flat_map(|known| &known.grants);
    grants.extend(of_admins.filter(|grant| grant.rule.is_none()).cloned());
    limits::at_most("grants of one key", grants.len(), GRANTS_PER_KEY_MAX)?;
    if known.is_none() {
        check_room_for_key(state)?;
    }

    let has_own_name = state
        .grants_of(*key)
        .iter()
        .any(|grant| grant.rule.is_none());
    if ends_earlier_roles {
        end_roles_without_reason(state, sign_in);
    }
    make_room_for_login(state, *key, identity);
    let known = key_grants(state, *key, name, at);
    if !has_own_name {
        name.clone_into(&mut known.name);
    }
    known.grants = grants;
    known.identity = Some(identity.clone());
    Ok(Answer::Done)
}

/// Returns true for the login of a user, and false for that of a CI job. CI jobs of one subject differ in their claims,
/// so the login of one job must not end the roles of another.
fn is_of_user(state: &State, sign_in: &SignIn) -> bool {
    let provider = state.teams.provider.as_ref();
    let mut rules = sign_in
        .rules
        .iter()
        .filter_map(|id| state.teams.rules.get(id));
    provider.is_some_and(|provider| provider.issuer == sign_in.identity.issuer)
        && rules.all(|rule| rule.issuer.is_none())
}

/// Takes from all keys of a user the roles of the rules that the user's claims no longer match.
fn end_roles_without_reason(state: &mut State, sign_in: &SignIn) {
    let rules = state.teams.rules.iter();
    let ended = rules.filter(|(id, rule)| rule.issuer.is_none() && !sign_in.rules.contains(id));
    let ended = Vec::from_iter(ended.map(|(id, _)| *id));
    state.retain_grants(|identity, grant| {
        identity != Some(&sign_in.identity) || grant.rule.is_none_or(|id| !ended.contains(&id))
    });
}

/// Ends the oldest login of an identity that has too many. Each browser and each CI job has a key of its own.
fn make_room_for_login(state: &mut State, key: EndpointId, identity: &Identity) {
    let keys = state.teams.keys.iter();
    let own = keys.filter(|(other, it)| **other != key && it.identity.as_ref() == Some(identity));
    let own = Vec::from_iter(own.map(|(key, it)| (it.added_at, *key)));
    if own.len() >= KEYS_PER_IDENTITY_MAX
        && let Some((_, oldest)) = own.into_iter().min()
    {
        state.retain_grants_of(oldest, |grant| grant.rule.is_none());
    }
}
