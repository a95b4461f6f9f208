//! What a cluster does while nobody uses it.

use std::time::{Duration, Instant};

use blixard_node::api::CreateToken;

use crate::bench::{Bench, metric, metrics, until};

const SENT: &str = "blixard_transport_sent_bytes_total{over=\"ipv4\"}";
/// Time over which traffic is counted.
const WINDOW: Duration = Duration::from_secs(3);
/// Most bytes that three nodes at rest send in a second. With a heartbeat every 50 ms, they send more than twice as many.
const BYTES_PER_S_MAX: f64 = 2800.0;

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_sends_little_and_keeps_only_the_connections_of_raft() {
    let bench = Bench::new();
    let (configs, _nodes, client) = bench.three().await;
    let sent =
        async || futures::future::join_all(configs.iter().map(|config| metric(config, SENT))).await;
    let mut earlier = (Instant::now(), sent().await.iter().sum::<u64>());
    until("the traffic of a cluster at rest", async || {
        if earlier.0.elapsed() < WINDOW {
            return false;
        }
        let now = (Instant::now(), sent().await.iter().sum());
        let (since, before) = std::mem::replace(&mut earlier, now);
        (now.1 - before) as f64 / since.elapsed().as_secs_f64() < BYTES_PER_S_MAX
    })
    .await;
    // The nodes have compared their clocks by now.
    until("the end of the connections for requests", async || {
        let texts = futures::future::join_all(configs.iter().map(metrics)).await;
        let is_open =
            |line: &str| line.contains("connections{protocol=\"peer\"") && !line.ends_with(" 0");
        !texts.concat().lines().any(is_open)
    })
    .await;
    client
        .create_token(&CreateToken {
            ttl_ms: None,
            uses: None,
        })
        .await
        .unwrap();
}
