//! Checks of the protection of a node's VMs against the loss of its host.

use blixard_core::{ProtectionGap, VmName};

use super::Finding;

const CHECK: &str = "protection";

#[derive(Debug, Clone, Default)]
pub(crate) struct Protection {
    /// Running VMs of this node with `ha`, each with the reason if it is not protected.
    pub(crate) vms: Vec<(VmName, Option<ProtectionGap>)>,
    /// Reasons why the lease does not reach a guard, or the watchdog does not run.
    pub(crate) failures: Vec<String>,
}

impl Protection {
    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        let failures = self.failures.iter().map(|reason| {
            Finding::failure(CHECK, reason, "remove the cause; the host tries again")
        });
        let gaps = self.vms.iter().filter_map(|(name, gap)| {
            let ProtectionGap { reason, advice, .. } = gap.as_ref()?;
            Some(Finding::warning(
                CHECK,
                format!("HA of VM {name} is at risk: {reason}"),
                advice,
            ))
        });
        let count = self.vms.iter().filter(|(_, gap)| gap.is_none()).count();
        let protected = (count > 0).then(|| {
            Finding::ok(
                CHECK,
                format!("VMs that survive the loss of this host: {count}"),
            )
        });
        failures.chain(gaps).chain(protected)
    }
}
