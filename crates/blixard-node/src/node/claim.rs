//! Allows only one process per node and host. A second process would run from a copy of the data directory and start
//! the same guests.
//!
//! The copy includes the lock file of the data directory, so that lock does not help. A node therefore also binds an
//! abstract socket with its key in the name. The kernel frees the name when the process ends for any reason. The other
//! members detect a second process in another network namespace (`api/join.rs`).

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;

use anyhow::{Context, bail};
use blixard_core::EndpointId;
use blixard_hypervisor::VmDriver;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use super::guests::kill_guests;
use blixard_agent::agent::Agent;
use blixard_runtime::tasks;

/// Advice for a node that finds another process with its key. Guests outlive their node, so it is not enough to stop
/// only the other process.
pub(super) const KEEP_ONE: &str = "To keep this process, first stop the vms of the other one, then the other \
                                   process. Or start this node with an empty data directory to join as a new node";

/// Right to run the node with a certain key on this host, as long as this value lives.
pub(super) struct Claim(
    #[expect(dead_code, reason = "the kernel holds the name while it is open")]
    Option<UnixListener>,
);

impl Claim {
    /// Takes the claim.
    ///
    /// # Errors
    /// Fails when another process of this user or of root holds it.
    pub(super) fn take(key: EndpointId) -> anyhow::Result<Self> {
        let name = SocketAddr::from_abstract_name(format!("blixard-node-{key}"))
            .context("name the node's socket")?;
        match UnixListener::bind_addr(&name) {
            Ok(listener) => return Ok(Self(Some(listener))),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => {
                tracing::warn!(%error, "cannot check whether another process uses this node's key");
                return Ok(Self(None));
            }
        }
        let holder = UnixStream::connect_addr(&name)
            .and_then(|held| Ok(getsockopt(&held, PeerCredentials)?));
        match holder {
            // Every user of the host can bind the name, and must not be able to keep the node from starting.
            Ok(holder) if holder.uid() != 0 && holder.uid() != nix::unistd::geteuid().as_raw() => {
                tracing::warn!(
                    process = holder.pid(),
                    "a process of another user has bound the name of this node's socket"
                );
                Ok(Self(None))
            }
            Ok(holder) => bail!(
                "another process with this node's key runs on this host (process {}): one of the two runs from a copy \
                 of the data directory. {}",
                holder.pid(),
                KEEP_ONE
            ),
            // The other process has just ended.
            Err(_) => UnixListener::bind_addr(&name)
                .map(|listener| Self(Some(listener)))
                .context("another process with this node's key runs on this host"),
        }
    }
}

/// Ends the guests of this node after another process has taken over its vms. `has_begun` is true if this process may
/// have started guests.
pub(super) async fn release_vms(agent: &Agent, driver: &Arc<dyn VmDriver>, has_begun: bool) {
    agent.stop_launches().await;
    // Guests outlive their node, so those of an earlier process may still run here.
    let listing = driver.clone();
    if has_begun
        || tasks::blocking(move || has_guests(&*listing))
            .await
            .unwrap_or(false)
    {
        kill_guests(driver).await;
    }
}

/// Returns true if a guest runs in this data directory. In a copy of a data directory, the records name the processes
/// of the original, which must not be killed. So a guest counts only if its guard accepts a connection to the console
/// here.
fn has_guests(driver: &dyn VmDriver) -> bool {
    driver
        .list()
        .is_ok_and(|vms| vms.iter().any(|vm| driver.console(&vm.vm).is_ok()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_hypervisor::{FakeDriver, VmState};

    use super::*;
    use blixard_agent::testing::{agent, small_launch};
    use blixard_blobs::testing::TestNode;
    use blixard_consensus::testing;

    #[test]
    fn a_key_can_be_claimed_again_only_after_its_release() {
        let mut key = [0; 32];
        getrandom::fill(&mut key).unwrap();
        let key = EndpointId(key);
        let first = Claim::take(key).unwrap();
        let error = Claim::take(key).err().unwrap().to_string();
        assert!(
            error.contains(&format!("process {}", std::process::id())),
            "{error}"
        );
        drop(first);
        Claim::take(key).unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn guests_of_an_earlier_process_are_killed_when_another_process_has_taken_over_their_vms()
    {
        let node = TestNode::start().await;
        let raft = testing::single_leader(&node.dir.join("raft"), &node.transport).await;
        let agent = agent(&node, raft);
        let driver: Arc<dyn VmDriver> =
            Arc::new(FakeDriver::new(&node.dir.join("guests")).unwrap());
        driver.start(&small_launch()).unwrap();
        release_vms(&agent, &driver, false).await;
        assert!(matches!(
            driver.list().unwrap()[0].state,
            VmState::Exited { .. }
        ));
    }
}
