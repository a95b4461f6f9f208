//! Output of `blixard cluster status`: facts about the cluster, then its nodes, those with problems first.

use std::collections::BTreeMap;

use blixard_api::{Client, ClusterView, NodeState, NodeView, Role};
use serde::Serialize;

use super::level::LevelStatus;
use super::voters;
use crate::support::hosts;
use crate::support::output::{self, Output, Table};

/// Number of nodes shown without `--all`: about what fits on a screen below the facts. Nodes with problems are always
/// shown, up to [`PROBLEMS_SHOWN_MAX`].
const NODES_SHOWN: usize = 20;
/// Maximum number of nodes with problems that are shown. Beyond it, their number matters more than their names.
const PROBLEMS_SHOWN_MAX: usize = 40;
/// Columns to drop on a narrow terminal, the least useful first.
const DROPPED_FIRST: &[&str] = &["VERSION", "LABELS", "DISK", "ADDRESS", "CONTACT", "QEMU"];

#[derive(Serialize)]
struct Status {
    #[serde(flatten)]
    cluster: ClusterView,
    feature_level: LevelStatus,
    cordons: Vec<blixard_api::CordonView>,
}

/// Returns the cordoned nodes. The list is empty if the answering node is too old to know cordons.
pub(super) async fn cordons(
    client: &Client,
) -> Result<Vec<blixard_api::CordonView>, blixard_api::ClientError> {
    match client.cordons().await {
        Err(error) if error.needs_upgrade() => Ok(Vec::new()),
        cordons => cordons,
    }
}

/// Prints the status.
pub(super) async fn run(
    client: &Client,
    stale: bool,
    all: bool,
    output: Output,
) -> anyhow::Result<()> {
    let (cluster, level, cordons) = tokio::try_join!(
        client.cluster(stale),
        client.feature_level(stale),
        cordons(client)
    )?;
    output.show(
        &Status {
            feature_level: LevelStatus::new(level, &cluster),
            cluster,
            cordons,
        },
        |status| text(&status.cluster, &status.feature_level, &status.cordons, all),
        |status| status.cluster.nodes.iter().map(|node| node.id).collect(),
    )
}

fn plural<Count: std::fmt::Display + PartialEq + From<u8>>(
    count: Count,
    one: &str,
    many: &str,
) -> String {
    format!("{count} {}", if count == 1.into() { one } else { many })
}

/// Describes the settings of the cluster.
pub(super) fn settings(view: &ClusterView) -> String {
    let voters = plural(view.settings.voters, "voter", "voters");
    format!(
        "{voters} and {} of each image",
        plural(view.settings.copies, "copy", "copies")
    )
}

/// Formats the state of the cluster. Lists every node if `all` is set.
fn text(
    view: &ClusterView,
    level: &LevelStatus,
    cordons: &[blixard_api::CordonView],
    all: bool,
) -> String {
    let mut facts = Table::of_pairs();
    facts.row([&"cluster", &view.cluster_id]);
    let leader = view
        .leader
        .map_or_else(|| "none".to_owned(), hosts::mention);
    facts.row([&"leader", &format!("{leader}, term {}", view.term)]);
    facts.row([&"quorum", &view.margin]);
    facts.row([&"hosts", &nodes_text(view)]);
    if !cordons.is_empty() {
        let each = cordons.iter().map(|cordon| {
            format!(
                "{}{}",
                hosts::mention(cordon.node),
                if cordon.is_draining { " (drain)" } else { "" }
            )
        });
        facts.row([&"cordoned", &output::list(each)]);
    }
    facts.row([&"settings", &settings(view)]);
    let unknown = if view.vms_unknown > 0 {
        format!(" ({} unknown)", view.vms_unknown)
    } else {
        String::new()
    };
    let vms = plural(view.vms, "VM", "VMs");
    let images = plural(view.images, "image", "images");
    facts.row([&"contents", &format!("{vms}{unknown}, {images}")]);
    facts.row([&"in use", &use_text(view)]);
    facts.row([
        &"state",
        &format!(
            "{} at index {}, seen by {}",
            view.state_digest.short(),
            view.applied,
            hosts::mention(view.seen_by)
        ),
    ]);
    let versions = count(view.nodes.iter().map(|node| node.version.as_str()));
    if let [_, _, ..] = versions.as_slice() {
        let versions = versions
            .iter()
            .map(|(version, count)| format!("{version} on {count}"));
        facts.row([&"versions", &output::list(versions)]);
    }
    facts.row([&"features", &level.text()]);
    let mut nodes: Vec<&NodeView> = view.nodes.iter().collect();
    nodes.sort_by_key(|node| (problem(node), role_rank(node), node.id));
    let with_problem = nodes
        .iter()
        .filter(|node| problem(node) < Problem::None)
        .count();
    let shown = if all {
        nodes.len()
    } else {
        NODES_SHOWN
            .max(with_problem.min(PROBLEMS_SHOWN_MAX))
            .min(nodes.len())
    };
    let (shown, others) = nodes.split_at(shown);
    let mut text = format!("{}\n{}", facts.render(), table(shown).render());
    if !others.is_empty() {
        let states = count(others.iter().map(|node| state_word(node)));
        let states = states
            .iter()
            .map(|(state, count)| format!("{count} {state}"));
        text.push_str(&format!(
            "and {} more: {} (`--all` shows them)\n",
            others.len(),
            output::list(states)
        ));
    }
    text.push_str(&advice(view));
    text
}

