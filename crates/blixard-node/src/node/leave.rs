//! Departure of a node that no longer belongs to its cluster. It ends its guests, records its removal, and keeps its
//! vote available until the others have removed it from the Raft group.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_hypervisor::VmDriver;

use super::data_dir::{DataDir, Membership};
use super::enter::RemovalReason;
use super::guests::kill_guests;
use super::upkeep::ThisNode;
use blixard_agent::agent::Agent;
use blixard_runtime::tasks;

/// Maximum time for which a removed node continues, so that its vote is available until the others have changed the
/// group.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a leader after which a removed node stops waiting. It covers a few elections.
const LEAVE_LEADERLESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time between two checks of the group by a removed node.
const LEAVE_POLL: Duration = Duration::from_millis(250);

/// Leaves the cluster. Returns when the node may stop.
pub(super) async fn leave(
    me: &ThisNode,
    data: &Arc<DataDir>,
    why: RemovalReason,
    agent: &Agent,
    driver: &Arc<dyn VmDriver>,
) {
    match why {
        RemovalReason::Removed => tracing::warn!("the cluster has removed this node"),
        RemovalReason::LeftBehind => tracing::warn!(
            "the cluster was recovered without this node, which was declared lost: data written through this node \
             since then is lost"
        ),
    }
    // The cluster may start the same vms elsewhere, so the guests end first, even if the disk is slow.
    let end_all = async {
        agent.stop_launches().await;
        kill_guests(driver).await;
    };
    tokio::join!(record_removal(me, data), end_all);
    if why == RemovalReason::Removed {
        wait_for_group(me).await;
    }
}

async fn record_removal(me: &ThisNode, data: &Arc<DataDir>) {
    let writing = data.clone();
    let removed = Membership {
        node: me.record.id,
        cluster: me.cluster,
        removed: true,
    };
    let written = tasks::blocking(move || writing.set_membership(&removed)).await;
    if let Err(error) = written
        .map_err(anyhow::Error::from)
        .and_then(|written| written)
    {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to record the removal in the data directory"
        );
    }
}

/// Waits until the others have removed this node from the Raft group, but no longer than [`LEAVE_TIMEOUT`].
async fn wait_for_group(me: &ThisNode) {
    let removed_from_group = async {
        let mut leaderless: Option<Instant> = None;
        loop {
            let view = me.raft.view();
            if !view.voters.contains(&view.node) {
                return;
            }
            // There is no leader for a moment while the leadership changes, and the next leader may need this vote.
            match view.leader {
                Some(_) => leaderless = None,
                None if leaderless.get_or_insert_with(Instant::now).elapsed()
                    >= LEAVE_LEADERLESS_TIMEOUT =>
                {
                    return;
                }
                None => {}
            }
            let _ = tokio::time::timeout(LEAVE_POLL, me.raft.group_changed()).await;
        }
    };
    let _ = tokio::time::timeout(LEAVE_TIMEOUT, removed_from_group).await;
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::ClusterId;
    use blixard_hypervisor::{FakeDriver, VmState};

    use super::super::upkeep::tests::record;
    use super::*;
    use blixard_agent::testing::{agent, small_launch};
    use blixard_blobs::testing::TestNode;
    use blixard_consensus::testing;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_removed_node_kills_its_guests_before_the_group_has_changed() {
        let node = TestNode::start().await;
        let id = testing::NODE;
        let cluster = ClusterId([1; 32]);
        let transport = node.transport.clone();
        // The only voter of a group stays in it, so the wait for the group takes the whole time.
        let raft = testing::single_leader(&node.dir.join("raft"), &transport).await;
        let agent = agent(&node, raft.clone());
        let me = ThisNode {
            architecture: Default::default(),
            record: record(id, transport.id()),
            cluster,
            transport,
            raft,
        };
        let data = Arc::new(DataDir::open(&node.dir.join("data")).unwrap());
        let driver: Arc<dyn VmDriver> =
            Arc::new(FakeDriver::new(&node.dir.join("guests")).unwrap());
        driver.start(&small_launch()).unwrap();
        let is_running = || {
            driver
                .list()
                .unwrap()
                .iter()
                .any(|vm| matches!(vm.state, VmState::Running(_)))
        };
        assert!(is_running());

        let begun = Instant::now();
        let guest_ends = async {
            while is_running() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = leave(&me, &data, RemovalReason::Removed, &agent, &driver) => {}
            () = guest_ends => {}
        }
        assert!(
            begun.elapsed() < LEAVE_TIMEOUT,
            "the guest ran until the end of the wait for the group"
        );
    }
}
