//! Checks the health of backends. Probes are outside the quota of sockets, so a flood of requests ejects no backend.

use std::sync::Arc;
use std::time::Duration;

use blixard_hypervisor::router::BackendRequest;
use http::header::USER_AGENT;
use http::{HeaderValue, Request};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::backend::{Backend, Sender};
use crate::failure::Failure;
use crate::headers::{Target, X_FORWARDED_PROTO};
use crate::router::RouterLink;
use crate::setup::{BackendProtocol, Domain};
use crate::upload::Upload;

/// Consecutive failures that eject a backend. A single one may be a lost packet.
const FAILURES_TO_EJECT: u32 = 2;

/// The health check of one backend.
pub(crate) struct Probe {
    pub(crate) router: Arc<RouterLink>,
    pub(crate) domain: Arc<Domain>,
    pub(crate) backend: Arc<Backend>,
}

/// Returns false if probes could neither change the choice of a backend nor were asked for.
pub(crate) fn needs_probes(domain: &Domain) -> bool {
    domain.backends.len() > 1 || domain.health_path.is_some()
}

impl Probe {
    /// Probes the backend at once, and then at each interval, until the task is aborted.
    pub(crate) async fn repeat(self, period: Duration) {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut failures = 0_u32;
        loop {
            ticks.tick().await;
            if let Ok(Ok(())) = timeout(period, self.check()).await {
                failures = 0;
                self.backend.set_healthy(true);
                continue;
            }

            failures = failures.saturating_add(1);
            if failures >= FAILURES_TO_EJECT {
                self.backend.set_healthy(false);
                // The VM may have gone without closing its connections.
                self.backend.close_idle(Duration::ZERO);
            }
        }
    }

    async fn check(&self) -> Result<(), Failure> {
        let request = BackendRequest {
            backend: self.backend.address,
            client: None,
        };
        let socket = self.router.connect(request).await?;
        let path = match &self.domain.health_path {
            Some(path) if self.domain.protocol != BackendProtocol::Tls => path,
            _ => return Ok(()),
        };

        let mut sender = Sender::handshake(socket, self.domain.protocol)
            .await
            .map_err(|_| Failure::BadResponse)?;
        let response = sender.send(self.request(path)?).await;
        let status = response.map_err(|_| Failure::BadResponse)?.status();
        if status.is_success() || status.is_redirection() {
            Ok(())
        } else {
            Err(Failure::BadResponse)
        }
    }

    fn request(&self, path: &str) -> Result<Request<Upload>, Failure> {
        let (mut head, body) = Request::new(Upload::default()).into_parts();
        head.headers
            .insert(USER_AGENT, HeaderValue::from_static("blixard-health-check"));
        // Otherwise an application that insists on HTTPS would redirect, and seem healthy.
        head.headers
            .insert(X_FORWARDED_PROTO, HeaderValue::from_static("https"));
        let target = Target {
            authority: self.domain.name.parse().map_err(|_| Failure::Malformed)?,
            path: path.parse().map_err(|_| Failure::Malformed)?,
        };
        target.write(&mut head, self.domain.protocol)?;
        Ok(Request::from_parts(head, body))
    }
}