/// Returns advice for a cluster without a leader, or with two nodes and one voter: users of the latter may think that
/// either node can fail.
fn advice(view: &ClusterView) -> String {
    if view.leader.is_none() {
        return "\nWithout a leader, the cluster accepts no changes. Guests with HA pause, and the others continue to run.\n\
                Start the missing hosts again: this loses nothing. If \
                they are lost for good,\n\
                `blixard cluster recover --dry-run` shows the consequences of continuing without them.\n"
            .to_owned();
    }
    let ([_, _], 1, Some(voter)) = (view.nodes.as_slice(), view.voters, voters::of(view).next())
    else {
        return String::new();
    };
    format!(
        "\nOnly one of two hosts votes, because two voters would both be needed. While {} is down, the cluster accepts no changes;\n\
         guests without HA continue to run. A cluster of three hosts survives the loss of any one. The third may be a small host that only votes:\n\
         `blixard node --witness`, or `witness = true` in its blixard.toml.\n",
        hosts::mention(voter.id)
    )
}

/// Returns a table with one row for each node.
pub(crate) fn table(nodes: &[&NodeView]) -> Table {
    let mut table = Table::new(&[
        "HOST", "NODE", "ADDRESS", "ROLE", "STATE", "CONTACT", "VCPUS", "MEMORY", "DISK", "VMS",
        "LABELS", "VERSION", "QEMU",
    ]);
    table.may_drop(DROPPED_FIRST);
    for node in nodes {
        table.row([
            &hosts::name(node.id),
            &node.id,
            &address_text(node),
            &role_word(node),
            &state_word(node),
            &contact_text(node.last_contact_ms),
            &format!("{}/{}", node.used.vcpus, node.capacity.vcpus),
            &share(node.used.memory_mib, node.capacity.memory_mib),
            &share(node.used.disk_mib, node.capacity.disk_mib),
            &node.vms,
            &output::list(
                node.labels
                    .iter()
                    .map(|(key, value)| format!("{key}={value}")),
            ),
            &node.version,
            &qemu_text(node),
        ]);
    }
    if nodes
        .iter()
        .all(|node| hosts::name(node.id) == node.id.to_string())
    {
        table.remove("NODE");
    }
    table
}

/// Names the QEMU of a node, with its accelerator and architecture.
pub(super) fn qemu_text(node: &NodeView) -> String {
    let Some(hypervisor) = &node.hypervisor else {
        return String::new();
    };
    let text = match hypervisor.accelerator.as_str() {
        "" => "unusable".to_owned(),
        "kvm" => format!("{}, KVM", hypervisor.qemu),
        "tcg" => format!("{}, emulated", hypervisor.qemu),
        other => other.to_owned(),
    };
    super::image::with_architecture(&text, &hypervisor.architecture)
}

/// Urgency of a node's problem, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    Unreachable,
    Joining,
    None,
}

fn problem(node: &NodeView) -> Problem {
    match node.state {
        NodeState::Unreachable => Problem::Unreachable,
        NodeState::Joining => Problem::Joining,
        // During an election, the state of every node is unknown, so none of them comes first.
        NodeState::Unknown | NodeState::Ready => Problem::None,
    }
}

fn role_rank(node: &NodeView) -> u8 {
    match node.role {
        Some(Role::Leader) => 0,
        Some(Role::Voter) => 1,
        Some(Role::Learner) => 2,
        None => 3,
    }
}

