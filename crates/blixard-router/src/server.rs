//! The process of a router: its start, its sockets for the node and the guards, and its end.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::Subnet;
use blixard_hypervisor::router::{GUESTS_SOCKET, GuestRequest, PROXY_SOCKET, receive, send};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};

use crate::control::{NODE_SOCKET, NodeRequest, NodeResponse, StartError};
use crate::guests::Guests;
use crate::published::{self, Listeners};
use crate::router::Router;
use crate::{backends, namespace};

const LOCK_FILE: &str = "lock";
/// Time for the last router to end.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Sockets of the host for one guest, and for one published port.
const SOCKETS_MAX: u64 = 16_384;
/// Interval at which the router looks for guests that have ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a router without guests keeps the connections of its ports while its node restarts.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    router: Arc<Router>,
    runtime: Handle,
    namespace: File,
    guests: Mutex<Guests>,
    listeners: Mutex<Listeners>,
    /// Number of open connections of nodes and guards.
    clients: AtomicUsize,
    _lock: File,
}

/// Runs the hidden subcommand `router`, with the arguments that follow it. The process must have no other thread.
pub fn run(arguments: &[OsString]) -> ExitCode {
    let started = start(arguments);
    if let Ok(report) = io::stdout().as_fd().try_clone_to_owned() {
        // The node may have ended. The next one connects by itself.
        let _ = send(&report.into(), &started.as_ref().map(drop), &[]);
    }
    let Ok((runtime, server)) = started else {
        return ExitCode::FAILURE;
    };

    // This thread carries the traffic, and must never wait for a change of the configuration.
    std::thread::spawn(move || server.exit_when_unused());
    runtime.block_on(std::future::pending())
}

fn failed(error: anyhow::Error) -> StartError {
    StartError::Failed(format!("start the router: {error:#}"))
}

/// Returns true for a lack of resources, which may pass.
fn is_shortage(cause: &(dyn std::error::Error + 'static)) -> bool {
    let kind = cause.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(
        kind,
        Some(io::ErrorKind::OutOfMemory | io::ErrorKind::WouldBlock)
    )
}

fn start(arguments: &[OsString]) -> Result<(Runtime, Arc<Server>), StartError> {
    let (subnet, lock, sockets_max) = prepare_process(arguments).map_err(failed)?;
    let builder = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = builder.context("start its runtime").map_err(failed)?;
    let entered = runtime.enter();

    let stdin = io::stdin();
    // The node passes the namespace of an earlier router as standard input.
    let is_namespace =
        fstatfs(stdin.as_fd()).is_ok_and(|file_system| file_system.filesystem_type() == NSFS_MAGIC);
    let earlier = is_namespace.then(|| stdin.as_fd());
    let opened = namespace::enter(earlier).and_then(|host| {
        let router = Arc::new(Router::new(host, sockets_max));
        Ok((
            Guests::open(router.clone(), subnet, earlier.is_none())?,
            router,
        ))
    });
    let (guests, router) = opened.map_err(|error| {
        let is_lasting = earlier.is_none() && !error.chain().any(is_shortage);
        if is_lasting {
            StartError::Unsupported(format!("{error:#}"))
        } else {
            failed(error)
        }
    })?;

    let namespace = File::open("/proc/thread-self/ns/net").context("open its namespace");
    let server = Arc::new(Server {
        router,
        runtime: runtime.handle().clone(),
        namespace: namespace.map_err(failed)?,
        guests: Mutex::new(guests),
        listeners: Mutex::default(),
        clients: AtomicUsize::new(0),
        _lock: lock,
    });
    server
        .listen(GUESTS_SOCKET, Server::serve_guest)
        .map_err(failed)?;
    server
        .listen(PROXY_SOCKET, Server::serve_proxy)
        .map_err(failed)?;
    server
        .listen(NODE_SOCKET, Server::serve_node)
        .map_err(failed)?;
    drop(entered);
    Ok((runtime, server))
}

/// Returns the subnet, the lock of the folder, and the number of sockets for each guest.
fn prepare_process(arguments: &[OsString]) -> anyhow::Result<(Subnet, File, usize)> {
    let [folder, subnet] = arguments else {
        anyhow::bail!("it needs a folder and a subnet")
    };
    let subnet = serde_json::from_slice(subnet.as_encoded_bytes()).context("read the subnet")?;
    // The sockets are bound by relative paths: the address of a Unix socket has a short limit, and the path of a data
    // directory may be longer.
    std::env::set_current_dir(folder).context("enter its folder")?;
    nix::unistd::setsid().context("leave the node's session")?;
    nix::sys::prctl::set_no_new_privs()?;
    // When the host shuts down, guests need their network until they have ended. The router ends after them.
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGHUP]).thread_block()?;

    let lock = File::create(LOCK_FILE).context("create its lock")?;
    let begun = Instant::now();
    while lock.try_lock().is_err() {
        anyhow::ensure!(
            begun.elapsed() < LOCK_TIMEOUT,
            "another router runs in its folder"
        );
        std::thread::sleep(Duration::from_millis(10));
    }

    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    // A connection has two sockets, and one guest may take a quarter of all.
    Ok((subnet, lock, SOCKETS_MAX.min(files_max / 8) as usize))
}

