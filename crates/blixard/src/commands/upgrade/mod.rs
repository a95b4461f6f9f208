//! `blixard cluster upgrade`: the order in which to upgrade the nodes, and what each restart interrupts.
//!
//! The command computes the plan itself, from requests that all releases answer, because no node runs the new release
//! before the upgrade.

mod protection;
mod rollout;

use std::collections::BTreeMap;

use anyhow::Context;
use blixard_api::{Client, ClusterView, ImageView, NodeState, NodeView, Role, VmView};
use blixard_core::{NodeId, Release, VmName, VmPhase};
use clap::Args;
use futures::StreamExt;
use serde::Serialize;

use super::level::LevelStatus;
use super::status;
use crate::provision::{Destination, ReleaseFlag, SshFlags};
use crate::support::confirmation::Confirmation;
use crate::support::hosts;
use crate::support::output::{self, Output, Table};

/// Nodes whose drains are planned at once.
const DRAINS_AT_ONCE: usize = 8;

/// Arguments of `blixard cluster upgrade`.
#[derive(Debug, Args)]
#[command(mut_arg("release", |flag| flag.requires("apply")))]
pub(super) struct Upgrade {
    /// Upgrade the hosts over ssh, one at a time. Guests keep running. If the new version does not start on a host,
    /// that host is rolled back, and the upgrade stops.
    #[arg(long)]
    apply: bool,
    /// Log in to these hosts, named as for ssh. Default: the logins that you used in an earlier `host init`, `host add`
    /// or upgrade.
    #[arg(long, value_name = "[USER@]HOST", num_args = 1.., requires = "apply")]
    ssh: Vec<Destination>,
    #[command(flatten)]
    ssh_flags: SshFlags,
    #[command(flatten)]
    release: ReleaseFlag,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    output: Output,
}

impl Upgrade {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        if self.apply {
            rollout::run(client, self).await
        } else {
            show_plan(client, self.output).await
        }
    }
}

#[derive(Debug, Serialize)]
struct Plan {
    /// Newest version among the nodes and this program.
    version: String,
    feature_level: LevelStatus,
    steps: Vec<Step>,
}

/// Upgrade of one node.
#[derive(Debug, Serialize)]
struct Step {
    node: NodeId,
    role: &'static str,
    state: &'static str,
    version: String,
    /// True if the reachable voters lack a majority while this node restarts.
    pauses_writes: bool,
    /// Running vms whose disk reads wait while the node's process is down.
    stalls_vms: Vec<VmName>,
    /// Names of the VMs and other objects that a drain would leave on the node. `None` if the cluster cannot drain, or
    /// has not answered.
    stays_in_drain: Option<Vec<String>>,
}

async fn show_plan(client: &Client, output: Output) -> anyhow::Result<()> {
    let (cluster, level) = tokio::try_join!(
        client.cluster_without_digest(false),
        client.feature_level(false)
    )?;
    let (vms, images) = tokio::try_join!(client.vms(false), client.images())?;
    let can_drain = level.level >= blixard_core::FeatureLevel::THIRD.number();
    let versions = cluster
        .nodes
        .iter()
        .map(|node| node.version.as_str())
        .chain([env!("CARGO_PKG_VERSION")]);
    let newest = versions
        .filter_map(Release::of)
        .max()
        .context("read the version of this program")?;
    let mut plan = Plan {
        version: newest.to_string(),
        feature_level: LevelStatus::new(level, &cluster),
        steps: steps(&cluster, newest, dependent_vms(&vms, &images)),
    };
    let drains = futures::stream::iter(plan.steps.iter_mut().filter(|_| can_drain))
        .for_each_concurrent(DRAINS_AT_ONCE, async |step| {
            // A failure is ignored: the drain's plan only adds advice, and does not affect the order.
            let Ok(view) = client.drain_plan(step.node, false).await else {
                return;
            };
            step.stays_in_drain = Some(
                view.moves
                    .into_iter()
                    .filter(|migration| migration.is_blocked())
                    .map(|migration| migration.name)
                    .collect(),
            );
        });
    drains.await;
    output.show(&plan, text, |plan| {
        plan.steps.iter().map(|step| step.node).collect()
    })
}

