//! Logs in to a registry when it asks for that, and again when a token has expired.
//!
//! A registry refuses a request with a challenge. `Basic` asks for the password itself. `Bearer` names a server that
//! gives a token in exchange for the password, or without a login if the image is public.

mod logins;

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use data_encoding::BASE64;
use docker_credential::DockerCredential;
use parking_lot::{Mutex, MutexGuard};
use reqwest::Method;
use reqwest::header::{AUTHORIZATION, HeaderName};
use serde::Deserialize;
use tokio::sync::OnceCell;

use crate::address::Address;
use crate::downloader::Downloader;
use crate::http::{Cause, DownloadResponse, Http, RequestError};
pub(crate) use logins::DOCKER_HUB;

/// The login for one repository.
pub(crate) struct Session {
    downloader: Downloader,
    registry: String,
    repository: String,
    /// Advice for the case that the registry refuses a request.
    pub(crate) if_refused: String,
    login: OnceCell<Option<DockerCredential>>,
    /// Value of the header `Authorization`.
    authorization: Mutex<Option<String>>,
}

#[derive(Deserialize)]
struct TokenAnswer {
    token: Option<String>,
    /// OAuth's name for `token`.
    access_token: Option<String>,
}

impl Session {
    pub(crate) fn new(downloader: &Downloader, registry: &str, repository: &str) -> Self {
        let remedy = if downloader.is_of_user() {
            format!("`docker login {registry}`")
        } else {
            "`blixard image import`, because a node has no logins".to_owned()
        };
        Self {
            downloader: downloader.clone(),
            registry: registry.to_owned(),
            repository: repository.to_owned(),
            // Registries do not tell a private image from a missing one.
            if_refused: format!("check the name of the image; a private one needs {remedy}"),
            login: OnceCell::new(),
            authorization: Mutex::default(),
        }
    }

    /// Returns the advice for the case that the registry limits the number of pulls.
    pub(crate) fn if_limited(&self) -> String {
        if self.has_login() {
            return "the registry limits the pulls of your account: try again later".to_owned();
        }
        format!(
            "the registry limits pulls without a login: try again later, or run `docker login {}` and then this import",
            self.registry
        )
    }

    /// Returns the advice for the case that no connection to the registry succeeds.
    pub(crate) fn if_unreachable(&self) -> String {
        format!(
            "check the name, and `https_proxy` if this host needs a proxy; a registry without HTTPS needs the line \
             `plain_http_registries = [\"{}\"]` in images.toml",
            self.registry
        )
    }

    /// Returns true if the registry has asked for a login, and the user has one.
    pub(crate) fn has_login(&self) -> bool {
        matches!(self.login.get(), Some(Some(_)))
    }

