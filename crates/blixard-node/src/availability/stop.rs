//! Prepares the end of the node's process, so that its protected VMs neither pause nor lose writes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_core::{NodeId, VmId};
use blixard_hypervisor::{VmState, is_shutting_down};
use blixard_runtime::tasks;
use futures::StreamExt;
use futures::future::join_all;

use super::{Availability, AvailabilityServices};

/// Length of the lease that a stopping node gets.
pub(super) const LONG_LEASE_MS: u64 = 60_000;
/// Time limit for getting that lease from the leader.
const LEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time in which a guest has to shut down when its host shuts down.
const GUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit of the whole handover: the guests' shutdown, the last sync of their replicas, and the wait for other
/// nodes.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(50);
/// Time by which the hosts of one UPS may differ when they begin to shut down.
const COMMON_SHUTDOWN_SPREAD: Duration = Duration::from_secs(3);
/// Interval at which other nodes are asked for their handovers, and the number that is asked at once.
const ASK_EVERY: Duration = Duration::from_millis(500);
const ASKED_AT_ONCE_MAX: usize = 64;

impl Availability {
    /// Gets a lease that outlasts a restart of the node. If the whole host shuts down, this hands the VMs with HA over
    /// instead: it stops their guests and syncs their replicas, so that they fail over without a loss of writes.
    pub(crate) async fn prepare_stop(&self) {
        let AvailabilityServices { me, raft, .. } = &self.inner.services;
        let mut vms: Vec<VmId> = raft.read(|state| {
            state
                .protected_vms()
                .filter(|(vm, at, _)| at.node == *me && vm.should_run())
                .map(|(vm, ..)| vm.id)
                .collect()
        });
        // Without a valid permit, these guests are paused already.
        if self.left_ms() == 0 {
            vms.clear();
        }
        let dependents = self.dependent_nodes();
        if vms.is_empty() && dependents.is_empty() {
            return;
        }
        if tasks::blocking(is_shutting_down).await.unwrap_or(false) {
            return self.prepare_shutdown(vms, &dependents).await;
        }
        if vms.is_empty() {
            return;
        }

        self.inner.services.storage.leave_streams().await;

        // With this flag, the next regular renewal asks for `LONG_LEASE_MS`.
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

    /// Returns the other nodes whose protected VMs need this node: its vote for their lease, or its replica.
    fn dependent_nodes(&self) -> BTreeSet<NodeId> {
        let AvailabilityServices { me, raft, .. } = &self.inner.services;
        let is_voter = raft.view().voters.contains(me);
        raft.read(|state| {
            let mut nodes = BTreeSet::new();
            for (vm, at, _) in state.protected_vms() {
                let needs_this_node = is_voter || state.whole_replicas(vm).contains(me);
                let is_away = state.is_fenced(at.node);
                if at.node != *me && vm.should_run() && needs_this_node && !is_away {
                    nodes.insert(at.node);
                }
            }
            nodes
        })
    }

    /// Hands `vms` over. Then the node keeps running until the `dependents` have finished their own handovers. Their
    /// hosts may shut down at the same time, and their guests would be paused if the cluster lost its majority.
    async fn prepare_shutdown(&self, vms: Vec<VmId>, dependents: &BTreeSet<NodeId>) {
        let AvailabilityServices { agent, storage, .. } = &self.inner.services;
        let begun = tokio::time::Instant::now();
        let deadline = begun + HANDOVER_TIMEOUT;
        tracing::info!(
            vms = vms.len(),
            "the host shuts down; handing its VMs with HA over"
        );

        storage.set_handing_over(!vms.is_empty());
        let handover = async {
            agent.stop_launches().await;
            join_all(vms.into_iter().map(|vm| self.hand_over(vm))).await
        };
        if tokio::time::timeout_at(deadline, handover).await.is_err() {
            tracing::warn!(
                "a replica lacks the last writes of its VM; they become a snapshot when this node is back"
            );
        }
        storage.set_handing_over(false);

        if !dependents.is_empty() {
            tokio::time::sleep_until(begun + COMMON_SHUTDOWN_SPREAD).await;
            let _ = tokio::time::timeout_at(deadline, self.await_handovers(dependents)).await;
        }
    }

    /// Waits until none of these nodes is handing its VMs over.
    async fn await_handovers(&self, nodes: &BTreeSet<NodeId>) {
        let queries = &self.inner.services.storage.queries;
        loop {
            let questions = Vec::from_iter(nodes.iter().map(|node| queries.is_handing_over(*node)));
            let mut answers = futures::stream::iter(questions).buffer_unordered(ASKED_AT_ONCE_MAX);
            let mut is_needed = false;
            while !is_needed && let Some(is_handing_over) = answers.next().await {
                is_needed = is_handing_over;
            }
            if !is_needed {
                return;
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// Shuts a guest down, and waits until its replicas have all its writes. The VM fails over when this node's lease
    /// ends.
    async fn hand_over(&self, vm: VmId) {
        let AvailabilityServices {
            driver, storage, ..
        } = &self.inner.services;
        let driver = driver.clone();
        let id = vm.to_string();
        let shut_down = move || {
            // The guard may have got the request from the service manager already, or the guest has ended.
            let _ = driver.stop(&id, GUEST_TIMEOUT);

            let deadline = std::time::Instant::now() + GUEST_TIMEOUT + LEASE_TIMEOUT;
            while is_running(&*driver, &id) && std::time::Instant::now() < deadline {
                std::thread::sleep(POLL * 4);
            }
        };
        if tasks::blocking(shut_down).await.is_ok() {
            storage.refresh_replicas(vm).await;
        }
    }
}

/// Returns true if the driver lists a VM as running. It blocks.
fn is_running(driver: &dyn blixard_hypervisor::VmDriver, vm: &str) -> bool {
    let Ok(guests) = driver.list() else {
        return false;
    };
    guests
        .iter()
        .any(|guest| guest.vm == vm && matches!(guest.state, VmState::Running(_)))
}