pub(super) fn role_word(node: &NodeView) -> &'static str {
    node.role.map_or("none", |role| match role {
        Role::Leader => "leader",
        Role::Voter => "voter",
        Role::Learner => "learner",
    })
}

pub(super) fn state_word(node: &NodeView) -> &'static str {
    match node.state {
        NodeState::Ready => "ready",
        NodeState::Joining => "joining",
        NodeState::Unreachable => "unreachable",
        NodeState::Unknown => "unknown",
    }
}

/// Counts equal words, the most frequent first.
pub(crate) fn count<'a>(words: impl Iterator<Item = &'a str>) -> Vec<(&'a str, usize)> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    words.for_each(|word| *counts.entry(word).or_default() += 1);
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(word, count)| (std::cmp::Reverse(*count), *word));
    counts
}

/// Formats the number of nodes in each state. Names those with problems while they are few.
pub(crate) fn nodes_text(view: &ClusterView) -> String {
    const NAMED_MAX: usize = 5;
    let counts = count(view.nodes.iter().map(state_word))
        .into_iter()
        .map(|(state, count)| {
            let has_problem =
                |node: &&NodeView| state_word(node) == state && problem(node) < Problem::None;
            let named: Vec<_> = view
                .nodes
                .iter()
                .filter(has_problem)
                .map(|node| hosts::mention(node.id))
                .collect();
            match named.len() {
                1..=NAMED_MAX => format!("{count} {state} ({})", output::list(named)),
                _ => format!("{count} {state}"),
            }
        });
    format!("{}: {}", view.nodes.len(), output::list(counts))
}

/// Formats the resources that all vms use, out of those that all nodes have.
pub(crate) fn use_text(view: &ClusterView) -> String {
    let sum =
        |amount: fn(&NodeView) -> u64| view.nodes.iter().map(amount).fold(0, u64::saturating_add);
    format!(
        "{}/{} vcpus, {} memory, {} disk",
        sum(|node| node.used.vcpus),
        sum(|node| node.capacity.vcpus),
        share(
            sum(|node| node.used.memory_mib),
            sum(|node| node.capacity.memory_mib)
        ),
        share(
            sum(|node| node.used.disk_mib),
            sum(|node| node.capacity.disk_mib)
        ),
    )
}

pub(super) fn address_text(node: &NodeView) -> String {
    match (node.addresses.as_slice(), &node.relay_url) {
        ([], Some(relay)) => relay.clone(),
        ([], None) => String::new(),
        ([first], _) => first.to_string(),
        ([first, others @ ..], _) => format!("{first} +{}", others.len()),
    }
}

/// Formats the time since a node's last answer. Times below a second reflect the heartbeat interval, not the node's
/// health, and are shown as `now`.
pub(super) fn contact_text(ms: Option<u64>) -> String {
    match ms {
        None => String::new(),
        Some(0..1000) => "now".to_owned(),
        Some(ms) => format!("{} ago", output::span(ms)),
    }
}

