//! Membership changes, which only the leader can propose: learners, voters, and transfers of leadership.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use blixard_core::{EndpointId, NodeId};
use openraft::ChangeMembers;

use super::environment::Environment;
use super::{ANSWER_TIMEOUT, Raft};

impl<E: Environment> Raft<E> {
    /// Adds nodes to the group as learners, in one change.
    ///
    /// # Errors
    /// When this node does not lead, or the change is not committed in time.
    pub async fn add_learners(&self, nodes: BTreeMap<NodeId, EndpointId>) -> anyhow::Result<()> {
        let members = nodes
            .iter()
            .map(|(node, endpoint)| (node.0, openraft::BasicNode::new(endpoint)))
            .collect();
        let change = ChangeMembers::AddNodes(members);
        self.change_members(change, true)
            .await
            .with_context(|| format!("add learners: {nodes:?}"))
    }

    /// Sets the voters. A node that stops being a voter remains a learner.
    ///
    /// # Errors
    /// When this node does not lead, or the change is not committed in time.
    pub async fn set_voters(&self, voters: BTreeSet<NodeId>) -> anyhow::Result<()> {
        let voters: BTreeSet<u64> = voters.into_iter().map(|node| node.0).collect();
        self.voters.set_proposed(&voters);
        self.change_members(ChangeMembers::ReplaceAllVoters(voters), true)
            .await
            .context("change the voters")
    }

    /// Removes a learner from the group.
    ///
    /// # Errors
    /// When this node does not lead, or the change is not committed in time.
    pub async fn remove_learner(&self, node: NodeId) -> anyhow::Result<()> {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([node.0]));
        self.change_members(change, false)
            .await
            .with_context(|| format!("remove node {node} from the Raft group"))
    }

    /// Removes learners from the group that get the log from the feed.
    pub(crate) async fn release_learners(&self, nodes: &BTreeSet<NodeId>) -> anyhow::Result<()> {
        let change = ChangeMembers::RemoveNodes(nodes.iter().map(|node| node.0).collect());
        self.change_members(change, false)
            .await
            .context("leave learners to the members that pass the log on")
    }

    /// Changes the members. openraft waits for a majority without a limit, but the leader has other work, so this
    /// returns after [`ANSWER_TIMEOUT`]. A change that is committed later is still valid.
    async fn change_members(
        &self,
        change: ChangeMembers<u64, openraft::BasicNode>,
        retain: bool,
    ) -> anyhow::Result<()> {
        let changing = self.raft.change_membership(change, retain);
        let Ok(changed) = E::timeout(ANSWER_TIMEOUT, changing).await else {
            anyhow::bail!("no majority agreed within {} s", ANSWER_TIMEOUT.as_secs());
        };
        changed?;
        Ok(())
    }

    /// Transfers the leadership to another voter.
    ///
    /// # Errors
    /// When Raft has stopped.
    pub async fn transfer_leadership(&self, to: NodeId) -> anyhow::Result<()> {
        self.raft
            .trigger()
            .transfer_leader(to.0)
            .await
            .with_context(|| format!("transfer leadership to node {to}"))
    }
}
