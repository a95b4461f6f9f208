//! Single sign-on: the identity provider of a cluster, and the rules that turn the claims of a user into grants.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::claims;
use super::refusal::TeamRefusal;
use crate::access::Identity;
use crate::cluster::ClientRole;
use crate::limits::{self, Checked, LABELS_MAX, SIGN_ON_TEXT_BYTES_MAX, SIGN_ON_TTL_S_MAX};
use crate::{EndpointId, ProjectName, RuleId};

/// Time for which the grants of a user hold, unless the provider has another: a working day.
const USER_TTL_S: u64 = 12 * 60 * 60;
/// Time for which the grants of a CI job hold, unless its rule has another.
const JOB_TTL_S: u64 = 60 * 60;
/// Most bytes of all certificates of a provider. One certificate takes up to 2 KiB.
const CERTIFICATES_BYTES_MAX: usize = 16 << 10;
/// Claims that all tokens of an issuer may share, so that they name no user or job.
const GENERAL_CLAIMS: [&str; 3] = ["iss", "aud", "azp"];

/// Provider of OpenID Connect at which users sign in.
#[derive(Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IdentityProvider {
    /// URL of the issuer, as its tokens have it.
    pub issuer: String,
    /// Id of the cluster's client at the provider.
    pub client_id: String,
    /// Secret of that client, unless it is a public one. The API never returns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// Scopes to ask for, besides `openid`. Without any, those of `profile`, `email` and `groups` that the provider has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scopes: Vec<String>,
    /// Seconds for which the grants of a login hold. Without a value, 12 hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = SIGN_ON_TTL_S_MAX))]
    pub ttl_s: Option<u64>,
    /// Certificates in PEM that replace the host's authorities for this issuer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificates: Option<String>,
    /// Client for `blixard login`, at a provider whose clients have only one flow each.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_client: Option<DeviceClient>,
}

/// Second client at an identity provider, for the device flow.
#[derive(Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DeviceClient {
    /// Id of the client.
    pub id: String,
    /// Its secret, unless it is a public one. The API never returns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
}

impl DeviceClient {
    /// Describes a client.
    pub fn new(id: String, secret: Option<String>) -> Self {
        Self { id, secret }
    }
}

impl fmt::Debug for IdentityProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IdentityProvider({})", self.issuer)
    }
}

impl IdentityProvider {
    /// Creates a provider with a public client.
    pub fn new(issuer: String, client_id: String) -> Self {
        Self {
            issuer,
            client_id,
            client_secret: None,
            scopes: Vec::new(),
            ttl_s: None,
            certificates: None,
            device_client: None,
        }
    }

    /// Returns the seconds for which the grants of a login hold.
    pub fn login_ttl_s(&self) -> u64 {
        self.ttl_s.unwrap_or(USER_TTL_S)
    }

    /// Checks its values against their limits.
    ///
    /// # Errors
    /// The first limit that it exceeds.
    pub fn check(&self) -> Checked {
        check_text("the issuer", &self.issuer)?;
        check_text("the id of the client", &self.client_id)?;
        if let Some(secret) = &self.client_secret {
            check_text("the secret of the client", secret)?;
        }
        if let Some(DeviceClient { id, secret }) = &self.device_client {
            check_text("the id of the device client", id)?;
            if let Some(secret) = secret {
                check_text("the secret of the device client", secret)?;
            }
        }
        limits::at_most("scopes", self.scopes.len(), LABELS_MAX)?;
        for scope in &self.scopes {
            check_text("a scope", scope)?;
        }
        let bytes = self.certificates.as_ref().map_or(0, String::len);
        limits::at_most("bytes of certificates", bytes, CERTIFICATES_BYTES_MAX)?;
        check_ttl(self.ttl_s)
    }
}

fn check_text(what: &str, text: &str) -> Checked {
    limits::text(what, text, SIGN_ON_TEXT_BYTES_MAX)
}

fn check_ttl(ttl_s: Option<u64>) -> Checked {
    if ttl_s.is_none_or(|ttl_s| (1..=SIGN_ON_TTL_S_MAX).contains(&ttl_s)) {
        return Ok(());
    }
    Err(TeamRefusal::LoginTimeOutOfRange.into())
}

/// Rule that gives a role to each user or CI job whose token has some claims.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignOnRule {
    /// Values that the claims must have or contain, such as `groups: shop`. A `*` at the end stands for any rest,
    /// and `*@example.org` for each address of a domain.
    pub claims: BTreeMap<String, String>,
    /// Role to give.
    pub role: ClientRole,
    /// Project in which the role holds. Without a value, the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectName>,
    /// Issuer of the tokens of CI jobs. Without a value, the rule is for the users of the cluster's provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// Seconds for which the role holds. Without a value, the time of the provider, or an hour for a CI job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = SIGN_ON_TTL_S_MAX))]
    pub ttl_s: Option<u64>,
}

