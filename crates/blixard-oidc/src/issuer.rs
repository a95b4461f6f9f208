//! An issuer with its endpoints, and the requests to it.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use reqwest::{RequestBuilder, StatusCode, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::{Claims, Expected, KeySet, LoginError, Token, quoted};

/// Time limit of one request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Longest answer. A list of keys with their certificates takes some tens of KiB.
const ANSWER_BYTES_MAX: usize = 512 << 10;

/// Description that an issuer publishes of itself.
#[derive(Debug, Deserialize)]
pub(crate) struct Metadata {
    pub(crate) issuer: String,
    jwks_uri: String,
    // Issuers for CI jobs have none of these endpoints.
    pub(crate) authorization_endpoint: Option<String>,
    pub(crate) device_authorization_endpoint: Option<String>,
    pub(crate) token_endpoint: Option<String>,
    pub(crate) userinfo_endpoint: Option<String>,
    #[serde(default)]
    pub(crate) scopes_supported: Vec<String>,
    #[serde(default)]
    pub(crate) token_endpoint_auth_methods_supported: Vec<String>,
    #[serde(default)]
    pub(crate) code_challenge_methods_supported: Vec<String>,
}

/// Error of OAuth.
#[derive(Deserialize)]
struct Refusal {
    error: String,
    error_description: Option<String>,
}

/// Issuer of ID tokens whose description was read.
#[derive(Debug)]
pub struct Issuer {
    pub(crate) http: reqwest::Client,
    pub(crate) metadata: Metadata,
    /// True if the next request has the client's secret in its form, and not in its header.
    pub(crate) takes_secret_in_form: AtomicBool,
}

/// Parses the URL of an issuer or of one of its endpoints.
///
/// # Errors
/// When the URL has a password, or has no TLS and names another host than this one. Without TLS, each host on the way
/// could sign users in.
pub fn check_url(text: &str) -> Result<Url, LoginError> {
    match Url::parse(text) {
        Ok(url) if is_protected(&url) && url.password().is_none() => Ok(url),
        _ => Err(LoginError::Unusable(
            "the URLs of an identity provider must begin with https://, and have no password"
                .to_owned(),
        )),
    }
}

fn is_protected(url: &Url) -> bool {
    match url.scheme() {
        "https" => true,
        "http" => blixard_outbound::is_loopback(url),
        _ => false,
    }
}

fn unreachable(error: reqwest::Error) -> LoginError {
    let error = error.without_url();
    let first: &dyn std::error::Error = &error;
    let causes = std::iter::successors(Some(first), |&error| error.source());
    LoginError::Unreachable(Vec::from_iter(causes.map(ToString::to_string)).join(": "))
}

fn has_refusal(body: &[u8]) -> bool {
    serde_json::from_slice::<Refusal>(body).is_ok()
}

/// Sends a request, and decodes the answer. `what` names the answer in errors.
pub(crate) async fn call<T: DeserializeOwned>(
    request: RequestBuilder,
    what: &str,
) -> Result<T, LoginError> {
    let request = request
        .timeout(TIMEOUT)
        .header("accept", "application/json");
    let mut answer = request.send().await.map_err(unreachable)?;
    let status = answer.status();
    let mut body = Vec::new();
    while let Some(chunk) = answer.chunk().await.map_err(unreachable)? {
        if body.len() + chunk.len() > ANSWER_BYTES_MAX {
            return Err(LoginError::Unusable(format!(
                "the identity provider sends more than {ANSWER_BYTES_MAX} bytes for {what}"
            )));
        }
        body.extend_from_slice(&chunk);
    }

    if status.is_server_error() || (status == StatusCode::TOO_MANY_REQUESTS && !has_refusal(&body))
    {
        return Err(LoginError::Unreachable(format!("it answers {status}")));
    }
    if let Ok(refusal) = serde_json::from_slice::<Refusal>(&body) {
        return Err(LoginError::refused(
            &refusal.error,
            refusal.error_description.as_deref(),
        ));
    }
    // The decoder's own error is dropped, because it might quote a token.
    match serde_json::from_slice(&body) {
        Ok(decoded) if status.is_success() => Ok(decoded),
        _ => Err(LoginError::Unusable(format!(
            "the identity provider answers {status} without {what}: check the URL of the issuer"
        ))),
    }
}

impl Issuer {
    /// Reads the description of an issuer. `certificates` in PEM replace the host's authorities.
    ///
    /// # Errors
    /// When the issuer does not answer, or describes itself as another.
    pub async fn discover(url: &str, certificates: Option<&str>) -> Result<Self, LoginError> {
        let base = url.trim_end_matches('/');
        let address = check_url(&format!("{base}/.well-known/openid-configuration"))?;
        let http = blixard_outbound::Client::plain(&address, certificates).await;
        let http = http.map_err(|error| LoginError::Unusable(format!("{error:#}")))?;
        let metadata: Metadata = match call(http.get(address), "its description").await {
            // Some providers answer an unknown path with an error of OAuth.
            Err(LoginError::Refused { code, .. }) => {
                return Err(LoginError::Unusable(format!(
                    "the identity provider answers {code} without its description: check the URL of the issuer"
                )));
            }
            result => result?,
        };
        if metadata.issuer.trim_end_matches('/') != base {
            return Err(LoginError::Unusable(format!(
                "the identity provider at {url} calls itself {}: use that URL",
                quoted(&metadata.issuer)
            )));
        }
        // Dex lists both ways, and reads the secret of a device flow only from the form.
        let mut methods = metadata.token_endpoint_auth_methods_supported.iter();
        let takes_secret_in_form = methods.any(|method| method == "client_secret_post").into();
        Ok(Self {
            http,
            metadata,
            takes_secret_in_form,
        })
    }

    /// Returns the URL of the issuer as its tokens have it.
    pub fn url(&self) -> &str {
        &self.metadata.issuer
    }

    /// Verifies a token with the keys that the issuer has now.
    ///
    /// # Errors
    /// When the keys cannot be read, or the token is not for this audience and nonce.
    pub async fn verify(
        &self,
        token: Token,
        audience: &str,
        nonce: Option<&str>,
    ) -> Result<Claims, LoginError> {
        let request = self.http.get(check_url(&self.metadata.jwks_uri)?);
        let keys: KeySet = call(request, "its keys").await?;
        let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let expected = Expected {
            issuer: self.url(),
            audience,
            nonce,
            now_s: since_1970.as_secs(),
        };
        token.verify(&keys, expected)
    }
}
