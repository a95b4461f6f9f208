//! Agent of a node: observes the host, compares it with the replicated state, and acts. Each round observes,
//! reconciles, executes and reports.
//!
//! This module owns the hypervisor driver and this node's part in VMs and images. It decides nothing: every plan comes
//! from [`blixard_core::reconcile`]. It reads the node's own replica, so no other node sends it commands. It proposes
//! reports only when its observations differ from the state. Before it acts, the node must have caught up with the
//! cluster once in this process: an outdated replica lacks newer VMs, and the agent would kill them. Its task ends
//! with the node, but guests keep running.
//!
//! ```text
//!  state changed | a guest ended | a step has ended | a transfer changed | a timer expired
//!        \______________|________________|__________________|________________/
//!                                    observe -> reconcile -> execute
//! ```

mod at_rest;
mod cache;
mod devices;
mod execute;
mod guests;
mod launch;
mod lazy_boot;
mod media;
mod observe;
mod prefetch;
mod requests;
mod rounds;
mod runs;
mod sources;
mod verify;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{
    Actor, AgentStepKind, Ages, Change, Command, ConsensusError, ImageId, Manifest, NodeId, Note,
    Outcome, UnixMs, VmId,
};
use blixard_hypervisor::{
    ConsoleError, LogChunk, LogError, LogPosition, LogSpan, ObservedVm, PermitFile, VmDriver,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::lazy::LazyDisks;
use crate::network::GuestNetwork;
use crate::stamps::Stamps;
use crate::transfers::{TransferStatus, Transfers};
use crate::trash::Trash;
use blixard_blobs::{Holder, Images};
use blixard_consensus::Raft;
use blixard_runtime::clock;
use blixard_runtime::metrics::Metrics;
pub use cache::{CachedImage, FreeSpaceError};
pub use launch::{boot_mode_of, check as check_launch, main_mac};
pub use observe::list_with_halts;
use rounds::ROUND_WAIT_MIN;
pub use verify::{Verification, VerifyState};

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
    stamps: Stamps,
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
    changing_images: tokio::sync::Mutex<()>,
    /// Held while an image is verified. Only one is read at a time, because that takes the whole throughput of a disk.
    verifying: Arc<tokio::sync::Mutex<()>>,
    /// Held while reports are proposed. Only one batch is in progress, so that no report is proposed twice.
    reporting: Arc<tokio::sync::Mutex<()>>,
    /// Held from the read of a VM's volumes until its guest has them, so that a released volume is not given to it
    /// again.
    plugging: Arc<tokio::sync::Mutex<()>>,
}

/// State of the work in progress. It is lost with the process, and the next observations restore it.
#[derive(Default)]
struct AgentState {
    /// True when this node starts no more guests.
    has_stopped_launches: bool,
    /// Changes that the next round has to check, apart from the changes in the log.
    changes: rounds::Changes,
    /// Step in progress for each VM.
    steps: BTreeMap<VmId, execute::RunningStep>,
    /// Last step of each VM, with the time of its start. Old steps are removed.
    last_steps: BTreeMap<VmId, (AgentStepKind, Instant)>,
    launch_failures: BTreeMap<VmId, observe::LaunchFailure>,
    /// Images that are being imported or pulled here, with the number of these operations.
    importing: BTreeMap<ImageId, usize>,
    /// Images that are being evicted.
    evicting: BTreeSet<ImageId>,
    /// Images that VMs had to wait for, until these VMs are launched.
    missed: BTreeSet<ImageId>,
    /// True when VMs exist here that the replicated state does not know. Their images are unknown, so no image can be
    /// evicted.
    has_strays: bool,
    /// VMs whose folder on this host did not belong to their placement at the last round, each with the epoch of the
    /// folder.
    stray_vms: Vec<(VmId, u64)>,
    /// VMs whose promotion keeps failing, with the reason.
    promotion_failures: BTreeMap<VmId, String>,
    /// Time of the last check of the disk usage of images.
    cache_checked_at: Option<Instant>,
    /// Last verification of each image.
    verifications: BTreeMap<ImageId, Verification>,
    /// Images that are known to be complete on this host. An observation does not check their files again.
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
    /// Images whose first data lazy VMs are waiting for.
    booting: BTreeMap<ImageId, lazy_boot::PendingBoot>,
    /// Ranges that are fetched first for lazy VMs, by image. They come from a measured boot.
    ahead: BTreeMap<ImageId, lazy_boot::ReadAhead>,
    /// True once the reason was logged why this host cannot start lazy VMs.
    has_logged_no_lazy_boot: bool,
    /// Time of the last attempt to switch each guest to its image file.
    settled: BTreeMap<VmId, Instant>,
    /// USB devices that the guests of their VMs could not get, with the reason.
    usb_failures: BTreeMap<blixard_core::DeviceName, String>,
    /// Time for which each VM has been in its state.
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
    /// Stamps of the disks.
    pub stamps: Stamps,
    /// File with the lease under which protected guests run.
    pub permit: PermitFile,
    /// Router of the guests.
    pub network: GuestNetwork,
}

