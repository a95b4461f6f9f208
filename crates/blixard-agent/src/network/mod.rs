//! This node's part in the networks of guests. [`blixard_router`] has the data path on the host.
//!
//! ```text
//! mod.rs        keeps the router and the routes equal to the state
//! router.rs     starts or finds the router, configures it, and binds its published ports
//! mesh.rs       carries packets between the router and other nodes
//! routes.rs     decides where a packet goes, and which packets of other nodes are accepted
//! clients.rs    carries packets between the router and connected clients
//! offers.rs     reports the networks that this host has, and keeps guests on their bridges
//! proxy.rs      keeps the proxy for domains equal to the state
//! traffic.rs    reads the bytes that each guest has sent and received
//! ```

mod clients;
mod config;
mod mesh;
mod offers;
mod proxy;
mod router;
mod routes;
mod traffic;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_consensus::Raft;
use blixard_core::{EndpointId, NodeId, Phase, State, Vm, VmId, VmName};
use blixard_hypervisor::LaunchError;
use blixard_hypervisor::router::lacks_tap;
use blixard_router::control::{Setup, StartError};
use blixard_runtime::metrics::Metrics;
use blixard_runtime::{backoff, tasks};
use blixard_transport::{Handler, Transport};
pub use config::RouterSettings;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use mesh::Mesh;
pub use proxy::{DomainProxy, ProxyReport};
use router::RouterProcess;
pub use router::RouterStatus;

/// Least time between two rounds, so that a burst of changes causes only a few.
const ROUND_WAIT_MIN: Duration = Duration::from_millis(50);
/// Bounds of the wait after a failure of the router or of a port.
const RETRY_WAIT_MIN: Duration = Duration::from_millis(250);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(10);
/// Time for which a node tries to catch up at its start. Without a quorum, its last state applies.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Modules that the network uses.
pub struct NetworkServices {
    /// This node.
    pub me: NodeId,
    /// Its member of the Raft group.
    pub raft: Raft,
    /// Endpoint for the packets to other nodes.
    pub transport: Transport,
    /// Counters of packets.
    pub metrics: Arc<Metrics>,
    /// Settings of the router.
    pub settings: RouterSettings,
    /// Command that starts a router; `None` on a node with the fake driver.
    pub command: Option<Vec<OsString>>,
    /// Folder of the router.
    pub folder: PathBuf,
    /// Root folder of the driver.
    pub vms: PathBuf,
}

/// Private network on one node. Clones share their state.
#[derive(Clone)]
pub struct GuestNetwork {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeId,
    raft: Raft,
    /// Settings for the router, without the part from the state.
    setup: Setup,
    folder: PathBuf,
    vms: PathBuf,
    mesh: Mesh,
    /// Held from a read of the state until the router has it, so that no older state follows a newer one.
    router: Option<Mutex<RouterProcess>>,
    status: Mutex<RouterStatus>,
    /// Whether this host can run a router, once that is known.
    can_route: watch::Sender<Option<bool>>,
    /// Task that carries the packets of each client.
    clients: tokio::sync::Mutex<BTreeMap<EndpointId, JoinHandle<()>>>,
    metrics: Arc<Metrics>,
}

fn is_running(vm: &Vm) -> bool {
    let observed = vm.observed.as_ref();
    observed.is_some_and(|observed| observed.phase == Phase::Running)
}

impl GuestNetwork {
    /// Creates the network. The router starts when a guest needs it.
    pub fn new(services: NetworkServices) -> anyhow::Result<Self> {
        let NetworkServices {
            me,
            raft,
            transport,
            metrics,
            settings,
            command,
            folder,
            vms,
        } = services;
        // Guards have another working directory.
        let folder = std::path::absolute(folder).context("find the folder of the router")?;
        let setup = Setup {
            exceptions: settings.exceptions()?,
            resolvers: settings.resolver_addresses()?,
            ..Setup::default()
        };
        let mesh = Mesh::new(transport, metrics.clone());
        let router = command.map(|command| {
            RouterProcess::new(
                command,
                folder.clone(),
                vms.clone(),
                mesh.clone(),
                metrics.clone(),
            )
        });
        let router = router.map(Mutex::new);
        let (status, can_route, clients) = Default::default();
        let inner = Inner {
            me,
            raft,
            setup,
            folder,
            vms,
            mesh,
            router,
            status,
            can_route,
            clients,
            metrics,
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Returns the handler of the packets from other nodes.
    pub fn handler(&self) -> Handler {
        self.inner.mesh.handler()
    }

    /// Returns the result of the last round.
    pub fn status(&self) -> RouterStatus {
        self.inner.status.lock().clone()
    }

    /// Runs the tasks of the network. Never returns.
    pub async fn run(self) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.inner.raft.barrier()).await;
        tokio::join!(self.keep_router(), self.keep_offers());
    }

