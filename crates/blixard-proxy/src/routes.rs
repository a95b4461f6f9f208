//! The table of domains. A new setup replaces only what has changed, and never touches an open request.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use parking_lot::{Mutex, RwLock};
use rustls::server::ServerSessionMemoryCache;
use rustls::sign::SingleCertAndKey;
use rustls::{NamedGroup, ServerConfig};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::backend::Backend;
use crate::certificate::{self, CertificateError};
use crate::health::{Probe, needs_probes};
use crate::limits::Limits;
use crate::router::RouterLink;
use crate::setup::{BackendProtocol, Certificate, Domain, Setup};
use crate::statistics::{Counters, DomainStatistics};

/// TLS sessions that clients can resume. All names share them: rustls resumes a session only for its own name.
const SESSIONS_MAX: usize = 4096;

/// One domain as the proxy serves it.
pub(crate) struct Route {
    pub(crate) domain: Arc<Domain>,
    /// `None` for a domain without a certificate.
    pub(crate) tls: Option<Result<Arc<ServerConfig>, CertificateError>>,
    /// No other domain shares these, so a pooled connection serves only one name.
    pub(crate) backends: Vec<Arc<Backend>>,
    /// Rotates the choice among backends with the same load.
    pub(crate) rotation: AtomicUsize,
    /// The name's quota of backend sockets.
    pub(crate) sockets: Arc<Semaphore>,
    pub(crate) counters: Arc<Counters>,
    probes: Mutex<JoinSet<()>>,
}

pub(crate) struct Routes {
    limits: Limits,
    router: Arc<RouterLink>,
    sessions: Arc<ServerSessionMemoryCache>,
    by_name: RwLock<HashMap<String, Arc<Route>>>,
}

impl Routes {
    pub(crate) fn new(limits: Limits, router: Arc<RouterLink>) -> Self {
        Self {
            limits,
            router,
            sessions: ServerSessionMemoryCache::new(SESSIONS_MAX),
            by_name: RwLock::default(),
        }
    }

    /// Finds the route of a name in lower case.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<Route>> {
        self.by_name.read().get(name).cloned()
    }

    /// Replaces the table. Returns each name whose certificate is unusable, with the reason. Needs a runtime.
    pub(crate) fn configure(&self, setup: Setup) -> Vec<(String, String)> {
        // Loading many keys takes a while, and requests use the old table meanwhile.
        let mut table = HashMap::new();
        let mut bad_certificates = Vec::new();
        for domain in setup.domains {
            let route = match self.get(&domain.name) {
                Some(route) if *route.domain == domain => route,
                earlier => Arc::new(self.build(domain, earlier.as_deref())),
            };
            if let Some(Err(error)) = &route.tls {
                bad_certificates.push((route.domain.name.clone(), error.to_string()));
            }
            table.insert(route.domain.name.clone(), route);
        }

        let earlier = std::mem::replace(&mut *self.by_name.write(), table);
        for (name, route) in earlier {
            // An open request may keep a removed route alive.
            if self.get(&name).is_none() {
                route.probes.lock().abort_all();
            }
        }
        bad_certificates
    }

    fn build(&self, domain: Domain, earlier: Option<&Route>) -> Route {
        if let Some(earlier) = earlier {
            earlier.probes.lock().abort_all();
        }
        let domain = Arc::new(domain);
        let mut backends = Vec::new();
        let mut probes = JoinSet::new();
        for &address in &domain.backends {
            let kept = earlier.and_then(|earlier| earlier.backend(address, domain.protocol));
            let backend = kept.unwrap_or_else(|| Backend::new(address));
            if needs_probes(&domain) {
                let probe = Probe {
                    router: self.router.clone(),
                    domain: domain.clone(),
                    backend: backend.clone(),
                };
                probes.spawn(probe.repeat(self.limits.probe_interval));
            } else {
                backend.set_healthy(true);
            }
            backends.push(backend);
        }

        let sockets = match earlier {
            Some(earlier) => earlier.sockets.clone(),
            None => Arc::new(Semaphore::new(self.limits.sockets_per_name())),
        };
        Route {
            tls: domain
                .certificate
                .as_ref()
                .map(|certificate| self.tls_config(certificate)),
            domain,
            backends,
            rotation: AtomicUsize::new(0),
            sockets,
            counters: earlier
                .map(|earlier| earlier.counters.clone())
                .unwrap_or_default(),
            probes: Mutex::new(probes),
        }
    }

    fn tls_config(&self, certificate: &Certificate) -> Result<Arc<ServerConfig>, CertificateError> {
        let key = SingleCertAndKey::from(certificate::load(certificate)?);
        #[expect(deprecated, reason = "the successor of ring would be a second library")]
        let mut provider = rustls::crypto::ring::default_provider();
        // rustls would ask each client for a key on P-384. That costs a round trip, and triples the CPU time.
        provider
            .kx_groups
            .retain(|group| group.name() != NamedGroup::secp384r1);
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(key));
        config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into(), b"http/1.0".into()];
        config.session_storage = self.sessions.clone();
        Ok(Arc::new(config))
    }

    pub(crate) fn close_idle_connections(&self) {
        for route in self.by_name.read().values() {
            for backend in &route.backends {
                backend.close_idle(self.limits.idle);
            }
        }
    }

    pub(crate) fn statistics(&self) -> BTreeMap<String, DomainStatistics> {
        let mut statistics = BTreeMap::new();
        for (name, route) in self.by_name.read().iter() {
            let health = route
                .backends
                .iter()
                .map(|backend| (backend.address, backend.is_healthy()));
            statistics.insert(name.clone(), route.counters.read(health.collect()));
        }
        statistics
    }
}

impl Route {
    /// Returns the backend at an address, if its pooled connections speak this protocol.
    fn backend(&self, address: SocketAddrV4, protocol: BackendProtocol) -> Option<Arc<Backend>> {
        if self.domain.protocol != protocol {
            return None;
        }
        self.backends
            .iter()
            .find(|backend| backend.address == address)
            .cloned()
    }
}
