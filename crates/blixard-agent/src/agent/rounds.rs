//! The agent's loop. If only some VMs have changed, a round checks only those. A full round checks all VMs and images,
//! also at intervals, so a change that nothing has announced is noticed too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{LocalImage, LocalView, LocalVmState, Note, Plan, UnixMs, VmId};
use blixard_runtime::metrics::AGENT_LOOP;
use blixard_runtime::{clock, tasks};

use super::Agent;

/// Longest time between two rounds.
const TICK: Duration = Duration::from_secs(5);
/// Time between two full rounds, for each VM of the node. The product is clamped between `TICK` and
/// `FULL_ROUND_EVERY_MAX`.
const FULL_ROUND_EVERY_PER_VM: Duration = Duration::from_millis(150);
const FULL_ROUND_EVERY_MAX: Duration = Duration::from_secs(30);
/// Time for which the thread that watches guests waits before it checks that the agent still exists.
const DRIVER_WAIT: Duration = Duration::from_secs(1);
/// Minimum time between two rounds, so that a burst of changes causes only a few.
pub(super) const ROUND_WAIT_MIN: Duration = Duration::from_millis(20);

/// Subjects that a round has to check.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// True if something else than these VMs has changed.
    needs_full_round: bool,
    vms: BTreeSet<VmId>,
}

impl Changes {
    /// Adds a VM. `None` asks for a full round.
    fn add(&mut self, vm: Option<VmId>) {
        match vm {
            Some(vm) => {
                self.vms.insert(vm);
            }
            None => self.needs_full_round = true,
        }
    }
}

impl Agent {
    /// Returns the time at which a plan wants another round, or else that of the next full round.
    fn due(&self, look_again_at: Option<UnixMs>) -> Instant {
        let me = self.inner.me;
        let vms = self.inner.raft.read(|state| state.count_vms_on(me));
        let every = FULL_ROUND_EVERY_PER_VM.saturating_mul(vms.try_into().unwrap_or(u32::MAX));
        let every = every.clamp(TICK, FULL_ROUND_EVERY_MAX);
        let wait = look_again_at.map(|at| Duration::from_millis(at.since_ms(clock::now())));
        Instant::now() + wait.unwrap_or(every).min(every)
    }

    /// Starts a full round.
    pub(super) fn wake(&self) {
        self.agent_state().changes.add(None);
        self.inner.wake.notify_one();
    }

    /// Starts a round that checks at least these VMs.
    pub(super) fn wake_for(&self, vms: impl IntoIterator<Item = VmId>) {
        self.agent_state().changes.vms.extend(vms);
        self.inner.wake.notify_one();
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
        let mut seen_index = 0;
        let mut full_round_due = Instant::now();
        loop {
            turns.inc();
            applied.notice();
            let begun = Instant::now();
            let mut changes = self.take_changes(&mut seen_index);
            changes.needs_full_round |=
                transfers.borrow_and_update().has_changed() || begun >= full_round_due;
            if let Err(error) = self.run_round(changes, &mut full_round_due).await {
                self.inner.metrics.agent_failures.inc();
                tracing::warn!(
                    error = format!("{error:#}"),
                    "a round of the agent failed; retrying"
                );
                self.agent_state().changes.add(None);
                full_round_due = self.due(None);
            }

            // Pause for the shorter of two times. With twice the round's duration, rounds take a third of the time
            // while the state changes constantly. `pause` caps that by the number of VMs, so a round that was slow for
            // another reason does not delay the next round.
            let _ = tokio::time::timeout(
                ROUND_WAIT_MIN.max(begun.elapsed() * 2),
                self.pause(ROUND_WAIT_MIN),
            )
            .await;
            // A closed watch belongs to a module that has stopped. The timer still runs until the node ends this task.
            tokio::select! {
                () = applied.changed() => {}
                _ = transfers.changed() => self.agent_state().changes.add(None),
                () = self.inner.wake.notified() => {}
                () = tokio::time::sleep_until(full_round_due.min(Instant::now() + TICK).into()) => {}
            }
        }
    }

    /// Returns the changes that this host has noted, and the VMs of this host that the log has changed after
    /// `seen_index`. Advances `seen_index`.
    fn take_changes(&self, seen_index: &mut u64) -> Changes {
        let (index, changed) = self.inner.raft.changed_vms(*seen_index);
        *seen_index = index;
        let mut changes = std::mem::take(&mut self.agent_state().changes);
        changes.needs_full_round |= changed.is_none();

        let strays = BTreeSet::from_iter(self.stray_vms().into_iter().map(|(vm, _)| vm));
        self.inner.raft.read(|state| {
            for id in changed.into_iter().flatten() {
                let placement = state.vms.get(&id).and_then(|vm| vm.placement);
                let is_placed_here =
                    placement.is_some_and(|placement| placement.node == self.inner.me);
                if is_placed_here || strays.contains(&id) {
                    changes.vms.insert(id);
                }
            }
        });
        changes
    }

