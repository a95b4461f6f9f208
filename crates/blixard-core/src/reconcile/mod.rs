//! Reconciliation: the next steps of a node's agent, derived from the desired state of the cluster and the actual
//! state of the host.
//!
//! It is level-triggered: every plan is made from scratch. So a plan that is carried out in part, twice or not at all
//! does no harm. Each VM gets at most one step per plan, and none while an earlier one is being carried out.
//!
//! ```text
//!  power on                                                     power off
//!  (nothing) --FetchImage--> (image) --Launch--> running --Stop--> stopping --(guest ends, or Kill)--> exited
//!                                                   |                                                    ^
//!                                                   +--(ends by itself)--> exited --Launch, with backoff |
//!  A lazy VM is launched while its image is still on its way:  running --(image complete) Settle--> running
//!  deleting:          running --Kill--> exited --Remove--> (nothing) --ForgetVm
//!  not placed here:   running --Kill--> exited, and its files stay
//! ```
//!
//! A plan is only as good as the node's replica of the cluster state. The agent must not reconcile before that replica
//! has applied everything that it had applied when the agent last acted. An older replica does not know the VMs created
//! in between, and the plan would kill their guests.
//!
//! ```text
//! mod.rs      the view of the host, the steps, and the plan
//! vms.rs      the steps for guests
//! disks.rs    the steps for the files of VMs
//! images.rs   the steps for images
//! ages.rs     the time for which each VM has been in its present state
//! ```
//!
//! Uses `cluster`, `copies`, `disk`, `failover`, `image`, `lease`, `migration`, `point`, `pool`, `vm`.

mod ages;
mod disks;
mod images;
mod vms;

use std::collections::{BTreeMap, BTreeSet};

use crate::image::BootRecord;
use crate::{Change, DiskId, HolderId, ImageId, NodeId, State, UnixMs, VmId};

pub use ages::Ages;

/// State of the host, as the agent finds it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalView {
    /// Vms with files or processes on the host.
    pub vms: BTreeMap<VmId, LocalVm>,
    /// Images with blobs on the host.
    pub images: BTreeMap<ImageId, LocalImage>,
    /// Images that are still being fetched, but of which enough is here to start a lazy VM. These are the parts that a
    /// boot needs as a whole and the beginning of the disk, which shows that a source provides it.
    pub bootable: BTreeSet<ImageId>,
    /// Vms that run and read their image while it is being fetched.
    pub lazy: BTreeSet<VmId>,
    /// Boot records that were made on this host.
    pub boots: BTreeMap<ImageId, BootRecord>,
    /// VMs whose hypervisor runs, but whose guest does not execute.
    pub halted: BTreeMap<VmId, Halted>,
    /// VMs whose launch has failed for a reason of the host, with the number of such failures in a row.
    pub host_failures: BTreeMap<VmId, u32>,
    /// VMs whose last run has ended with the death of its guard.
    pub lost_guards: BTreeSet<VmId>,
    /// VMs whose replica this host cannot turn into their disk, with the reason.
    pub promotion_failures: BTreeMap<VmId, String>,
    /// Disks whose file is on the host.
    pub disks: BTreeSet<DiskId>,
    /// Holder of the lease in the last permit of this host.
    pub holder: Option<HolderId>,
    /// VMs whose state has not changed since the agent's first look at the host, with the time since that look.
    /// [`Ages`] computes it.
    pub unchanged_ms: BTreeMap<VmId, u64>,
}

/// Condition of a guest that does not execute.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Halted {
    reason: String,
    is_temporary: bool,
}

impl Halted {
    /// Creates the condition. A temporary one ends without a request of a user.
    pub fn new(reason: String, is_temporary: bool) -> Self {
        Self {
            reason,
            is_temporary,
        }
    }
}

/// A VM on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalVm {
    /// Epoch under which it was launched.
    pub epoch: u64,
    /// Run for which it was launched.
    pub run: u64,
    /// Restarts by the restart policy in this run, as given with [`AgentStep::Launch`].
    pub restarts: u32,
    /// Present state.
    pub state: LocalVmState,
    /// Time in this state, in milliseconds, by a monotonic clock. [`Ages`] computes it.
    pub for_ms: u64,
}