/// Returns the vms that need the process of each node. A vm that runs before its image has arrived reads the disk
/// through its own node, and from the holders of the image.
fn dependent_vms(vms: &[VmView], images: &[ImageView]) -> BTreeMap<NodeId, Vec<VmName>> {
    let images: BTreeMap<_, _> = images.iter().map(|image| (image.id, image)).collect();
    let mut dependent: BTreeMap<NodeId, Vec<VmName>> = BTreeMap::new();
    for vm in vms
        .iter()
        .filter(|vm| VmPhase::from_word(&vm.phase) == Some(VmPhase::Running))
    {
        let (Some(node), Some(image)) = (vm.node, images.get(&vm.image_id)) else {
            continue;
        };
        if image.holders.contains(&node) {
            continue;
        }
        dependent.entry(node).or_default().push(vm.name.clone());
        let mut sources = image
            .holders
            .iter()
            .filter(|holder| !image.unreachable.contains(holder));
        // The restart of a holder stalls the VM only if no other holder is reachable.
        if let (Some(only), None) = (sources.next(), sources.next()) {
            dependent.entry(*only).or_default().push(vm.name.clone());
        }
    }
    dependent
}

/// Orders the nodes that are older than `release`. Those that are down come first, because their return adds to the
/// majority. Learners try the release before voters do. The leader is last, so that leadership moves once.
fn steps(
    cluster: &ClusterView,
    release: Release,
    mut dependent: BTreeMap<NodeId, Vec<VmName>>,
) -> Vec<Step> {
    let is_ready = |node: &NodeView| node.state == NodeState::Ready;
    let votes = |node: &NodeView| matches!(node.role, Some(Role::Leader | Role::Voter));
    let has_spare_voter = cluster
        .voters_reachable
        .is_some_and(|reachable| reachable > cluster.voters / 2 + 1);
    let mut nodes: Vec<_> = cluster
        .nodes
        .iter()
        .filter(|node| Release::of(&node.version) < Some(release))
        .collect();
    nodes.sort_by_key(|node| {
        (
            is_ready(node),
            votes(node),
            node.role == Some(Role::Leader),
            node.id,
        )
    });
    let step = |node: &NodeView| Step {
        node: node.id,
        role: status::role_word(node),
        state: status::state_word(node),
        version: node.version.clone(),
        pauses_writes: is_ready(node) && votes(node) && !has_spare_voter,
        stalls_vms: dependent.remove(&node.id).unwrap_or_default(),
        stays_in_drain: None,
    };
    nodes.into_iter().map(step).collect()
}

fn text(plan: &Plan) -> String {
    let Plan {
        version,
        feature_level,
        steps,
    } = plan;
    let mut facts = Table::of_pairs();
    let progress = if steps.is_empty() {
        "all hosts run it".to_owned()
    } else {
        format!("{} to upgrade", steps.len())
    };
    facts.row([&"version", &format!("{version}: {progress}")]);
    facts.row([&"features", &feature_level.text()]);
    let mut parts = vec![facts.render()];
    if !steps.is_empty() {
        parts.push(table(steps));
        parts.push(format!(
            "On each host in this order, install Blixard {version} and restart its node.\n\
             Go on to the next host when this command no longer lists the upgraded one.\n\
             With --apply, this command does that over ssh.\n"
        ));
        let vms = if steps.iter().all(|step| step.stalls_vms.is_empty()) {
            "No VM stops: guests keep running while Blixard restarts on their host.\n"
        } else {
            "The VMs named above run before their image has arrived. They get disk errors if\n\
             the restart takes longer than `lazy.patience_s`. To avoid that, wait for their\n\
             images: `blixard transfer list`. All other guests run on.\n"
        };
        parts.push(vms.to_owned());
        parts.extend(drain_advice(steps));
    }
    parts.extend(feature_level.way_back());
    parts.join("\n")
}

