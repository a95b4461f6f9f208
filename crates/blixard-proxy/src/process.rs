//! The process of a proxy: its start, the requests of its node, and its end.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::net::Shutdown;
use std::num::NonZero;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_hypervisor::router::{receive, send};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;

use crate::control::{CANDIDATE_SOCKET, LOG_BYTES_MAX, ProgramFile, ProxyReport, ProxyRequest};
use crate::limits::Limits;
use crate::listeners::Listeners;
use crate::proxy::Proxy;
use crate::{connection, sandbox};

/// All proxies of a folder end when this file is deleted.
const MARKER_FILE: &str = "marker";
/// Threads that carry traffic. The guests need the other CPUs.
const WORKERS_MAX: usize = 8;
/// Interval at which the proxy checks whether it should end.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a proxy stays without both its node and its router.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for open requests and WebSockets to end after the proxy has stopped accepting.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);

struct Process {
    proxy: Arc<Proxy>,
    runtime: Handle,
    state: Mutex<State>,
    /// Number of open connections of nodes.
    nodes: AtomicUsize,
    marker: File,
    /// The entry of the control socket in the folder.
    socket_file: OwnedFd,
    termination: SignalFd,
}

#[derive(Default)]
struct State {
    accepting: Option<Accepting>,
    program: Option<ProgramFile>,
    bad_certificates: Vec<(String, String)>,
    drains_since: Option<Instant>,
}

struct Accepting {
    /// Kept for the proxy that replaces this one.
    listeners: Listeners,
    task: JoinHandle<()>,
}

/// Runs the hidden subcommand `proxy`, with the arguments that follow it. The process must have no other thread.
pub fn run(arguments: &[OsString]) -> ExitCode {
    // The node passes its first control connection as standard input.
    let Ok(node) = io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .map(UnixStream::from)
    else {
        return ExitCode::FAILURE;
    };
    let started = start(arguments).map_err(|error| format!("{error:#}"));
    let reported = send(&node, &started.as_ref().map(drop), &[]);
    let (Ok(process), Ok(())) = (started, reported) else {
        return ExitCode::FAILURE;
    };

    process.serve_node(node);
    process.wait_until_unused();
    ExitCode::SUCCESS
}

fn start(arguments: &[OsString]) -> anyhow::Result<Arc<Process>> {
    let [folder] = arguments else {
        anyhow::bail!("it needs a folder")
    };
    // The socket is bound by a relative path, because the address of a Unix socket has a short limit.
    std::env::set_current_dir(folder).context("enter its folder")?;
    nix::unistd::setsid().context("leave the node's session")?;
    let termination = block_signals().context("block signals")?;
    let limits = set_resource_limits().context("set its resource limits")?;
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);

    File::create(MARKER_FILE).context("create its marker file")?;
    let marker = File::open(MARKER_FILE).context("open its marker file")?;
    let _ = fs::remove_file(CANDIDATE_SOCKET);
    let control = UnixListener::bind(CANDIDATE_SOCKET).context("create its socket")?;
    let socket_file = rustix::fs::open(CANDIDATE_SOCKET, OFlags::PATH, Mode::empty())
        .context("open its socket")?;

    // Only a process without threads can enter a user namespace. The runtime needs system calls that the filter denies.
    sandbox::drop_privileges()?;
    let runtime = start_runtime(cpus).context("start its runtime")?;
    sandbox::filter_system_calls()
        .context("install a seccomp filter, which needs a kernel with CONFIG_SECCOMP_FILTER")?;

    let process = Arc::new(Process {
        proxy: Proxy::new(limits).context("start a thread")?,
        runtime,
        state: Mutex::default(),
        nodes: AtomicUsize::new(0),
        marker,
        socket_file,
        termination,
    });
    let acceptor = process.clone();
    std::thread::Builder::new()
        .spawn(move || acceptor.accept_nodes(&control))
        .context("start a thread")?;
    Ok(process)
}

/// Starts the threads that carry traffic. They run until the process ends.
fn start_runtime(cpus: usize) -> io::Result<Handle> {
    // A small public host has one CPU. The scheduler for one thread serves about 7 % more requests there.
    let mut builder = match cpus {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.worker_threads(cpus.min(WORKERS_MAX));
    let runtime = builder.enable_all().build()?;

    let handle = runtime.handle().clone();
    std::thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

/// Blocks the signals that would end the process. Returns a descriptor that reports SIGTERM.
fn block_signals() -> nix::Result<SignalFd> {
    // SIGXFSZ comes when the log is full.
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGHUP, Signal::SIGXFSZ]).thread_block()?;
    SignalFd::with_flags(&Signal::SIGTERM.into(), SfdFlags::SFD_NONBLOCK)
}

