//! The names and reported labels of nodes, as the state knows them.

use super::labels::LabelChange;
use super::node::Node;
use crate::{EndpointId, NodeId, State};

/// Label that replaces the name which a node's host reports.
const NAME_LABEL: &str = "name";

impl State {
    /// Returns the record of a member as the member has reported it, without assigned labels.
    #[doc(hidden)]
    pub fn reported_record(&self, node: &Node) -> Node {
        let mut record = node.clone();
        if let Some(labels) = self.node_labels.get(&node.id) {
            record.labels.clone_from(&labels.configured);
        }
        record
    }

    /// Returns the name of a node: its label `name`, or else the name of its host.
    #[doc(hidden)]
    pub fn node_name(&self, id: NodeId) -> Option<&str> {
        let label = self.nodes.get(&id)?.labels.get(NAME_LABEL);
        label.or(self.host_names.get(&id)).map(String::as_str)
    }

    /// Returns the name of a node's host, unless another host has the same name.
    pub fn unique_node_name(&self, id: NodeId) -> Option<&str> {
        let name = self.node_name(id)?;
        let mut others = self.nodes.keys().filter(|other| **other != id);
        let is_shared = others.any(|other| self.node_name(*other) == Some(name));
        (!is_shared).then_some(name)
    }

    /// Returns the member with this key.
    pub fn node_of(&self, endpoint: &EndpointId) -> Option<&Node> {
        self.nodes.values().find(|node| node.endpoint == *endpoint)
    }
}

impl LabelChange {
    /// Returns the name that the change gives a node.
    #[doc(hidden)]
    pub fn new_name(&self) -> Option<&str> {
        self.set.get(NAME_LABEL).map(String::as_str)
    }
}