/// State of a VM on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalVmState {
    /// A step is being carried out. Until it is done, the VM gets no other.
    Busy {
        /// The step.
        what: AgentStepKind,
    },
    /// The guest runs.
    Running {
        /// True if the guest was asked to shut down.
        stopping: bool,
        /// Time when the guest started or, if it was asked to shut down, the time of that request.
        since: UnixMs,
    },
    /// The guest ended.
    Exited {
        /// True if the guest or this node intended the end, so that it is no failure.
        clean: bool,
        /// True if the guest ended because this node stopped or killed it.
        requested: bool,
        /// Description of the end, for people.
        reason: String,
        /// Time when it ended.
        at: UnixMs,
        /// Time that it had run, in milliseconds.
        ran_ms: u64,
    },
    /// The guest could not be started.
    LaunchFailed {
        /// Cause of the failure, for people.
        reason: String,
        /// Time of the failure.
        at: UnixMs,
    },
    /// The files of the VM on this host cannot be used.
    Damaged {
        /// Reason, for people.
        reason: String,
    },
}

/// Kind of the step that is being carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentStepKind {
    /// Make the VM's disk.
    Prepare,
    /// See [`AgentStep::Launch`].
    Launch,
    /// See [`AgentStep::Stop`].
    Stop,
    /// See [`AgentStep::Kill`].
    Kill,
    /// See [`AgentStep::Remove`].
    Remove,
    /// See [`AgentStep::Settle`].
    Settle,
}

/// An image on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalImage {
    /// The image is complete and verified.
    Complete,
    /// The image is being fetched, or waits in the queue, which retries until the image is complete.
    Fetching {
        /// Need of the cluster for the image, as the queue knows it; `None` when only an operator requested it.
        need: Option<Need>,
        /// Cause of the last failure, for people. It is cleared when data arrives again.
        failure: Option<String>,
    },
    /// The image is being prefetched.
    Prefetching,
    /// The node is about to delete the image to free disk space. If the cluster refuses, the image is complete again.
    Evicting,
    /// A user is importing the image here. This state lasts until this node's replica has applied the image's
    /// [`Change::AddImage`].
    Importing,
}

/// Purpose for which the cluster needs an image on a node. Later variants are more urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// An additional copy, for which nothing waits.
    Copy,
    /// A VM, which cannot start without it.
    Vm,
    /// A running guest, which reads the image while it is being fetched.
    Guest,
}

/// Step of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "a plan is short and short-lived, so a box would gain nothing"
)]
pub enum AgentStep {
    /// Fetch an image from other nodes. If the image is already being fetched, this changes its need.
    FetchImage {
        /// The image.
        image: ImageId,
        /// Purpose of the image.
        need: Need,
    },
    /// Stop fetching an image for the cluster. A fetch that an operator requested continues.
    CancelFetch {
        /// The image.
        image: ImageId,
    },
    /// Prefetch an image, when there is disk space for it and nothing more urgent to fetch.
    Prefetch {
        /// The image.
        image: ImageId,
    },
    /// Cancel the prefetch of an image.
    CancelPrefetch {
        /// The image.
        image: ImageId,
    },
    /// Remove an image from this host, or cancel its fetch.
    DropImage {
        /// The image.
        image: ImageId,
    },
    /// Start a guest. This makes the VM's disk first, if it has none yet.
    Launch {
        /// The VM.
        vm: VmId,
        /// The epoch to record with it.
        epoch: u64,
        /// The run to record with it.
        run: u64,
        /// The restarts to record with it.
        restarts: u32,
    },
    /// Ask a guest to shut down, and force it after the timeout.
    Stop {
        /// The VM.
        vm: VmId,
        /// The timeout in milliseconds.
        timeout_ms: u64,
    },
    /// End a guest at once and keep its files.
    Kill {
        /// The VM.
        vm: VmId,
    },
    /// Switch a running guest, which has read its image while it was being fetched, to the complete image.
    Settle {
        /// The VM.
        vm: VmId,
    },
    /// Remove every file of a VM that does not run.
    Remove {
        /// The VM.
        vm: VmId,
    },
    /// Propose a report to the cluster. Every plan repeats it until the replica has applied it; the agent sends it
    /// once.
    Propose(Change),
}

