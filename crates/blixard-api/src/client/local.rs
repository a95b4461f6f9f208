//! Requests to the control API of a node in this process, in the name of a client that has proved its key otherwise.

use anyhow::Context;
use axum::body::Body;
use axum::response::IntoResponse;
use blixard_core::{EndpointId, VmName};
use blixard_runtime::tasks;
use http::{HeaderValue, Request, Response, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;

use super::{ClientError, Tunnel, answer_of, upgrade_request};
use crate::fault::Fault;
use crate::headers::{CONSOLE_UPGRADE, TUNNEL_UPGRADE};
use blixard_transport::AccessList;
use blixard_transport::http::{Caller, serve_stream};

/// Buffer of a request in each direction.
const BUFFER_BYTES: usize = 64 << 10;

/// Control API of a node in this process. It checks roles as it does for requests from the network. Cheap to clone.
#[derive(Clone)]
pub struct LocalApi {
    routes: axum::Router,
    access: AccessList,
}

impl LocalApi {
    /// Creates the API from a node's routes and its list of clients.
    pub fn new(routes: axum::Router, access: AccessList) -> Self {
        Self { routes, access }
    }

    /// Returns the response to a request of a client. An error becomes a response with a [`Fault`].
    pub async fn forward(&self, client: EndpointId, mut request: Request<Body>) -> Response<Body> {
        request
            .headers_mut()
            .insert(header::HOST, HeaderValue::from_static("blixard"));
        match self.send(client, request).await {
            Ok(answer) => answer.map(Body::new),
            Err(error) => Fault::from(error).into_response(),
        }
    }

    /// Opens the serial console of a VM. It ends with the connection to the VM's node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vm_console(
        &self,
        client: EndpointId,
        name: &VmName,
    ) -> Result<Tunnel, ClientError> {
        self.upgrade(
            client,
            upgrade_request(&format!("/v1/vms/{name}/console"), CONSOLE_UPGRADE)?,
        )
        .await
    }

    /// Connects to a guest's screen.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tunnel_to_screen(
        &self,
        client: EndpointId,
        name: &VmName,
    ) -> Result<Tunnel, ClientError> {
        self.upgrade(
            client,
            upgrade_request(&format!("/v1/vms/{name}/screen"), TUNNEL_UPGRADE)?,
        )
        .await
    }

    /// Connects to a TCP port of a guest.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tunnel_to_port(
        &self,
        client: EndpointId,
        name: &VmName,
        port: u16,
    ) -> Result<Tunnel, ClientError> {
        self.upgrade(
            client,
            upgrade_request(
                &format!("/v1/vms/{name}/tunnel?port={port}"),
                TUNNEL_UPGRADE,
            )?,
        )
        .await
    }

    /// Connects to the ssh server of a guest, like [`Client::tunnel_to_ssh`](super::Client::tunnel_to_ssh).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tunnel_to_ssh(
        &self,
        client: EndpointId,
        name: &VmName,
    ) -> Result<Tunnel, ClientError> {
        let path = super::guests::path_of_ssh(name);
        self.upgrade(client, upgrade_request(&path, TUNNEL_UPGRADE)?)
            .await
    }

    /// Waits until a client is revoked or gets a lower role. The caller then has to close the client's streams.
    pub async fn revoked(&self, client: EndpointId) {
        self.access.client_revoked(&client).await;
    }

    async fn upgrade(
        &self,
        client: EndpointId,
        request: Request<Body>,
    ) -> Result<Tunnel, ClientError> {
        let sent = self.send(client, request).await;
        let answer = answer_of(sent.map_err(ClientError::Lost)?).await?;
        let stream = hyper::upgrade::on(answer)
            .await
            .map_err(|error| ClientError::Lost(error.into()))?;
        Ok(TokioIo::new(stream))
    }

    async fn send(
        &self,
        client: EndpointId,
        request: Request<Body>,
    ) -> anyhow::Result<Response<Incoming>> {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        // Both tasks end when the response is dropped, and their errors reach its reader.
        tasks::spawn(serve_stream(far, Caller(client), self.routes.clone()));
        let (mut sender, driver) =
            hyper::client::conn::http1::handshake(TokioIo::new(near)).await?;
        tasks::spawn(driver.with_upgrades());
        sender
            .send_request(request)
            .await
            .context("send a request to this node")
    }
}
