//! Time for which VMs have been in their present state.
//!
//! Records on a host have dates of its wall clock, which people and time servers set forwards and backwards. A wait
//! computed from two such dates may end at once, or never. For example, a guest could be killed before its time to shut
//! down is over. So an agent remembers when it first saw the present state, by a monotonic clock. It uses the dates
//! only for what happened before its process started.

use std::collections::{BTreeMap, BTreeSet};

use super::{LocalView, LocalVm, LocalVmState};
use crate::{UnixMs, VmId};

/// Memory of the agent from one look at the host to the next. It is lost with the process.
#[derive(Debug, Default)]
pub struct Ages {
    vms: BTreeMap<VmId, Age>,
    /// Time of the last look at all VMs, by the monotonic clock.
    looked_ms: Option<u64>,
}

#[derive(Debug)]
struct Age {
    was: LocalVm,
    /// Time when this state was first seen, by the monotonic clock.
    first_seen_ms: u64,
    /// True if the first look at the host has found this state.
    is_initial: bool,
}

impl Ages {
    /// Sets the time for which each VM has been in its present state. `now` is the time of this look at the host by the
    /// wall clock, and `steady_ms` by a monotonic clock.
    pub fn fill_in(&mut self, local: &mut LocalView, now: UnixMs, steady_ms: u64) {
        self.vms.retain(|id, _| local.vms.contains_key(id));
        self.set_ages(local, now, steady_ms);
        self.looked_ms = Some(steady_ms);
    }

    /// Like [`fill_in`](Self::fill_in), after a look at only these VMs.
    #[doc(hidden)]
    pub fn fill_in_for(
        &mut self,
        ids: &BTreeSet<VmId>,
        local: &mut LocalView,
        now: UnixMs,
        steady_ms: u64,
    ) {
        for gone in ids.iter().filter(|id| !local.vms.contains_key(id)) {
            self.vms.remove(gone);
        }
        self.set_ages(local, now, steady_ms);
    }

    fn set_ages(&mut self, local: &mut LocalView, now: UnixMs, steady_ms: u64) {
        for (id, vm) in &mut local.vms {
            // First estimates the age from the wall clock. The estimate is kept only for a state that is seen for the
            // first time. Such a state began after the last look, if there was one, which limits its age.
            let since_last_look = self
                .looked_ms
                .map_or(u64::MAX, |looked_ms| steady_ms.saturating_sub(looked_ms));
            vm.for_ms = match dated(&vm.state) {
                Some(date) if date <= now => now.since_ms(date).min(since_last_look),
                // A date in the future does not show how long ago something happened, and no VM should wait because of
                // it.
                Some(_) => since_last_look,
                None => 0,
            };
            if matches!(vm.state, LocalVmState::Busy { .. }) {
                // The step may fail, and then the VM is still in its previous state.
                continue;
            }
            let age = self.vms.entry(*id).or_insert_with(|| Age {
                was: vm.clone(),
                first_seen_ms: steady_ms,
                is_initial: self.looked_ms.is_none(),
            });
            // Compares the VM with the remembered one in all fields but `for_ms`.
            let at_first = LocalVm {
                for_ms: age.was.for_ms,
                ..vm.clone()
            };
            if at_first == age.was {
                let seen_ms = steady_ms.saturating_sub(age.first_seen_ms);
                vm.for_ms = age.was.for_ms.saturating_add(seen_ms);
                if age.is_initial {
                    local.unchanged_ms.insert(*id, seen_ms);
                }
            } else {
                *age = Age {
                    was: vm.clone(),
                    first_seen_ms: steady_ms,
                    is_initial: false,
                };
            }
        }
    }
}

/// Returns the date since which the VM is in this state, according to the host's records.
fn dated(state: &LocalVmState) -> Option<UnixMs> {
    match state {
        LocalVmState::Running { since, .. } => Some(*since),
        LocalVmState::Exited { at, .. } | LocalVmState::LaunchFailed { at, .. } => Some(*at),
        LocalVmState::Busy { .. } | LocalVmState::Damaged { .. } => None,
    }
}
