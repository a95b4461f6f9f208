//! Notices of changes: a client that reads only after a notice misses nothing.

use blixard_api::{ChangeView, Client, Followed, SetLimits};
use blixard_core::NodeId;
use futures::StreamExt;
use futures::stream::BoxStream;

use crate::bench::{Bench, TIMEOUT, import, kernel, until};

struct Notices(BoxStream<'static, anyhow::Result<ChangeView>>);

impl Notices {
    async fn of(client: &Client, of: Followed) -> Self {
        Self(client.watch_changes(of, None).await.unwrap())
    }

    /// Checks a condition after each notice, until it holds.
    async fn until(&mut self, what: &str, holds: impl AsyncFn() -> bool) {
        let waiting = async {
            loop {
                self.0.next().await.expect("the stream stays open").unwrap();
                if holds().await {
                    return;
                }
            }
        };
        assert!(
            tokio::time::timeout(TIMEOUT, waiting).await.is_ok(),
            "no notice of {what}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_on_any_node_is_followed_by_a_notice() {
    let bench = Bench::new();
    let (_, mut nodes, leader) = bench.cluster(2, &[("cluster.voters", "1")], 1).await;
    // A learner starts no election, so only the leader's notices and their end tell it about the cluster.
    let client = bench.client(&nodes[1]).await;
    let mut limits = Notices::of(&client, Followed::Limits).await;
    let mut documents = Notices::of(&client, Followed::Documents).await;
    let mut transfers = Notices::of(&leader, Followed::Transfers).await;
    // The notices at the beginning of a stream could cover the first rounds.
    for round in (1..=4).rev() {
        let rate = Some(round << 17);
        for node in [1, 2] {
            let set = SetLimits {
                peer: None,
                up_bytes_per_s: rate,
                down_bytes_per_s: None,
            };
            leader.set_limits(Some(NodeId(node)), &set).await.unwrap();
            limits
                .until("a limit", async || {
                    client
                        .limits(Some(NodeId(node)))
                        .await
                        .unwrap()
                        .up_bytes_per_s
                        == rate
                })
                .await;
        }
        let name = format!("notes-{round}").parse().unwrap();
        until("a new document", async || {
            client.create_document(&name).await.is_ok()
        })
        .await;
        documents
            .until("a document", async || {
                client
                    .documents()
                    .await
                    .unwrap()
                    .iter()
                    .any(|listed| listed.name == name)
            })
            .await;
    }

    // At the last limit, the second copy takes longer than the test.
    let mut content = kernel(1, 16 << 20);
    blake3::Hasher::new()
        .finalize_xof()
        .fill(&mut content[4096..]);
    import(&leader, "large", content).await;
    let done = async || {
        leader.transfers().await.unwrap()[1]
            .transfers
            .first()
            .map_or(0, |transfer| transfer.bytes_done)
    };
    for _ in 0..3 {
        let before = done().await;
        transfers
            .until("progress", async || done().await > before)
            .await;
    }

    let mut cluster = Notices::of(&client, Followed::Cluster).await;
    cluster.until("the beginning", async || true).await;
    nodes.remove(0).shutdown().await;
    cluster
        .until("the lost leader", async || {
            client.cluster(true).await.unwrap().leader.is_none()
        })
        .await;
}