impl AgentStep {
    /// Returns the VM of a step that concerns nothing else.
    #[doc(hidden)]
    pub fn only_vm(&self) -> Option<VmId> {
        match self {
            Self::Launch { vm, .. }
            | Self::Stop { vm, .. }
            | Self::Kill { vm }
            | Self::Settle { vm }
            | Self::Remove { vm } => Some(*vm),
            Self::Propose(change) => change.only_vm(),
            Self::FetchImage { .. }
            | Self::CancelFetch { .. }
            | Self::Prefetch { .. }
            | Self::CancelPrefetch { .. }
            | Self::DropImage { .. } => None,
        }
    }

    /// Returns the position of a step in the plan. Steps that free a resource come before those that take one, so
    /// that a port or memory can pass from one VM to another within one plan.
    fn rank(&self) -> u8 {
        match self {
            Self::Kill { .. } => 0,
            Self::Stop { .. } => 1,
            Self::Remove { .. } => 2,
            Self::DropImage { .. } | Self::CancelFetch { .. } | Self::CancelPrefetch { .. } => 3,
            Self::FetchImage { .. } | Self::Prefetch { .. } => 4,
            Self::Launch { .. } => 5,
            Self::Settle { .. } => 6,
            Self::Propose(_) => 7,
        }
    }
}

/// Steps for now, and the time of the next plan if nothing changes before.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// Steps to carry out now, in this order.
    pub actions: Vec<AgentStep>,
    /// Time when something is due: a restart, a retry, or the end of a guest's time to shut down.
    pub look_again_at: Option<UnixMs>,
}

impl Plan {
    fn push(&mut self, step: AgentStep) {
        self.actions.push(step);
    }

    fn look_again(&mut self, at: UnixMs) {
        self.look_again_at = Some(self.look_again_at.map_or(at, |earlier| earlier.min(at)));
    }
}

/// Plans the steps of node `me`, from the cluster's state in its replica, the state of the host, and the time.
pub fn reconcile(me: NodeId, state: &State, local: &LocalView, now: UnixMs) -> Plan {
    let mut plan = Plan::default();
    if state.cluster.is_none() {
        // An empty replica knows no VMs, so it cannot show that those on the host should end.
        return plan;
    }
    if !state.nodes.contains_key(&me) {
        vms::plan_removed_node(local, &mut plan);
    } else {
        let needs = vms::reconcile(me, state, local, now, &mut plan);
        images::reconcile(me, state, local, &needs, now, &mut plan);
    }
    plan.actions.sort_by_key(AgentStep::rank);
    plan
}

/// Plans like [`reconcile`], but only for some VMs. The view needs all images, and no other VMs.
///
/// Returns `None` if their steps depend on other VMs, or concern images. The caller then needs a full plan.
#[doc(hidden)]
pub fn reconcile_vms(
    me: NodeId,
    state: &State,
    local: &LocalView,
    ids: &BTreeSet<VmId>,
    now: UnixMs,
) -> Option<Plan> {
    let are_complete = local
        .images
        .values()
        .all(|image| *image == LocalImage::Complete);
    if !state.nodes.contains_key(&me) || !are_complete {
        return None;
    }

    let mut plan = Plan::default();
    let mut boot_slots = usize::MAX;
    let needs = vms::reconcile_each(me, state, local, ids, &mut boot_slots, now, &mut plan);
    let has_images = needs.keys().all(|image| local.images.contains_key(image));
    plan.actions.sort_by_key(AgentStep::rank);

    // Boot slots are shared by all VMs of the host, so only a full plan may hand one out. The unlimited count above
    // serves only to detect that a guest wants a slot.
    let has_taken_slot = boot_slots != usize::MAX;
    if !has_images || has_taken_slot {
        return None;
    }
    Some(plan)
}
