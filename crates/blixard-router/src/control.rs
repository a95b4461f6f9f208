//! Starts a router, and sends it the requests of its node. All calls block.
//!
//! A router outlives an upgrade of its node, so a change to these messages may only add fields that have defaults.

use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use blixard_core::{ListenedPort, RouterConfig, Subnet};
use blixard_hypervisor::router::{connect, receive, send};
use serde::{Deserialize, Serialize};

pub(crate) const NODE_SOCKET: &str = "node.sock";
const LOG_FILE: &str = "router.log";
/// Time limit for the start. It takes some tens of milliseconds.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Configuration from the cluster's state and from the node's settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Setup {
    /// The part from the state.
    pub config: RouterConfig,
    /// Destinations that guests may reach although the router would refuse them.
    pub exceptions: Vec<SocketAddr>,
    /// DNS servers in place of those of the host.
    pub resolvers: Vec<SocketAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeRequest {
    /// The answer lists the published ports that have no socket yet.
    Configure(Setup),
    /// Carries the socket of a published port.
    Listen(ListenedPort),
    /// The answer carries the device `mesh`.
    Mesh,
    /// The answer carries a new device for the client with this address.
    Client(Ipv4Addr),
    Stop,
}

pub(crate) type NodeResponse = Result<Vec<ListenedPort>, String>;

/// Reason why a router did not start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartError {
    /// This host lacks something that every router needs. The text names it, and the next step.
    Unsupported(String),
    /// Another attempt may succeed.
    Failed(String),
}

/// Connection of a node to its router.
#[derive(Debug)]
pub struct Connection(UnixStream);

impl From<Connection> for OwnedFd {
    fn from(connection: Connection) -> Self {
        connection.0.into()
    }
}

impl Connection {
    /// Connects to the router that runs in a folder.
    pub fn open(folder: &Path) -> io::Result<Self> {
        connect(folder, NODE_SOCKET).map(Self)
    }

    /// Starts a router with `command`, and connects to it. It joins the namespace of an earlier router if one is given.
    pub fn start(
        command: &[OsString],
        folder: &Path,
        subnet: Subnet,
        namespace: Option<OwnedFd>,
    ) -> Result<Self, StartError> {
        spawn_router(command, folder, subnet, namespace).map_err(start_failed)??;
        Self::open(folder).map_err(start_failed)
    }

    /// Replaces the configuration. Returns the published ports for which the router needs a socket.
    pub fn configure(&self, setup: Setup) -> io::Result<Vec<ListenedPort>> {
        Ok(self.call(&NodeRequest::Configure(setup), &[])?.0)
    }

    /// Passes the socket of a published port.
    pub fn listen(&self, port: ListenedPort, socket: impl AsFd) -> io::Result<()> {
        self.call(&NodeRequest::Listen(port), &[socket.as_fd()])
            .map(drop)
    }

    /// Returns the tun device with the packets from and to other hosts. Each begins with a virtio-net header.
    pub fn mesh(&self) -> io::Result<OwnedFd> {
        self.device(&NodeRequest::Mesh)
    }

    /// Returns a tun device of the same kind for a client. The client's last device must be closed.
    pub fn client(&self, address: Ipv4Addr) -> io::Result<OwnedFd> {
        self.device(&NodeRequest::Client(address))
    }

    fn device(&self, request: &NodeRequest) -> io::Result<OwnedFd> {
        let (_, mut descriptors) = self.call(request, &[])?;
        descriptors
            .pop()
            .ok_or_else(|| io::Error::other("the answer lacks a descriptor"))
    }

    /// Ends the router, and returns when it has ended.
    pub fn stop(&self) -> io::Result<()> {
        match self.call(&NodeRequest::Stop, &[]) {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(()),
        }
    }

    fn call(
        &self,
        request: &NodeRequest,
        files: &[BorrowedFd<'_>],
    ) -> io::Result<(Vec<ListenedPort>, Vec<OwnedFd>)> {
        send(&self.0, request, files)?;
        let (response, descriptors): (NodeResponse, _) = receive(&self.0)?;
        Ok((response.map_err(io::Error::other)?, descriptors))
    }
}

fn start_failed(error: io::Error) -> StartError {
    StartError::Failed(format!("start the router: {error}"))
}

/// Starts the process of a router, and returns its report.
fn spawn_router(
    command: &[OsString],
    folder: &Path,
    subnet: Subnet,
    namespace: Option<OwnedFd>,
) -> io::Result<Result<(), StartError>> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)?;
    let (report, theirs) = UnixStream::pair()?;
    report.set_read_timeout(Some(START_TIMEOUT))?;

    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut router = Command::new(program)
        .args(arguments)
        .arg(folder)
        .arg(serde_json::to_string(&subnet)?)
        // The node's environment may hold secrets.
        .env_clear()
        .env("PATH", blixard_hypervisor::devices::program_path())
        .stdin(namespace.map_or_else(Stdio::null, Stdio::from))
        .stdout(OwnedFd::from(theirs))
        // The router works without its log, such as on a full disk.
        .stderr(File::create(folder.join(LOG_FILE)).map_or_else(|_| Stdio::null(), Stdio::from))
        .spawn()?;

    let received = receive::<Result<(), StartError>>(&report);
    if received.is_err() {
        router.kill()?;
    }
    // This thread reaps the process when it ends.
    std::thread::Builder::new()
        .name("router".into())
        .spawn(move || router.wait())?;
    let (result, _) = received?;
    Ok(result)
}
