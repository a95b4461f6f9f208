//! The feature level of a cluster and the nodes that hold it back, for `cluster status` and `cluster upgrade`.

use blixard_api::{ClusterView, LevelView, NodeState, NodeView};
use blixard_core::{FeatureLevel, LEVEL_LABEL, LevelObstacle, NodeId};
use serde::Serialize;

use crate::support::{hosts, output};

/// Most nodes that the text names for one reason. JSON has all of them.
const NAMED_MAX: usize = 10;

/// Feature level of a cluster.
#[derive(Debug, Serialize)]
pub(super) struct LevelStatus {
    level: u8,
    /// The level above, if this program knows one.
    next: Option<FeatureLevel>,
    held_back_by: Vec<Hold>,
}

/// A node that prevents the next level.
#[derive(Debug, Serialize)]
struct Hold {
    node: NodeId,
    reason: Reason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Reason {
    Version,
    Label,
    Unreachable,
}

impl Hold {
    /// Returns the reason for which a node prevents a level, if there is one.
    fn of(node: &NodeView, level: FeatureLevel) -> Option<Self> {
        let reason = match (level.obstacle(&node.version, &node.labels), node.state) {
            (Some(LevelObstacle::Version), _) => Reason::Version,
            (Some(LevelObstacle::Label), _) => Reason::Label,
            (None, NodeState::Unreachable | NodeState::Joining) => Reason::Unreachable,
            (None, NodeState::Ready | NodeState::Unknown) => return None,
        };
        Some(Self {
            node: node.id,
            reason,
        })
    }
}

impl LevelStatus {
    pub(super) fn new(LevelView { level }: LevelView, cluster: &ClusterView) -> Self {
        let next = FeatureLevel::try_from(level)
            .ok()
            .and_then(FeatureLevel::next);
        let held_back_by = match next {
            Some(next) => {
                let nodes = cluster.nodes.iter();
                nodes.filter_map(|node| Hold::of(node, next)).collect()
            }
            None => Vec::new(),
        };
        Self {
            level,
            next,
            held_back_by,
        }
    }

    /// Describes the level in one line.
    pub(super) fn text(&self) -> String {
        let level = self.level;
        let Some(next) = self.next else {
            return format!("level {level}");
        };
        if self.held_back_by.is_empty() {
            return format!("level {level}; the leader will raise it to {next}");
        }
        let reasons = [
            (
                Reason::Version,
                format!("older than {}", next.first_release()),
            ),
            (Reason::Label, format!("label {LEVEL_LABEL}")),
            (Reason::Unreachable, "no answer".to_owned()),
        ];
        let groups = reasons.into_iter().filter_map(|(reason, text)| {
            let nodes: Vec<_> = self
                .held_back_by
                .iter()
                .filter(|hold| hold.reason == reason)
                .collect();
            let named = hosts::mention_all(nodes.iter().take(NAMED_MAX).map(|hold| hold.node));
            match nodes.len() {
                0 => None,
                1..=NAMED_MAX => Some(format!("{named} ({text})")),
                count => Some(format!("{named} and {} more ({text})", count - NAMED_MAX)),
            }
        });
        format!(
            "level {level}; level {next} waits for {}",
            output::list(groups)
        )
    }

    /// Explains until when nodes can return to an older release, if the level can still rise.
    pub(super) fn way_back(&self) -> Option<String> {
        let level = self.level;
        let next = self.next?;
        let is_held_by_label = self
            .held_back_by
            .iter()
            .any(|hold| hold.reason == Reason::Label);
        if is_held_by_label {
            return Some(format!(
                "Hosts can return to their old version until the feature level rises to {next}.\n\
                 To let it rise, remove the label {LEVEL_LABEL} and restart Blixard on that host.\n"
            ));
        }
        Some(format!(
            "After the last host, the feature level rises to {next}, and no host can go back.\n\
             To postpone that, start one host with the label {LEVEL_LABEL}={level}.\n"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::super::status::tests::cluster;
    use super::*;

    #[test]
    fn nodes_that_hold_the_level_back_are_named_by_reason() {
        let mut view = cluster(15, &[2]);
        view.nodes[..3]
            .iter_mut()
            .for_each(|node| node.version = "0.2.0".into());
        view.nodes[0]
            .labels
            .insert("feature-level".into(), "1".into());
        let text = |level| LevelStatus::new(LevelView { level }, &view).text();
        assert_eq!(
            text(1),
            "level 1; level 2 waits for nodes 4, 5, 6, 7, 8, 9, 10, 11, 12, 13 and 2 more (older than 0.2.0), \
             node 1 (label feature-level), node 2 (no answer)"
        );
        assert_eq!(
            text(200),
            "level 200",
            "the cluster may be newer than this program"
        );
    }
}