    /// Follows the state, and replaces a router that has ended.
    async fn keep_router(&self) {
        let mut applied = self.inner.raft.watch();
        let mut failures = 0;
        loop {
            applied.notice();
            let status = self.update().await;
            let has_failed =
                matches!(status.failure, Some(StartError::Failed(_))) || !status.ports.is_empty();
            failures = if has_failed { failures + 1 } else { 0 };

            // The pause grows with the number of all VMs, because the router gets the name and address of each. That
            // costs little for each VM, so 20 of them count as one item.
            tasks::pause(
                ROUND_WAIT_MIN,
                self.inner.raft.read(|state| state.vms.len()) / 20,
            )
            .await;
            tokio::select! {
                () = applied.changed() => {}
                () = status.ended() => {}
                () = tokio::time::sleep(backoff::after(failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX)), if has_failed => {}
            }
        }
    }

    /// Gives the router the present state. Returns the router's folder if the VM is to use the router, and `None` if
    /// the VM gets QEMU's user-mode network.
    ///
    /// # Errors
    /// When the VM needs the router and there is none, or one of its ports cannot be published on this host.
    pub async fn prepare(&self, vm: VmId) -> anyhow::Result<Option<PathBuf>> {
        let (card, address) = self.inner.raft.read(|state| {
            (
                state
                    .vms
                    .get(&vm)
                    .map(|vm| state.definition(vm).card().clone()),
                state.network.address(vm),
            )
        });
        let card = match card {
            Some(card) if card.is_private() && self.inner.router.is_some() => card,
            _ => return Ok(None),
        };
        let status = self.update().await;
        match status.failure {
            Some(StartError::Unsupported(_)) if !card.needs_router() => return Ok(None),
            Some(StartError::Unsupported(reason)) => {
                let detail = format!(
                    "rules, and ports on other nodes, need a router, which this host cannot run: {reason}"
                );
                return Err(LaunchError::Unsuitable { detail }.into());
            }
            Some(StartError::Failed(reason)) => anyhow::bail!(reason),
            None => {}
        }

        // A port that the VM publishes on another node does not keep it from starting here.
        for (listened, reason) in status.ports {
            let is_local = card
                .publish
                .iter()
                .any(|own| own.at.is_none() && own.port == listened.port);
            if Some(listened.guest) == address && is_local {
                anyhow::bail!(reason);
            }
        }
        Ok(Some(self.inner.folder.clone()))
    }

    /// Returns the running VMs of this node that belong in the private network, but have got the user-mode network.
    pub async fn fallbacks(&self) -> Vec<VmName> {
        let mut running: BTreeMap<VmId, VmName> = self.inner.raft.read(|state| {
            let private = state
                .vms_on(self.inner.me)
                .filter(|vm| is_running(vm))
                .filter(|vm| state.definition(vm).card().is_private());
            private.map(|vm| (vm.id, vm.name.clone())).collect()
        });
        let vms = self.inner.vms.clone();
        let found = tasks::blocking(move || {
            running.retain(|vm, _| lacks_tap(&vms, *vm));
            running.into_values().collect()
        });
        found.await.unwrap_or_default()
    }

    /// Gives a running guest the ports and rules of its VM.
    pub async fn adjust(&self, vm: VmId) -> anyhow::Result<()> {
        let vms = self.inner.vms.clone();
        if !tasks::blocking(move || lacks_tap(&vms, vm)).await? {
            return self.prepare(vm).await.map(drop);
        }
        let needs_router = self.inner.raft.read(|state| {
            state
                .vms
                .get(&vm)
                .is_some_and(|vm| state.definition(vm).card().needs_router())
        });
        anyhow::ensure!(
            !needs_router,
            "it was started without a router, so it has no rules: see `blixard doctor`"
        );
        Ok(())
    }

    /// Replaces the router by one of this node's release. That resets the connections to and from the outside.
    pub async fn restart(&self) -> anyhow::Result<()> {
        let inner = self.inner.clone();
        tasks::blocking(move || match &inner.router {
            Some(router) => router.lock().stop(),
            None => Ok(()),
        })
        .await??;
        match self.update().await.failure {
            Some(StartError::Failed(reason) | StartError::Unsupported(reason)) => {
                anyhow::bail!(reason)
            }
            None => Ok(()),
        }
    }

    async fn update(&self) -> RouterStatus {
        if self.inner.router.is_none()
            || self
                .inner
                .raft
                .read(|state| state.network.subnet().is_none())
        {
            return RouterStatus::default();
        }
        let inner = self.inner.clone();
        let updated = tasks::blocking(move || {
            let mut router = inner.router.as_ref()?.lock();
            let (config, routes) = inner.raft.read(|state| state.network_of(inner.me))?;
            inner.mesh.set_routes(routes);
            // If some VM needs a router, start one even without guests here, to learn whether this host can run it.
            let is_tested =
                *inner.can_route.borrow() != Some(true) && inner.raft.read(State::needs_routers);
            let status = router.update(
                Setup {
                    config,
                    ..inner.setup.clone()
                },
                is_tested,
            );
            if let Some(can_route) = status.can_route() {
                inner
                    .can_route
                    .send_if_modified(|known| known.replace(can_route) != Some(can_route));
            }
            status.log_news(&std::mem::replace(&mut inner.status.lock(), status.clone()));
            Some(status)
        });
        match updated.await {
            Ok(status) => status.unwrap_or_default(),
            Err(error) => {
                RouterStatus::failed(StartError::Failed(format!("configure the router: {error}")))
            }
        }
    }
}
