//! Turns the verified claims of a user or CI job into grants for a key.

use blixard_api::{ClientView, Fault, FaultKind};
use blixard_core::limits::WORD_CHARS_MAX;
use blixard_core::{
    Actor, Change, Command, EndpointId, Identity, IdentityProvider, Rights, SignIn, State,
    TeamChange,
};
use blixard_oidc::{Claims, Issuer, LoginError, RelyingParty, Token, quoted};
use blixard_runtime::clock;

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
        added_at: permanent
            .map(|it| it.added_at)
            .or(limited.map(|it| it.added_at))?,
        grants,
        identity: limited.and_then(|it| it.identity.clone()),
    })
}

pub(crate) fn fault_of(error: LoginError) -> Fault {
    match error {
        LoginError::Unreachable(_) => {
            let mut fault = Fault::new(FaultKind::Unavailable, error);
            fault.next_step = Some("try again later; keys that have a role still work".to_owned());
            fault
        }
        LoginError::Unusable(_) => Fault::new(FaultKind::Conflict, error),
        LoginError::Refused { .. } | LoginError::BadToken(_) => {
            Fault::new(FaultKind::Forbidden, error)
        }
    }
}

/// Reads the description of the cluster's provider.
pub(crate) async fn relying_party(provider: &IdentityProvider) -> Result<RelyingParty<'_>, Fault> {
    let issuer = Issuer::discover(&provider.issuer, provider.certificates.as_deref()).await;
    Ok(RelyingParty {
        issuer: issuer.map_err(fault_of)?,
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
        provider.ok_or_else(|| {
            let text =
                "the cluster has no single sign-on: an admin turns it on with `blixard sso set`";
            Fault::new(FaultKind::Conflict, text)
        })
    }

    /// Gives a key the roles of a CI job.
    pub(crate) async fn sign_in_job(
        &self,
        key: EndpointId,
        token: &str,
    ) -> Result<ClientView, Fault> {
        let token = Token::decode(token).map_err(fault_of)?;
        let claimed = token.claimed_issuer().to_owned();
        self.read_or_fall_back().await?;
        // Any key can send a token, so the node asks only those issuers that an admin has named.
        let known = self.inner.raft.read(|state| {
            let mut rules = state.teams.rules.values();
            rules.find(|rule| rule.issuer.as_ref() == Some(&claimed))?;
            let provider = state
                .teams
                .provider
                .as_ref()
                .filter(|it| it.issuer == claimed);
            Some((
                state.cluster?,
                provider.and_then(|it| it.certificates.clone()),
            ))
        });
        let Some((cluster, certificates)) = known else {
            // A rule needs the exact text, down to a slash at its end.
            let text = format!(
                "no rule names the issuer {}: an admin adds one with `blixard sso allow --issuer`",
                quoted(&claimed)
            );
            return Err(Fault::new(FaultKind::Forbidden, text));
        };

        let issuer = Issuer::discover(&claimed, certificates.as_deref()).await;
        let issuer = issuer.map_err(fault_of)?;
        let claims = issuer.verify(token, &cluster.to_string(), None).await;
        self.grant_by_rules(key, &claims.map_err(fault_of)?, Some(&claimed))
            .await
    }

    /// Gives a key the roles of all rules that verified claims match. Only a CI job has `job_issuer`.
    pub(crate) async fn grant_by_rules(
        &self,
        key: EndpointId,
        claims: &Claims,
        job_issuer: Option<&String>,
    ) -> Result<ClientView, Fault> {
        let raft = &self.inner.raft;
        raft.barrier().await?;
        let rules = raft.read(|state| {
            let all = state.teams.rules.iter();
            let matching =
                all.filter(|(_, it)| it.issuer.as_ref() == job_issuer && it.matches(claims));
            Vec::from_iter(matching.map(|(id, _)| *id))
        });
        let name = name_in(claims);
        // This has no entry in the audit trail: any user of a public issuer could evict all others.
        if rules.is_empty() {
            let known = Vec::from_iter(claims.keys().map(String::as_str)).join(" ");
            tracing::info!(
                name,
                claims = known,
                "no rule of single sign-on matches a login"
            );
            let text =
                format!("no rule gives {name} a role: an admin adds one with `blixard sso allow`");
            return Err(Fault::new(FaultKind::Forbidden, text));
        }

        let text = |claim: &str| {
            claims
                .get(claim)
                .and_then(|it| it.as_str())
                .unwrap_or_default()
        };
        let identity = Identity::new(text("iss").to_owned(), text("sub").to_owned());
        let sign_in = SignIn::new(key, name, identity, rules.into_iter().collect());
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(self.inner.me),
            change: Change::Team(TeamChange::SignIn(sign_in)),
        };
        raft.propose(&command).await??;

        copies::update_client(raft, &self.inner.transport, key);
        let view = raft.read(|state| client_view(state, key));
        view.ok_or_else(|| Fault::not_found("the login has ended right after it began"))
    }
}
