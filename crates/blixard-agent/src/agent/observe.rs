//! Observes this host and describes it in the types of [`blixard_core::reconcile`].

use std::collections::BTreeSet;

use anyhow::Context;
use blixard_core::{
    DiskId, Halted, HolderId, LocalImage, LocalView, LocalVm, LocalVmState, Need, UnixMs, VmId,
};
use blixard_hypervisor::{ExitReason, Halt, ListError, ObservedVm, VmDriver, VmState};

use super::{Agent, AgentState};
use crate::transfers::{Priority, TransferState, TransferStatus};
use blixard_runtime::clock;

/// Launch that failed in this process. The driver keeps no record of a VM that never ran.
#[derive(Debug, Clone)]
pub(super) struct LaunchFailure {
    pub(super) epoch: u64,
    pub(super) run: u64,
    pub(super) restarts: u32,
    pub(super) reason: String,
    pub(super) at: UnixMs,
    /// Number of launches in a row that have failed for a reason of the host; `None` if this launch can never succeed.
    pub(super) host_failures: Option<u32>,
}

impl LaunchFailure {
    /// Returns true if the VM's state on this host is newer than the failure. The numbers of restarts are not compared,
    /// because that counter is reset after a guest has run for long.
    fn is_outdated(&self, found: &LocalVm) -> bool {
        let seen = (found.epoch, found.run);
        let failed = (self.epoch, self.run);
        seen > failed || (seen == failed && matches!(found.state, LocalVmState::Running { .. }))
    }
}

/// A VM, with the reason why its guest does not execute although its hypervisor runs.
type WithHalt = (ObservedVm, Option<Halt>);

fn with_halt(driver: &dyn VmDriver, found: ObservedVm) -> WithHalt {
    let halt = match found.state {
        VmState::Running(_) => driver.halt(&found.vm),
        _ => None,
    };
    (found, halt)
}

/// Lists the VMs of a driver, each with the reason why its guest does not execute although its hypervisor runs.
pub fn list_with_halts(driver: &dyn VmDriver) -> Result<Vec<WithHalt>, ListError> {
    let listed = driver.list()?.into_iter();
    Ok(listed.map(|found| with_halt(driver, found)).collect())
}

pub(super) fn find_with_halt(driver: &dyn VmDriver, vm: VmId) -> Option<WithHalt> {
    Some(with_halt(driver, driver.find(&vm.to_string())?))
}

/// Returns the disks of these VMs whose files exist.
fn existing_disks(driver: &dyn VmDriver, vms: Vec<VmId>) -> BTreeSet<DiskId> {
    vms.into_iter()
        .filter(|vm| driver.has_disk(&vm.to_string()))
        .map(DiskId::of_vm)
        .collect()
}

/// Converts a driver's state of a VM into the type of the plan. `stopping_since` is the time at which this process
/// first saw the stop request.
fn local_state(state: VmState, stopping_since: UnixMs) -> LocalVmState {
    match state {
        VmState::Starting => LocalVmState::Busy {
            what: blixard_core::AgentStepKind::Launch,
        },
        VmState::Running(running) if running.stopping => LocalVmState::Running {
            stopping: true,
            since: stopping_since,
        },
        VmState::Running(running) => LocalVmState::Running {
            stopping: false,
            since: UnixMs(running.since_ms),
        },
        VmState::Exited {
            reason: ExitReason::LaunchFailed { detail },
            at_ms,
            ..
        } => LocalVmState::LaunchFailed {
            reason: detail,
            at: UnixMs(at_ms),
        },
        VmState::Exited {
            reason,
            at_ms,
            ran_ms,
        } => {
            let rebooted = reason == ExitReason::GuestRebooted;
            let is_stopped_by_host = matches!(
                reason,
                ExitReason::Stopped | ExitReason::Forced { .. } | ExitReason::Killed
            );
            LocalVmState::Exited {
                clean: reason.is_intended(),
                // After a restart of the host its guests start again, regardless of their restart policy.
                requested: rebooted || is_stopped_by_host || reason == ExitReason::HostRestarted,
                reason: reason.to_string(),
                at: UnixMs(at_ms),
                ran_ms,
            }
        }
        VmState::Damaged { detail } => LocalVmState::Damaged { reason: detail },
    }
}

/// Returns the purpose of a fetch as the plan's type; `None` for fetches that the plan does not control.
fn need(wanted: Priority) -> Option<Need> {
    match wanted {
        Priority::Guest => Some(Need::Guest),
        Priority::Vm => Some(Need::Vm),
        Priority::Copy => Some(Need::Copy),
        Priority::Operator | Priority::Prefetch => None,
    }
}

/// Returns the reason why an image is not arriving, for the status of the VMs that wait for it.
fn wait_reason(status: &TransferStatus) -> Option<String> {
    if status.state == TransferState::Paused {
        return Some(
            "its transfer to this node is paused: resume it with `blixard transfer resume`"
                .to_owned(),
        );
    }
    status
        .failure
        .as_ref()
        .map(|failure| failure.reason.clone())
}

