//! CAs that issue certificates by ACME, and the cluster's account at each.

use serde::{Deserialize, Serialize};

use super::record::PrivateKey;
use super::refusal::DomainRefusal;
use crate::limits::{self, AUTHORITIES_MAX, CERTIFICATE_BYTES_MAX, Checked, check_limit};
use crate::vm::DomainName;
use crate::{Answer, Outcome, Rejection, State};

/// Suffix of the CA for the names that no other CA has.
pub const DEFAULT_SUFFIX: &str = "default";
/// Directory of Let's Encrypt.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Suffixes that are not in the public DNS.
const PRIVATE_SUFFIXES: [&str; 9] = [
    "arpa",
    "example",
    "home",
    "internal",
    "invalid",
    "lan",
    "local",
    "localhost",
    "test",
];
pub(super) const URL_BYTES_MAX: usize = 2048;

/// CA, as an admin has described it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthoritySettings {
    /// URL of its ACME directory.
    pub directory: String,
    /// Certificates in PEM that replace the host's roots for connections to the CA.
    pub roots_pem: Option<String>,
    /// Address at which the CA can reach the admin.
    pub email: Option<String>,
}

/// Account of the cluster at a CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccount {
    /// URL of the account.
    pub url: String,
    /// Its key, as PKCS #8 in Base64.
    pub key: PrivateKey,
    /// Hash of the public key, with which each proxy answers challenges.
    pub thumbprint: String,
}

/// CA with the cluster's account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Authority {
    /// The CA.
    pub settings: AuthoritySettings,
    /// The account.
    pub account: AcmeAccount,
    /// True if a removed host knows the account's key. No proxy then answers for it, and the leader replaces it.
    #[serde(default)]
    pub is_exposed: bool,
}

/// Change of the CA for one suffix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AuthorityChange {
    /// Adds or replaces the CA.
    Set(AuthoritySettings, AcmeAccount),
    /// Deletes the CA. Its certificates stay until they expire.
    Delete,
    /// Replaces the exposed account that has this URL.
    ReplaceAccount(String, AcmeAccount),
}

impl AuthorityChange {
    /// Describes an admin's change for the audit trail.
    pub(crate) fn audit_object(&self, suffix: &str) -> Option<String> {
        match self {
            Self::Set(settings, _) => Some(format!("acme {suffix} {}", settings.directory)),
            Self::Delete => Some(format!("delete acme {suffix}")),
            Self::ReplaceAccount(..) => None,
        }
    }
}

impl State {
    /// Returns the CA with the longest suffix of a name, or else the default one.
    ///
    /// # Errors
    /// When no CA can issue a certificate for the name.
    pub fn authority_for(&self, name: &DomainName) -> Result<&Authority, Rejection> {
        let mut suffixes = name.suffixes().chain([DEFAULT_SUFFIX]);
        let Some(authority) = suffixes.find_map(|suffix| self.authorities.get(suffix)) else {
            return Err(DomainRefusal::NoAuthority { name: name.clone() }.into());
        };

        let is_private = name
            .suffixes()
            .any(|suffix| PRIVATE_SUFFIXES.contains(&suffix));
        if is_private && authority.settings.directory == LETS_ENCRYPT {
            return Err(DomainRefusal::IsPrivate { name: name.clone() }.into());
        }
        Ok(authority)
    }

    /// Checks that a CA can be set, before an account is created there.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_authority(&self, suffix: &str, settings: &AuthoritySettings) -> Checked {
        if !DomainName::is_suffix(suffix) {
            return Err(DomainRefusal::InvalidSuffix.into());
        }
        limits::text("the URL", &settings.directory, URL_BYTES_MAX)?;
        if let Some(email) = &settings.email {
            limits::text("the email address", email, URL_BYTES_MAX)?;
        }
        let roots = settings.roots_pem.as_deref().unwrap_or_default();
        limits::at_most("bytes of certificates", roots.len(), CERTIFICATE_BYTES_MAX)?;

        if self.authorities.contains_key(suffix) {
            return Ok(());
        }
        check_limit(self.authorities.len(), AUTHORITIES_MAX, "CAs")
    }
}

fn check_account(account: &AcmeAccount) -> Checked {
    for text in [&account.url, &account.key.0, &account.thumbprint] {
        limits::at_most("bytes in a part of an account", text.len(), URL_BYTES_MAX)?;
    }
    Ok(())
}

pub(crate) fn change_authority(
    state: &mut State,
    suffix: &str,
    change: &AuthorityChange,
) -> Outcome {
    match change {
        AuthorityChange::Set(settings, account) => {
            state.check_authority(suffix, settings)?;
            check_account(account)?;
            // The node may have kept an account while a host was removed.
            let present = state.authorities.get(suffix);
            let is_exposed = present.is_some_and(|old| old.is_exposed && old.account == *account);
            let authority = Authority {
                settings: settings.clone(),
                account: account.clone(),
                is_exposed,
            };
            state.authorities.insert(suffix.to_owned(), authority);

            // The admin may have removed the cause of their failures.
            for settings in state.domains.values_mut() {
                settings.issuance.end_backoff();
            }
        }
        AuthorityChange::Delete => {
            if state.authorities.remove(suffix).is_none() {
                return Err(DomainRefusal::AuthorityNotFound.into());
            }
        }
        AuthorityChange::ReplaceAccount(old_url, account) => {
            check_account(account)?;
            let authority = state.authorities.get_mut(suffix);
            let Some(authority) = authority.filter(|authority| authority.account.url == *old_url)
            else {
                return Err(DomainRefusal::StepIsStale.into());
            };
            authority.account = account.clone();
            authority.is_exposed = false;
        }
    }
    Ok(Answer::Done)
}

/// Has the leader replace all keys that it can, after the removal of a host.
///
/// The proxies answer each challenge of the cluster's account. So a host that has kept the account's key could order
/// certificates for all domains.
pub(crate) fn distrust_keys(state: &mut State) {
    for authority in state.authorities.values_mut() {
        authority.is_exposed = true;
    }
    for settings in state.domains.values_mut() {
        let certificate = settings.certificate.as_ref();
        if certificate.is_some_and(|certificate| certificate.renewal.is_some()) {
            settings.issuance.request();
        }
        settings.issuance.drop_order();
    }
}
