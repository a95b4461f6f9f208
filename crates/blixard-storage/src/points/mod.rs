//! Carries out the jobs of this node's VMs: snapshots, backups, restores and clones. It also exports disks.
//!
//! The replicated state has the jobs, and [`State::plan_backup`](blixard_core::State::plan_backup) decides when a backup
//! is due. A job that is interrupted begins again, in this process or the next.
//!
//! ```text
//! mod.rs       finds jobs and due backups in the state, and reports results
//! attempt.rs   waits for a job's turn, repeats it, and interrupts it when a guest or a user needs the disk
//! work.rs      moves the data between the driver and a repository, on a thread of its own
//! backups.rs   deletes expired backups, and verifies the others
//! add.rs       adds a snapshot that another node has made
//! export.rs    streams a disk to a client
//! ```

mod add;
mod attempt;
mod backups;
mod export;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use blixard_api::ProgressView;
use blixard_blobs::Images;
use blixard_consensus::Raft;
use blixard_core::{Actor, Change, Command, Job, NodeId, PointId, VmId};
use blixard_hypervisor::VmDriver;
use blixard_repository::Progress;
use blixard_runtime::{clock, tasks};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

pub(crate) use attempt::{RESERVE_BYTES, SCRATCH_RESERVE_BYTES, check_space};
pub use backups::pacing;
use blixard_agent::agent::Agent;
pub use work::driver_error;
pub(crate) use work::{receivers_of, replica_receiver};

/// Backups of one node at a time. More would only share the same disk and link.
const BACKUPS_MAX: usize = 2;
/// Snapshots, restores and exports of one node at a time.
const OTHER_JOBS_MAX: usize = 4;
/// Interval at which the schedules are checked, while a VM has one.
const SCHEDULE_TICK: Duration = Duration::from_secs(2);
/// Minimum time between two looks at the state, and between two tries to reach the leader.
const LOOK_WAIT_MIN: Duration = Duration::from_millis(50);
/// Wait before a job is repeated whose report the cluster has rejected.
const REJECTED_WAIT: Duration = Duration::from_secs(5);

/// Modules that the jobs use.
pub struct PointServices {
    pub me: NodeId,
    pub raft: Raft,
    pub images: Images,
    pub agent: Agent,
    pub trash: blixard_agent::trash::Trash,
    pub driver: Arc<dyn VmDriver>,
    /// Folder with the folders of the VMs.
    pub vms: PathBuf,
}

/// Worker for the jobs of one node. Clones share their state.
#[derive(Clone)]
pub struct PointWorker {
    services: Arc<PointServices>,
    backups: Arc<Semaphore>,
    other_jobs: Arc<Semaphore>,
    state: Arc<Mutex<WorkerState>>,
}

#[derive(Default)]
struct WorkerState {
    /// Two locks of each VM: for work in the background, and for other work. A backup may hang in a call to its target,
    /// so other work interrupts it, but does not wait for it. The holder and each waiting task have one strong reference.
    locks: BTreeMap<(VmId, bool), Weak<tokio::sync::Mutex<()>>>,
    /// Jobs in progress, each with its counter or the reason for its delay.
    activities: BTreeMap<VmId, (PointId, Result<Progress, String>)>,
}

