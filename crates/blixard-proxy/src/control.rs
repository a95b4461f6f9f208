//! Starts a proxy process, and sends it the requests of its node. All calls block.
//!
//! A proxy outlives an upgrade of its node. So a change to these messages may only add fields that have defaults, and
//! requests, which an older proxy refuses.
//!
//! A new proxy listens on [`CANDIDATE_SOCKET`]. When it serves, the node renames that socket to [`CONTROL_SOCKET`]. A proxy
//! whose socket has lost its name drains, so a node that dies at any step leaves no proxy that the next node cannot find.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use blixard_hypervisor::router::{connect, receive, send};
use serde::{Deserialize, Serialize};

use crate::listeners::Listeners;
use crate::setup::Setup;
use crate::statistics::DomainStatistics;

pub(crate) const CONTROL_SOCKET: &str = "control.sock";
pub(crate) const CANDIDATE_SOCKET: &str = "candidate.sock";
/// Standard error of all proxies of a folder. It stays empty unless a proxy panics.
const LOG_FILE: &str = "proxy.log";
pub(crate) const LOG_BYTES_MAX: u64 = 1 << 20;
/// Time limit for the start, and for each later answer. A start takes some tens of milliseconds.
const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProxyRequest {
    /// Changes nothing.
    Report,
    /// The report includes the statistics.
    Statistics,
    Configure(Setup),
    /// Carries a connection to the router.
    Router,
    /// Carries the listeners. The proxy begins to accept, and remembers the file from which it was started.
    Listen(Option<ProgramFile>),
    /// The answer carries the listeners.
    Listeners,
    /// The answer comes when the proxy has closed its listeners.
    Drain,
}

/// The answer to every request is this report, or the reason for a refusal.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProxyReport {
    pub(crate) program: Option<ProgramFile>,
    pub(crate) has_router: bool,
    pub(crate) bad_certificates: Vec<(String, String)>,
    pub(crate) statistics: BTreeMap<String, DomainStatistics>,
}

/// Identifies one version of the program.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProgramFile {
    device: u64,
    inode: u64,
    modified_s: i64,
    modified_ns: i64,
}

impl ProgramFile {
    /// Returns `None` if the program of the command is not a path to a file.
    pub(crate) fn of(command: &[OsString]) -> Option<Self> {
        let metadata = fs::metadata(command.first()?).ok()?;
        Some(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            modified_s: metadata.mtime(),
            modified_ns: metadata.mtime_nsec(),
        })
    }
}

/// Connection of a node to a proxy.
pub(crate) struct Connection(UnixStream);

impl Connection {
    /// Connects to the current proxy of a folder.
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        connect(folder, CONTROL_SOCKET).map(Self)
    }

    /// Starts a proxy, which has neither a configuration nor listeners yet.
    pub(crate) fn start(command: &[OsString], folder: &Path) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)?;
        // The control socket trusts each process that can reach it.
        fs::set_permissions(folder, Permissions::from_mode(0o700))?;
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(TIMEOUT))?;
        ours.set_write_timeout(Some(TIMEOUT))?;

        let mut process = spawn(command, folder, theirs)?;
        let received = receive::<Result<(), String>>(&ours);
        if received.is_err() {
            process.kill()?;
        }
        // This thread reaps the process when it ends.
        std::thread::Builder::new()
            .name("proxy".into())
            .spawn(move || process.wait())?;

        match received {
            Ok((started, _)) => started.map(|()| Self(ours)).map_err(io::Error::other),
            Err(_) => Err(io::Error::other(format!(
                "the process did not report: see {}",
                folder.join(LOG_FILE).display()
            ))),
        }
    }

    pub(crate) fn call(&self, request: &ProxyRequest) -> io::Result<ProxyReport> {
        Ok(self.exchange(request, &[])?.0)
    }

    pub(crate) fn pass_router(&self, router: &UnixStream) -> io::Result<()> {
        self.exchange(&ProxyRequest::Router, &[router.as_fd()])
            .map(drop)
    }

    pub(crate) fn listen(
        &self,
        listeners: &Listeners,
        program: Option<ProgramFile>,
    ) -> io::Result<()> {
        self.exchange(&ProxyRequest::Listen(program), &listeners.descriptors())
            .map(drop)
    }

    /// Returns copies of the proxy's listeners.
    pub(crate) fn listeners(&self) -> io::Result<Listeners> {
        Listeners::from_descriptors(self.exchange(&ProxyRequest::Listeners, &[])?.1)
    }

    fn exchange(
        &self,
        request: &ProxyRequest,
        files: &[BorrowedFd<'_>],
    ) -> io::Result<(ProxyReport, Vec<OwnedFd>)> {
        let answered = send(&self.0, request, files)
            .and_then(|()| receive::<Result<ProxyReport, String>>(&self.0));
        if answered.is_err() {
            // A late answer must not count as the answer to the next request.
            let _ = self.0.shutdown(std::net::Shutdown::Both);
        }
        let (response, descriptors) = answered?;
        Ok((response.map_err(io::Error::other)?, descriptors))
    }
}

fn spawn(command: &[OsString], folder: &Path, control: UnixStream) -> io::Result<Child> {
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    Command::new(program)
        .args(arguments)
        .arg(folder)
        // The node's environment may hold secrets.
        .env_clear()
        .stdin(OwnedFd::from(control))
        .stdout(Stdio::null())
        // The proxy works without its log, such as on a full disk.
        .stderr(open_log(folder).map_or_else(|_| Stdio::null(), Stdio::from))
        .spawn()
}

/// Opens the log. It keeps the messages of earlier proxies, unless they leave too little room.
fn open_log(folder: &Path) -> io::Result<File> {
    let log = File::options()
        .create(true)
        .append(true)
        .open(folder.join(LOG_FILE))?;
    if log.metadata()?.len() > LOG_BYTES_MAX / 2 {
        log.set_len(0)?;
    }
    Ok(log)
}