impl SignOnRule {
    /// Creates a rule for the users of the cluster's provider, in the whole cluster.
    pub fn new(claims: BTreeMap<String, String>, role: ClientRole) -> Self {
        Self {
            claims,
            role,
            project: None,
            issuer: None,
            ttl_s: None,
        }
    }

    /// Returns the hash of the rule. Equal rules are one rule.
    pub fn id(&self) -> RuleId {
        let json = serde_json::to_vec(self).expect("plain data always encodes into memory");
        let mut id = RuleId([0; 8]);
        blake3::Hasher::new()
            .update(&json)
            .finalize_xof()
            .fill(&mut id.0);
        id
    }

    /// Returns true if verified claims meet all conditions.
    pub fn matches(&self, claims: &Map<String, Value>) -> bool {
        self.claims
            .iter()
            .all(|(name, wanted)| claims::has(claims, name, wanted))
    }

    /// Checks a rule that an admin adds. `provider` is the issuer of the cluster's users. The state may have rules from
    /// before these checks.
    ///
    /// # Errors
    /// When the rule exceeds a limit, can never match, or would admit all the world.
    #[doc(hidden)]
    pub fn check_new(&self, provider: Option<&str>) -> Checked {
        self.check()?;
        for (name, value) in &self.claims {
            claims::check_pattern(name, value)?;
        }
        match self.issuer.as_deref().or(provider) {
            Some(issuer) => self.check_names_owner(issuer),
            None => Ok(()),
        }
    }

    /// Checks that the rule does not admit any customer of an issuer that all the world uses.
    ///
    /// # Errors
    /// With the claims that the rule could name.
    #[doc(hidden)]
    pub fn check_names_owner(&self, issuer: &str) -> Checked {
        claims::check_names_owner(&self.claims, issuer)
    }

    /// Returns the reason why the rule cannot match, if the issuer has withheld or not verified a claim that it names.
    #[doc(hidden)]
    pub fn obstacle_in(&self, claims: &Map<String, Value>) -> Option<&'static str> {
        let mut conditions = self.claims.iter();
        conditions.find_map(|(name, wanted)| claims::obstacle(claims, name, wanted))
    }

    /// Returns the seconds for which its grants hold.
    pub(crate) fn grant_ttl_s(&self, provider: Option<&IdentityProvider>) -> u64 {
        let usual = match (&self.issuer, provider) {
            (None, Some(provider)) => provider.login_ttl_s(),
            _ => JOB_TTL_S,
        };
        self.ttl_s.unwrap_or(usual)
    }

    pub(crate) fn check(&self) -> Checked {
        limits::at_most("claims", self.claims.len(), LABELS_MAX)?;
        for (name, value) in &self.claims {
            check_text("the name of a claim", name)?;
            check_text("the value of a claim", value)?;
        }
        if let Some(issuer) = &self.issuer {
            check_text("the issuer", issuer)?;
        }

        // Any customer of a public issuer can get a token from it.
        let is_specific = |(name, value): (&String, &String)| {
            !GENERAL_CLAIMS.contains(&name.as_str()) && value != "*"
        };
        if !self.claims.iter().any(is_specific) {
            return Err(TeamRefusal::RuleAdmitsAll.into());
        }
        check_ttl(self.ttl_s)
    }
}

impl fmt::Display for SignOnRule {
    /// Writes its conditions and its grant, each as `KEY=VALUE`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, value) in &self.claims {
            write!(f, "{name}={value} ")?;
        }
        write!(f, "role={}", self.role)?;
        if let Some(project) = &self.project {
            write!(f, " project={project}")?;
        }
        if let Some(issuer) = &self.issuer {
            write!(f, " issuer={issuer}")?;
        }
        Ok(())
    }
}

/// Report of a node that has verified the token of a user or CI job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SignIn {
    /// Key that gets the grants.
    pub key: EndpointId,
    /// Name for people.
    pub name: String,
    /// Owner of the token.
    pub identity: Identity,
    /// Rules that its claims match.
    pub rules: BTreeSet<RuleId>,
}

impl SignIn {
    /// Creates the report.
    pub fn new(key: EndpointId, name: String, identity: Identity, rules: BTreeSet<RuleId>) -> Self {
        Self {
            key,
            name,
            identity,
            rules,
        }
    }
}
