//! `blixard cluster upgrade --apply`: upgrades one host at a time, in the order of the plan.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_api::{Client, NodeState, NodeView};
use blixard_core::{NodeId, Release};
use serde::Serialize;

use super::protection::ProtectedVms;
use super::{Step, Upgrade, dependent_vms, steps};
use crate::failure::{Exit, Failure, exit_of};
use crate::provision::{Destination, Destinations, Machine, Software, SshFlags};
use crate::support::{hosts, output};

/// Time for the cluster to answer again after the restart of a node, and to list that node as ready.
const RETURN_TIME_MAX: Duration = Duration::from_secs(120);
const RETURN_POLL: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct Upgraded {
    version: String,
    /// The nodes that this command has upgraded, in order.
    upgraded: Vec<NodeId>,
}

pub(super) async fn run(client: &Client, upgrade: Upgrade) -> anyhow::Result<()> {
    let software = upgrade.release.software()?;
    let cluster = client.cluster_without_digest(false).await?;
    let outdated = outdated_nodes(cluster.nodes, &software)?;
    let mut machines = connect(&outdated, &upgrade.ssh, &upgrade.ssh_flags).await?;
    for machine in machines.values() {
        machine.check_upgrade(&software)?;
    }

    let plan = remaining_steps(client, &software).await?;
    let accepted = Vec::from_iter(plan.iter().filter_map(interruption_by));
    if !accepted.is_empty() {
        let question = format!("{}. Upgrade now?", accepted.join(". "));
        upgrade.confirmation.require(&question).await?;
    }

    let mut upgraded = Vec::new();
    // The leader and the margin of the quorum may change with each restart, so the plan is computed again each time.
    while let Some(step) = remaining_steps(client, &software).await?.first() {
        check_accepted(step, &accepted)?;
        let Some(machine) = machines.remove(&step.node) else {
            bail!(changed(format!(
                "{} has changed meanwhile",
                hosts::mention(step.node)
            )));
        };

        let protected = ProtectedVms::read(client).await?;
        let context = || format!("upgrade {}", machine.destination());
        let staging = machine.send(&software).await.with_context(context)?;
        // The upload may have taken minutes, in which another voter can fail.
        if let Err(error) = check_again(client, &software, step.node, &accepted).await {
            machine.discard(&staging).await;
            return Err(error);
        }

        let done = machine.upgrade(&software, &staging).await;
        done.with_context(context)?;
        await_return(client, step.node, software.release()).await?;
        machine.note(&format!("runs {}", software.version));
        upgraded.push(step.node);
        protected.await_again(client).await?;
    }

    let result = Upgraded {
        version: software.version,
        upgraded,
    };
    let text = |result: &Upgraded| format!("all hosts run Blixard {}\n", result.version);
    upgrade
        .output
        .show(&result, text, |result| result.upgraded.clone())
}

fn changed(message: String) -> Failure {
    let next_step = "check `blixard cluster status`, then repeat this command";
    Failure::new(Exit::Conflict, message).next_step(next_step)
}

/// Checks that a step interrupts only what the user has accepted.
fn check_accepted(step: &Step, accepted: &[String]) -> Result<(), Failure> {
    match interruption_by(step) {
        Some(text) if !accepted.contains(&text) => Err(changed(format!(
            "the cluster has changed meanwhile. {text}"
        ))),
        _ => Ok(()),
    }
}

/// Checks the step of a node against the present state of the cluster.
async fn check_again(
    client: &Client,
    software: &Software,
    node: NodeId,
    accepted: &[String],
) -> anyhow::Result<()> {
    let steps = remaining_steps(client, software).await?;
    let Some(step) = steps.iter().find(|step| step.node == node) else {
        bail!(changed(format!(
            "{} has changed meanwhile",
            hosts::mention(node)
        )));
    };
    Ok(check_accepted(step, accepted)?)
}

/// Returns the nodes that are older than the software. Fails if another node is newer.
fn outdated_nodes(mut nodes: Vec<NodeView>, software: &Software) -> Result<Vec<NodeView>, Failure> {
    let release = Some(software.release());
    if let Some(newer) = nodes
        .iter()
        .find(|node| Release::of(&node.version) > release)
    {
        let message = format!(
            "{} runs {}, which is newer than {}",
            hosts::mention(newer.id),
            output::clean(&newer.version),
            software.version
        );
        return Err(Failure::new(Exit::Conflict, message).next_step("use that release"));
    }
    nodes.retain(|node| Release::of(&node.version) < release);
    Ok(nodes)
}

