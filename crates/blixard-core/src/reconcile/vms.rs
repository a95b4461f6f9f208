//! Reconciliation of the VMs on a host.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{
    AgentStep, AgentStepKind, Halted, LocalImage, LocalView, LocalVm, LocalVmState, Need, Plan,
    disks,
};
use crate::cluster::FeatureLevel;
use crate::disk::Volume;
use crate::limits::REASON_BYTES_MAX;
use crate::migration::{Migration, MigrationChange, MigrationStage, MigrationStep};
use crate::vm::{GuestHalt, Observed, Phase, Placement, Power, RestartPolicy, Vm, VmDefinition};
use crate::{Change, DiskId, ImageId, ImageName, NodeId, State, UnixMs, VmId, copies};

/// Advice that follows the reason why a VM's folder cannot be used. Only a person can judge whether its disk is intact.
const DAMAGED_ADVICE: &str = ". Its disk is left as it is in the vm's folder: restore that file, or delete the vm to give the disk up";
/// Reason of a VM whose folder is from an earlier time on this host. The VM may have run elsewhere since.
const EARLIER_PLACEMENT: &str = "its node still has its files from an earlier placement, which may be outdated: move \
    the vm's folder out of vms/ in the node's data directory to start from the image, or delete the vm";

/// Wait before the first restart, in milliseconds. It doubles with each further restart.
const BACKOFF_FIRST_MS: u64 = 1_000;
/// Longest wait before a restart, in milliseconds.
const BACKOFF_MAX_MS: u64 = 60_000;
/// Running time, in milliseconds, after which a guest counts as healthy. Its next failure counts as the first.
const WELL_AFTER_MS: u64 = 10 * 60 * 1000;

/// Launches in a row that may fail for a reason of the host, under any restart policy. They take a quarter of an hour.
/// Then the VM counts as failed, which sends a notification.
const HOST_FAILURES_MAX: u32 = 20;
/// Guests that boot at once when a host resumes them, so that a slow host with many guests stays responsive.
const BOOTING_MAX: usize = 4;
/// Time after its launch, in milliseconds, for which a guest counts as booting.
const BOOTING_MS: u64 = 3_000;

/// Images that VMs here need, with the purpose.
pub(super) type Needs = BTreeMap<ImageId, Need>;

/// Plans for a node that is no longer a member: no guest may run there. Files stay, because they may be all that is
/// left of a VM. The operator decides whether they are still worth something.
pub(super) fn plan_removed_node(local: &LocalView, plan: &mut Plan) {
    for (id, vm) in &local.vms {
        disks::keep(*id, vm, plan);
    }
}

/// Plans the steps for every VM that is here or should be, and returns the images that they need.
pub(super) fn reconcile(
    me: NodeId,
    state: &State,
    local: &LocalView,
    now: UnixMs,
    plan: &mut Plan,
) -> Needs {
    let booting = local.vms.values().filter(|vm| is_booting(vm)).count();
    let mut boot_slots = BOOTING_MAX.saturating_sub(booting);
    let mut ids = BTreeSet::from_iter(local.vms.keys().copied());
    ids.extend(state.vms_on(me).map(|vm| vm.id));
    let mut needs = reconcile_each(me, state, local, &ids, &mut boot_slots, now, plan);

    for image in state.vms_copied_to(me).flat_map(|vm| state.images_of(vm)) {
        needs.entry(image).or_insert(Need::Copy);
    }
    needs
}