    fn authorization(&self) -> MutexGuard<'_, Option<String>> {
        self.authorization.lock()
    }

    /// Sends a request to the registry. After a challenge, it logs in and repeats the request once.
    pub(crate) async fn send(
        &self,
        http: &Http,
        method: &Method,
        address: &Address,
        headers: &[(HeaderName, String)],
    ) -> anyhow::Result<DownloadResponse> {
        let with_login = || {
            let mut headers = headers.to_vec();
            headers.extend(
                self.authorization()
                    .clone()
                    .map(|value| (AUTHORIZATION, value)),
            );
            headers
        };
        let error = match http.send(method, address, &with_login()).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };

        let refusal = error.downcast_ref::<RequestError>();
        let challenges = refusal
            .map(|refusal| refusal.challenges.clone())
            .unwrap_or_default();
        let Some(authorization) = self.log_in(http, address, &challenges).await? else {
            return Err(error);
        };
        *self.authorization() = Some(authorization);
        http.send(method, address, &with_login()).await
    }

    /// Returns the header that answers one of the challenges, if this client can answer any.
    async fn log_in(
        &self,
        http: &Http,
        registry: &Address,
        challenges: &[String],
    ) -> anyhow::Result<Option<String>> {
        if challenges.is_empty() {
            return Ok(None);
        }
        let find_login = || logins::find(&self.downloader, &self.registry);
        let login = self.login.get_or_init(find_login).await.as_ref();
        let Some(parameters) = challenges
            .iter()
            .find_map(|challenge| bearer_parameters(challenge))
        else {
            return Ok(login.and_then(basic));
        };

        let realm = parameters
            .get("realm")
            .and_then(|realm| registry.join(realm));
        let realm = realm.context("the registry names no server for its tokens")?;
        ensure!(
            realm.url().scheme() == "https" || registry.url().scheme() != "https",
            "the registry asks for a login at {realm}, which lacks HTTPS"
        );
        let service = parameters.get("service").map(String::as_str);

        let mut token = self.request_token(http, &realm, service, login).await;
        if login.is_some() && token.as_ref().is_err_and(is_refusal) {
            // An expired password must not keep a user from a public image.
            let registry = &self.registry;
            self.downloader.note(&format!(
                "warning: {registry} refuses the login that Docker has stored"
            ));
            token = self.request_token(http, &realm, service, None).await;
        }
        let token = token.with_context(|| format!("log in at {realm}"))?;
        Ok(Some(format!("Bearer {token}")))
    }

    async fn request_token(
        &self,
        http: &Http,
        realm: &Address,
        service: Option<&str>,
        login: Option<&DockerCredential>,
    ) -> anyhow::Result<String> {
        // The scope in the challenge is ignored, because it could ask for more rights than this pull needs.
        let scope = format!("repository:{}:pull", self.repository);
        let mut fields = vec![("scope", scope.as_str())];
        fields.extend(service.map(|service| ("service", service)));

        let mut answer = if let Some(DockerCredential::IdentityToken(token)) = login {
            fields.extend([
                ("grant_type", "refresh_token"),
                ("client_id", "blixard"),
                ("refresh_token", token),
            ]);
            let form = form_urlencoded::Serializer::new(String::new())
                .extend_pairs(fields)
                .finish();
            http.post(realm, form).await?
        } else {
            let headers = Vec::from_iter(login.and_then(basic).map(|value| (AUTHORIZATION, value)));
            http.get(&realm.with_query(&fields), &headers).await?
        };

        // The error of the decoder could show the token.
        let decoded = serde_json::from_slice::<TokenAnswer>(&answer.small_content().await?).ok();
        let token = decoded.and_then(|answer| {
            let token = answer.token.filter(|token| !token.is_empty());
            token.or(answer.access_token)
        });
        token.context("the answer has no token")
    }
}

fn is_refusal(error: &anyhow::Error) -> bool {
    let cause = error
        .downcast_ref::<RequestError>()
        .map(|error| error.cause);
    matches!(cause, Some(Cause::Status(status)) if matches!(status.as_u16(), 400 | 401 | 403))
}

fn basic(login: &DockerCredential) -> Option<String> {
    let DockerCredential::UsernamePassword(user, password) = login else {
        return None;
    };
    Some(format!(
        "Basic {}",
        BASE64.encode(format!("{user}:{password}").as_bytes())
    ))
}

/// Returns the parameters of a challenge such as `Bearer realm="https://a.test/token",service=a`.
fn bearer_parameters(challenge: &str) -> Option<BTreeMap<String, String>> {
    let (scheme, mut rest) = challenge.trim().split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }

    let mut parameters = BTreeMap::new();
    while let Some((name, after_name)) = rest.split_once('=') {
        let after_name = after_name.trim_start();
        let (value, after_value) = match after_name.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after_name.split_once(',').unwrap_or((after_name, "")),
        };
        let name = name.trim_matches([',', ' ']).to_ascii_lowercase();
        parameters
            .entry(name)
            .or_insert_with(|| value.trim().to_owned());
        rest = after_value;
    }
    Some(parameters)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn values_of_a_challenge_may_have_commas_or_lack_quotes() {
        let challenge =
            r#"bearer scope="repository:a:pull,push", Service=r.test,realm="https://a.test/t?a=b""#;
        let found = bearer_parameters(challenge).unwrap();
        assert_eq!(
            [&found["realm"], &found["service"]],
            ["https://a.test/t?a=b", "r.test"]
        );
        assert_eq!(bearer_parameters(r#"Basic realm="a""#), None);
    }
}
