//! Agent of a node: observes the host, compares it with the replicated state, and acts. Its steps are observe,
//! reconcile, execute, report.
//!
//! This module owns the hypervisor driver and this node's part in vms and images. It decides nothing: every plan comes
//! from [`blixard_core::reconcile`]. It reads the node's own replica, so no other node sends it orders. It proposes
//! reports only when its observations differ from the state. Before it acts, the node must have caught up with the
//! cluster once in this process: an outdated replica lacks newer vms, and the agent would kill them. Its task ends
//! with the node, but guests keep running.
//!
//! ```text
//!  state changed | a guest ended | an order is done | a transfer changed | a timer expired
//!        \______________|________________|__________________|________________/
//!                                    observe -> reconcile -> execute
//! ```

mod at_rest;
mod cache;
mod execute;
mod guests;
mod launch;
mod lazy_boot;
mod media;
mod observe;
mod prefetch;
mod requests;
mod runs;
mod sources;
mod verify;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use blixard_core::{
    Actor, Ages, Change, Command, ConsensusError, ImageId, LocalImage, LocalVmState, Manifest,
    NodeId, Note, Order, UnixMs, VmId,
};
use blixard_hypervisor::{
    ConsoleError, LogChunk, LogError, LogPosition, LogSpan, ObservedVm, PermitFile, VmDriver,
};
use tokio::sync::Notify;

use crate::lazy::LazyDisks;
use crate::network::GuestNetwork;
use crate::transfers::{TransferStatus, Transfers};
use crate::trash::Trash;
use blixard_blobs::{Holder, Images};
use blixard_consensus::Raft;
use blixard_runtime::clock;
use blixard_runtime::metrics::{AGENT_LOOP, Metrics};
pub use cache::{CachedImage, FreeSpaceError};
pub use launch::{boot_mode_of, check as check_launch};
pub use observe::list_with_halts;
pub use verify::{Verification, VerifyState};

/// Maximum time between two rounds. It bounds how long a missed change stays unnoticed.
const TICK: Duration = Duration::from_secs(5);
/// Time for which the thread that watches guests waits before it checks that the agent still exists.
const DRIVER_WAIT: Duration = Duration::from_secs(1);
/// Minimum time between two rounds, so that a burst of changes causes only a few.
const ROUND_WAIT_MIN: Duration = Duration::from_millis(20);

/// Agent of one node. Clones share their state.
#[derive(Clone)]
pub struct Agent {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeId,
    raft: Raft,
    images: Images,
    transfers: Transfers,
    disks: LazyDisks,
    driver: Arc<dyn VmDriver>,
    trash: Trash,
    permit: PermitFile,
    network: GuestNetwork,
    metrics: Arc<Metrics>,
    wake: Notify,
    /// Start of a clock that does not depend on the wall clock.
    begun: Instant,
    agent_state: Mutex<AgentState>,
    /// Held while space is freed. The next caller may find that there is enough.
    freeing_space: tokio::sync::Mutex<()>,
    /// Held while a fetch is started, or a partial image is removed, because each could break the other.
    ordering: tokio::sync::Mutex<()>,
    /// Held while an image is verified. Only one is read at a time, because that takes the whole throughput of a disk.
    verifying: Arc<tokio::sync::Mutex<()>>,
    /// Held while reports are proposed. Only one batch is in progress, so that no report is proposed twice.
    reporting: Arc<tokio::sync::Mutex<()>>,
    /// Held from a look at a VM's volumes until its guest has them, so that a released volume is not given to it again.
    plugging: Arc<tokio::sync::Mutex<()>>,
}