/// Plans the steps for some VMs, and returns the images that they need. Each guest that is resumed takes a boot slot.
pub(super) fn reconcile_each(
    me: NodeId,
    state: &State,
    local: &LocalView,
    ids: &BTreeSet<VmId>,
    boot_slots: &mut usize,
    now: UnixMs,
    plan: &mut Plan,
) -> Needs {
    let mut needs = Needs::new();
    // Guests of a higher priority get the first of the boot slots.
    let mut ids = Vec::from_iter(ids.iter().copied());
    ids.sort_by_cached_key(|id| match state.vms.get(id) {
        Some(vm) => Reverse(state.definition(vm).priority),
        None => Reverse(0),
    });

    for id in ids {
        let here = local.vms.get(&id);
        let placed = placed_on(state, id, me);
        let reads_lazily = local.lazy.contains(&id);
        if let Some((vm, _)) = placed
            && !vm.desired.deleting
        {
            add_needs(state, vm, reads_lazily, &mut needs);
        }

        match (placed, here) {
            (_, Some(found)) if disks::is_obsolete(id, found, state, local) => {
                disks::delete(id, found, plan)
            }
            (Some((_, at)), Some(found)) if found.epoch > at.epoch => {
                // The host knows a later placement than its replica of the cluster state, which has to catch up first.
            }
            (Some((vm, at)), found) if !vm.desired.deleting => {
                let found = found.filter(|found| !is_blank(found));
                let earlier = found.filter(|found| !belongs(found, at));
                let migration = state.moves.active.get(&id);
                let is_promoting = state.storage.promotions.contains_key(&DiskId::of_vm(id))
                    || migration.is_some_and(Migration::is_committed);
                if earlier.is_none() && !is_promoting {
                    // This comes before the report on the VM, so that a VM that is shown as running has its record.
                    disks::report(id, at, state, local, plan);
                }

                let image = local.images.get(&vm.image());
                let manifest = state.images.get(&vm.image()).map(|image| &image.manifest);
                let definition = state.definition(vm);
                let is_bootable = local.bootable.contains(&vm.image())
                    && manifest.is_some_and(|manifest| definition.is_lazy(manifest));
                let cds = definition
                    .hardware
                    .cd_images()
                    .filter_map(|name| Some((name, state.image_in(vm.name.project(), name)?)));
                let awaited_cd = cds
                    .map(|(name, cd)| (name, local.images.get(&cd.id)))
                    .find(|(_, here)| *here != Some(&LocalImage::Complete));
                let is_same_run = found.is_some_and(|found| found.run == vm.desired.run);
                let unchanged_ms = if is_same_run {
                    local.unchanged_ms.get(&id).copied()
                } else {
                    None
                };
                let mut context = VmContext {
                    awaited_cd,
                    me,
                    vm,
                    definition: &definition,
                    at,
                    image,
                    is_bootable,
                    reads_lazily,
                    awaited_volume: state.awaited_volume(id),
                    halted: local.halted.get(&id),
                    state,
                    has_lost_guard: local.lost_guards.contains(&id),
                    host_failures: local.host_failures.get(&id).copied(),
                    unchanged_ms,
                    boot_slots: &mut *boot_slots,
                    now,
                    plan,
                };
                if is_promoting {
                    let has_guest = migration.is_some_and(|migration| migration.is_live);
                    let failure = local.promotion_failures.get(&id);
                    context.await_promotion(earlier, has_guest, failure);
                } else if let Some(earlier) = earlier {
                    context.blocked_by(earlier);
                } else if let Some(migration) = migration {
                    context.migrate(migration, found, local);
                } else {
                    context.follow_power(found);
                }
            }
            (Some((vm, at)), None) => plan.push(AgentStep::Propose(Change::ForgetVm {
                id: vm.id,
                node: me,
                epoch: at.epoch,
            })),
            (Some(_), Some(found)) => disks::delete(id, found, plan),
            (None, Some(found)) => disks::keep(id, found, plan),
            (None, None) => {}
        }
    }
    needs
}

/// Returns a VM with its placement, if the VM is placed on this node.
fn placed_on(state: &State, id: VmId, node: NodeId) -> Option<(&Vm, Placement)> {
    let vm = state.vms.get(&id)?;
    match vm.placement {
        Some(at) if at.node == node => Some((vm, at)),
        _ => None,
    }
}

/// Adds the images that a VM needs. Of several purposes for one image, the most urgent counts.
fn add_needs(state: &State, vm: &Vm, reads_lazily: bool, needs: &mut Needs) {
    let need = match vm.desired.power {
        _ if reads_lazily => Need::Guest,
        Power::On => Need::Vm,
        // The image is fetched before it is needed, so that a start is quick.
        Power::Off => Need::Copy,
    };
    for image in state.images_of(vm) {
        let need = if image == vm.image() { need } else { Need::Vm };
        let known = needs.entry(image).or_insert(need);
        *known = need.max(*known);
    }
    for image in state.other_images_of(vm) {
        needs.entry(image).or_insert(Need::Copy);
    }
}

