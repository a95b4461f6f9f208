//! Prepares the end of the node's process, so that its protected VMs neither pause nor lose writes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_core::VmId;
use blixard_hypervisor::{VmState, is_shutting_down};
use blixard_runtime::tasks;
use futures::future::join_all;

use super::{Availability, AvailabilityServices};

/// Length of the lease that a stopping node gets.
pub(super) const LONG_LEASE_MS: u64 = 60_000;
/// Time limit for getting it.
const LEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time in which a guest has to shut down with its host, and the limit for that and its last point.
const GUEST_TIMEOUT: Duration = Duration::from_secs(60);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(50);

impl Availability {
    /// Gets a lease that outlasts a restart of the node. If the host shuts down, it hands the VMs over instead.
    pub(crate) async fn prepare_stop(&self) {
        let AvailabilityServices {
            me, raft, agent, ..
        } = &self.inner.services;
        let vms: Vec<VmId> = raft.read(|state| {
            state
                .protected_vms()
                .filter(|(vm, at, _)| at.node == *me && vm.should_run())
                .map(|it| it.0.id)
                .collect()
        });
        if vms.is_empty() || self.left_ms() == 0 {
            return;
        }

        if tasks::blocking(is_shutting_down).await.unwrap_or(false) {
            tracing::info!(
                vms = vms.len(),
                "the host shuts down; handing its VMs with HA over"
            );
            let handover = async {
                agent.stop_launches().await;
                join_all(vms.into_iter().map(|vm| self.hand_over(vm))).await
            };
            if tokio::time::timeout(HANDOVER_TIMEOUT, handover)
                .await
                .is_err()
            {
                tracing::warn!(
                    "a replica lacks the last writes of its VM; they become a snapshot when this node is back"
                );
            }
            return;
        }

        self.inner.is_stopping.store(true, Ordering::Relaxed);
        let granted = async {
            while self.left_ms() < LONG_LEASE_MS / 2 {
                tokio::time::sleep(POLL).await;
            }
        };
        if tokio::time::timeout(LEASE_TIMEOUT, granted).await.is_err() {
            tracing::warn!(
                "the leader has granted no longer lease: guests with HA pause until this node is back"
            );
        }
    }

    /// Shuts a guest down, and waits until its replicas have all its writes. It fails over when the lease ends.
    async fn hand_over(&self, vm: VmId) {
        let AvailabilityServices {
            driver, storage, ..
        } = &self.inner.services;
        let driver = driver.clone();
        let id = vm.to_string();
        let shut_down = move || {
            // The guard may have got the order from the service manager already, or the guest has ended.
            let _ = driver.stop(&id, GUEST_TIMEOUT);
            let runs = |found: Vec<blixard_hypervisor::ObservedVm>| {
                found
                    .iter()
                    .any(|it| it.vm == id && matches!(it.state, VmState::Running(_)))
            };
            let deadline = std::time::Instant::now() + GUEST_TIMEOUT + LEASE_TIMEOUT;
            while driver.list().is_ok_and(runs) && std::time::Instant::now() < deadline {
                std::thread::sleep(POLL * 4);
            }
        };
        if tasks::blocking(shut_down).await.is_ok() {
            storage.refresh_replicas(vm).await;
        }
    }
}