/// Logs in to the host of each node: by one of the given destinations, or else by the remembered one.
async fn connect(
    nodes: &[NodeView],
    given: &[Destination],
    flags: &SshFlags,
) -> anyhow::Result<BTreeMap<NodeId, Machine>> {
    let remembered = Destinations::locate()?;
    // A destination may now lead to another host than when it was saved, so a machine is matched by its node's key.
    let node_of = |machine: &Machine| {
        let key = machine.node.as_ref()?.endpoint_id;
        nodes.iter().find(|node| node.endpoint_id == key)
    };

    let mut machines = BTreeMap::new();
    for destination in given {
        let destination = &destination.with(flags);
        let machine = Machine::connect(destination.clone()).await?;
        if let Some(registry) = &machine.node {
            remembered.save(registry.endpoint_id, destination)?;
        }
        match node_of(&machine) {
            Some(node) => drop(machines.insert(node.id, machine)),
            None => machine.note("has no node of this cluster that needs the upgrade"),
        }
    }
    for node in nodes {
        if machines.contains_key(&node.id) {
            continue;
        }
        let Some(destination) = remembered.get(node.endpoint_id)? else {
            continue;
        };
        let has_flags = *flags != SshFlags::default();
        let destination = if has_flags {
            destination.with(flags)
        } else {
            destination
        };
        let machine = Machine::connect(destination).await?;
        if node_of(&machine).is_some_and(|found| found.id == node.id) {
            machines.insert(node.id, machine);
        }
    }

    let ids = nodes.iter().map(|node| &node.id);
    let missing = Vec::from_iter(ids.filter(|id| !machines.contains_key(id)));
    if !missing.is_empty() {
        let message = format!("no login is known for {}", hosts::names(missing));
        bail!(Failure::usage(message).next_step(
            "name these hosts as for ssh, as in `--ssh root@rack ada@attic`; nothing was changed"
        ));
    }
    Ok(machines)
}

async fn remaining_steps(client: &Client, software: &Software) -> anyhow::Result<Vec<Step>> {
    let (cluster, vms, images) = tokio::try_join!(
        client.cluster_without_digest(false),
        client.vms(false),
        client.images()
    )?;
    let dependent = dependent_vms(&vms, &images);
    Ok(steps(&cluster, software.release(), dependent))
}

/// Describes what a step interrupts, if it interrupts anything.
fn interruption_by(step: &Step) -> Option<String> {
    let mut effects = Vec::new();
    if step.pauses_writes {
        effects.push(
            "the cluster has no majority, so writes wait and guests with HA may pause".to_owned(),
        );
    }
    if !step.stalls_vms.is_empty() {
        let vms = output::list(&step.stalls_vms);
        effects.push(format!("these VMs wait for their disks: {vms}"));
    }
    if effects.is_empty() {
        return None;
    }
    Some(format!(
        "While {} restarts, {}",
        hosts::mention(step.node),
        effects.join("; and ")
    ))
}

/// Waits until the leader lists a node as ready, with the new release.
async fn await_return(client: &Client, id: NodeId, release: Release) -> anyhow::Result<()> {
    let is_back = |node: &NodeView| {
        node.id == id
            && node.state == NodeState::Ready
            && Release::of(&node.version) == Some(release)
    };
    let wait = async {
        loop {
            match client.cluster_without_digest(false).await {
                Ok(cluster) if cluster.nodes.iter().any(is_back) => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    let error = anyhow::Error::from(error);
                    // The restarted node may have been the leader, or the node that answers this client.
                    if !matches!(exit_of(&error), Exit::NoLeader | Exit::Unreachable) {
                        return Err(error);
                    }
                }
            }
            tokio::time::sleep(RETURN_POLL).await;
        }
    };
    let Ok(result) = tokio::time::timeout(RETURN_TIME_MAX, wait).await else {
        let message = format!(
            "{} runs, but the cluster does not list it as ready with {release}",
            hosts::mention(id)
        );
        bail!(Failure::new(Exit::WaitFailed, message).next_step(
            "run `blixard doctor` on its host, then repeat this command; no further host was changed"
        ));
    };
    result
}
