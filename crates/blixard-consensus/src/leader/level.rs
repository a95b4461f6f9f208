//! Raises the feature level when all members can read the next one.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use blixard_core::{Change, EndpointId, FeatureLevel, HEALTHY_WITHIN_MS};
use futures::future::join_all;

use super::propose;
use crate::wire::Request;
use crate::{ANSWER_TIMEOUT, Environment, Raft, network};

/// Interval of the checks while a higher level exists. A check sends nothing unless the level is about to rise.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Raises the level whenever this node leads and the members allow it. Returns at the latest level.
pub(super) async fn raise_to_latest<E: Environment>(raft: &Raft<E>) {
    while raft.read(|state| state.level) < FeatureLevel::LATEST {
        E::sleep(CHECK_EVERY).await;
        let Some(level) = confirmed_level(raft).await else {
            continue;
        };
        tracing::info!(%level, "raising the feature level");
        if let Err(error) = propose(raft, raft.node, Change::RaiseLevel { level }).await {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to raise the feature level; retrying"
            );
        }
    }
}

/// Returns the next level if the process of every member confirms that it can read it. The records in the state are
/// not enough: a member may have returned to an older release, and not have reported that yet.
async fn confirmed_level<E: Environment>(raft: &Raft<E>) -> Option<FeatureLevel> {
    let view = raft.view();
    if !view.is_leader() {
        return None;
    }
    let (level, members) =
        raft.read(|state| Some((state.plan_level()?, state.nodes.keys().copied().collect())))?;
    if view.heard_from(&members, u64::MAX, HEALTHY_WITHIN_MS) != members {
        return None;
    }
    let deadline = E::now() + ANSWER_TIMEOUT;
    // The Raft group also has removed nodes that still receive the log.
    let mut peers = BTreeSet::from_iter(raft.members());
    raft.read(|state| peers.extend(state.nodes.values().map(|node| node.endpoint)));
    peers.remove(&raft.link.id());
    let questions = peers.into_iter();
    let answers = join_all(questions.map(|peer| can_read(raft, peer, level, deadline))).await;
    if answers.contains(&false) {
        return None;
    }
    Some(level)
}

/// Returns true if the process of a member answers in time that it can read a level.
async fn can_read<E: Environment>(
    raft: &Raft<E>,
    peer: EndpointId,
    level: FeatureLevel,
    deadline: Instant,
) -> bool {
    let request = Request::<E>::Level;
    let asking = network::ask::<E, u8>(&*raft.link, peer, &request, deadline);
    matches!(E::timeout_at(deadline, asking).await, Ok(Ok(latest)) if latest >= level.number())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::NodeId;
    use blixard_transport::Protocol;

    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn a_process_that_does_not_know_the_question_holds_the_level_back() {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let old = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &transport).await;
        testing::create_cluster(&raft, testing::node(testing::NODE, transport.id(), "0.2.0")).await;
        assert_eq!(confirmed_level(&raft).await, Some(FeatureLevel::SECOND));

        // Release 0.1.0 closes the stream of an unknown request.
        let closing = blixard_transport::handler(
            async |connection| while connection.accept_bi().await.is_ok() {},
        );
        old.access().add_members([transport.id()]);
        old.serve(vec![(Protocol::Raft, closing)]);
        transport.learn(&old.address());
        raft.add_learners([(NodeId(2), old.id())].into())
            .await
            .unwrap();
        raft.barrier().await.unwrap();
        assert_eq!(confirmed_level(&raft).await, None);
    }
}
