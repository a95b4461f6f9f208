//! This node's part in the protection of VMs. [`blixard_consensus::lease`] has the protocol.
//!
//! ```text
//! mod.rs        holds the lease, passes it to the guards, and asks replicas for the leader
//! guards.rs     puts running guests under the lease, and frees them
//! stop.rs       prepares a stop of the node, or of its host
//! watchdog.rs   feeds the hardware watchdog
//! ```

mod guards;
mod stop;
mod watchdog;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use blixard_consensus::Raft;
use blixard_consensus::lease::{self, LeaseHost};
use blixard_core::{HolderId, LeaseRequest, NodeId, Permit, VmId};
use blixard_hypervisor::{PermitFile, VmDriver, boot_time_ms};
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use blixard_agent::agent::Agent;
use blixard_storage::Storage;

/// Time in which the node of a replica has to name its point for a failover.
const POINT_TIMEOUT: Duration = Duration::from_secs(2);

/// Modules that the protection uses.
pub(crate) struct AvailabilityServices {
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(crate) agent: Agent,
    pub(crate) storage: Storage,
    pub(crate) driver: Arc<dyn VmDriver>,
    pub(crate) permit: PermitFile,
    /// Device of the hardware watchdog, if one is configured.
    pub(crate) watchdog: Option<PathBuf>,
}

/// Holder of one node's lease. Clones share their state.
#[derive(Clone)]
pub(crate) struct Availability {
    inner: Arc<Inner>,
}

struct Inner {
    services: AvailabilityServices,
    holder: HolderId,
    /// End of the last permit.
    end_ms: AtomicU64,
    /// Timeout of the watchdog while it runs, or zero.
    watchdog_ms: AtomicU64,
    /// True once the node asks for a lease that outlasts its restart.
    is_stopping: AtomicBool,
    failures: Mutex<BTreeMap<Work, String>>,
}

/// Work that is repeated until it succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Permit,
    Watchdog,
    Guard(VmId),
}

impl Availability {
    pub(crate) fn new(services: AvailabilityServices) -> anyhow::Result<Self> {
        let last = services.permit.read();
        let mut random = HolderId([0; 16]);
        getrandom::fill(&mut random.0)
            .map_err(|error| anyhow::anyhow!("get random bytes: {error}"))?;
        let (holder, end_ms) = match last {
            Some(permit) => (permit.holder, permit.end_ms),
            None => (random, 0),
        };
        let (watchdog_ms, is_stopping, failures) = Default::default();
        Ok(Self {
            inner: Arc::new(Inner {
                services,
                holder,
                end_ms: end_ms.into(),
                watchdog_ms,
                is_stopping,
                failures,
            }),
        })
    }

    /// Renews the lease while this node needs one. Never returns.
    pub(crate) async fn hold(self) {
        lease::hold(self.inner.services.raft.clone(), self).await;
    }

    /// Moves the VMs of fenced nodes whenever this node leads. Never returns.
    pub(crate) async fn fail_over_vms(self) {
        let AvailabilityServices { raft, storage, .. } = &self.inner.services;
        lease::fail_over_vms(raft.clone(), |node, vm| {
            storage.queries.copy_age(node, vm, POINT_TIMEOUT)
        })
        .await;
    }

    /// Returns the reasons why the lease does not reach a guard, or the watchdog does not run.
    pub(crate) fn failures(&self) -> Vec<String> {
        self.failures_by_work().values().cloned().collect()
    }

    fn failures_by_work(&self) -> MutexGuard<'_, BTreeMap<Work, String>> {
        self.inner.failures.lock()
    }

    /// Records the result of an attempt, and logs a new failure.
    fn record(&self, work: Work, failure: Option<String>) {
        let Some(reason) = failure else {
            return drop(self.failures_by_work().remove(&work));
        };
        if self
            .failures_by_work()
            .insert(work, reason.clone())
            .as_ref()
            != Some(&reason)
        {
            tracing::warn!(reason, "HA of some VMs is incomplete; retrying");
        }
    }

    /// Returns the time for which protected guests may still execute.
    fn left_ms(&self) -> u64 {
        self.inner
            .end_ms
            .load(Ordering::Relaxed)
            .saturating_sub(boot_time_ms())
    }
}

impl LeaseHost for Availability {
    fn holder(&self) -> HolderId {
        self.inner.holder
    }

    fn now_ms(&self) -> u64 {
        boot_time_ms()
    }

    /// The leader also waits for the watchdog, which resets the host some time after the end of a permit.
    fn renew(&self, mut wanted: LeaseRequest) -> BoxFuture<'_, Option<u64>> {
        let inner = &self.inner;
        let watchdog_ms = self.inner.watchdog_ms.load(Ordering::Relaxed);
        let is_stopping = inner.is_stopping.load(Ordering::Relaxed);
        wanted.length_ms = if is_stopping {
            stop::LONG_LEASE_MS + watchdog_ms
        } else {
            wanted.length_ms + watchdog_ms
        };
        Box::pin(async move {
            lease::request(&inner.services.raft, wanted)
                .await?
                .checked_sub(watchdog_ms)
        })
    }

    fn publish(&self, permit: &Permit) {
        let file = &self.inner.services.permit;
        let written = file
            .write(permit)
            .map(|()| self.inner.end_ms.store(permit.end_ms, Ordering::Relaxed));
        self.record(
            Work::Permit,
            written
                .err()
                .map(|error| format!("write {}: {error}", file.path().display())),
        );
    }
}
