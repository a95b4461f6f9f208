//! Waits between two hosts of an upgrade until HA protects the same VMs as before. The restart of a node degrades each
//! VM with an RPO of zero that has its guest or its replica there.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use blixard_api::{Client, VmView};
use blixard_core::{VmId, VmPhase};

use crate::failure::{Exit, Failure};
use crate::support::output;

/// Time in which the replicas have to get the writes that they have missed during a restart.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(600);
const CATCH_UP_POLL: Duration = Duration::from_millis(500);

/// The VMs that would have survived the loss of their hosts at one time.
pub(super) struct ProtectedVms(BTreeSet<VmId>);

impl ProtectedVms {
    pub(super) async fn read(client: &Client) -> anyhow::Result<Self> {
        let mut vms = client.vms(false).await?;
        vms.retain(|vm| is_protected(vm) == Some(true));
        Ok(Self(vms.iter().map(|vm| vm.id).collect()))
    }

    /// Waits until each of these VMs is protected again, as long as it runs with HA.
    pub(super) async fn await_again(&self, client: &Client) -> anyhow::Result<()> {
        let deadline = tokio::time::Instant::now() + CATCH_UP_TIME_MAX;
        let mut has_told = false;
        loop {
            let mut at_risk = client.vms(false).await?;
            at_risk.retain(|vm| self.0.contains(&vm.id) && is_protected(vm) == Some(false));
            if at_risk.is_empty() {
                return Ok(());
            }

            let names = output::list(at_risk.iter().map(|vm| &vm.name));
            if tokio::time::Instant::now() >= deadline {
                let message = format!("the HA of these VMs is still at risk: {names}");
                bail!(Failure::new(Exit::WaitFailed, message).next_step(
                    "`blixard vm show` says why; repeat this command to upgrade the other hosts"
                ));
            }
            if !has_told {
                output::note(&format!("waiting for the replicas of {names}"));
                has_told = true;
            }
            tokio::time::sleep(CATCH_UP_POLL).await;
        }
    }
}

/// Returns `None` for a VM that does not run, or has no HA.
fn is_protected(vm: &VmView) -> Option<bool> {
    if vm.phase != VmPhase::Running.word() {
        return None;
    }
    Some(vm.options.protection.as_ref()?.is_protected)
}