impl Agent {
    /// Returns the holder of the lease in this host's permit, which is a file in memory.
    pub fn lease_holder(&self) -> Option<HolderId> {
        self.inner.permit.read().map(|permit| permit.holder)
    }

    /// Returns everything on this host that a plan depends on.
    pub(super) async fn observe(&self) -> anyhow::Result<LocalView> {
        let listed = self.blocking(list_with_halts).await;
        let listed = listed.context("list the vms on this host")?;
        let mut view = self.view_of(listed, |_| true).await?;
        view.boots = self.new_boot_records();
        let ages = &mut self.agent_state().ages;
        ages.fill_in(&mut view, clock::now(), self.steady_ms());
        Ok(view)
    }

    /// Returns everything on this host that the plan for some VMs depends on.
    pub(super) async fn observe_vms(&self, vms: &BTreeSet<VmId>) -> anyhow::Result<LocalView> {
        let ids = vms.clone();
        let found = self
            .blocking(move |driver| {
                Vec::from_iter(ids.into_iter().filter_map(|vm| find_with_halt(driver, vm)))
            })
            .await;
        let mut view = self.view_of(found, |vm| vms.contains(vm)).await?;
        let ages = &mut self.agent_state().ages;
        ages.fill_in_for(vms, &mut view, clock::now(), self.steady_ms());
        Ok(view)
    }