fn drain_advice(steps: &[Step]) -> Option<String> {
    steps.iter().find(|step| step.stays_in_drain.is_some())?;
    let staying = steps.iter().filter_map(|step| {
        let names = step
            .stays_in_drain
            .as_ref()
            .filter(|names| !names.is_empty())?;
        Some(format!(
            "A drain of {} would leave {} there.\n",
            hosts::mention(step.node),
            output::list(names)
        ))
    });
    let advice = "If a host has to reboot too, run `blixard host drain HOST` before, and\n`blixard host uncordon HOST` after.\n";
    Some(staying.fold(advice.to_owned(), |text, line| text + &line))
}

fn table(steps: &[Step]) -> String {
    let mut table = Table::new(&[
        "STEP",
        "HOST",
        "ROLE",
        "STATE",
        "VERSION",
        "WAITS FOR THE RESTART",
    ]);
    for (number, step) in (1..).zip(steps) {
        let writes = step
            .pauses_writes
            .then(|| "all writes (no majority)".to_owned());
        let waiting = writes
            .into_iter()
            .chain(step.stalls_vms.iter().map(|vm| format!("VM {vm}")));
        table.row([
            &number,
            &hosts::name(step.node),
            &step.role,
            &step.state,
            &step.version,
            &output::list(waiting),
        ]);
    }
    table.render()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::super::status::tests::cluster;
    use super::*;

    /// Returns the nodes in their order, and those of them that pause writes.
    fn order(cluster: &ClusterView) -> (Vec<u64>, Vec<u64>) {
        let steps = steps(cluster, Release::of("0.2.0").unwrap(), BTreeMap::new());
        let pausing = steps
            .iter()
            .filter(|step| step.pauses_writes)
            .map(|step| step.node.0);
        (
            steps.iter().map(|step| step.node.0).collect(),
            pausing.collect(),
        )
    }

    #[test]
    fn learners_come_first_and_the_leader_last() {
        let mut view = cluster(10, &[]);
        view.nodes[1..5]
            .iter_mut()
            .for_each(|node| node.version = "0.2.0".into());
        assert_eq!(order(&view), (vec![1, 6, 10, 8, 9, 7], vec![]));
        view.nodes[8].state = NodeState::Unreachable;
        view.voters_reachable = Some(2);
        assert_eq!(order(&view), (vec![9, 1, 6, 10, 8, 7], vec![8, 7]));
    }

    #[test]
    fn a_vm_without_its_image_depends_on_its_node_and_on_a_single_source() {
        let id = "01".repeat(32);
        let dependent = |phase: &str, holders: &[u64]| -> Vec<u64> {
            let vm = json!({
                "id": id[..32], "name": "web", "image": "disk", "image_id": id, "vcpus": 1, "memory_mib": 64,
                "disk_mib": 1, "publish": [], "restart": blixard_core::RestartPolicy::Never, "node": 1, "epoch": 1,
                "desired": { "power": "on", "run": 1, "stop_timeout_ms": 0, "deleting": false },
                "phase": phase, "observed_run": 1, "retrying": false, "restarts": 0, "created_at": 0,
            });
            let image = json!({
                "id": id, "name": "disk", "kind": "kernel", "bytes": 1, "holders": holders, "unreachable": [4],
                "manifest": { "kernel": { "kernel": { "hash": id, "bytes": 1 }, "cmdline": "" } },
                "wanted": [], "prefetches": [], "used_by": [], "added_at": 0,
            });
            let vm = serde_json::from_value(vm).unwrap();
            let image = serde_json::from_value(image).unwrap();
            dependent_vms(&[vm], &[image])
                .into_keys()
                .map(|node| node.0)
                .collect()
        };
        assert_eq!(dependent("running", &[2, 3]), [1]);
        assert_eq!(dependent("running", &[2, 4]), [1, 2]);
        assert!(dependent("running", &[1]).is_empty() && dependent("stopped", &[2]).is_empty());
    }
}
