//! The time that a stop gives to a guest.

use crate::limits::{CONTAINER_STOP_MARGIN_MS, STOP_TIMEOUT_MS_DEFAULT, STOP_TIMEOUT_MS_MAX};
use crate::{State, VmId};

impl State {
    /// Returns the time limit for the stop of a VM. `grace_ms` is the time that the user has chosen. In a container,
    /// that time is for the workload, and the VM gets a margin beyond it.
    #[doc(hidden)]
    pub fn stop_timeout_ms(&self, id: VmId, grace_ms: Option<u64>) -> u64 {
        let Some(vm) = self.vms.get(&id).filter(|vm| self.is_container(vm)) else {
            return grace_ms.unwrap_or(STOP_TIMEOUT_MS_DEFAULT);
        };
        let workload_ms = match (grace_ms, self.definition(vm).container.stop_timeout) {
            // The first forces the VM off, and apply refuses the second.
            (Some(grace_ms), _) if grace_ms == 0 || grace_ms > STOP_TIMEOUT_MS_MAX => {
                return grace_ms;
            }
            (Some(grace_ms), _) => grace_ms,
            // With exactly the margin, the guard would take the time for one of an earlier release.
            (None, Some(own)) => own.ms().max(1),
            (None, None) => return STOP_TIMEOUT_MS_DEFAULT,
        };
        STOP_TIMEOUT_MS_MAX.min(workload_ms + CONTAINER_STOP_MARGIN_MS)
    }
}