/// State of the work in progress. It is lost with the process, and the next observations restore it.
#[derive(Default)]
struct AgentState {
    /// True when this node starts no more guests.
    has_stopped_launches: bool,
    orders: BTreeMap<VmId, execute::RunningOrder>,
    /// Last order to each vm, with its time. Old ones are removed.
    last_orders: BTreeMap<VmId, (Order, Instant)>,
    launch_failures: BTreeMap<VmId, observe::LaunchFailure>,
    /// Images that are being imported or pulled here, with the number of these operations.
    importing: BTreeMap<ImageId, usize>,
    /// Images that are being evicted.
    evicting: BTreeSet<ImageId>,
    /// Images that vms had to wait for, until these vms are launched.
    missed: BTreeSet<ImageId>,
    /// True when vms exist here that the replicated state does not know. Their images are unknown, so no image can be
    /// evicted.
    has_strays: bool,
    /// VMs with files here that were not placed here at the last round.
    stray_vms: Vec<(VmId, u64)>,
    /// VMs whose promotion keeps failing, with the reason.
    promotion_failures: BTreeMap<VmId, String>,
    /// Time of the last check of the disk usage of images.
    cache_checked_at: Option<Instant>,
    /// Last verification of each image.
    verifications: BTreeMap<ImageId, Verification>,
    complete: BTreeSet<ImageId>,
    /// Partial images that were not being fetched at the last observation.
    partial: BTreeSet<ImageId>,
    /// Last sources that were given to each transfer.
    sources: BTreeMap<ImageId, Vec<Holder>>,
    /// Images whose failed fetch was reported to the cluster, until they are complete or removed.
    failing: BTreeSet<ImageId>,
    /// True once the guests of earlier processes were counted.
    has_counted_adopted: bool,
    /// Guests that were asked to stop, with the time at which this process first saw that.
    stopping: BTreeMap<VmId, UnixMs>,
    /// Images whose first data lazy vms are waiting for.
    booting: BTreeMap<ImageId, lazy_boot::PendingBoot>,
    /// Ranges that are fetched first for lazy vms, by image. They come from a measured boot.
    ahead: BTreeMap<ImageId, lazy_boot::ReadAhead>,
    /// True once the reason was logged why this host cannot start lazy vms.
    has_logged_no_lazy_boot: bool,
    /// Time of the last attempt to switch each guest to its image file.
    settled: BTreeMap<VmId, Instant>,
    /// Time for which each vm has been in its state.
    ages: Ages,
}

/// Modules that an agent uses.
pub struct AgentServices {
    /// Store of the images on this host.
    pub images: Images,
    /// Queue of the images to fetch.
    pub transfers: Transfers,
    /// Server of incomplete images.
    pub disks: LazyDisks,
    /// Driver of the guests.
    pub driver: Arc<dyn VmDriver>,
    /// Trash for the disks of deleted VMs.
    pub trash: Trash,
    /// File with the lease under which protected guests run.
    pub permit: PermitFile,
    /// Router of the guests.
    pub network: GuestNetwork,
}

/// Facts about a vm that only this node knows.
#[derive(Debug, Clone)]
pub struct LiveVm {
    /// Transfer of the VM's image.
    pub transfer: Option<TransferStatus>,
    /// The VM as the driver lists it.
    pub found: Option<ObservedVm>,
    /// True if its hypervisor runs, but its guest does not execute.
    pub is_halted: bool,
}