/// Facts about a VM that only this node knows.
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
            stamps,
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
            stamps,
            permit,
            network,
            metrics,
            wake: Notify::new(),
            begun: Instant::now(),
            agent_state: Mutex::default(),
            freeing_space: Default::default(),
            changing_images: Default::default(),
            verifying: Arc::default(),
            reporting: Arc::default(),
            plugging: Arc::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Locks the work in progress. Lock order: code that also needs the replicated state calls `raft.read` first, and
    /// takes this lock inside of that call.
    fn agent_state(&self) -> parking_lot::MutexGuard<'_, AgentState> {
        self.inner.agent_state.lock()
    }

    /// Waits between two rounds of a loop over this node's VMs.
    async fn pause(&self, at_least: Duration) {
        let vms = self
            .inner
            .raft
            .read(|state| state.count_vms_on(self.inner.me));
        blixard_runtime::tasks::pause(at_least, vms).await;
    }

    /// Prevents new launches, and returns when no launch is in progress. Then the driver lists every guest that runs.
    pub async fn stop_launches(&self) {
        self.agent_state().has_stopped_launches = true;
        while self.is_launching() {
            tokio::time::sleep(ROUND_WAIT_MIN).await;
        }
    }

    fn is_launching(&self) -> bool {
        let steps = &self.agent_state().steps;
        steps
            .values()
            .any(|step| step.kind == AgentStepKind::Launch)
    }

    /// Waits until the replicated state meets a condition.
    async fn await_state(&self, is_met: impl Fn(&blixard_core::State) -> bool) {
        let mut applied = self.inner.raft.watch();
        applied.notice();
        while !self.inner.raft.read(&is_met) {
            applied.changed().await;
            applied.notice();
        }
    }

    /// Proposes a change once, in the name of this node.
    async fn propose(&self, change: Change) -> Result<Outcome, ConsensusError> {
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(self.inner.me),
            change,
        };
        self.inner.raft.propose(&command).await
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
        let _lock = self.inner.changing_images.lock().await;
        self.inner.images.keep(image, manifest).await?;
        Ok(importing)
    }

    /// Returns the facts about a VM and its image that only this node knows.
    pub async fn live(&self, vm: VmId, image: ImageId) -> LiveVm {
        let found = self.blocking(move |driver| observe::find_with_halt(driver, vm));
        let (found, halt) = found.await.unzip();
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

    /// Connects to a VM's serial console.
    pub async fn console(&self, vm: VmId) -> Result<UnixStream, ConsoleError> {
        self.blocking(move |driver| driver.console(&vm.to_string()))
            .await
    }

    /// Returns the stored range of a VM's console log.
    pub async fn log_span(&self, vm: VmId) -> Result<LogSpan, LogError> {
        self.blocking(move |driver| driver.log_span(&vm.to_string()))
            .await
    }

    /// Reads at most `bytes_max` bytes of a VM's console log.
    pub async fn read_log(
        &self,
        vm: VmId,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<LogChunk, LogError> {
        self.blocking(move |driver| driver.read_log(&vm.to_string(), from, bytes_max))
            .await
    }

    /// Calls the driver on a thread of the blocking pool. A panic of the call continues in the caller.
    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn VmDriver) -> T + Send + 'static,
    ) -> T {
        let driver = self.inner.driver.clone();
        let failure = match blixard_runtime::tasks::blocking(move || call(&*driver)).await {
            Ok(answer) => return answer,
            Err(error) => error.downcast::<tokio::task::JoinError>(),
        };
        if let Ok(failure) = failure
            && let Ok(panic) = failure.try_into_panic()
        {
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
        self.agent.wake();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::LocalImage;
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
        let launching = Some(launch::LaunchNumbers {
            epoch: 1,
            run: 1,
            restarts: 0,
        });
        agent.start_step(first, AgentStepKind::Launch, launching, async move |_| {
            Ok(started.await?)
        });
        let stopping = tokio::spawn({
            let agent = agent.clone();
            async move { agent.stop_launches().await }
        });
        while !agent.agent_state().has_stopped_launches {
            tokio::task::yield_now().await;
        }
        let launch = execute::RunningStep {
            kind: AgentStepKind::Launch,
            launching,
        };
        assert!(!agent.register_launch(second, launch));
        assert_eq!(
            agent.agent_state().steps.keys().collect::<Vec<_>>(),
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
