//! Requests about projects, grants and single sign-on.

use anyhow::anyhow;
use axum::body::Body;
use blixard_core::{EndpointId, IdentityProvider, ProjectName, RuleId, SignOnRule};
use blixard_transport::{Connection, Protocol, http as wire};
use futures::StreamExt;
use http::{HeaderValue, Method, Request};

use super::{ANSWER_TIMEOUT, Client, ClientError, answer_of, bytes_of, lines_of, unreachable};
use crate::headers::{ALL_PROJECTS, PROJECT_HEADER};
use crate::views::{
    ClientView, ProjectView, PutGrant, PutProject, RuleView, SignInLine, SignInRequest, SignOnView,
};

impl Client {
    /// Returns a client that looks up names in a project, and lists only that project. With `None`, the lists cover all
    /// projects that the client's key may see. A client that has not called this sees only the project `default`, or
    /// the only project in which its key has a role.
    #[must_use]
    pub fn in_project(self, project: Option<&ProjectName>) -> Self {
        let text = match project {
            Some(project) => project.as_str(),
            None => ALL_PROJECTS,
        };
        Self {
            project: HeaderValue::from_str(text).ok().map(Into::into),
            ..self
        }
    }

    /// Returns the project that was chosen with [`Self::in_project`].
    pub fn chosen_project(&self) -> Option<ProjectName> {
        self.project.as_ref()?.to_str().ok()?.parse().ok()
    }

    /// Returns this client with its roles.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn caller(&self) -> Result<ClientView, ClientError> {
        self.get("/v1/caller").await
    }

    /// Returns the project in which the nodes look up a name from this client if the name has no project.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn home_project(&self) -> Result<ProjectName, ClientError> {
        if let Some(project) = self.chosen_project() {
            return Ok(project);
        }
        let grants = match self.caller().await {
            Ok(caller) => caller.grants,
            Err(error) if error.needs_upgrade() => Vec::new(),
            Err(error) => return Err(error),
        };
        // The time does not matter, because the node has left out the grants that have ended.
        let rights = blixard_core::Rights::of(&grants, blixard_core::UnixMs(0));
        Ok(rights.only_project().cloned().unwrap_or_default())
    }

    /// Adds the project to a request, unless its author has named one.
    pub(super) fn with_project(&self, mut request: Request<Body>) -> Request<Body> {
        if let Some(project) = &self.project {
            request
                .headers_mut()
                .entry(PROJECT_HEADER)
                .or_insert_with(|| HeaderValue::clone(project));
        }
        request
    }

    /// Lists the projects in which the client has a role.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn projects(&self) -> Result<Vec<ProjectView>, ClientError> {
        self.get("/v1/projects").await
    }

    /// Returns a project.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn project(&self, name: &ProjectName) -> Result<ProjectView, ClientError> {
        self.get(&format!("/v1/projects/{name}")).await
    }

    /// Creates or changes a project.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put_project(&self, request: &PutProject) -> Result<ProjectView, ClientError> {
        let path = format!("/v1/projects/{}", request.definition.name);
        self.call(Method::PUT, &path, Some(request)).await
    }

    /// Deletes an empty project, with its grants and rules.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_project(&self, name: &ProjectName) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/projects/{name}"), None::<&()>)
            .await
    }

    /// Gives a client a role. The role may expire, and may be limited to one project.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put_grant(
        &self,
        client: EndpointId,
        request: &PutGrant,
    ) -> Result<ClientView, ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/clients/{client}/grants"),
            Some(request),
        )
        .await
    }

    /// Takes from a client its roles in a project or, without one, those for the whole cluster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn revoke_grant(
        &self,
        client: EndpointId,
        project: Option<&ProjectName>,
    ) -> Result<(), ClientError> {
        let query = super::optional_query("?project", project);
        let path = format!("/v1/clients/{client}/grants{query}");
        self.call(Method::DELETE, &path, None::<&()>).await
    }

    /// Returns the identity provider and the rules of single sign-on.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn sign_on(&self) -> Result<SignOnView, ClientError> {
        self.get("/v1/sign-on").await
    }

    /// Sets the identity provider, or removes it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn set_provider(
        &self,
        provider: Option<&IdentityProvider>,
    ) -> Result<SignOnView, ClientError> {
        let method = match provider {
            Some(_) => Method::PUT,
            None => Method::DELETE,
        };
        self.call(method, "/v1/sign-on", provider).await
    }

    /// Adds a rule of single sign-on.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn add_rule(&self, rule: &SignOnRule) -> Result<RuleView, ClientError> {
        self.call(Method::POST, "/v1/sign-on/rules", Some(rule))
            .await
    }

    /// Removes a rule of single sign-on, and the roles that it has given.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn remove_rule(&self, id: RuleId) -> Result<(), ClientError> {
        self.call(
            Method::DELETE,
            &format!("/v1/sign-on/rules/{id}"),
            None::<&()>,
        )
        .await
    }

    /// Gets roles for this client's key by single sign-on. Without a token, `prompt` gets a URL and a code for the user.
    ///
    /// # Errors
    /// When the user or the provider refuses, or no rule matches.
    pub async fn sign_in(
        &self,
        token: Option<String>,
        prompt: impl Fn(&str, &str),
    ) -> Result<ClientView, ClientError> {
        let body = serde_json::to_vec(&SignInRequest { token }).map_err(unreachable)?;
        let request = Request::post("/login")
            .header(http::header::HOST, "blixard")
            .header(http::header::CONTENT_TYPE, "application/json");
        let request = request.body(Body::from(body)).map_err(unreachable)?;
        let connection = self.connect_for_login().await?;
        let answer = wire::send(&connection, request).await;
        let answer =
            answer_of(answer.map_err(|error| self.send_failure(&connection, error))?).await?;

        let mut lines = lines_of::<SignInLine>(bytes_of(answer), "the login");
        loop {
            let line = tokio::time::timeout(ANSWER_TIMEOUT, lines.next()).await;
            let line = line
                .ok()
                .flatten()
                .unwrap_or_else(|| Err(anyhow!("the login has no result")));
            let line = line.map_err(ClientError::Lost)?;
            if let (Some(url), Some(code)) = (&line.url, &line.code) {
                prompt(url, code);
            }
            if let Some(fault) = line.fault {
                return Err(fault.into());
            }
            if let Some(client) = line.client {
                return Ok(client);
            }
        }
    }

    /// Connects to the first node that answers. Each login has a connection of its own.
    async fn connect_for_login(&self) -> Result<Connection, ClientError> {
        if self.peers.is_empty() {
            return Err(unreachable(anyhow!("the client knows no node")));
        }
        let dials = self
            .peers
            .iter()
            .map(|peer| Box::pin(self.transport.dial(peer, Protocol::Login)));
        let dialled = futures::future::select_ok(dials).await;
        let advice = "a login needs a node of release 0.4.0 that this host reaches without a relay";
        dialled
            .map(|(connection, _)| connection)
            .map_err(|error| unreachable(anyhow::Error::from(error).context(advice)))
    }
}
