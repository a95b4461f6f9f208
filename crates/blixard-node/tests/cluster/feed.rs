//! In a large cluster, members pass the log on. Here a cluster of four counts as large.

use blixard_core::{NodeId, Settings};
use blixard_node::api::{Client, CreateToken, NodeState};
use blixard_node::config::NodeConfig;
use blixard_node::{Ended, Node};

use crate::bench::{Bench, Host, TIMEOUT, metric, metrics, until, voters};

const LARGE: (&str, &str) = ("raft.direct_members", "3");

async fn three_voters(bench: &Bench) -> Vec<Host> {
    let mut hosts = Vec::new();
    for config in bench.configs(3, &[LARGE]) {
        hosts.push(Host::start(bench, &config).await);
    }
    let client = bench.client(&hosts[0].node).await;
    until("three voters", async || voters(&client).await == Some(3)).await;
    hosts
}

/// Returns the configuration of a host at a site without voters.
fn far_config(bench: &Bench, id: u64, voter: &Host) -> NodeConfig {
    let peer = voter.config.bind.to_string();
    bench.config(id, &[LARGE, ("peers", &peer), ("labels", "site=far")])
}

/// Returns the member from which a node gets the log.
async fn source_of(config: &NodeConfig) -> Option<u64> {
    let text = metrics(config).await;
    let (_, rest) = text.split_once("\nblixard_raft_log_source{node=\"")?;
    rest.split_once('"')?.0.parse().ok()
}

/// Waits until the first of these hosts follows a voter, and the others follow that host.
async fn until_fed_once(site: &[NodeConfig]) {
    let (head, others) = site.split_first().unwrap();
    until("the site to get the log once", async || {
        for config in others {
            if source_of(config).await != Some(head.id.0) {
                return false;
            }
        }
        let source = source_of(head).await;
        source.is_some_and(|source| source <= 3)
    })
    .await;
}

async fn until_direct_learners(config: &NodeConfig, count: u64) {
    until(&format!("{count} direct learners"), async || {
        metric(config, "blixard_raft_direct_learners").await == count
    })
    .await;
}

async fn until_ready(client: &Client, count: usize) {
    until(&format!("{count} ready nodes"), async || {
        let view = client.cluster(false).await;
        view.is_ok_and(|view| {
            let nodes = view.nodes.iter();
            nodes.filter(|node| node.state == NodeState::Ready).count() == count
        })
    })
    .await;
}

/// Writes through one host, and expects the result in a read through another.
async fn write_and_read(bench: &Bench, writer: &Node, reader: &Node) {
    let request = CreateToken {
        ttl_ms: None,
        uses: None,
    };
    let writer = bench.client(writer).await;
    let mut made = None;
    until("a write", async || {
        made = writer.create_token(&request).await.ok();
        made.is_some()
    })
    .await;
    let tokens = bench.client(reader).await.tokens().await.unwrap();
    let id = made.unwrap().token.id;
    assert!(tokens.iter().any(|token| token.id == id));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_distant_site_gets_the_log_once_also_after_the_death_of_its_source() {
    let bench = Bench::new();
    let near = three_voters(&bench).await;
    let client = bench.client(&near[0].node).await;
    let mut site = [4, 5, 6, 7].map(|id| far_config(&bench, id, &near[0]));
    let head = Host::start(&bench, &site[0]).await;
    let fifth = bench.start(&site[1]).await;
    let sixth = bench.start(&site[2]).await;
    let seventh = bench.start(&site[3]).await;
    until_fed_once(&site).await;
    until_direct_learners(&near[0].config, 0).await;
    until_ready(&client, 7).await;
    write_and_read(&bench, &seventh, &sixth).await;

    site[0] = head.kill().await;
    write_and_read(&bench, &sixth, &fifth).await;
    until_fed_once(&site[1..]).await;
    // The leader waits for the dead host, and for no other.
    until_direct_learners(&near[0].config, 1).await;
    until_ready(&client, 6).await;

    let _head = bench.start(&site[0]).await;
    until_fed_once(&site).await;
    until_direct_learners(&near[0].config, 0).await;

    client.remove_node(NodeId(7), false).await.unwrap();
    let ended = tokio::time::timeout(TIMEOUT, seventh.ended()).await;
    assert_eq!(ended, Ok(Ended::Removed(NodeId(7))));

    let settings = Settings {
        voters: 5,
        ..Settings::default()
    };
    client.change_settings(&settings).await.unwrap();
    until("five voters", async || voters(&client).await == Some(5)).await;
    write_and_read(&bench, &sixth, &near[0].node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_recovers_with_members_that_were_outside_of_the_raft_group() {
    let bench = Bench::new();
    let near = three_voters(&bench).await;
    let site = [4, 5].map(|id| far_config(&bench, id, &near[0]));
    let mut far = vec![bench.start(&site[0]).await, bench.start(&site[1]).await];
    until_fed_once(&site).await;
    for config in &site {
        until_direct_learners(config, 0).await;
    }
    for voter in near {
        voter.kill().await;
    }

    let lost = [1, 2, 3].map(NodeId);
    let client = bench.client(&far[0]).await;
    let mut plan = None;
    until("a plan for the recovery", async || {
        plan = client.recovery(Some(&lost)).await.ok();
        plan.is_some()
    })
    .await;
    client.recover(&lost).await.unwrap();
    let chosen = plan.unwrap().node;
    let position = site.iter().position(|config| config.id == chosen).unwrap();
    let survivor = far.remove(position);
    let ended = tokio::time::timeout(TIMEOUT, survivor.ended()).await;
    assert_eq!(ended, Ok(Ended::Recovers));
    survivor.shutdown().await;

    let survivor = bench.start(&site[position]).await;
    write_and_read(&bench, &far[0], &survivor).await;
    until_ready(&bench.client(&survivor).await, 2).await;
}
