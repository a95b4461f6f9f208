//! Keeps the proxy of a host in line with the node's setup: starts it, configures it, replaces it, and ends it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use blixard_hypervisor::router::{PROXY_SOCKET, connect};

use crate::control::{
    CANDIDATE_SOCKET, CONTROL_SOCKET, Connection, ProgramFile, ProxyReport, ProxyRequest,
};
use crate::listeners::Listeners;
use crate::setup::Setup;
use crate::statistics::DomainStatistics;

/// A socket that routers of every release have.
const ROUTER_NODE_SOCKET: &str = "node.sock";
/// Pause before the same program is started again after a failed start.
const START_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The problems of a host's proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The cause and the next step, if the proxy does not run as it should.
    pub failure: Option<String>,
    /// Each name whose certificate the proxy cannot use, with the reason.
    pub bad_certificates: Vec<(String, String)>,
}

/// Controls the proxy of a host. All calls block. The proxy continues when this value is dropped.
pub struct Supervisor {
    command: Vec<OsString>,
    folder: PathBuf,
    router_folder: PathBuf,
    proxy: Option<RunningProxy>,
    failed_start: Option<FailedStart>,
}

struct RunningProxy {
    connection: Connection,
    /// The setup that this supervisor has sent last.
    setup: Option<Setup>,
    report: ProxyReport,
}

struct FailedStart {
    at: Instant,
    program: Option<ProgramFile>,
    reason: String,
}

impl Supervisor {
    /// `command` starts the proxy, and gets `folder` as its last argument. `router_folder` has the router's sockets.
    pub fn new(command: Vec<OsString>, folder: PathBuf, router_folder: PathBuf) -> Self {
        Self {
            command,
            folder,
            router_folder,
            proxy: None,
            failed_start: None,
        }
    }

    /// Makes the running proxy match `setup`. If nothing has changed, this costs one short request.
    pub fn update(&mut self, setup: &Setup) -> Status {
        let result = self.reconcile(setup);
        let report = self.proxy.as_ref().map(|proxy| &proxy.report);
        Status {
            failure: result.err().map(|error| format!("{error:#}")),
            bad_certificates: report
                .map(|report| report.bad_certificates.clone())
                .unwrap_or_default(),
        }
    }

    /// Returns the statistics of each domain, or none without a proxy.
    pub fn statistics(&mut self) -> BTreeMap<String, DomainStatistics> {
        let Some(proxy) = &self.proxy else {
            return BTreeMap::new();
        };
        let report = proxy.connection.call(&ProxyRequest::Statistics);
        report.unwrap_or_default().statistics
    }

    fn reconcile(&mut self, setup: &Setup) -> anyhow::Result<()> {
        self.find_proxy()?;
        if setup.domains.is_empty() {
            return self.stop(setup).context("stop the proxy");
        }

        let program = ProgramFile::of(&self.command);
        let started = match &self.proxy {
            None => self.start(setup, program),
            Some(proxy) if program.is_some() && proxy.report.program != program => self
                .start(setup, program)
                .context("the proxy of the previous program still runs"),
            Some(_) => Ok(()),
        };

        // A proxy that could not be replaced must still follow the setup.
        if let Some(proxy) = &mut self.proxy {
            proxy.configure(setup).context("configure the proxy")?;
        }
        self.restore_router()?;
        started
    }

    /// Gets a fresh report from the proxy, or finds that none runs.
    fn find_proxy(&mut self) -> anyhow::Result<()> {
        if let Some(mut proxy) = self.proxy.take()
            && let Ok(report) = proxy.connection.call(&ProxyRequest::Report)
        {
            proxy.report = report;
            self.proxy = Some(proxy);
            return Ok(());
        }

        // An earlier node may have died while it started a proxy. That proxy drains when its socket is gone.
        let _ = fs::remove_file(self.folder.join(CANDIDATE_SOCKET));
        match Connection::open(&self.folder).and_then(RunningProxy::new) {
            Ok(proxy) => self.proxy = Some(proxy),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => bail!(
                "the proxy does not answer: kill the process `blixard proxy`, and the node starts a new one"
            ),
            Err(_) => {}
        }
        Ok(())
    }

