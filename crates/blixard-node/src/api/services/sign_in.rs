//! Turns the verified claims of a user or CI job into grants for a key.

use std::collections::BTreeSet;

use blixard_api::{ClientView, Fault};
use blixard_core::limits::WORD_CHARS_MAX;
use blixard_core::{
    Actor, Change, Command, EndpointId, FeatureLevel, Identity, IdentityProvider, Rights, RuleId,
    SignIn, State, TeamChange,
};
use blixard_oidc::{Claims, Issuer, Proof, RelyingParty, Token};
use blixard_runtime::clock;

use crate::api::faults::{self, TeamFault};
use crate::api::state::{Server, copies};

/// Claims that name a user for people, the best first.
const NAME_CLAIMS: [&str; 4] = ["preferred_username", "email", "name", "sub"];

/// Describes a client by its grants that have not ended. Returns `None` if it has none.
pub(crate) fn client_view(state: &State, key: EndpointId) -> Option<ClientView> {
    let now = clock::now();
    let mut grants = state.grants_of(key);
    grants.retain(|grant| grant.holds_at(now));
    let rights = Rights::of(&grants, now);
    let limited = state.teams.keys.get(&key);
    let permanent = state.clients.get(&key);
    Some(ClientView {
        id: key,
        name: state.name_of_client(key)?.to_owned(),
        role: rights.in_cluster().or(rights.highest())?,
        added_at: match permanent {
            Some(client) => client.added_at,
            None => limited?.added_at,
        },
        grants,
        identity: limited.and_then(|holder| holder.identity.clone()),
    })
}

/// Like `relying_party`, but uses the provider's separate OIDC client for the device flow, if it has one.
pub(crate) async fn device_party(provider: &IdentityProvider) -> Result<RelyingParty<'_>, Fault> {
    let mut party = relying_party(provider).await?;
    if let Some(client) = &provider.device_client {
        party.client_id = &client.id;
        party.client_secret = client.secret.as_deref();
    }
    Ok(party)
}

/// Fetches the OIDC discovery document of the cluster's provider, and combines it with the cluster's credentials.
pub(crate) async fn relying_party(provider: &IdentityProvider) -> Result<RelyingParty<'_>, Fault> {
    let issuer = Issuer::discover(&provider.issuer, provider.certificates.as_deref()).await;
    Ok(RelyingParty {
        issuer: issuer.map_err(faults::team::of_login)?,
        client_id: &provider.client_id,
        client_secret: provider.client_secret.as_deref(),
        scopes: &provider.scopes,
    })
}

fn name_in(claims: &Claims) -> String {
    let texts = NAME_CLAIMS
        .iter()
        .filter_map(|claim| claims.get(*claim)?.as_str());
    let mut names = texts.map(|text| {
        let printable = text.chars().filter(|c| !c.is_control());
        String::from_iter(printable.take(WORD_CHARS_MAX))
    });
    names
        .find(|name| !name.is_empty())
        .unwrap_or_else(|| "user".to_owned())
}

impl Server {
    /// Returns the provider at which users sign in.
    pub(crate) async fn identity_provider(&self) -> Result<IdentityProvider, Fault> {
        self.read_or_fall_back().await?;
        let provider = self.inner.raft.read(|state| state.teams.provider.clone());
        Ok(provider.ok_or(TeamFault::NoProvider)?)
    }

    /// Gives a key the roles of a CI job.
    pub(crate) async fn sign_in_job(
        &self,
        key: EndpointId,
        token: &str,
    ) -> Result<ClientView, Fault> {
        let token = Token::decode(token).map_err(faults::team::of_login)?;
        let claimed = token.claimed_issuer().to_owned();
        self.read_or_fall_back().await?;
        // Any key can send a token, so the node asks only those issuers that an admin has named.
        let known = self.inner.raft.read(|state| {
            let mut rules = state.teams.rules.values();
            rules.find(|rule| rule.issuer.as_ref() == Some(&claimed))?;
            let certificates = match &state.teams.provider {
                Some(provider) if provider.issuer == claimed => provider.certificates.clone(),
                _ => None,
            };
            Some((state.cluster?, certificates))
        });
        let Some((cluster, certificates)) = known else {
            // A rule must name the issuer exactly, including any trailing slash, so the fault quotes the issuer.
            return Err(TeamFault::UnknownIssuer { issuer: claimed }.into());
        };

        let issuer = Issuer::discover(&claimed, certificates.as_deref()).await;
        let issuer = issuer.map_err(faults::team::of_login)?;
        let claims = issuer.verify(token, &cluster.to_string(), None).await;
        let proof = Proof::from(claims.map_err(faults::team::of_login)?);
        self.grant_by_rules(key, &proof, Some(&claimed)).await
    }

