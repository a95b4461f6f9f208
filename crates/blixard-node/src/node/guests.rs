//! Decides when a node may start guests, and kills guests that it must not run: the same VM must never run twice.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_hypervisor::{VmDriver, VmState};
use tokio::sync::watch;

/// Time in which other members check whether another process uses the key of a returning node. It begins when the first
/// member has admitted the node again.
pub(super) const KEY_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of attempts to kill the guests of a removed node. After that an operator has to do it.
const KILL_ATTEMPTS_MAX: usize = 10;
/// Delay between these attempts.
const KILL_RETRY_WAIT: Duration = Duration::from_secs(1);

/// Sets the time from which guests may start, unless it is set already.
pub(super) fn start_from(begin: &watch::Sender<Option<Instant>>, at: Instant) {
    begin.send_if_modified(|begin| begin.is_none() && begin.replace(at).is_none());
}

/// Waits until guests may start. The members first check whether another process uses the key of a returning node, and
/// therefore runs its guests.
pub(super) async fn may_start(mut begin: watch::Receiver<Option<Instant>>) {
    let at = begin
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|at| *at);
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        // The node is shutting down.
        None => std::future::pending().await,
    }
}

/// Kills every guest on this host, because the cluster may start the same VMs elsewhere. Their files stay for the
/// operator.
pub(super) async fn kill_guests(driver: &Arc<dyn VmDriver>) {
    for _ in 0..KILL_ATTEMPTS_MAX {
        let driver = driver.clone();
        let ended = tokio::task::spawn_blocking(move || -> anyhow::Result<()> {
            // This includes guests that an earlier process was launching.
            for vm in driver
                .list()?
                .into_iter()
                .filter(|vm| !matches!(vm.state, VmState::Exited { .. }))
            {
                tracing::warn!(
                    vm = vm.vm,
                    name = vm.name,
                    "killing a guest, because this node is no longer a member"
                );
                driver.kill(&vm.vm)?;
            }
            Ok(())
        });
        match ended.await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                tracing::error!(
                    error = format!("{error:#}"),
                    "failed to kill a guest; retrying"
                )
            }
            Err(error) => tracing::error!(%error, "failed to kill a guest; retrying"),
        }
        tokio::time::sleep(KILL_RETRY_WAIT).await;
    }
    tracing::error!(
        "guests may still run on this host, which is no longer a member: kill their QEMU processes"
    );
}