/// Formats two sizes as `used/capacity`.
pub(super) fn share(used_mib: u64, capacity_mib: u64) -> String {
    format!(
        "{}/{}",
        output::mebibytes(used_mib),
        output::mebibytes(capacity_mib)
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use blixard_core::{BlobHash, ClusterId, EndpointId, NodeId, Resources, Settings};

    use super::*;

    fn node(id: u64) -> NodeView {
        NodeView {
            assigned_labels: Vec::new(),
            name: None,
            hypervisor: None,
            id: NodeId(id),
            endpoint_id: EndpointId([1; 32]),
            addresses: vec![
                format!("10.0.{}.{}:7001", id / 250, id % 250)
                    .parse()
                    .expect("an address"),
            ],
            relay_url: None,
            role: Some(match id {
                7 => Role::Leader,
                8 | 9 => Role::Voter,
                _ => Role::Learner,
            }),
            state: NodeState::Ready,
            last_contact_ms: Some(40),
            capacity: Resources {
                vcpus: 64,
                memory_mib: 128 << 10,
                disk_mib: 2 << 20,
            },
            used: Resources {
                vcpus: id % 64,
                memory_mib: (id % 100) << 10,
                disk_mib: id << 10,
            },
            vms: 3,
            labels: [("zone".to_owned(), format!("z{}", id % 3))].into(),
            version: "0.1.0".to_owned(),
        }
    }

    /// Returns a cluster with this number of nodes, some of them unreachable.
    pub(crate) fn cluster(nodes: u64, unreachable: &[u64]) -> ClusterView {
        let mut nodes: Vec<NodeView> = (1..=nodes).map(node).collect();
        for id in unreachable {
            let node = &mut nodes[*id as usize - 1];
            node.state = NodeState::Unreachable;
            node.last_contact_ms = Some(3 * 60_000);
        }
        ClusterView {
            architecture: "amd64".into(),
            cluster_id: ClusterId([9; 32]),
            seen_by: NodeId(7),
            leader: Some(NodeId(7)),
            term: 3,
            voters: 3,
            voters_changing: false,
            voters_reachable: Some(3),
            margin: "3 of 3 voters reachable: one loss is tolerated".to_owned(),
            settings: Settings::default(),
            vms: nodes.len() * 3,
            vms_unknown: 0,
            nodes,
            zones: Vec::new(),
            images: 4,
            state_digest: BlobHash([5; 32]),
            applied: 1234,
        }
    }

    fn text(view: &ClusterView, all: bool) -> String {
        super::text(
            view,
            &LevelStatus::new(blixard_api::LevelView { level: 1 }, view),
            &[],
            all,
        )
    }

    /// Returns the first column of the table of nodes.
    fn nodes_in(text: &str) -> Vec<u64> {
        let rows = text
            .lines()
            .skip_while(|line| !line.starts_with("HOST"))
            .skip(1);
        rows.filter_map(|row| row.split_whitespace().next()?.parse().ok())
            .collect()
    }

    #[test]
    fn three_nodes_are_all_shown() {
        let mut view = cluster(3, &[2]);
        view.nodes[2].role = Some(Role::Leader);
        let text = text(&view, false);
        assert_eq!(
            nodes_in(&text),
            [2, 3, 1],
            "problems first, then the leader"
        );
        assert!(
            text.contains("\nhosts     3: 2 ready, 1 unreachable (node 2)\n"),
            "{text}"
        );
        assert!(
            text.contains("6/192 vcpus, 6 GiB/384 GiB memory") && !text.contains("more"),
            "{text}"
        );
    }

    #[test]
    fn large_clusters_show_problems_first_and_count_the_other_nodes() {
        let mut view = cluster(100, &[42, 99]);
        view.nodes[49].state = NodeState::Joining;
        view.nodes[60].version = "0.2.0".to_owned();
        let text = text(&view, false);
        assert_eq!(nodes_in(&text)[..7], [42, 99, 50, 7, 8, 9, 1], "{text}");
        assert!(
            text.lines().count() <= 40,
            "more than a screen: {} lines",
            text.lines().count()
        );
        assert!(
            text.contains("100: 97 ready, 2 unreachable (node 42, node 99), 1 joining (node 50)"),
            "{text}"
        );
        assert!(text.contains("versions  0.1.0 on 99, 0.2.0 on 1"), "{text}");
        assert!(
            text.ends_with("and 80 more: 80 ready (`--all` shows them)\n"),
            "{text}"
        );
        assert_eq!(nodes_in(&self::text(&view, true)).len(), 100);
    }

    #[test]
    fn the_number_of_shown_problems_is_limited() {
        let lost: Vec<u64> = (10..=100).collect();
        let text = text(&cluster(100, &lost), false);
        assert_eq!(nodes_in(&text).len(), PROBLEMS_SHOWN_MAX);
        assert!(
            text.ends_with("and 60 more: 51 unreachable, 9 ready (`--all` shows them)\n"),
            "{text}"
        );
        assert!(text.contains("100: 91 unreachable, 9 ready"), "{text}");
    }

    #[test]
    fn advice_depends_on_the_nodes_and_the_leader() {
        let mut view = cluster(2, &[]);
        view.nodes[1].role = Some(Role::Leader);
        view.voters = 1;
        assert!(
            text(&view, false).contains("While node 2 is down")
                && text(&view, false).contains("--witness")
        );
        view = cluster(3, &[]);
        view.nodes[1].role = Some(Role::Leader);
        assert!(
            !text(&view, false).contains("--witness")
                && !text(&view, false).contains("cluster recover")
        );
        view.leader = None;
        assert!(text(&view, false).contains("`blixard cluster recover --dry-run`"));
    }

    #[test]
    fn settings_have_singular_and_plural() {
        let mut view = cluster(3, &[]);
        view.settings = Settings {
            voters: 1,
            copies: 1,
        };
        assert_eq!(settings(&view), "1 voter and 1 copy of each image");
        view.settings = Settings::default();
        assert_eq!(settings(&view), "3 voters and 2 copies of each image");
    }
}