impl Agent {
    /// Creates the agent. It does nothing before [`run`](Self::run).
    pub fn new(
        me: NodeId,
        raft: Raft,
        agent_services: AgentServices,
        metrics: Arc<Metrics>,
    ) -> Self {
        let AgentServices {
            images,
            transfers,
            disks,
            driver,
            trash,
            permit,
            network,
        } = agent_services;
        let inner = Inner {
            me,
            raft,
            images,
            transfers,
            disks,
            driver,
            trash,
            permit,
            network,
            metrics,
            wake: Notify::new(),
            begun: Instant::now(),
            agent_state: Mutex::default(),
            freeing_space: Default::default(),
            ordering: Default::default(),
            verifying: Arc::default(),
            reporting: Arc::default(),
            plugging: Arc::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    fn agent_state(&self) -> std::sync::MutexGuard<'_, AgentState> {
        // A panic in another thread cannot have left a map half-changed, so a poisoned lock is safe to use.
        self.inner
            .agent_state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the agent's loop. Never returns.
    pub async fn run(self) {
        self.wake_when_guests_end();
        let turns = self.inner.metrics.turns_of(AGENT_LOOP);
        while let Err(error) = self.inner.raft.barrier().await {
            turns.inc();
            tracing::debug!(%error, "the agent waits until this node has caught up with the cluster");
        }
        tracing::info!("caught up with the cluster; managing vms");
        let mut applied = self.inner.raft.watch();
        let mut transfers = self.inner.transfers.changed();
        loop {
            turns.inc();
            applied.notice();
            transfers.borrow_and_update();
            let begun = Instant::now();
            let look_again_at = match self.run_round().await {
                Ok(look_again_at) => look_again_at,
                Err(error) => {
                    self.inner.metrics.agent_failures.inc();
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "a round of the agent failed; retrying"
                    );
                    None
                }
            };
            let due = look_again_at.map_or(TICK, |at| {
                Duration::from_millis(at.since_ms(clock::now())).min(TICK)
            });
            // While the state changes without a pause, rounds take at most a third of the time. One that has waited for
            // something else than its VMs does not delay the next.
            let _ = tokio::time::timeout(
                ROUND_WAIT_MIN.max(begun.elapsed() * 2),
                self.pause(ROUND_WAIT_MIN),
            )
            .await;
            // A closed watch belongs to a module that has stopped. The timer still runs until the node ends this task.
            tokio::select! {
                () = applied.changed() => {}
                _ = transfers.changed() => {}
                () = self.inner.wake.notified() => {}
                () = tokio::time::sleep(due) => {}
            }
        }
    }

    /// Waits between two rounds of a loop over this node's VMs.
    async fn pause(&self, at_least: Duration) {
        blixard_runtime::tasks::pause(
            at_least,
            self.inner
                .raft
                .read(|state| state.count_vms_on(self.inner.me)),
        )
        .await;
    }

    /// Prevents new launches, and returns when no launch is in progress. Then the driver lists every guest that runs.
    pub async fn stop_launches(&self) {
        self.agent_state().has_stopped_launches = true;
        while self
            .agent_state()
            .orders
            .values()
            .any(|order| order.order == Order::Launch)
        {
            tokio::time::sleep(ROUND_WAIT_MIN).await;
        }
    }

    /// Runs one round. Returns the time at which the next one is due even without a change.
    async fn run_round(&self) -> anyhow::Result<Option<UnixMs>> {
        self.inner.metrics.agent_rounds.inc();
        // Read before the observation, which may miss vms that are being launched.
        let launching: BTreeSet<VmId> = self.agent_state().orders.keys().copied().collect();
        let local = self.observe().await?;
        self.close_unused_disks(&local, &launching);
        if !std::mem::replace(&mut self.agent_state().has_counted_adopted, true) {
            let running = local
                .vms
                .iter()
                .filter(|(_, vm)| matches!(vm.state, LocalVmState::Running { .. }));
            let adopted: Vec<VmId> = running.map(|(id, _)| *id).collect();
            self.inner.metrics.adopted.inc_by(adopted.len() as u64);
            tokio::spawn(self.clone().report_start(adopted));
        }
        let held = local
            .images
            .values()
            .filter(|image| matches!(image, LocalImage::Complete))
            .count();
        self.inner
            .metrics
            .images_held
            .set(i64::try_from(held).unwrap_or(i64::MAX));
        let plan = self
            .inner
            .raft
            .read(|state| blixard_core::reconcile(self.inner.me, state, &local, clock::now()));
        let stray_vms = self.inner.raft.read(|state| {
            let strays = local.stray_vms(self.inner.me, state);
            strays.map(|id| (id, local.vms[&id].epoch)).collect()
        });
        self.agent_state().stray_vms = stray_vms;
        self.execute(plan.actions).await;
        self.report_failed_fetches(&local);
        self.maintain_requests(&local).await?;
        self.drop_prefetches_without_space().await;
        self.maintain_cache(&local).await?;
        Ok(plan.look_again_at)
    }

    /// Reports to the cluster that this process has started, and which guests it found.
    async fn report_start(self, mut adopted: Vec<VmId>) {
        adopted.truncate(blixard_core::limits::ADOPTED_MAX);
        self.add_note(Note::Started { adopted }).await;
    }

    /// Adds a note to the cluster's history, and retries until that succeeds.
    async fn add_note(self, note: Note) {
        let by = Actor::Node(self.inner.me);
        let change = Change::Note(note);
        // The command has no request id, because the state would keep the id with its answer. All retries have the same
        // time, by which the cluster recognises duplicates.
        let command = Command {
            request: None,
            at: clock::now(),
            by,
            change,
        };
        loop {
            match self.inner.raft.propose(&command).await {
                Ok(_) | Err(ConsensusError::Stopped { .. }) => return,
                // `propose` has already waited for a leader, so the retry needs no delay.
                Err(error) => {
                    tracing::debug!(%error, "failed to add a note to the cluster's history; retrying")
                }
            }
        }
    }

    /// Starts a thread that wakes the agent when a guest ends. It needs its own thread because a driver blocks. The
    /// thread ends when the agent is dropped.
    fn wake_when_guests_end(&self) {
        let agent = Arc::downgrade(&self.inner);
        let driver = self.inner.driver.clone();
        let waiting = move || {
            loop {
                let changed = driver.wait_change(DRIVER_WAIT);
                let Some(agent) = agent.upgrade() else { return };
                if changed {
                    agent.wake.notify_one();
                }
            }
        };
        if let Err(error) = std::thread::Builder::new()
            .name("guests".into())
            .spawn(waiting)
        {
            tracing::warn!(%error, "cannot watch guests; checking them every {} s", TICK.as_secs());
        }
    }

    /// Protects an image that is being imported from being dropped as unknown, until the returned guard is dropped.
    pub fn importing(&self, image: ImageId) -> Importing {
        *self.agent_state().importing.entry(image).or_default() += 1;
        Importing {
            agent: self.clone(),
            image,
        }
    }

    /// Protects an image like [`Self::importing`], and registers it with the image store.
    ///
    /// # Errors
    /// Fails when the registration cannot be saved.
    pub async fn import(&self, image: ImageId, manifest: &Manifest) -> anyhow::Result<Importing> {
        let importing = self.importing(image);
        // An earlier copy of this image may be being dropped at this moment.
        let _lock = self.inner.ordering.lock().await;
        self.inner.images.keep(image, manifest).await?;
        Ok(importing)
    }

    /// Returns the facts about a vm and its image that only this node knows.
    pub async fn live(&self, vm: VmId, image: ImageId) -> LiveVm {
        let listed = self.blocking(list_with_halts).await;
        let name = vm.to_string();
        let (found, halt) = listed
            .ok()
            .and_then(|list| list.into_iter().find(|(found, _)| found.vm == name))
            .unzip();
        LiveVm {
            transfer: self.inner.transfers.status(image),
            found,
            is_halted: halt.flatten().is_some(),
        }
    }

    /// Returns the VMs whose folder on this node is not that of their placement, each with the epoch of the folder.
    pub fn stray_vms(&self) -> Vec<(VmId, u64)> {
        self.agent_state().stray_vms.clone()
    }

    /// Connects to a vm's serial console.
    pub async fn console(&self, vm: VmId) -> Result<UnixStream, ConsoleError> {
        self.blocking(move |driver| driver.console(&vm.to_string()))
            .await
    }

    /// Returns the stored range of a vm's console log.
    pub async fn log_span(&self, vm: VmId) -> Result<LogSpan, LogError> {
        self.blocking(move |driver| driver.log_span(&vm.to_string()))
            .await
    }

    /// Reads at most `bytes_max` bytes of a vm's console log.
    pub async fn read_log(
        &self,
        vm: VmId,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<LogChunk, LogError> {
        self.blocking(move |driver| driver.read_log(&vm.to_string(), from, bytes_max))
            .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn VmDriver) -> T + Send + 'static,
    ) -> T {
        let driver = self.inner.driver.clone();
        let failure = match blixard_runtime::tasks::blocking(move || call(&*driver)).await {
            Ok(answer) => return answer,
            Err(error) => error.downcast::<tokio::task::JoinError>(),
        };
        if let Ok(Ok(panic)) = failure.map(|failure| failure.try_into_panic()) {
            std::panic::resume_unwind(panic);
        }
        // The runtime is shutting down, and this task ends with it.
        std::future::pending().await
    }
}

/// Guard of [`Agent::importing`].
pub struct Importing {
    agent: Agent,
    image: ImageId,
}

impl Drop for Importing {
    fn drop(&mut self) {
        let mut agent_state = self.agent.agent_state();
        if let Some(count) = agent_state.importing.get_mut(&self.image) {
            *count -= 1;
        }
        agent_state.importing.retain(|_, count| *count > 0);
        drop(agent_state);
        self.agent.inner.wake.notify_one();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::testing::agent;
    use blixard_blobs::testing::TestNode;
    use blixard_consensus::testing;

    #[tokio::test(flavor = "multi_thread")]
    async fn stopping_launches_waits_for_the_running_launch_and_rejects_others() {
        let node = TestNode::start().await;
        let (raft, _) = testing::panicking_leader(&node.dir.join("raft"), &node.transport).await;
        let agent = agent(&node, raft);
        let first = VmId([1; 16]);
        let second = VmId([2; 16]);
        let (start, started) = oneshot::channel::<()>();
        agent.order(first, Order::Launch, Some((1, 1, 0)), async move |_| {
            Ok(started.await?)
        });
        let stopping = tokio::spawn({
            let agent = agent.clone();
            async move { agent.stop_launches().await }
        });
        while !agent.agent_state().has_stopped_launches {
            tokio::task::yield_now().await;
        }
        let launch = execute::RunningOrder {
            order: Order::Launch,
            launching: Some((1, 1, 0)),
        };
        assert!(!agent.register_launch(second, launch));
        assert_eq!(
            agent.agent_state().orders.keys().collect::<Vec<_>>(),
            [&first]
        );
        assert!(!stopping.is_finished());
        start.send(()).unwrap();
        tokio::time::timeout(Duration::from_secs(60), stopping)
            .await
            .unwrap()
            .unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_image_is_protected_until_all_its_imports_have_ended() {
        let node = TestNode::start().await;
        let (raft, _) = testing::panicking_leader(&node.dir.join("raft"), &node.transport).await;
        let agent = agent(&node, raft);
        let image = ImageId([7; 32]);
        let pulled = agent.importing(image);
        let refused = agent.importing(image);
        drop(refused);
        assert_eq!(
            agent.observe().await.unwrap().images,
            [(image, LocalImage::Importing)].into()
        );
        drop(pulled);
        assert!(agent.observe().await.unwrap().images.is_empty());
    }
}