    fn stop(&mut self, empty: &Setup) -> io::Result<()> {
        let Some(mut proxy) = self.proxy.take() else {
            return Ok(());
        };
        // Open connections must not carry new requests to the removed domains.
        proxy.configure(empty)?;
        fs::remove_file(self.folder.join(CONTROL_SOCKET))?;
        // A proxy without connections may have noticed that already, and ended.
        let _ = proxy.connection.call(&ProxyRequest::Drain);
        Ok(())
    }

    /// Starts a proxy. A running one drains as soon as the new one serves, and stays if the new one fails.
    fn start(&mut self, setup: &Setup, program: Option<ProgramFile>) -> anyhow::Result<()> {
        if let Some(failed) = &self.failed_start
            && failed.program == program
            && failed.at.elapsed() < START_RETRY_DELAY
        {
            bail!("{}", failed.reason);
        }
        let listeners = match &self.proxy {
            Some(old) => old.connection.listeners().context("take its listeners")?,
            None => Listeners::bind()?,
        };
        let router = match self.connect_to_router() {
            Ok(router) => Some(router),
            Err(error) if self.proxy.as_ref().is_some_and(|old| old.report.has_router) => {
                return Err(error);
            }
            // Without a router, the proxy still tells clients that the application is not available.
            Err(_) => None,
        };

        match self.launch(setup, program, &listeners, router) {
            Ok(new) => {
                if let Some(old) = self.proxy.replace(new) {
                    // If this fails, the old proxy soon notices that its socket is gone.
                    let _ = old.connection.call(&ProxyRequest::Drain);
                }
                Ok(())
            }
            Err(error) => {
                let _ = fs::remove_file(self.folder.join(CANDIDATE_SOCKET));
                let reason = format!("start the proxy: {error}");
                self.failed_start = Some(FailedStart {
                    at: Instant::now(),
                    program,
                    reason: reason.clone(),
                });
                Err(anyhow!(reason))
            }
        }
    }

    fn launch(
        &self,
        setup: &Setup,
        program: Option<ProgramFile>,
        listeners: &Listeners,
        router: Option<UnixStream>,
    ) -> io::Result<RunningProxy> {
        let connection = Connection::start(&self.command, &self.folder)?;
        if let Some(router) = router {
            connection.pass_router(&router)?;
        }
        let mut proxy = RunningProxy::new(connection)?;
        proxy.configure(setup)?;

        // The listeners come last, because the proxy takes clients from then on.
        proxy.connection.listen(listeners, program)?;
        fs::rename(
            self.folder.join(CANDIDATE_SOCKET),
            self.folder.join(CONTROL_SOCKET),
        )?;
        Ok(proxy)
    }

    /// Passes the proxy a new connection to the router, if it has none.
    fn restore_router(&self) -> anyhow::Result<()> {
        if let Some(proxy) = &self.proxy
            && !proxy.report.has_router
        {
            let router = self.connect_to_router()?;
            proxy
                .connection
                .pass_router(&router)
                .context("connect the proxy to the router")?;
        }
        Ok(())
    }

    fn connect_to_router(&self) -> anyhow::Result<UnixStream> {
        if let Ok(router) = connect(&self.router_folder, PROXY_SOCKET) {
            return Ok(router);
        }
        if connect(&self.router_folder, ROUTER_NODE_SOCKET).is_err() {
            bail!("the router of this host does not run: `blixard doctor` shows why");
        }
        // A new router may have started between the two attempts.
        connect(&self.router_folder, PROXY_SOCKET).map_err(|_| {
            anyhow!("the router of this host is too old for domains: run `blixard net restart`")
        })
    }
}

impl RunningProxy {
    fn new(connection: Connection) -> io::Result<Self> {
        let report = connection.call(&ProxyRequest::Report)?;
        Ok(Self {
            connection,
            setup: None,
            report,
        })
    }

    fn configure(&mut self, setup: &Setup) -> io::Result<()> {
        if self.setup.as_ref() != Some(setup) {
            self.report = self
                .connection
                .call(&ProxyRequest::Configure(setup.clone()))?;
            self.setup = Some(setup.clone());
        }
        Ok(())
    }
}
