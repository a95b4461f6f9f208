//! Discovery of a cluster: the report on a planned join, and nodes that can be found only through the DHT.

use blixard_core::{NodeId, Rejection};
use blixard_node::api::CreateToken;
use blixard_node::config::NodeConfig;
use blixard_node::{Asked, JoinPlan, JoinRefusal, Node, explain_join};

use crate::bench::{Bench, TIMEOUT, free_port};

async fn explain(bench: &Bench, config: &NodeConfig) -> JoinPlan {
    explain_join(config, &bench.user("friend")).await.unwrap()
}

fn single_answer(plan: JoinPlan) -> Asked {
    assert_eq!(plan.asked.len(), 1, "{plan:?}");
    plan.asked.into_iter().next().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_of_joining_predicts_the_result_and_changes_nothing() {
    let bench = Bench::new();
    let (first, node, client) = bench.one(&[]).await;
    let token = client
        .create_token(&CreateToken {
            ttl_ms: None,
            uses: Some(1),
        })
        .await
        .unwrap();
    let absent = format!("127.0.0.1:{}", free_port());
    let peers = format!("{absent},{}", first.bind);
    let joiner = bench.config(2, &[("join", &token.ticket), ("peers", &peers)]);
    let plan = explain(&bench, &joiner).await;
    let by: Vec<(&str, bool)> = plan
        .findings
        .iter()
        .map(|finding| (finding.by.as_str(), finding.problem.is_none()))
        .collect();
    let named = first.bind.to_string();
    assert_eq!(
        by,
        [
            ("ticket", true),
            (absent.as_str(), false),
            (named.as_str(), true)
        ],
        "{plan:?}"
    );
    let asked = single_answer(plan);
    assert!(
        asked.is_willing && asked.cluster_id == node.cluster(),
        "{asked:?}"
    );
    assert_eq!(client.cluster(false).await.unwrap().nodes.len(), 1);
    assert_eq!(
        client
            .tokens()
            .await
            .unwrap()
            .iter()
            .find(|known| known.id == token.token.id)
            .unwrap()
            .uses_left,
        Some(1)
    );

    let mut taken = bench.config(1, &[("join", &token.ticket)]);
    taken.data_dir = bench.path("elsewhere");
    let taken = single_answer(explain(&bench, &taken).await);
    let refusal = Some(JoinRefusal::Rejected(Rejection::NodeIdTaken(NodeId(1))));
    assert!(!taken.is_willing && taken.refusal == refusal, "{taken:?}");
    let without = single_answer(
        explain(
            &bench,
            &bench.config(2, &[("peers", &first.bind.to_string())]),
        )
        .await,
    );
    assert_eq!(
        without.refusal,
        Some(JoinRefusal::Rejected(Rejection::TokenMissing))
    );
    assert!(
        !joiner.data_dir.exists(),
        "the dry run created the data directory"
    );

    let second = bench.try_start_as("friend", &joiner).await.unwrap();
    let back = explain(&bench, &joiner).await;
    assert_eq!(
        (back.member_of, back.findings[0].by.as_str()),
        (Some(node.cluster()), "members.json")
    );
    assert!(back.asked[0].is_willing, "{back:?}");
    second.shutdown().await;
}

/// Runs the nodes and a DHT of five nodes on loopback.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_new_address_is_found_through_the_dht() {
    let bench = Bench::new();
    let dht = n0_mainline::Testnet::new(5).await.unwrap();
    let begins_at = dht.bootstrap.join(",");
    let settings = [
        ("enable_dht_discovery", "true"),
        ("dht_bootstrap", begins_at.as_str()),
    ];
    let (mut first, node, client) = bench.one(&settings).await;
    let token = client
        .create_token(&CreateToken {
            ttl_ms: None,
            uses: None,
        })
        .await
        .unwrap();
    node.shutdown().await;
    first.bind.set_port(free_port());
    let node = bench.start(&first).await;
    let joiner = bench.config(
        2,
        &[&settings[..], &[("join", token.ticket.as_str())]].concat(),
    );
    let joining = Node::start(joiner, bench.user("friend"));
    let second = tokio::time::timeout(TIMEOUT, joining)
        .await
        .expect("the node was not found through the DHT")
        .unwrap();
    assert_eq!(second.cluster(), node.cluster());
}