    /// Runs one round, and sets the time at which a full round is due even without a change.
    async fn run_round(
        &self,
        changes: Changes,
        full_round_due: &mut Instant,
    ) -> anyhow::Result<()> {
        self.inner.metrics.agent_rounds.inc();
        if !changes.needs_full_round
            && let Some(plan) = self.plan_for(&changes.vms).await?
        {
            *full_round_due = self.due(plan.look_again_at).min(*full_round_due);
            self.carry_out(plan).await;
            return Ok(());
        }
        *full_round_due = self.due(self.run_full_round().await?);
        Ok(())
    }

    /// Plans for some VMs. Returns `None` if that needs a full round.
    async fn plan_for(&self, vms: &BTreeSet<VmId>) -> anyhow::Result<Option<Plan>> {
        if vms.is_empty() {
            return Ok(Some(Plan::default()));
        }
        let local = self.observe_vms(vms).await?;
        let strays = self.strays_in(&local);
        {
            let stray_vms = &mut self.agent_state().stray_vms;
            stray_vms.retain(|(vm, _)| !vms.contains(vm));
            stray_vms.extend(strays);
        }
        let me = self.inner.me;
        let raft = &self.inner.raft;
        Ok(raft.read(|state| blixard_core::reconcile_vms(me, state, &local, vms, clock::now())))
    }

    /// Runs a round for all VMs and images. Returns the time at which the next one is due even without a change.
    async fn run_full_round(&self) -> anyhow::Result<Option<UnixMs>> {
        // Read before the observation, which may miss VMs that are being launched.
        let launching: BTreeSet<VmId> = self.agent_state().steps.keys().copied().collect();
        let local = self.observe().await?;
        self.close_unused_disks(&local, &launching);
        if !std::mem::replace(&mut self.agent_state().has_counted_adopted, true) {
            let running = local
                .vms
                .iter()
                .filter(|(_, vm)| matches!(vm.state, LocalVmState::Running { .. }));
            let adopted: Vec<VmId> = running.map(|(id, _)| *id).collect();
            self.inner.metrics.adopted.inc_by(adopted.len() as u64);
            tasks::spawn(self.clone().report_start(adopted));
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
        let look_again_at = plan.look_again_at;
        let strays = self.strays_in(&local);
        self.agent_state().stray_vms = strays;
        self.carry_out(plan).await;

        self.report_failed_fetches(&local);
        self.maintain_requests(&local).await?;
        self.drop_prefetches_without_space().await;
        self.maintain_cache(&local).await?;
        Ok(look_again_at)
    }

    /// Executes a plan. A step may be left out or fail, so the next round checks its subject again.
    async fn carry_out(&self, plan: Plan) {
        for step in &plan.actions {
            self.agent_state().changes.add(step.only_vm());
        }
        self.execute(plan.actions).await;
    }

    fn strays_in(&self, local: &LocalView) -> Vec<(VmId, u64)> {
        self.inner.raft.read(|state| {
            let strays = local.stray_vms(self.inner.me, state);
            strays.map(|id| (id, local.vms[&id].epoch)).collect()
        })
    }

    /// Reports to the cluster that this process has started, and which guests it found.
    async fn report_start(self, mut adopted: Vec<VmId>) {
        adopted.truncate(blixard_core::limits::ADOPTED_MAX);
        self.add_note(Note::Started { adopted }).await;
    }

    /// Starts a thread that wakes the agent when a guest ends. It needs its own thread because a driver blocks. The
    /// thread ends when the agent is dropped.
    fn wake_when_guests_end(&self) {
        let agent = Arc::downgrade(&self.inner);
        let driver = self.inner.driver.clone();
        let thread = std::thread::Builder::new().name("guests".into());
        let spawned = thread.spawn(move || {
            loop {
                let changed = driver.wait_change(DRIVER_WAIT);
                let Some(inner) = agent.upgrade() else { return };
                if !changed.is_empty() {
                    Self { inner }.wake_for(changed.iter().filter_map(|vm| vm.parse().ok()));
                }
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot watch guests; checking them only at intervals");
        }
    }
}
