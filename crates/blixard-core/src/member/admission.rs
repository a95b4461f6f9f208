//! Admits nodes, and updates their records, names and labels.

use std::collections::BTreeSet;

use super::level::check_version;
use super::refusal::MemberRefusal;
use crate::cluster::{self, LabelChange, Node, NodeLabels};
use crate::limits::{self, NODES_MAX, check_limit};
use crate::{Answer, NodeId, Outcome, Rejection, SecretHash, State, TokenId, UnixMs};

impl State {
    /// Checks that the cluster would admit a node at the time `at` with the token that it presents.
    ///
    /// # Errors
    /// The reason why it would not.
    pub fn may_admit(
        &self,
        node: &Node,
        presented: Option<&(TokenId, SecretHash)>,
        at: UnixMs,
    ) -> Result<(), Rejection> {
        limits::node(node)?;
        if self.removed.contains(&node.endpoint) {
            return Err(Rejection::NodeRemoved);
        }
        check_version(self, node)?;
        if let Some(known) = self.nodes.get(&node.id) {
            if known.endpoint != node.endpoint {
                return Err(Rejection::NodeIdTaken(node.id));
            }
            // A member that rejoins presents no token and uses none up: its key is enough.
            return Ok(());
        }
        if let Some(known) = self.node_of(&node.endpoint) {
            return Err(Rejection::NodeKnownAs(known.id));
        }
        check_limit(self.nodes.len(), NODES_MAX, "nodes")?;
        cluster::check_token(self, presented, at)
    }
}

pub(crate) fn name_host(state: &mut State, node: NodeId, name: &str) -> Outcome {
    state.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
    limits::at_most(
        "bytes in the name of a host",
        name.len(),
        limits::HOST_NAME_BYTES_MAX,
    )?;
    state.host_names.insert(node, name.to_owned());
    Ok(Answer::Done)
}

pub(crate) fn admit_node(
    state: &mut State,
    node: &Node,
    presented: Option<&(TokenId, SecretHash)>,
    at: UnixMs,
) -> Outcome {
    state.may_admit(node, presented, at)?;
    if state.nodes.contains_key(&node.id) {
        return update_node(state, node);
    }
    if let Some(token) = presented.and_then(|(id, _)| state.tokens.get_mut(id)) {
        token.uses_left = token.uses_left.map(|uses| uses.saturating_sub(1));
    }
    state.nodes.insert(
        node.id,
        Node {
            joined_at: at,
            ..node.clone()
        },
    );
    Ok(Answer::Done)
}

/// Replaces a member's record with the one that it sends, even if it now offers less than its VMs take. The true
/// numbers keep the scheduler from placing more VMs there.
pub(crate) fn update_node(state: &mut State, node: &Node) -> Outcome {
    limits::node(node)?;
    check_version(state, node)?;
    let known = state
        .nodes
        .get_mut(&node.id)
        .ok_or(Rejection::UnknownNode(node.id))?;
    if known.endpoint != node.endpoint {
        return Err(Rejection::NodeIdTaken(node.id));
    }
    *known = Node {
        joined_at: known.joined_at,
        ..node.clone()
    };
    if let Some(labels) = state.node_labels.get_mut(&node.id) {
        labels.configured.clone_from(&node.labels);
        known.labels = labels.merged();
    }
    Ok(Answer::Done)
}

pub(crate) fn label_node(state: &mut State, id: NodeId, change: &LabelChange) -> Outcome {
    limits::labels(&change.set)?;
    limits::at_most("labels", change.unset.len(), limits::LABELS_MAX)?;
    let node = state.nodes.get_mut(&id).ok_or(Rejection::UnknownNode(id))?;
    let mut labels = match state.node_labels.get(&id) {
        Some(labels) => labels.clone(),
        None => NodeLabels {
            assigned: Default::default(),
            configured: node.labels.clone(),
        },
    };

    for key in &change.unset {
        if labels.assigned.remove(key).is_none() && labels.configured.contains_key(key) {
            return Err(MemberRefusal::LabelIsConfigured {
                key: key.clone(),
                node: id,
            }
            .into());
        }
    }
    labels.assigned.extend(change.set.clone());
    let keys: BTreeSet<_> = labels
        .assigned
        .keys()
        .chain(labels.configured.keys())
        .collect();
    // A node whose configuration has grown past the limit can still lose labels.
    if !change.set.is_empty() {
        limits::at_most("labels", keys.len(), limits::LABELS_MAX)?;
    }

    node.labels = labels.merged();
    if labels.assigned.is_empty() {
        state.node_labels.remove(&id);
    } else {
        state.node_labels.insert(id, labels);
    }
    Ok(Answer::Done)
}
