//! Starts or finds the router of this host, configures it, and binds its published ports. All calls block.

use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{ListenedPort, Protocol, PublishedPort, Subnet};
use blixard_hypervisor::router::held_namespace;
use blixard_router::control::{Connection, Setup, StartError};
use blixard_runtime::metrics::Metrics;
use socket2::{Domain, Socket, Type};
use tokio::io::unix::AsyncFd;

use super::mesh::Mesh;

/// Time after which a host that could not run a router is tested again.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(10);

/// Result of an update of the router.
#[derive(Debug, Clone, Default)]
pub struct RouterStatus {
    /// Reason why there is no router, although this node needs one.
    pub failure: Option<StartError>,
    /// Ports that could not be bound, each with the reason.
    pub ports: Vec<(ListenedPort, String)>,
    /// Number of VMs on this node in the private network.
    pub guests: usize,
    /// Connection on which the router sends nothing, so that it becomes readable only at its end.
    pub(super) watched: Option<Arc<AsyncFd<OwnedFd>>>,
}

impl RouterStatus {
    pub(super) fn failed(failure: StartError) -> Self {
        Self {
            failure: Some(failure),
            ..Self::default()
        }
    }

    /// Returns whether this host can run a router, if the update has shown that.
    pub(super) fn can_route(&self) -> Option<bool> {
        match self.failure {
            Some(StartError::Unsupported(_)) => Some(false),
            _ => self.watched.as_ref().map(|_| true),
        }
    }

    /// Waits for the end of the router.
    pub(super) async fn ended(&self) {
        match &self.watched {
            Some(connection) => drop(connection.readable().await),
            None => std::future::pending().await,
        }
    }

    pub(super) fn log_news(&self, before: &Self) {
        match &self.failure {
            failure if *failure == before.failure => {}
            Some(StartError::Unsupported(reason)) => {
                tracing::warn!(
                    reason,
                    "this host cannot run the router; its guests get the user-mode network"
                );
            }
            Some(StartError::Failed(reason)) => {
                tracing::warn!(reason, "the guests' router has failed; retrying")
            }
            None => {}
        }
        for (_, reason) in self
            .ports
            .iter()
            .filter(|port| !before.ports.contains(port))
        {
            tracing::warn!(reason, "failed to publish a port; retrying");
        }
    }
}

pub(super) struct RouterProcess {
    command: Vec<OsString>,
    folder: PathBuf,
    vms: PathBuf,
    mesh: Mesh,
    metrics: Arc<Metrics>,
    running: Option<Running>,
    unsupported: Option<(Instant, StartError)>,
}

struct Running {
    connection: Connection,
    watched: Arc<AsyncFd<OwnedFd>>,
    /// Configuration that the router has in full. `None` while a port is not bound, so that the next update retries.
    complete: Option<Setup>,
    /// Subnet that the router has accepted.
    subnet: Option<Subnet>,
}