fn is_booting(vm: &LocalVm) -> bool {
    match vm.state {
        LocalVmState::Busy { what } => what == AgentStepKind::Launch,
        LocalVmState::Running { stopping, .. } => !stopping && vm.for_ms < BOOTING_MS,
        _ => false,
    }
}

/// Returns true if the files on this host belong to the VM's placement. A damaged record counts as belonging: it does
/// not show its placement, and its folder may hold the VM's only disk.
fn belongs(found: &LocalVm, at: Placement) -> bool {
    found.epoch == at.epoch || matches!(found.state, LocalVmState::Damaged { .. })
}

/// Returns true for the folder of a launch that was interrupted before its first record. It has no disk.
fn is_blank(found: &LocalVm) -> bool {
    found.epoch == 0 && matches!(found.state, LocalVmState::LaunchFailed { .. })
}

fn has_guest(found: Option<&LocalVm>) -> bool {
    found.is_some_and(|found| {
        matches!(
            found.state,
            LocalVmState::Running { .. } | LocalVmState::Busy { .. }
        )
    })
}

/// A VM that belongs here, with the facts needed to decide about it.
struct VmContext<'a> {
    me: NodeId,
    vm: &'a Vm,
    definition: &'a VmDefinition,
    at: Placement,
    image: Option<&'a LocalImage>,
    /// True if enough of the image is here to start this VM, but not all of it.
    is_bootable: bool,
    /// True if the guest reads the image while it is being fetched.
    reads_lazily: bool,
    /// A volume of the VM that is not ready on this host.
    awaited_volume: Option<&'a Volume>,
    /// A CD of the VM that is not complete on this host.
    awaited_cd: Option<(&'a ImageName, Option<&'a LocalImage>)>,
    halted: Option<&'a Halted>,
    state: &'a State,
    /// True if the last run has ended with the death of its guard.
    has_lost_guard: bool,
    /// Launches in a row that have failed for a reason of the host, if the last one did.
    host_failures: Option<u32>,
    /// Time since the agent's first look at the host, if neither the guest nor a user has done anything since.
    unchanged_ms: Option<u64>,
    /// Number of guests that this plan may still resume.
    boot_slots: &'a mut usize,
    now: UnixMs,
    plan: &'a mut Plan,
}

/// End of a guest that ended by itself or could not be started.
struct Ending<'a> {
    is_failure: bool,
    reason: &'a str,
    at: UnixMs,
    /// Time since the end, in milliseconds, as in [`LocalVm::for_ms`].
    ago_ms: u64,
    ran_ms: u64,
}

