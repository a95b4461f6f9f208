//! The flows by which a user signs in: the device flow for a terminal, and the code flow for a browser.

use std::sync::atomic::Ordering;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use reqwest::{RequestBuilder, Url};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::issuer::call;
use crate::{Claims, Issuer, LoginError, Token, check_url, quoted};

/// Scopes that are asked for unless an admin has chosen some, as far as the issuer has them.
const USUAL_SCOPES: [&str; 3] = ["profile", "email", "groups"];
/// Longest time that a user gets to confirm a device.
const DEVICE_S_MAX: u64 = 15 * 60;
/// Seconds between two polls, unless the issuer names an interval. The wait also grows by this much when the issuer
/// asks to slow down, or is unreachable.
const POLL_S: u64 = 5;

/// The cluster as a client of its identity provider.
pub struct RelyingParty<'a> {
    /// The provider.
    pub issuer: Issuer,
    /// Id of the client.
    pub client_id: &'a str,
    /// Its secret, unless it is a public client.
    pub client_secret: Option<&'a str>,
    /// Scopes that an admin has chosen.
    pub scopes: &'a [String],
}

/// Device flow that waits for its user.
#[derive(Deserialize)]
pub struct DeviceCode {
    device_code: String,
    /// Code that the user enters or compares.
    pub user_code: String,
    /// Page at which the user does that.
    #[serde(alias = "verification_url")]
    pub verification_uri: String,
    /// The same with the code filled in.
    pub verification_uri_complete: Option<String>,
    expires_in: u64,
    interval: Option<u64>,
    /// PKCE code verifier, if the request for the device code had a code challenge.
    #[serde(skip)]
    verifier: Option<String>,
}

/// Statements of an issuer about a user or CI job.
pub struct Proof {
    /// The verified claims.
    pub claims: Claims,
    /// Reason why further claims may be missing.
    pub withheld: Option<String>,
}

impl From<Claims> for Proof {
    fn from(claims: Claims) -> Self {
        Self {
            claims,
            withheld: None,
        }
    }
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: Option<String>,
}

/// Code flow of one browser. Its state, nonce and PKCE verifier are derived from one secret, which only a cookie of
/// that browser has.
#[derive(Clone, Copy)]
pub struct CodeFlow<'a> {
    /// The secret.
    pub secret: &'a str,
    /// Page to which the issuer sends the browser back.
    pub redirect_uri: &'a str,
}

fn hash(text: &str) -> String {
    BASE64URL_NOPAD.encode(digest(&SHA256, text.as_bytes()).as_ref())
}

impl CodeFlow<'_> {
    fn derive(&self, purpose: &str) -> String {
        hash(&format!("{purpose} {}", self.secret))
    }

    /// Returns the code in the query with which the browser has come back.
    ///
    /// # Errors
    /// When the query belongs to the login of another browser, or has an error.
    pub fn code_in(&self, query: &str) -> Result<String, LoginError> {
        if value_in(query, "state") != Some(self.derive("state")) {
            return Err(LoginError::BadToken(
                "its state belongs to another login".to_owned(),
            ));
        }
        value_in(query, "code").ok_or_else(|| {
            let code = value_in(query, "error").unwrap_or_else(|| "no code".to_owned());
            LoginError::refused(&code, value_in(query, "error_description").as_deref())
        })
    }
}

fn value_in(query: &str, name: &str) -> Option<String> {
    let (_, value) = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name)?;
    Some(value.into_owned())
}

fn endpoint(url: Option<&String>, flow: &str) -> Result<Url, LoginError> {
    let Some(url) = url else {
        return Err(LoginError::Unusable(format!(
            "the identity provider does not offer the {flow}: an admin has to enable it there"
        )));
    };
    check_url(url)
}

