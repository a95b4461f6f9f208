//! A cluster that has lost its majority continues with one of the remaining nodes.

use std::collections::BTreeSet;

use blixard_core::{AuditOperation, NodeId};
use blixard_hypervisor::control::RunControl;
use blixard_node::api::{Client, FaultKind, RecoveryView};
use blixard_node::config::NodeConfig;
use blixard_node::{Ended, Node, StartError};

use crate::bench::{Bench, Host, TIMEOUT, fault, import, kernel, until, until_phase, vm, voters};

fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

/// Waits until the loss of the majority is detected, and returns the recovery plan.
async fn plan(client: &Client, lost: &[u64]) -> RecoveryView {
    let lost: Vec<NodeId> = lost.iter().copied().map(NodeId).collect();
    let mut plan = None;
    until("the loss of the leader to be detected", async || {
        plan = client.recovery(Some(&lost)).await.ok();
        plan.is_some()
    })
    .await;
    plan.unwrap()
}

/// Waits until a node ends in order to recover its cluster, and starts it again.
async fn restart_for_recovery(bench: &Bench, config: &NodeConfig, node: Node) -> Node {
    let ended = tokio::time::timeout(TIMEOUT, node.ended()).await;
    assert_eq!(ended, Ok(Ended::Recovers));
    node.shutdown().await;
    bench.start(config).await
}

/// Starts a node that the recovery has given up, and waits until it has learned of its removal.
async fn expect_removal(bench: &Bench, config: &NodeConfig) {
    match bench.try_start(config).await {
        Err(StartError::Removed(node)) => assert_eq!(node, config.id),
        Err(other) => panic!("{other:?}"),
        Ok(node) => {
            let ended = tokio::time::timeout(TIMEOUT, node.ended()).await;
            assert_eq!(ended, Ok(Ended::Removed(config.id)));
            node.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_recovers_with_one_of_three_nodes_and_refuses_the_others() {
    let bench = Bench::new();
    let configs = bench.configs(3, &[]);
    let first = bench.start(&configs[0]).await;
    let second = Host::start(&bench, &configs[1]).await;
    let third = Host::start(&bench, &configs[2]).await;
    let client = bench.client(&first).await;
    until("three voters", async || voters(&client).await == Some(3)).await;
    import(&client, "tiny", kernel(1, 2048)).await;
    for (name, node) in [("here", 1), ("there", 2)] {
        let mut vm = vm(name, "tiny");
        vm.node = Some(NodeId(node));
        client.create_vm(&vm).await.unwrap();
        until_phase(&client, name, "running").await;
    }
    let (kind, message) = fault(client.recovery(None).await);
    assert_eq!(kind, FaultKind::Conflict);
    assert!(
        message.contains("nothing needs to be recovered"),
        "{message}"
    );
    let before = bench.driver(1).list().unwrap();

    let left = [second.kill().await, third.kill().await];
    let plan = plan(&client, &[2, 3]).await;
    assert_eq!(
        (plan.node, plan.may_lose_changes, plan.survivors),
        (NodeId(1), true, vec![NodeId(1)])
    );
    let lost: Vec<_> = plan
        .lost
        .iter()
        .map(|lost| (lost.id.0, lost.vms.len()))
        .collect();
    assert_eq!(lost, [(2, 1), (3, 0)]);
    let (_, message) = fault(client.recovery(Some(&[NodeId(2)])).await);
    assert!(message.contains("start node 3 again"), "{message}");

    client.recover(&[NodeId(2), NodeId(3)]).await.unwrap();
    let first = restart_for_recovery(&bench, &configs[0], first).await;
    let client = bench.client(&first).await;
    until("node 1 to lead alone", async || {
        voters(&client).await == Some(1)
    })
    .await;
    let view = client.cluster(false).await.unwrap();
    assert_eq!(
        view.nodes
            .iter()
            .map(|node| node.id)
            .collect::<BTreeSet<_>>(),
        nodes(&[1])
    );
    assert!(
        view.term < 100,
        "the term shows the generation: {}",
        view.term
    );
    assert_eq!(
        bench.driver(1).list().unwrap(),
        before,
        "the guest on node 1 was affected"
    );
    assert_eq!(
        client.vm(&"there".parse().unwrap()).await.unwrap().node,
        None
    );
    let trail = client.audit(100).await.unwrap();
    let entry = trail
        .iter()
        .find(|entry| entry.deed == AuditOperation::RecoverCluster)
        .unwrap();
    assert!(
        entry.client.is_some() && entry.object == "node=1 lost=2, 3",
        "{entry:?}"
    );

    // Both nodes start at once. Together they are a majority of the voters that they know.
    futures::future::join_all(left.iter().map(|config| expect_removal(&bench, config))).await;
    client.create_vm(&vm("after", "tiny")).await.unwrap();
    until_phase(&client, "after", "running").await;
    let peer = configs[0].bind.to_string();
    let fresh = bench.start(&bench.config(4, &[("peers", &peer)])).await;
    until("the new node to be a member", async || {
        client
            .cluster(false)
            .await
            .is_ok_and(|view| view.nodes.len() == 2)
    })
    .await;
    fresh.shutdown().await;
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_survivors_rejoin_a_recovered_cluster_and_vote() {
    let bench = Bench::new();
    let configs = bench.configs(5, &[]);
    let first = bench.start(&configs[0]).await;
    let lost = [
        Host::start(&bench, &configs[1]).await,
        Host::start(&bench, &configs[2]).await,
    ];
    let client = bench.client(&first).await;
    until("three voters", async || voters(&client).await == Some(3)).await;
    // These nodes join later, and so become learners.
    let mut left = vec![
        first,
        bench.start(&configs[3]).await,
        bench.start(&configs[4]).await,
    ];
    import(&client, "tiny", kernel(1, 2048)).await;
    for host in lost {
        host.kill().await;
    }
    let client = bench.client(&left[2]).await;
    let plan = plan(&client, &[2, 3]).await;
    assert_eq!(plan.survivors, [1, 4, 5].map(NodeId));
    client.recover(&[NodeId(2), NodeId(3)]).await.unwrap();
    let at = plan
        .survivors
        .iter()
        .position(|node| *node == plan.node)
        .unwrap();
    let went_on = left.remove(at);
    let config = configs
        .iter()
        .find(|config| config.id == plan.node)
        .unwrap();
    let went_on = restart_for_recovery(&bench, config, went_on).await;
    for node in left.iter().chain([&went_on]) {
        let client = bench.client(node).await;
        until("three voters again", async || {
            voters(&client).await == Some(3)
        })
        .await;
        assert_eq!(client.images().await.unwrap().len(), 1);
        assert_eq!(client.cluster(false).await.unwrap().nodes.len(), 3);
    }
    // The remaining nodes can write without the node that continued the cluster.
    went_on.shutdown().await;
    let client = bench.client(&left[0]).await;
    until("a write without it", async || {
        client.create_vm(&vm("after", "tiny")).await.is_ok()
    })
    .await;
    for node in left {
        node.shutdown().await;
    }
}