impl PointWorker {
    pub fn new(services: PointServices) -> Self {
        let backups = Semaphore::new(BACKUPS_MAX).into();
        let other_jobs = Semaphore::new(OTHER_JOBS_MAX).into();
        Self {
            services: Arc::new(services),
            backups,
            other_jobs,
            state: Arc::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, WorkerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the progress of the job on which this node works for a VM.
    pub fn progress(&self, vm: VmId) -> ProgressView {
        let mut view = ProgressView::default();
        if let Some((job, activity)) = self.state().activities.get(&vm) {
            view.job = Some(*job);
            match activity {
                Ok(progress) => {
                    (view.bytes_done, view.bytes_total) = progress.bytes();
                    view.delay = progress.delay();
                }
                Err(delay) => view.delay = Some(delay.clone()),
            }
        }
        view
    }

    /// Runs the jobs of this node's VMs. Never returns.
    pub async fn run(self) {
        let PointServices { me, raft, .. } = &*self.services;
        self.end_points_of_earlier_process().await;
        self.catch_up().await;

        let mut applied = raft.watch();
        let mut running = BTreeSet::new();
        let mut jobs = JoinSet::new();
        loop {
            applied.notice();
            let mut queued = Vec::new();
            let mut due = None;
            let mut has_schedules = false;
            raft.read(|state| {
                for vm in state.vms_on(*me).filter(|vm| !vm.desired.deleting) {
                    queued.extend(
                        state
                            .points_of(vm.id)
                            .next_job()
                            .map(|job| (vm.id, job.clone())),
                    );
                    has_schedules |= state.definition(vm).backup.is_some();
                    due = due
                        .take()
                        .or_else(|| Some((vm.id, state.plan_backup(vm, clock::now())?)));
                }
            });
            for (vm, job) in queued.into_iter().filter(|(vm, _)| running.insert(*vm)) {
                let worker = self.clone();
                jobs.spawn(async move {
                    worker.run_job(vm, job).await;
                    vm
                });
            }
            if let Some(((id, task), job)) = due.zip(random_id().ok()) {
                // After a failure, the next look finds the backup due again.
                let _ = self
                    .propose(Change::AddJob {
                        id,
                        job: Job::new(job, task),
                    })
                    .await;
            }

            blixard_runtime::tasks::pause(
                LOOK_WAIT_MIN,
                raft.read(|state| state.count_vms_on(*me)),
            )
            .await;
            tokio::select! {
                () = applied.changed() => {}
                () = tokio::time::sleep(SCHEDULE_TICK), if has_schedules => {}
                Some(ended) = jobs.join_next() => drop(running.remove(&ended.expect("a job does not panic"))),
            }
        }
    }

    /// Frees the scratch files that a killed node has left in running hypervisors. They would grow with each write.
    async fn end_points_of_earlier_process(&self) {
        let driver = self.services.driver.clone();
        let end_all = move || {
            for found in driver.list().unwrap_or_default() {
                if let Err(error) = driver.end_point(&found.vm) {
                    tracing::warn!(vm = found.vm, %error, "cannot end a point of an earlier process");
                }
            }
        };
        // This fails only while the node shuts down.
        let _ = tasks::blocking(end_all).await;
    }

    /// Waits until the replica is current. An older one may have a restore that has ended, and would repeat it.
    async fn catch_up(&self) {
        while self.services.raft.barrier().await.is_err() {
            tokio::time::sleep(LOOK_WAIT_MIN).await;
        }
    }

    fn is_next(&self, vm: VmId, job: PointId) -> bool {
        self.services.raft.read(|state| {
            let is_wanted = state.vms.get(&vm).is_some_and(|vm| !vm.desired.deleting);
            is_wanted
                && state
                    .points_of(vm)
                    .next_job()
                    .is_some_and(|next| next.id == job)
        })
    }

    /// Works on a job until it has ended, or until another one has to come first.
    async fn run_job(&self, vm: VmId, job: Job) {
        let superseded = async {
            let mut applied = self.services.raft.watch();
            applied.notice();
            while self.is_next(vm, job.id) {
                applied.changed().await;
                applied.notice();
            }
        };
        let result = tokio::select! {
            result = self.attempts(vm, &job) => result,
            () = superseded => None,
        };

        if let Some(result) = result {
            let change = Change::EndJob {
                id: vm,
                node: self.services.me,
                job: job.id,
                result,
            };
            loop {
                match self.propose(change.clone()).await {
                    Some(true) => break,
                    Some(false) if self.is_next(vm, job.id) => {
                        break tokio::time::sleep(REJECTED_WAIT).await;
                    }
                    Some(false) => break,
                    None => tokio::time::sleep(LOOK_WAIT_MIN).await,
                }
            }
        }
        self.state().activities.remove(&vm);
    }

    /// Returns whether the cluster has accepted a change, or none if that is unknown.
    async fn propose(&self, change: Change) -> Option<bool> {
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(self.services.me),
            change,
        };
        let outcome = self.services.raft.propose(&command).await.ok()?;
        Some(
            outcome
                .inspect_err(|rejection| tracing::debug!(%rejection, "the cluster rejected a change of a job"))
                .is_ok(),
        )
    }
}

pub(crate) fn random_id() -> std::io::Result<PointId> {
    let mut id = PointId([0; 8]);
    getrandom::fill(&mut id.0).map_err(|error| std::io::Error::other(error.to_string()))?;
    Ok(id)
}
