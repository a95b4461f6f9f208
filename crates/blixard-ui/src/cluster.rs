//! The way of a browser's requests to the cluster.

use axum::body::Body;
use axum::response::Response;
use blixard_api::headers::{ALL_PROJECTS, PROJECT_HEADER};
use blixard_api::{Client, ClientError, Fault, FaultKind, LocalApi, Proxy};
use blixard_core::{EndpointId, ProjectName, VmName};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{Method, Request};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};

/// Largest answer that the server reads itself.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Both directions of a connection to a guest.
pub(crate) type Duplex =
    tokio::io::Join<Box<dyn AsyncRead + Unpin + Send>, Box<dyn AsyncWrite + Unpin + Send>>;

/// Control API behind a dashboard.
pub(crate) enum Cluster {
    /// A client with the key of the only user.
    Remote(Client, Proxy),
    /// The node that serves the dashboard, which acts for the user of each session.
    Local(LocalApi),
}

fn boxed(
    opened: Result<impl AsyncRead + AsyncWrite + Send + 'static, ClientError>,
) -> Result<Duplex, Fault> {
    let (output, input) = tokio::io::split(opened.map_err(|error| match error {
        ClientError::Fault(fault) => fault,
        error => unavailable(error),
    })?);
    Ok(tokio::io::join(Box::new(output), Box::new(input)))
}

/// Returns the fault for an error of a connection.
pub(crate) fn unavailable(error: impl Into<anyhow::Error>) -> Fault {
    Fault::new(FaultKind::Unavailable, format!("{:#}", error.into()))
}

/// Gives the fault of a node before release 0.4.0 its code, so that no page reads its message.
async fn with_code(response: Response) -> Response {
    if !response.status().is_client_error() && !response.status().is_server_error() {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let sent = axum::body::to_bytes(body, ANSWER_BYTES_MAX).await;
    let sent = sent.unwrap_or_default();
    let completed = Fault::decode(&sent).and_then(|fault| serde_json::to_vec(&fault).ok());
    let body = completed.unwrap_or_else(|| sent.to_vec());
    head.headers.insert(CONTENT_LENGTH, body.len().into());
    Response::from_parts(head, body.into())
}

impl Cluster {
    pub(crate) async fn forward(&self, user: EndpointId, request: Request<Body>) -> Response {
        match self {
            Self::Remote(_, proxy) => with_code(proxy.forward(request).await).await,
            Self::Local(api) => api.forward(user, request).await,
        }
    }

    /// Sends a request of the server itself, and returns the body of a successful answer. Without a project, it
    /// concerns all that the user may see.
    pub(crate) async fn send(
        &self,
        user: EndpointId,
        project: Option<&ProjectName>,
        method: Method,
        path: &str,
        body: Body,
    ) -> Result<Body, Fault> {
        let kind = if path == "/v1/blobs" {
            "application/octet-stream"
        } else {
            "application/json"
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(CONTENT_TYPE, kind)
            .header(
                PROJECT_HEADER,
                project.map_or(ALL_PROJECTS, ProjectName::as_str),
            )
            .body(body);
        let request =
            request.map_err(|error| Fault::new(FaultKind::BadRequest, error.to_string()))?;
        let (head, body) = self.forward(user, request).await.into_parts();
        if head.status.is_success() {
            return Ok(body);
        }
        let unknown = |_| {
            Fault::new(
                FaultKind::Internal,
                format!("the node answered {}", head.status),
            )
        };
        Err(json(body).await.unwrap_or_else(unknown))
    }

    /// Like [`Self::send`], for an answer in JSON.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        user: EndpointId,
        method: Method,
        path: &str,
        body: impl Into<Body>,
    ) -> Result<T, Fault> {
        json(self.send(user, None, method, path, body.into()).await?).await
    }

    pub(crate) async fn console(&self, user: EndpointId, vm: &VmName) -> Result<Duplex, Fault> {
        match self {
            Self::Remote(client, _) => boxed(client.vm_console(vm).await),
            Self::Local(api) => boxed(api.vm_console(user, vm).await),
        }
    }

    pub(crate) async fn screen(&self, user: EndpointId, vm: &VmName) -> Result<Duplex, Fault> {
        match self {
            Self::Remote(client, _) => boxed(client.tunnel_to_screen(vm).await),
            Self::Local(api) => boxed(api.tunnel_to_screen(user, vm).await),
        }
    }

    pub(crate) async fn ssh(&self, user: EndpointId, vm: &VmName) -> Result<Duplex, Fault> {
        match self {
            Self::Remote(client, _) => boxed(client.tunnel_to_ssh(vm).await),
            Self::Local(api) => boxed(api.tunnel_to_ssh(user, vm).await),
        }
    }

    /// Waits until the sessions of a user have to end. Nodes close the connections of a remote client themselves.
    pub(crate) async fn revoked(&self, user: EndpointId) {
        match self {
            Self::Remote(..) => std::future::pending().await,
            Self::Local(api) => api.revoked(user).await,
        }
    }
}

/// Reads a short body.
pub(crate) async fn json<T: DeserializeOwned>(body: Body) -> Result<T, Fault> {
    let bytes = axum::body::to_bytes(body, ANSWER_BYTES_MAX)
        .await
        .map_err(unavailable)?;
    serde_json::from_slice(&bytes)
        .map_err(|error| Fault::new(FaultKind::BadRequest, error.to_string()))
}