impl Server {
    /// Serves each client of a socket on a thread of its own, in the router's namespace. Only the node's user can enter the
    /// folder.
    fn listen(
        self: &Arc<Self>,
        name: &str,
        serve: fn(&Self, &UnixStream) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        // The socket of an earlier router may be left.
        let _ = fs::remove_file(name);
        let listener = UnixListener::bind(name).with_context(|| format!("listen on {name}"))?;
        let server = self.clone();
        // A proxy runs as long as its router, so it must not keep the router running in turn.
        let weight = usize::from(name != PROXY_SOCKET);
        let accept = move || {
            for client in listener.incoming() {
                let server = server.clone();
                let started = client.and_then(|client| {
                    std::thread::Builder::new().spawn(move || {
                        let _entered = server.runtime.enter();
                        server.clients.fetch_add(weight, Ordering::SeqCst);
                        while serve(&server, &client).is_ok() {}
                        server.clients.fetch_sub(weight, Ordering::SeqCst);
                    })
                });
                // The client sees a closed connection, and tries again.
                if started.is_err() {
                    std::thread::sleep(CHECK_INTERVAL);
                }
            }
        };
        std::thread::Builder::new()
            .spawn(accept)
            .map(drop)
            .context("start a thread")
    }

    fn serve_node(&self, node: &UnixStream) -> io::Result<()> {
        let (request, mut descriptors) = receive(node)?;
        let response = match request {
            NodeRequest::Configure(setup) => self.guests.lock().configure(setup).map(|()| {
                self.listeners
                    .lock()
                    .retain(&self.router.setup().config.ports)
            }),
            NodeRequest::Listen(port) => descriptors
                .pop()
                .context("the request has no socket")
                .and_then(|socket| {
                    self.listeners.lock().add(&self.router, port, socket)?;
                    Ok(Vec::new())
                }),
            NodeRequest::Mesh => {
                return send(
                    node,
                    &NodeResponse::Ok(Vec::new()),
                    &[self.guests.lock().mesh.as_fd()],
                );
            }
            NodeRequest::Client(address) => {
                let created = self.guests.lock().create_tun(address);
                match created {
                    Ok(tun) => return send(node, &NodeResponse::Ok(Vec::new()), &[tun.as_fd()]),
                    Err(error) => Err(error),
                }
            }
            NodeRequest::Stop => std::process::exit(0),
        };
        send(node, &response.map_err(|error| format!("{error:#}")), &[])
    }

    fn descriptors_for(&self, request: GuestRequest) -> anyhow::Result<Vec<OwnedFd>> {
        Ok(match request {
            GuestRequest::Tap(vm) => vec![
                self.guests.lock().create_tap(vm)?,
                self.namespace.try_clone()?.into(),
            ],
            GuestRequest::Connect(vm, port) => {
                let address = self.guests.lock().guest(vm)?.address;
                vec![published::tunnel(SocketAddr::new(address.into(), port))?]
            }
        })
    }

    fn serve_guest(&self, client: &UnixStream) -> io::Result<()> {
        match self.descriptors_for(receive(client)?.0) {
            Ok(files) => send(
                client,
                &Ok::<(), String>(()),
                &Vec::from_iter(files.iter().map(OwnedFd::as_fd)),
            ),
            Err(error) => send(client, &Err::<(), String>(format!("{error:#}")), &[]),
        }
    }

    fn serve_proxy(&self, proxy: &UnixStream) -> io::Result<()> {
        match backends::connect(&self.router, &receive(proxy)?.0) {
            Ok(socket) => send(proxy, &Ok::<(), String>(()), &[socket.as_fd()]),
            Err(error) => send(proxy, &Err::<(), String>(error.to_string()), &[]),
        }
    }

    /// Ends the process when it has neither guests nor a node, or its folder has been deleted.
    fn exit_when_unused(&self) -> ! {
        let signals = SignalFd::with_flags(
            &Signal::SIGTERM.into(),
            SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC,
        );
        let mut last_used = Instant::now();
        let mut is_asked_to_end = false;
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            let mut guests = self.guests.lock();
            guests.forget_ended();
            let is_used = !guests.is_empty() || self.clients.load(Ordering::SeqCst) > 0;
            if is_used {
                last_used = Instant::now();
            }

            if let Ok(signals) = &signals
                && let Ok(Some(_)) = signals.read_signal()
            {
                is_asked_to_end = true;
            }
            let awaits_node = self.router.setup().config.listens()
                && last_used.elapsed() < NODE_TIMEOUT
                && !is_asked_to_end;
            if !(is_used || awaits_node) || !Path::new(LOCK_FILE).exists() {
                std::process::exit(0);
            }
        }
    }
}
