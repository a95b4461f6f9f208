//! The state that all connections of a proxy share.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use blixard_hypervisor::router::BackendRequest;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::backend::{Backend, SocketSlot};
use crate::clients::Clients;
use crate::failure::Failure;
use crate::limits::Limits;
use crate::router::RouterLink;
use crate::routes::{Route, Routes};

pub(crate) struct Proxy {
    pub(crate) limits: Limits,
    pub(crate) clients: Arc<Clients>,
    pub(crate) router: Arc<RouterLink>,
    pub(crate) routes: Routes,
    /// Cancelled when the proxy stops accepting, and asks its clients to reconnect.
    pub(crate) draining: CancellationToken,
    backend_sockets: Arc<Semaphore>,
}

impl Proxy {
    pub(crate) fn new(limits: Limits) -> io::Result<Arc<Self>> {
        let router = Arc::new(RouterLink::start()?);
        Ok(Arc::new(Self {
            limits,
            clients: Clients::new(limits),
            routes: Routes::new(limits, router.clone()),
            router,
            draining: CancellationToken::new(),
            backend_sockets: Arc::new(Semaphore::new(limits.backend_sockets)),
        }))
    }

    /// Connects to a backend, within the quotas of sockets. With `client`, the guest sees that address.
    pub(crate) async fn connect(
        &self,
        route: &Route,
        backend: &Backend,
        client: Option<IpAddr>,
    ) -> Result<(TcpStream, SocketSlot), Failure> {
        let (Ok(of_name), Ok(of_proxy)) = (
            route.sockets.clone().try_acquire_owned(),
            self.backend_sockets.clone().try_acquire_owned(),
        ) else {
            return Err(Failure::NoSockets);
        };
        let slot = SocketSlot {
            _of_name: of_name,
            _of_proxy: of_proxy,
        };

        let request = BackendRequest {
            backend: backend.address,
            client,
        };
        let connected = timeout(self.limits.connect, self.router.connect(request)).await;
        Ok((connected.map_err(|_| Failure::Silent)??, slot))
    }
}