    /// Gives a key the roles of all rules that verified claims match. Only a CI job has `job_issuer`.
    pub(crate) async fn grant_by_rules(
        &self,
        key: EndpointId,
        proof: &Proof,
        job_issuer: Option<&String>,
    ) -> Result<ClientView, Fault> {
        let claims = &proof.claims;
        let raft = &self.inner.raft;
        raft.barrier().await?;
        let identity = Identity::new(text_of(claims, "iss"), text_of(claims, "sub"));
        let matched = raft.read(|state| match_rules(state, claims, job_issuer));
        let obstacle = matched.obstacle.or(proof.withheld.clone());
        let name = name_in(claims);
        let sign_in = SignIn::new(key, name.clone(), identity, matched.rules);

        if !sign_in.rules.is_empty() {
            if let Some(obstacle) = obstacle {
                tracing::warn!(name, obstacle, "a login may lack some of its roles");
            }
            self.record_sign_in(sign_in).await?;
            let view = raft.read(|state| client_view(state, key));
            return Ok(view.ok_or(TeamFault::LoginHasEnded)?);
        }

        let known = Vec::from_iter(claims.keys().map(String::as_str)).join(" ");
        tracing::info!(
            name,
            claims = known,
            "no rule of single sign-on matches a login"
        );
        // A refused login is recorded only if it takes roles away from a known user. If all refusals were recorded, any
        // user of a public issuer could push all other entries out of the audit trail.
        if job_issuer.is_none() && raft.read(|state| has_roles_to_end(state, &sign_in.identity)) {
            self.record_sign_in(sign_in).await?;
        }
        let fault = match obstacle {
            Some(reason) => TeamFault::RuleDoesNotCount { user: name, reason },
            None => TeamFault::NoMatchingRule { user: name },
        };
        Err(fault.into())
    }

    /// Proposes a login, and updates this node's access list at once. The update covers all keys of the user, because a
    /// login may end roles of the other keys.
    async fn record_sign_in(&self, sign_in: SignIn) -> Result<(), Fault> {
        let raft = &self.inner.raft;
        let mut keys = raft.read(|state| keys_of(state, &sign_in.identity));
        keys.push(sign_in.key);
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(self.inner.me),
            change: Change::Team(TeamChange::SignIn(sign_in)),
        };
        raft.propose(&command).await??;
        for key in keys {
            copies::update_client(raft, &self.inner.transport, key);
        }
        Ok(())
    }
}

fn text_of(claims: &Claims, name: &str) -> String {
    let value = claims.get(name).and_then(|value| value.as_str());
    value.unwrap_or_default().to_owned()
}

fn keys_of(state: &State, identity: &Identity) -> Vec<EndpointId> {
    let keys = state.teams.keys.iter();
    let own = keys.filter(|(_, grants)| grants.identity.as_ref() == Some(identity));
    own.map(|(key, _)| *key).collect()
}

/// Returns true if a login without a matching rule takes roles away. Release 0.4.0 rejects such a command.
fn has_roles_to_end(state: &State, identity: &Identity) -> bool {
    state.level >= FeatureLevel::FIFTH && !keys_of(state, identity).is_empty()
}

/// Result of comparing claims with all rules.
#[derive(Default)]
struct Matched {
    rules: BTreeSet<RuleId>,
    /// Reason why a further rule does not count.
    obstacle: Option<String>,
}

fn match_rules(state: &State, claims: &Claims, job_issuer: Option<&String>) -> Matched {
    let mut matched = Matched::default();
    let issuer = text_of(claims, "iss");
    for (id, rule) in &state.teams.rules {
        if rule.issuer.as_ref() != job_issuer {
            continue;
        }
        if !rule.matches(claims) {
            if let Some(obstacle) = rule.obstacle_in(claims) {
                matched.obstacle = Some(obstacle.to_owned());
            }
            continue;
        }
        // If anyone can get a token from the issuer, the rule must name the token's owner. A stored rule may not do so:
        // an earlier release may have accepted it, or the cluster may have had another provider then.
        match rule.check_names_owner(&issuer) {
            Ok(()) => _ = matched.rules.insert(*id),
            Err(reason) => matched.obstacle = Some(format!("rule {id} does not count: {reason}")),
        }
    }
    matched
}
