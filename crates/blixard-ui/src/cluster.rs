//! The way of a browser's requests to the cluster.

use axum::body::Body;
use axum::response::Response;
use blixard_api::{Client, ClientError, LocalApi, Proxy};
use blixard_core::{EndpointId, VmName};
use http::Request;
use tokio::io::{AsyncRead, AsyncWrite};

/// Both directions of a console or a screen.
pub(crate) type Duplex = (Box<dyn AsyncRead + Unpin + Send>, Box<dyn AsyncWrite + Unpin + Send>);

/// Control API behind a dashboard.
pub(crate) enum Cluster {
    /// A client with the key of the only user.
    Remote(Client, Proxy),
    /// The node that serves the dashboard, which acts for the user of each session.
    Local(LocalApi),
}

fn split(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Duplex {
    let (output, input) = tokio::io::split(stream);
    (Box::new(output), Box::new(input))
}

impl Cluster {
    pub(crate) async fn forward(&self, user: EndpointId, request: Request<Body>) -> Response {
        match self {
            Self::Remote(_, proxy) => proxy.forward(request).await,
            Self::Local(api) => api.forward(user, request).await,
        }
    }

    pub(crate) async fn console(&self, user: EndpointId, vm: &VmName) -> Result<Duplex, ClientError> {
        match self {
            Self::Remote(client, _) => client.vm_console(vm).await.map(split),
            Self::Local(api) => api.vm_console(user, vm).await.map(split),
        }
    }

    pub(crate) async fn screen(&self, user: EndpointId, vm: &VmName) -> Result<Duplex, ClientError> {
        match self {
            Self::Remote(client, _) => client.tunnel_to_screen(vm).await.map(split),
            Self::Local(api) => api.tunnel_to_screen(user, vm).await.map(split),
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