fn encoded(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

/// Returns true for an error that may mean that the issuer expects the client's secret in the other place: form or
/// header. Some issuers send no OAuth error in that case, so `Unusable` counts too.
fn refuses_client(error: &LoginError) -> bool {
    match error {
        LoginError::Refused { code, .. } => {
            ["invalid_client", "unauthorized_client"].contains(&code.as_str())
        }
        LoginError::Unusable(_) => true,
        LoginError::Unreachable(_) | LoginError::BadToken(_) => false,
    }
}

impl RelyingParty<'_> {
    fn scope(&self) -> String {
        let supported = &self.issuer.metadata.scopes_supported;
        let mut scopes = vec!["openid"];
        if self.scopes.is_empty() {
            for scope in USUAL_SCOPES {
                if supported.iter().any(|offered| offered == scope) {
                    scopes.push(scope);
                }
            }
        }
        scopes.extend(
            self.scopes
                .iter()
                .map(String::as_str)
                .filter(|scope| *scope != "openid"),
        );
        scopes.join(" ")
    }

    /// Returns a request with a form, in the name of the client.
    fn request(
        &self,
        url: Url,
        fields: &[(&str, &str)],
        is_secret_in_form: bool,
    ) -> RequestBuilder {
        let mut request = self.issuer.http.post(url);
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.extend_pairs(fields)
            .append_pair("client_id", self.client_id);
        match self.client_secret {
            Some(secret) if is_secret_in_form => {
                form.append_pair("client_secret", secret);
            }
            Some(secret) => {
                request = request.basic_auth(encoded(self.client_id), Some(encoded(secret)))
            }
            None => {}
        }
        request
            .header("content-type", "application/x-www-form-urlencoded")
            .body(form.finish())
    }

    /// Sends a form in the name of the client. The client's secret goes either in the form or in the header
    /// `Authorization`. An issuer lists the ways that any of its clients may use, but may allow this client only one of
    /// them. So if the issuer refuses the client, this tries the other way, and remembers it unless it is refused too.
    async fn post<T: DeserializeOwned>(
        &self,
        url: &Url,
        fields: &[(&str, &str)],
        what: &str,
    ) -> Result<T, LoginError> {
        let way = &self.issuer.takes_secret_in_form;
        let is_in_form = way.load(Ordering::Relaxed);
        let refusal = match call(self.request(url.clone(), fields, is_in_form), what).await {
            Err(error) if self.client_secret.is_some() && refuses_client(&error) => error,
            result => return result,
        };
        match call(self.request(url.clone(), fields, !is_in_form), what).await {
            Err(error) if refuses_client(&error) => Err(refusal),
            result => {
                way.store(!is_in_form, Ordering::Relaxed);
                result
            }
        }
    }

    /// Begins a device flow. `secret` is a random text for PKCE.
    ///
    /// # Errors
    /// When the issuer does not offer or refuses it.
    pub async fn begin_device_flow(&self, secret: &str) -> Result<DeviceCode, LoginError> {
        let metadata = &self.issuer.metadata;
        let url = endpoint(
            metadata.device_authorization_endpoint.as_ref(),
            "device flow",
        )?;
        let mut methods = metadata.code_challenge_methods_supported.iter();
        if methods.any(|method| method == "S256") {
            // Keycloak demands PKCE here if the client is configured to require it. The standard of the device flow has
            // no PKCE, so the request is repeated without it if the issuer calls it invalid.
            match self.device_code(&url, Some(hash(secret))).await {
                Err(LoginError::Refused { code, .. }) if code == "invalid_request" => {}
                result => return result,
            }
        }
        self.device_code(&url, None).await
    }

    async fn device_code(
        &self,
        url: &Url,
        verifier: Option<String>,
    ) -> Result<DeviceCode, LoginError> {
        let scope = self.scope();
        let challenge = verifier.as_deref().map(hash);
        let mut fields = vec![("scope", scope.as_str())];
        if let Some(challenge) = &challenge {
            fields.extend([
                ("code_challenge", challenge.as_str()),
                ("code_challenge_method", "S256"),
            ]);
        }
        let mut code: DeviceCode = self.post(url, &fields, "a device code").await?;
        code.user_code = quoted(&code.user_code);
        code.verifier = verifier;
        Ok(code)
    }

    /// Waits until the user has confirmed a device, and returns the user's claims.
    ///
    /// # Errors
    /// When the user refuses, or the code expires.
    pub async fn await_device(&self, code: &DeviceCode) -> Result<Proof, LoginError> {
        let mut fields = vec![
            ("grant_type", "urn:ietf:params:oauth:grant-type:device_code"),
            ("device_code", &code.device_code),
        ];
        if let Some(verifier) = &code.verifier {
            fields.push(("code_verifier", verifier));
        }
        let deadline = Instant::now() + Duration::from_secs(code.expires_in.min(DEVICE_S_MAX));
        let mut wait_s = code.interval.unwrap_or(POLL_S).clamp(1, 60);
        while Instant::now() < deadline {
            tokio::time::sleep(Duration::from_secs(wait_s)).await;
            match self.tokens_for(&fields).await {
                Ok(tokens) => return self.claims_of(tokens, None).await,
                Err(LoginError::Refused { code, .. }) if code == "authorization_pending" => {}
                Err(LoginError::Refused { code, .. }) if code == "slow_down" => wait_s += POLL_S,
                Err(LoginError::Unreachable(_)) => wait_s += POLL_S,
                Err(error) => return Err(error),
            }
        }
        Err(LoginError::refused(
            "expired_token",
            Some("the code was not confirmed in time"),
        ))
    }

    /// Returns the page of the issuer at which a browser signs in.
    ///
    /// # Errors
    /// When the issuer has none.
    pub fn authorization_url(&self, flow: CodeFlow<'_>) -> Result<String, LoginError> {
        let mut url = endpoint(
            self.issuer.metadata.authorization_endpoint.as_ref(),
            "code flow",
        )?;
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", self.client_id)
            .append_pair("redirect_uri", flow.redirect_uri)
            .append_pair("scope", &self.scope())
            .append_pair("state", &flow.derive("state"))
            .append_pair("nonce", &flow.derive("nonce"))
            .append_pair("code_challenge", &hash(&flow.derive("verifier")))
            .append_pair("code_challenge_method", "S256");
        Ok(url.into())
    }

    /// Exchanges the code of a browser for the claims of its user.
    ///
    /// # Errors
    /// When the issuer refuses the code, or its token belongs to another login.
    pub async fn redeem(&self, flow: CodeFlow<'_>, code: &str) -> Result<Proof, LoginError> {
        let fields = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", flow.redirect_uri),
            ("code_verifier", &flow.derive("verifier")),
        ];
        let tokens = self.tokens_for(&fields).await?;
        self.claims_of(tokens, Some(&flow.derive("nonce"))).await
    }

    async fn tokens_for(&self, fields: &[(&str, &str)]) -> Result<Tokens, LoginError> {
        let url = endpoint(
            self.issuer.metadata.token_endpoint.as_ref(),
            "token endpoint",
        )?;
        self.post(&url, fields, "an ID token").await
    }

    /// Verifies the ID token, and adds the claims that the issuer gives only on request, as many do with groups.
    async fn claims_of(&self, tokens: Tokens, nonce: Option<&str>) -> Result<Proof, LoginError> {
        let token = Token::decode(&tokens.id_token)?;
        let mut claims = self.issuer.verify(token, self.client_id, nonce).await?;
        let (Some(url), Some(access)) =
            (&self.issuer.metadata.userinfo_endpoint, tokens.access_token)
        else {
            return Ok(claims.into());
        };

        let request = self.issuer.http.get(check_url(url)?).bearer_auth(access);
        match call::<Claims>(request, "the claims of the user").await {
            Ok(more) if more.get("sub") == claims.get("sub") => {
                for (name, value) in more {
                    claims.entry(name).or_insert(value);
                }
            }
            Ok(_) => {
                let reason =
                    "the identity provider describes another user than the token".to_owned();
                return Err(LoginError::BadToken(reason));
            }
            // The login fails, because the missing claims may have groups. Without them, the user could get a lower
            // role than at the next attempt, and lose the other roles.
            Err(LoginError::Unreachable(reason)) => {
                return Err(LoginError::Unreachable(format!(
                    "its endpoint userinfo: {reason}"
                )));
            }
            // Some set-ups never allow this request, and have all claims in the token.
            Err(error) => {
                let withheld = Some(format!("the endpoint userinfo gives no claims ({error})"));
                return Ok(Proof { claims, withheld });
            }
        }
        Ok(claims.into())
    }
}