impl RouterProcess {
    pub(super) fn new(
        command: Vec<OsString>,
        folder: PathBuf,
        vms: PathBuf,
        mesh: Mesh,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            command,
            folder,
            vms,
            mesh,
            metrics,
            running: None,
            unsupported: None,
        }
    }

    /// Gives the router a configuration. If no router runs, starts one when the configuration has guests or ports, or
    /// when `is_tested` asks to test whether this host can run a router.
    pub(super) fn update(&mut self, setup: Setup, is_tested: bool) -> RouterStatus {
        let guests = setup
            .config
            .guests
            .iter()
            .filter(|guest| guest.vm.is_some())
            .count();
        match self.configure(setup, is_tested) {
            Ok(ports) => RouterStatus {
                failure: None,
                ports,
                guests,
                watched: self.running.as_ref().map(|running| running.watched.clone()),
            },
            Err(failure) => {
                // After a time limit, an answer may still arrive on the connection.
                self.disconnect();
                RouterStatus {
                    guests,
                    ..RouterStatus::failed(failure)
                }
            }
        }
    }

    /// Returns a new device for a client, after an update with its address.
    pub(super) fn client_device(&mut self, address: Ipv4Addr) -> io::Result<OwnedFd> {
        let running = self
            .running
            .as_ref()
            .ok_or_else(|| io::Error::other("the router does not run"))?;
        running.connection.client(address).inspect_err(|error| {
            // `Other` means that the router has answered. After any other error, such as a timeout, a late answer may
            // still arrive, so the connection is dropped.
            if error.kind() != io::ErrorKind::Other {
                self.disconnect();
            }
        })
    }

    pub(super) fn stop(&mut self) -> io::Result<()> {
        self.unsupported = None;
        let stopped = match &self.running {
            Some(running) => running.connection.stop(),
            None => Ok(()),
        };
        self.disconnect();
        stopped
    }

    fn disconnect(&mut self) {
        self.running = None;
        // The next router creates a device of the same name.
        self.mesh.detach();
    }

    fn configure(
        &mut self,
        setup: Setup,
        is_tested: bool,
    ) -> Result<Vec<(ListenedPort, String)>, StartError> {
        if self.running.as_ref().is_some_and(Running::has_ended) {
            tracing::warn!("the guests' router has ended; starting another one");
            self.disconnect();
        }
        match self.connect_and_configure(setup.clone(), is_tested) {
            // A router cannot change its subnet, so it has to be replaced. That helps only while no guest holds the
            // network namespace, because a new router would join that namespace.
            Err(_) if self.has_other_subnet(setup.config.subnet) => {
                self.stop().map_err(failed)?;
                self.connect_and_configure(setup, is_tested)
            }
            configured => configured,
        }
    }

    /// Returns true if the router may have another subnet, because it has not accepted this one since the node
    /// connected to it, and no guest holds its network namespace.
    fn has_other_subnet(&self, subnet: Subnet) -> bool {
        let running = self.running.as_ref();
        running.is_some_and(|running| running.subnet != Some(subnet))
            && held_namespace(&self.vms).is_ok_and(|namespace| namespace.is_none())
    }

    fn connect_and_configure(
        &mut self,
        setup: Setup,
        is_tested: bool,
    ) -> Result<Vec<(ListenedPort, String)>, StartError> {
        if self.running.is_none() {
            let is_needed = is_tested || !setup.config.guests.is_empty() || setup.config.listens();
            let connection = match Connection::open(&self.folder) {
                Ok(connection) => connection,
                Err(_) if is_needed => self.start(setup.config.subnet)?,
                Err(_) => return Ok(Vec::new()),
            };
            self.running = Some(self.attach(connection).map_err(failed)?);
        }
        match &mut self.running {
            Some(running) => running.configure(setup).map_err(failed),
            None => Ok(Vec::new()),
        }
    }

    fn start(&mut self, subnet: Subnet) -> Result<Connection, StartError> {
        if let Some((at, error)) = &self.unsupported
            && at.elapsed() < UNSUPPORTED_FOR
        {
            return Err(error.clone());
        }
        let started = Connection::start(
            &self.command,
            &self.folder,
            subnet,
            held_namespace(&self.vms).map_err(failed)?,
        );
        match &started {
            Ok(_) => drop(self.metrics.router_starts.inc()),
            Err(error @ StartError::Unsupported(_)) => {
                self.unsupported = Some((Instant::now(), error.clone()))
            }
            Err(StartError::Failed(_)) => {}
        }
        started
    }

    fn attach(&self, connection: Connection) -> io::Result<Running> {
        let watched = blixard_router::devices::watch(Connection::open(&self.folder)?.into())?;
        self.mesh.attach(connection.mesh()?)?;
        Ok(Running {
            connection,
            watched,
            complete: None,
            subnet: None,
        })
    }
}

fn failed(error: io::Error) -> StartError {
    StartError::Failed(format!("configure the router: {error}"))
}

impl Running {
    fn has_ended(&self) -> bool {
        let mut polled = [nix::poll::PollFd::new(
            std::os::fd::AsFd::as_fd(self.watched.get_ref()),
            nix::poll::PollFlags::POLLIN,
        )];
        nix::poll::poll(&mut polled, nix::poll::PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }

    fn configure(&mut self, setup: Setup) -> io::Result<Vec<(ListenedPort, String)>> {
        if self.complete.as_ref() == Some(&setup) {
            return Ok(Vec::new());
        }
        let unbound = self.connection.configure(setup.clone())?;
        self.subnet = Some(setup.config.subnet);
        let mut failures = Vec::new();
        for listened in unbound {
            match bind(listened.port) {
                Ok(socket) => self.connection.listen(listened, socket)?,
                Err(error) => failures.push((listened, cannot_publish(listened.port, &error))),
            }
        }
        self.complete = failures.is_empty().then_some(setup);
        Ok(failures)
    }
}

fn cannot_publish(port: PublishedPort, error: &io::Error) -> String {
    let reason = match error.kind() {
        io::ErrorKind::AddrInUse => "it is in use".to_owned(),
        io::ErrorKind::PermissionDenied => "this user may not use it".to_owned(),
        io::ErrorKind::AddrNotAvailable => "the host does not have its address".to_owned(),
        _ => error.to_string(),
    };
    let address = SocketAddr::new(
        port.host_address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
        port.host_port,
    );
    format!(
        "port {}:{address} of this host cannot be published: {reason}",
        port.protocol.word()
    )
}

/// Creates a socket for the family of an address, and returns both.
fn open_socket(kind: Type, address: SocketAddr) -> io::Result<(Socket, SocketAddr)> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    Ok((socket, address))
}

/// Binds a port for the router, which has no capability for low ports. Without an address, it takes both families.
fn bind(port: PublishedPort) -> io::Result<Socket> {
    let kind = if port.protocol == Protocol::Tcp {
        Type::STREAM
    } else {
        Type::DGRAM
    };

    let (socket, address) = match port.host_address {
        Some(address) => open_socket(kind, (address, port.host_port).into())?,
        None => open_socket(kind, (Ipv6Addr::UNSPECIFIED, port.host_port).into())
            .or_else(|_| open_socket(kind, (Ipv4Addr::UNSPECIFIED, port.host_port).into()))?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.bind(&address.into())?;
    if kind == Type::STREAM {
        // Only this call finds a conflict between two sockets that reuse addresses. The router sets the backlog.
        socket.listen(1)?;
    }
    Ok(socket)
}