impl VmContext<'_> {
    fn follow_power(&mut self, found: Option<&LocalVm>) {
        match self.vm.desired.power {
            Power::On => self.on(found),
            Power::Off => self.off(found),
        }
    }

    /// Plans for the old node of a migration that is not committed.
    fn migrate(&mut self, migration: &Migration, found: Option<&LocalVm>, local: &LocalView) {
        let id = self.vm.id;
        if let Err(reason) = self.state.check_handover(id, local.holder) {
            return self.take_step(migration, MigrationStep::Cancel(reason.to_owned()));
        }
        if migration.stage != MigrationStage::Copying {
            // `Stopped` is held back until the state knows of a newly made disk. The migration would otherwise leave
            // that disk behind.
            let is_known = !local.disks.contains(&DiskId::of_vm(id)) || self.state.is_disk_made(id);
            let awaits_end = migration.stage == MigrationStage::Stopping && is_known;
            return self.leave(found, awaits_end.then_some(migration));
        }
        // The new node may have the guest already. Another guest starts only if the migration is cancelled.
        if migration.is_live && !has_guest(found) {
            let reason = "its guest has ended".to_owned();
            return self.take_step(migration, MigrationStep::Cancel(reason));
        }
        self.follow_power(found);
    }

    fn on(&mut self, found: Option<&LocalVm>) {
        let desired = self.vm.desired.run;
        match found {
            // The VM may have failed over to this host together with many others, so it waits for a boot slot.
            None if self.state.has_ha(self.vm) && self.at.epoch > 1 => {
                self.launch_in_turn(desired, 0)
            }
            None => self.launch(0),
            Some(found) if found.run > desired => {
                // The host has launched a later run than its replica of the cluster state knows.
            }
            Some(found) => match &found.state {
                LocalVmState::Busy { what } => self.report_busy(found, *what),
                LocalVmState::Damaged { reason } => self.report_damaged(reason, found.restarts),
                LocalVmState::Running { stopping, since } if found.run < desired => {
                    self.stop(found, *stopping, *since)
                }
                LocalVmState::Running { stopping, since } => {
                    self.report_running(found, *stopping, *since)
                }
                _ if found.run < desired => self.launch(0),
                // The guest rebooted, or the node stopped it for a reason of its own, such as a shutdown of the host.
                LocalVmState::Exited {
                    requested: true, ..
                } => self.resume(found),
                // The timer of the lease kills a guard that cannot pause its guest. The guest has not failed.
                LocalVmState::Exited { .. } if self.may_be_killed_by_lease() => {
                    match due(found.for_ms, BACKOFF_FIRST_MS, self.now) {
                        None => self.resume(found),
                        Some(restart) => {
                            self.plan.look_again(restart);
                            self.report(found.run, found.restarts, Phase::Preparing, None);
                        }
                    }
                }
                LocalVmState::Exited {
                    clean,
                    reason,
                    at,
                    ran_ms,
                    ..
                } => {
                    let at = *at;
                    let ago_ms = found.for_ms;
                    let ran_ms = *ran_ms;
                    self.ended(
                        found,
                        &Ending {
                            is_failure: !clean,
                            reason,
                            at,
                            ago_ms,
                            ran_ms,
                        },
                    );
                }
                LocalVmState::LaunchFailed { reason, at } => {
                    let ending = Ending {
                        is_failure: true,
                        reason,
                        at: *at,
                        ago_ms: found.for_ms,
                        ran_ms: 0,
                    };
                    match self.host_failures {
                        Some(failures) => self.host_failed(found, &ending, failures),
                        None => self.ended(found, &ending),
                    }
                }
            },
        }
    }

    /// Returns the end of the VM's `start_delay`, which counts from the agent's first look at the host. It delays a
    /// guest that has ended with its host. `None` if no delay applies, or if it is over.
    fn delayed_start(&self) -> Option<UnixMs> {
        let delay = self.definition.start_delay?;
        due(self.unchanged_ms?, delay.ms(), self.now)
    }

    fn may_be_killed_by_lease(&self) -> bool {
        let protections = &self.state.availability.protections;
        self.has_lost_guard && protections.contains_key(&self.vm.id) && !self.vm.is_run_over()
    }

    fn off(&mut self, found: Option<&LocalVm>) {
        let desired = self.vm.desired.run;
        let Some(found) = found else {
            return self.report(desired, 0, Phase::Stopped { reason: None }, None);
        };
        if found.run > desired {
            return;
        }
        match &found.state {
            LocalVmState::Busy { what } => self.report_busy(found, *what),
            LocalVmState::Running { stopping, since } => self.stop(found, *stopping, *since),
            LocalVmState::Exited { reason, at, .. } | LocalVmState::LaunchFailed { reason, at } => {
                let phase = Phase::Stopped {
                    reason: Some(cut(reason)),
                };
                self.report(desired, found.restarts, phase, Some(*at));
            }
            LocalVmState::Damaged { reason } => self.report_damaged(reason, found.restarts),
        }
    }

    /// Waits until this host's replica has become the VM's disk. That sets the files of an earlier placement aside.
    fn await_promotion(
        &mut self,
        earlier: Option<&LocalVm>,
        has_guest: bool,
        failure: Option<&String>,
    ) {
        if let Some(earlier) = earlier {
            disks::keep(self.vm.id, earlier, self.plan);
        }
        let phase = match failure {
            Some(reason) => Phase::Failed {
                reason: cut(&format!("its replica cannot become its disk: {reason}")),
                retrying: true,
            },
            None if has_guest => return,
            None => Phase::Preparing,
        };
        self.report(self.vm.desired.run, 0, phase, None);
    }

    /// Shuts the guest down for a cold migration, and starts no other. If `waiting` is `Some`, reports the end of the
    /// guest to that migration.
    fn leave(&mut self, found: Option<&LocalVm>, waiting: Option<&Migration>) {
        let step = match found.map(|found| (found, &found.state)) {
            Some((found, LocalVmState::Busy { what })) => return self.report_busy(found, *what),
            Some((found, LocalVmState::Running { stopping, since })) => {
                return self.stop(found, *stopping, *since);
            }
            Some((_, LocalVmState::Damaged { .. })) => {
                MigrationStep::Cancel("its folder is damaged".to_owned())
            }
            _ => MigrationStep::Stopped,
        };
        if let Some(migration) = waiting {
            self.take_step(migration, step);
        }
    }

    fn take_step(&mut self, migration: &Migration, step: MigrationStep) {
        self.plan
            .push(AgentStep::Propose(Change::Move(MigrationChange::Step(
                self.vm.id,
                migration.id,
                step,
            ))));
    }

    /// Ends the guest of an earlier placement, and reports its files, which only a person can judge.
    fn blocked_by(&mut self, earlier: &LocalVm) {
        if matches!(
            earlier.state,
            LocalVmState::Running { .. } | LocalVmState::Busy { .. }
        ) {
            return disks::keep(self.vm.id, earlier, self.plan);
        }
        let phase = Phase::Failed {
            reason: EARLIER_PLACEMENT.to_owned(),
            retrying: false,
        };
        self.report(self.vm.desired.run, 0, phase, None);
    }

    /// Asks the guest to shut down, and kills it when its time is over. The deadline is computed from the state each
    /// time, so a second stop with a shorter timeout moves it.
    fn stop(&mut self, found: &LocalVm, stopping: bool, since: UnixMs) {
        let timeout_ms = self.vm.desired.stop_timeout_ms;
        if !stopping {
            return self.plan.push(AgentStep::Stop {
                vm: self.vm.id,
                timeout_ms,
            });
        }
        match due(found.for_ms, timeout_ms, self.now) {
            None => self.plan.push(AgentStep::Kill { vm: self.vm.id }),
            Some(deadline) => {
                self.plan.look_again(deadline);
                self.report_running(found, stopping, since);
            }
        }
    }

    /// Launches the desired run, or reports that its image is not ready.
    fn launch(&mut self, restarts: u32) {
        let run = self.vm.desired.run;
        // The cluster assumes that the disks of an ended run do not change. So `Preparing` is reported first, and the
        // launch follows once the state has that report.
        if self.vm.is_run_over() {
            return self.report(run, restarts, Phase::Preparing, None);
        }
        if let Some(start) = self.delayed_start() {
            self.plan.look_again(start);
            return self.report(run, restarts, Phase::Preparing, None);
        }
        if copies::awaits_image_of_disk(self.state, self.vm.id, self.me) {
            return self.report(run, restarts, Phase::Preparing, None);
        }
        if let Some(phase) = self.obstacle_of_disks() {
            return self.report(run, restarts, phase, None);
        }
        if let Some(lost) = self.awaited_volume
            && lost.node.is_none()
        {
            let name = &lost.definition.name;
            let reason = format!(
                "the node of volume {name} was removed: detach it, or `blixard volume failover {name}`"
            );
            return self.report(
                run,
                restarts,
                Phase::Failed {
                    reason,
                    retrying: true,
                },
                None,
            );
        }
        let (name, image) = self
            .awaited_cd
            .unwrap_or((&self.definition.image, self.image));
        match image {
            _ if self.is_ready() => {
                self.plan.push(AgentStep::Launch {
                    vm: self.vm.id,
                    epoch: self.at.epoch,
                    run,
                    restarts,
                });
            }
            Some(LocalImage::Fetching {
                failure: Some(reason),
                ..
            }) => {
                let reason = cut(&format!("image {name} could not be fetched: {reason}"));
                self.report(
                    run,
                    restarts,
                    Phase::Failed {
                        reason,
                        retrying: true,
                    },
                    None,
                );
            }
            _ => self.report(run, restarts, Phase::Preparing, None),
        }
    }

    /// Returns the phase of a VM whose pool is unavailable. The guest starts when the pool returns, however late.
    fn obstacle_of_disks(&self) -> Option<Phase> {
        let obstacle = match self.state.obstacle_of_pools(self.vm) {
            Some(obstacle) => obstacle,
            None if self.state.is_evicted(self.vm.id) => "its pool has failed".to_owned(),
            None => return None,
        };
        Some(Phase::Failed {
            reason: cut(&format!("a disk cannot be used: {obstacle}")),
            retrying: true,
        })
    }

    /// Launches a guest that has not failed, as soon as a boot slot is free.
    fn resume(&mut self, found: &LocalVm) {
        self.launch_in_turn(found.run, found.restarts);
    }

    fn launch_in_turn(&mut self, run: u64, restarts: u32) {
        if *self.boot_slots == 0 {
            self.plan.look_again(self.now.plus_ms(BOOTING_MS / 4));
            return self.report(run, restarts, Phase::Preparing, None);
        }
        // A VM that cannot start yet takes no slot.
        if self.is_ready() {
            *self.boot_slots -= 1;
        }
        self.launch(restarts);
    }

    /// Repeats a launch that has failed for a reason of the host. That is no restart, because the guest has not run.
    fn host_failed(&mut self, found: &LocalVm, ending: &Ending<'_>, failures: u32) {
        // A restart of the agent resets `failures`. `is_run_over` shows that the agent had given up before.
        let retrying = self.definition.restart == RestartPolicy::Always
            || (failures < HOST_FAILURES_MAX && !self.vm.is_run_over());
        if retrying {
            match due(
                ending.ago_ms,
                backoff_ms(failures.saturating_sub(1)),
                self.now,
            ) {
                None => return self.resume(found),
                Some(retry) => self.plan.look_again(retry),
            }
        }
        self.report(
            found.run,
            found.restarts,
            Phase::Failed {
                reason: cut(ending.reason),
                retrying,
            },
            Some(ending.at),
        );
    }

    /// Returns true if the VM's volumes are here, and enough of its image to start it.
    fn is_ready(&self) -> bool {
        match self.image {
            _ if self.awaited_volume.is_some() || self.awaited_cd.is_some() => false,
            _ if self.delayed_start().is_some() => false,
            Some(LocalImage::Complete) => true,
            Some(LocalImage::Fetching { .. }) => self.is_bootable,
            Some(LocalImage::Importing | LocalImage::Evicting | LocalImage::Prefetching) | None => {
                false
            }
        }
    }

    /// Applies the restart policy: decides whether a guest that ended by itself is launched again, and when.
    fn ended(&mut self, found: &LocalVm, ending: &Ending<'_>) {
        let in_a_row = if ending.ran_ms >= WELL_AFTER_MS {
            0
        } else {
            found.restarts
        };
        let again = match self.definition.restart {
            RestartPolicy::Never => false,
            RestartPolicy::OnFailure { limit } => ending.is_failure && in_a_row < limit,
            RestartPolicy::Always => true,
        };
        if again {
            match due(ending.ago_ms, backoff_ms(in_a_row), self.now) {
                None => return self.launch(in_a_row.saturating_add(1)),
                Some(restart) => self.plan.look_again(restart),
            }
        }
        let reason = cut(ending.reason);
        let phase = if again || ending.is_failure {
            Phase::Failed {
                reason,
                retrying: again,
            }
        } else {
            Phase::Stopped {
                reason: Some(reason),
            }
        };
        self.report(found.run, found.restarts, phase, Some(ending.at));
    }

    fn report_busy(&mut self, found: &LocalVm, what: AgentStepKind) {
        let phase = match what {
            AgentStepKind::Prepare | AgentStepKind::Launch => Phase::Preparing,
            // The guest keeps running as if nothing happened.
            AgentStepKind::Settle => return,
            AgentStepKind::Stop | AgentStepKind::Kill | AgentStepKind::Remove => Phase::Stopping,
        };
        self.report(found.run, found.restarts, phase, None);
    }

    fn report_running(&mut self, found: &LocalVm, stopping: bool, since: UnixMs) {
        // The guest read the image while it was being fetched. Now that the image is complete, the guest can read the
        // file itself.
        if self.reads_lazily && self.image == Some(&LocalImage::Complete) {
            self.plan.push(AgentStep::Settle { vm: self.vm.id });
        }
        match self.halted {
            _ if stopping => self.report(found.run, found.restarts, Phase::Stopping, Some(since)),
            Some(halted) => self.report_halted(found, halted),
            None => self.report(found.run, found.restarts, Phase::Running, Some(since)),
        }
    }

    /// Reports a guest that does not seem to execute. The report never ends the run, because the guest can still write.
    fn report_halted(&mut self, found: &LocalVm, halted: &Halted) {
        let phase = Phase::Failed {
            reason: cut(&halted.reason),
            retrying: true,
        };
        if self.state.level < FeatureLevel::FOURTH {
            return self.report(found.run, found.restarts, phase, None);
        }

        let halt = if halted.is_temporary {
            GuestHalt::Paused
        } else {
            GuestHalt::Failed
        };
        let is_known = self.state.halts.get(&self.vm.id) == Some(&halt)
            && self
                .vm
                .observed
                .as_ref()
                .is_some_and(|known| known.run == found.run && known.phase == phase);
        if is_known {
            return;
        }
        let observed = Observed {
            epoch: self.at.epoch,
            run: found.run,
            phase,
            since: self.now,
            restarts: found.restarts,
        };
        self.plan.push(AgentStep::Propose(Change::ReportHalt {
            id: self.vm.id,
            node: self.me,
            observed,
            halt,
        }));
    }

    fn report_damaged(&mut self, reason: &str, restarts: u32) {
        let bytes_max = REASON_BYTES_MAX - DAMAGED_ADVICE.len();
        let text = reason
            .get(..reason.floor_char_boundary(bytes_max))
            .unwrap_or_default();
        let phase = Phase::Failed {
            reason: format!("{text}{DAMAGED_ADVICE}"),
            retrying: false,
        };
        self.report(self.vm.desired.run, restarts, phase, None);
    }

    /// Proposes a report, unless the state already says the same. A report without a date of its own gets the present
    /// time. Such a report, and one of a guest that has ended, is not sent only because of a newer date.
    fn report(&mut self, run: u64, restarts: u32, phase: Phase, since: Option<UnixMs>) {
        if let Some(known) = &self.vm.observed {
            let is_same = known.run == run && known.restarts == restarts && known.phase == phase;
            // A host that cannot record the end of a guest, because its disk is full, finds a later date at each look.
            let is_over = matches!(phase, Phase::Stopped { .. } | Phase::Failed { .. });
            let is_as_old = is_over || since.is_none_or(|since| since == known.since);
            // The cluster would reject a report on an earlier run than the last.
            if (is_same && is_as_old) || run < known.run {
                return;
            }
        }
        let observed = Observed {
            epoch: self.at.epoch,
            run,
            phase,
            since: since.unwrap_or(self.now),
            restarts,
        };
        self.plan.push(AgentStep::Propose(Change::ReportVm {
            id: self.vm.id,
            node: self.me,
            observed,
        }));
    }
}

/// Returns the end of a wait of `wait_ms` that began `ago_ms` ago, or `None` when it is over.
fn due(ago_ms: u64, wait_ms: u64, now: UnixMs) -> Option<UnixMs> {
    (ago_ms < wait_ms).then(|| now.plus_ms(wait_ms - ago_ms))
}

fn backoff_ms(restarts: u32) -> u64 {
    BACKOFF_FIRST_MS
        .saturating_mul(1_u64.checked_shl(restarts).unwrap_or(u64::MAX))
        .min(BACKOFF_MAX_MS)
}

/// Cuts a reason to the length that the state accepts, at a character boundary.
fn cut(reason: &str) -> String {
    reason
        .get(..reason.floor_char_boundary(REASON_BYTES_MAX))
        .unwrap_or_default()
        .to_owned()
}
