//! Keeps the proxy of this host equal to the domains in the state. [`blixard_proxy`] has the data path.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::domain::ServedDomain;
use blixard_core::{DomainName, DomainProtocol};
use blixard_proxy::{
    BackendProtocol, Certificate, Domain, DomainStatistics, Setup, Status, Supervisor,
};
use blixard_runtime::tasks;
use parking_lot::Mutex;

use super::{CATCH_UP_TIMEOUT, GuestNetwork, Inner, ROUND_WAIT_MIN};

/// Interval at which a proxy is checked, and its statistics are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Result of the last round.
#[derive(Debug, Clone, Default)]
pub struct ProxyReport {
    /// Failures of the proxy.
    pub status: Status,
    /// Counters of each domain since the start of the proxy.
    pub statistics: BTreeMap<String, DomainStatistics>,
}

/// Proxy of one node. Clones share their state.
#[derive(Clone)]
pub struct DomainProxy {
    network: GuestNetwork,
    /// `None` on a node with the fake driver.
    supervisor: Option<Arc<Mutex<Supervisor>>>,
    report: Arc<Mutex<Arc<ProxyReport>>>,
}

impl DomainProxy {
    /// Creates the handle. `command` starts a proxy, which happens when a domain needs one.
    pub fn new(network: GuestNetwork, command: Option<Vec<OsString>>, folder: PathBuf) -> Self {
        let router_folder = network.inner.folder.clone();
        let supervisor = command.map(|command| Supervisor::new(command, folder, router_folder));
        Self {
            network,
            supervisor: supervisor.map(|supervisor| Arc::new(Mutex::new(supervisor))),
            report: Arc::default(),
        }
    }

    /// Returns the result of the last round.
    pub fn report(&self) -> Arc<ProxyReport> {
        self.report.lock().clone()
    }

    /// Follows the state, and replaces a proxy that has ended. Never returns.
    pub async fn run(self) {
        let Some(supervisor) = &self.supervisor else {
            return std::future::pending().await;
        };
        let Inner { me, raft, .. } = &*self.network.inner;
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, raft.barrier()).await;

        let mut applied = raft.watch();
        // The first round also ends a proxy whose domains were removed while this node was down.
        let mut is_idle = false;
        loop {
            applied.notice();
            let served = raft.read(|state| state.domains_served_by(*me));
            let count = served.len();
            if count > 0 && self.report().statistics.is_empty() {
                // A new proxy needs its router, which the same change of the state may start.
                self.network.update().await;
            }
            if count > 0 || !is_idle {
                let report = update(supervisor.clone(), served).await;
                is_idle = count == 0 && report.status.failure.is_none();
                self.publish(report);
            }

            tasks::pause(ROUND_WAIT_MIN, count).await;
            tokio::select! {
                () = applied.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL), if !is_idle => {}
            }
        }
    }

    fn publish(&self, report: ProxyReport) {
        let mut last = self.report.lock();
        if let Some(reason) = &report.status.failure
            && last.status.failure != report.status.failure
        {
            tracing::warn!(reason, "this host cannot serve its domains; retrying");
        }
        *last = Arc::new(report);
    }
}

async fn update(
    supervisor: Arc<Mutex<Supervisor>>,
    served: BTreeMap<DomainName, ServedDomain>,
) -> ProxyReport {
    let updated = tasks::blocking(move || {
        let domains = served.into_iter().map(proxy_domain).collect();
        let mut supervisor = supervisor.lock();
        ProxyReport {
            status: supervisor.update(&Setup { domains }),
            statistics: supervisor.statistics(),
        }
    });
    updated.await.unwrap_or_else(|error| {
        let mut report = ProxyReport::default();
        report.status.failure = Some(format!("configure the proxy: {error}"));
        report
    })
}

fn proxy_domain((name, served): (DomainName, ServedDomain)) -> Domain {
    let protocol = match served.protocol {
        DomainProtocol::Http => BackendProtocol::Http,
        DomainProtocol::H2c => BackendProtocol::H2c,
        DomainProtocol::Tls => BackendProtocol::Tls,
    };
    let certificate = served.settings.certificate.map(|stored| Certificate {
        chain_pem: stored.chain_pem,
        key_pem: stored.key.0,
    });
    Domain {
        name: name.to_string(),
        protocol,
        certificate,
        health_path: served.settings.health_path,
        thumbprint: served.thumbprint,
        backends: served.backends,
    }
}