fn set_resource_limits() -> nix::Result<Limits> {
    setrlimit(Resource::RLIMIT_FSIZE, LOG_BYTES_MAX, LOG_BYTES_MAX)?;
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    Ok(Limits::for_open_files(
        usize::try_from(files_max).unwrap_or(usize::MAX),
    ))
}

fn is_deleted(file: impl AsFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|status| status.st_nlink == 0)
}

impl Process {
    fn accept_nodes(self: &Arc<Self>, control: &UnixListener) {
        for node in control.incoming() {
            match node {
                Ok(node) => self.serve_node(node),
                Err(_) => std::thread::sleep(CHECK_INTERVAL),
            }
        }
    }

    /// Serves a node on a thread of its own.
    fn serve_node(self: &Arc<Self>, node: UnixStream) {
        let process = self.clone();
        // Without a thread, the node sees a closed connection, and tries again.
        let _ = std::thread::Builder::new().spawn(move || {
            let _entered = process.runtime.enter();
            process.nodes.fetch_add(1, Ordering::SeqCst);
            while process.answer(&node).is_ok() {}
            process.nodes.fetch_sub(1, Ordering::SeqCst);
            // Standard input may be another descriptor of this connection.
            let _ = node.shutdown(Shutdown::Both);
        });
    }

    fn answer(&self, node: &UnixStream) -> io::Result<()> {
        let (message, descriptors) = receive::<serde_json::Value>(node)?;
        // The parser's error could quote a key.
        let outcome = match serde_json::from_value(message) {
            Ok(request) => self
                .execute(request, descriptors)
                .map_err(|error| format!("{error:#}")),
            Err(_) => Err("the proxy is too old for this request".to_owned()),
        };
        match outcome {
            Ok((report, files)) => {
                let files = Vec::from_iter(files.iter().map(OwnedFd::as_fd));
                send(node, &Ok::<_, String>(report), &files)
            }
            Err(reason) => send(node, &Err::<ProxyReport, _>(reason), &[]),
        }
    }

    /// Returns the report, and the descriptors that the answer carries.
    fn execute(
        &self,
        request: ProxyRequest,
        mut descriptors: Vec<OwnedFd>,
    ) -> anyhow::Result<(ProxyReport, Vec<OwnedFd>)> {
        let mut state = self.state.lock();
        let mut report = ProxyReport::default();
        let mut files = Vec::new();
        match request {
            ProxyRequest::Report => {}
            ProxyRequest::Statistics => report.statistics = self.proxy.routes.statistics(),
            ProxyRequest::Configure(setup) => {
                state.bad_certificates = self.proxy.routes.configure(setup)
            }
            ProxyRequest::Router => {
                let router = descriptors.pop().context("the request has no socket")?;
                self.proxy.router.replace(router.into());
            }
            ProxyRequest::Listen(program) => {
                let listeners = Listeners::from_descriptors(descriptors)?;
                let task = connection::accept_on(&self.proxy, &listeners)?;
                state.accepting = Some(Accepting { listeners, task });
                state.program = program;
            }
            ProxyRequest::Listeners => {
                let accepting = state
                    .accepting
                    .as_ref()
                    .context("the proxy does not listen")?;
                for listener in accepting.listeners.descriptors() {
                    files.push(listener.try_clone_to_owned()?);
                }
            }
            ProxyRequest::Drain => self.drain(&mut state),
        }

        report.program = state.program;
        report.has_router = self.proxy.router.is_connected();
        report.bad_certificates = state.bad_certificates.clone();
        Ok((report, files))
    }

    /// Stops accepting, and returns when the listeners are closed.
    fn drain(&self, state: &mut State) {
        state.drains_since.get_or_insert_with(Instant::now);
        self.proxy.draining.cancel();
        if let Some(accepting) = state.accepting.take() {
            // A task that has panicked has closed its listeners too.
            let _ = self.runtime.block_on(accepting.task);
        }
    }

    /// Returns when the process should end. Meanwhile it closes idle connections to backends.
    fn wait_until_unused(&self) {
        let mut last_connected = Instant::now();
        let mut is_asked_to_end = false;
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            self.proxy.routes.close_idle_connections();

            let has_node = self.nodes.load(Ordering::SeqCst) > 0;
            if has_node || self.proxy.router.is_connected() {
                last_connected = Instant::now();
            }
            // When the host shuts down, the node still needs the proxy while it hands its VMs over.
            if let Ok(Some(_)) = self.termination.read_signal() {
                is_asked_to_end = true;
            }
            if is_deleted(&self.marker)
                || last_connected.elapsed() > ORPHAN_TIMEOUT
                || (is_asked_to_end && !has_node)
            {
                return;
            }

            let mut state = self.state.lock();
            if is_deleted(&self.socket_file) {
                self.drain(&mut state);
            }
            if let Some(since) = state.drains_since
                && (self.proxy.clients.is_empty() || since.elapsed() > DRAIN_TIMEOUT)
            {
                return;
            }
        }
    }
}