    fn steady_ms(&self) -> u64 {
        u64::try_from(self.inner.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Describes all images, and the VMs for which `was_looked_for` is true. The caller fills in how long each VM has
    /// been in its state.
    async fn view_of(
        &self,
        found: Vec<WithHalt>,
        was_looked_for: impl Fn(&VmId) -> bool,
    ) -> anyhow::Result<LocalView> {
        let mut view = LocalView {
            holder: self.lease_holder(),
            ..LocalView::default()
        };
        for (found, halt) in found {
            self.observe_vm(&mut view, found, halt);
        }
        let vms: Vec<VmId> = view.vms.keys().copied().collect();
        view.disks = self.blocking(|driver| existing_disks(driver, vms)).await;
        self.observe_images(&mut view)
            .await
            .context("check the images on this host")?;
        let mut agent_state = self.agent_state();
        view.promotion_failures = agent_state.promotion_failures.clone();
        // A failed launch counts until the VM has a newer state.
        agent_state.launch_failures.retain(|id, failure| {
            if !was_looked_for(id) {
                return true;
            }
            let is_outdated = view
                .vms
                .get(id)
                .is_some_and(|found| failure.is_outdated(found));
            if !is_outdated {
                let state = LocalVmState::LaunchFailed {
                    reason: failure.reason.clone(),
                    at: failure.at,
                };
                let LaunchFailure {
                    epoch,
                    run,
                    restarts,
                    ..
                } = *failure;
                view.vms.insert(
                    *id,
                    LocalVm {
                        epoch,
                        run,
                        restarts,
                        state,
                        for_ms: 0,
                    },
                );
                match failure.host_failures {
                    Some(failures) => view.host_failures.insert(*id, failures),
                    None => view.host_failures.remove(id),
                };
            }
            !is_outdated
        });
        // A VM with a step in progress counts as busy, whatever the driver has listed.
        for (id, step) in &agent_state.steps {
            if !was_looked_for(id) {
                continue;
            }
            let (epoch, run, restarts) = match (step.launching, view.vms.get(id)) {
                (Some(launch), _) => (launch.epoch, launch.run, launch.restarts),
                (None, Some(vm)) => (vm.epoch, vm.run, vm.restarts),
                (None, None) => (0, 0, 0),
            };
            let state = LocalVmState::Busy { what: step.kind };
            view.vms.insert(
                *id,
                LocalVm {
                    epoch,
                    run,
                    restarts,
                    state,
                    for_ms: 0,
                },
            );
        }
        Ok(view)
    }

    /// Adds a VM that the driver has listed to a view.
    fn observe_vm(&self, view: &mut LocalView, found: ObservedVm, halt: Option<Halt>) {
        let ObservedVm {
            vm,
            epoch,
            run,
            restarts,
            state,
            ..
        } = found;
        let Ok(id) = vm.parse::<VmId>() else {
            tracing::debug!(vm, "ignoring a folder that belongs to no vm");
            return;
        };

        // The guard carries out the stop request. The plan has the same deadline and forces the stop if the guard
        // fails to.
        let stopping_since = {
            let mut agent_state = self.agent_state();
            if matches!(&state, VmState::Running(running) if running.stopping) {
                *agent_state.stopping.entry(id).or_insert_with(clock::now)
            } else {
                agent_state.stopping.remove(&id);
                clock::now()
            }
        };

        if matches!(&state, VmState::Running(running) if running.lazy) {
            view.lazy.insert(id);
        }
        if let Some(halt) = halt {
            view.halted
                .insert(id, Halted::new(halt.reason, halt.is_temporary));
        }
        if let VmState::Exited {
            reason: ExitReason::GuardDied,
            ..
        } = state
        {
            view.lost_guards.insert(id);
        }

        let state = local_state(state, stopping_since);
        if matches!(state, LocalVmState::LaunchFailed { .. }) {
            // The driver's record does not say whether the host caused the failure, so assume one failure of the host.
            // If this process made the launch, `view_of` corrects the number.
            view.host_failures.insert(id, 1);
        }
        view.vms.insert(
            id,
            LocalVm {
                epoch,
                run,
                restarts,
                state,
                for_ms: 0,
            },
        );
    }

    async fn observe_images(&self, view: &mut LocalView) -> anyhow::Result<()> {
        let kept = self.inner.images.kept();
        let importing = {
            let mut agent_state = self.agent_state();
            agent_state.complete.retain(|image| kept.contains(image));
            agent_state.booting.retain(|image, _| kept.contains(image));
            let AgentState {
                ahead, complete, ..
            } = &mut *agent_state;
            ahead.retain(|image, _| kept.contains(image) && !complete.contains(image));
            agent_state.importing.clone()
        };
        let mut partial = BTreeSet::new();
        for image in kept {
            if self.agent_state().complete.contains(&image) {
                view.images.insert(image, LocalImage::Complete);
                continue;
            }
            let found = match self.inner.transfers.status(image) {
                // A transfer whose deadline has passed is no longer fetching, so the last arm (`_`) handles it.
                Some(status) if status.priority == Priority::Prefetch => {
                    self.refresh_sources(image, status.priority);
                    Some(LocalImage::Prefetching)
                }
                Some(status) if !status.is_expired => {
                    self.refresh_sources(image, status.priority);
                    self.prioritise_boot_ranges(image);
                    if self.check_bootable(image).await {
                        view.bootable.insert(image);
                    }
                    Some(LocalImage::Fetching {
                        need: status.wanted.and_then(need),
                        failure: wait_reason(&status),
                    })
                }
                _ => {
                    match self.manifest_of(image) {
                        Some(manifest) if self.inner.images.is_complete(&manifest).await => {
                            let mut agent_state = self.agent_state();
                            // A copy that is being evicted exists until its files are deleted, but must not be
                            // reported.
                            if !agent_state.evicting.contains(&image) {
                                agent_state.complete.insert(image);
                            }
                            Some(LocalImage::Complete)
                        }
                        // The fetch started before this process, or failed for good. The plan starts a new one if the
                        // image is still needed.
                        Some(_) => {
                            partial.insert(image);
                            None
                        }
                        // The image is not in the catalog: it was deleted, or is being added. Reported as complete, it
                        // is dropped by the plan unless an import protects it.
                        None => Some(LocalImage::Complete),
                    }
                }
            };
            if let Some(found) = found {
                view.images.insert(image, found);
            }
        }
        self.agent_state().partial = partial;
        for image in importing.into_keys() {
            view.images.insert(image, LocalImage::Importing);
        }
        for image in &self.agent_state().evicting {
            view.images.insert(*image, LocalImage::Evicting);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_that_ended_with_its_host_restarts_under_any_restart_policy() {
        let starts_again = |reason: ExitReason| {
            let exited = VmState::Exited {
                reason,
                at_ms: 9,
                ran_ms: 8,
            };
            matches!(
                local_state(exited, UnixMs(0)),
                LocalVmState::Exited {
                    requested: true,
                    ..
                }
            )
        };
        // The guest's power was cut, or its guard shut it down in time.
        assert!(starts_again(ExitReason::HostRestarted) && starts_again(ExitReason::Stopped));
        assert!(!starts_again(ExitReason::GuardDied) && !starts_again(ExitReason::GuestShutdown));
    }

    #[test]
    fn a_failed_launch_counts_even_if_the_earlier_guest_had_more_restarts() {
        let reason = "the disk is full".to_owned();
        let failure = LaunchFailure {
            epoch: 1,
            run: 2,
            restarts: 1,
            reason,
            at: UnixMs(9),
            host_failures: None,
        };
        let found = |run, state| LocalVm {
            epoch: 1,
            run,
            restarts: 5,
            state,
            for_ms: 0,
        };
        let exited = LocalVmState::Exited {
            clean: false,
            requested: false,
            reason: "it crashed".to_owned(),
            at: UnixMs(8),
            ran_ms: 3_600_000,
        };
        assert!(
            !failure.is_outdated(&found(2, exited.clone())),
            "the vm would be launched again without a delay"
        );
        assert!(failure.is_outdated(&found(3, exited)));
        assert!(failure.is_outdated(&found(
            2,
            LocalVmState::Running {
                stopping: false,
                since: UnixMs(9)
            }
        )));
    }
}
