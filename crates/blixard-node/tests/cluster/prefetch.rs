//! Prefetching of images: to sites where vms often start from them, and as a replacement for copies on failing nodes.

use std::time::{Duration, Instant};

use blixard_core::{FAILING_AFTER_MS, ImageName, NodeId};
use blixard_node::api::{
    Client, FaultKind, PrefetchView, QueuedState, QueuedView, SetLimits, TransferOrder,
};

use crate::bench::{Bench, Host, TIMEOUT, fault, import, kernel, metric, until, until_phase, vm};

const MIB: usize = 1 << 20;

async fn holders(client: &Client, image: &ImageName) -> Vec<u64> {
    client
        .image(image)
        .await
        .unwrap()
        .holders
        .into_iter()
        .map(|node| node.0)
        .collect()
}

async fn until_held(client: &Client, image: &ImageName, expected: &[u64]) {
    until(&format!("{image} to be held by {expected:?}"), async || {
        holders(client, image).await == expected
    })
    .await;
}

async fn prefetches(client: &Client, image: &ImageName) -> Vec<PrefetchView> {
    client.image(image).await.unwrap().prefetches
}

/// Returns the nodes that were ordered to prefetch an image, in the order of the events.
async fn prefetch_events(client: &Client) -> Vec<Option<NodeId>> {
    let events = client.events(&Default::default(), 1000).await.unwrap();
    events
        .iter()
        .filter(|event| event.kind == "image ahead")
        .map(|event| event.node)
        .collect()
}

/// Starts three vms of an image on node 1, which counts as often. No prefetch may begin before the third.
async fn start_often(client: &Client, image: &ImageName) {
    for number in 1..=3 {
        assert!(
            prefetches(client, image).await.is_empty(),
            "started {} times",
            number - 1
        );
        let mut request = vm(&format!("{image}-{number}"), &image.to_string());
        request.node = Some(NodeId(1));
        client.create_vm(&request).await.unwrap();
        until_phase(client, &format!("{image}-{number}"), "running").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn images_that_are_often_started_at_a_site_are_prefetched_there() {
    let bench = Bench::new();
    let mut configs = bench.configs(3, &[("cluster.copies", "1"), ("labels", "site=lab")]);
    // This node already holds an image. It is not evicted for a prefetch, because no vm waits for that.
    configs[1].cache.max = "20MiB".parse().unwrap();
    let (nodes, client) = bench.start_all(&configs, 3).await;
    let at_second = bench.client(&nodes[1]).await;
    let there = import(&at_second, "there", kernel(1, 8 * MIB)).await.name;
    client
        .fetch_image(&there, Some(NodeId(3)), None)
        .await
        .unwrap();
    until_held(&client, &there, &[2, 3]).await;
    let image = import(&client, "often", kernel(2, 16 * MIB)).await.name;
    start_often(&client, &image).await;
    until_held(&client, &image, &[1, 3]).await;
    let reason = "often started at site lab".to_owned();
    assert_eq!(
        prefetches(&client, &image).await,
        [PrefetchView {
            node: NodeId(2),
            reason,
            refused: true
        }]
    );
    assert_eq!(
        holders(&client, &there).await,
        [2, 3],
        "an image was evicted for a prefetch"
    );
    assert_eq!(
        metric(
            &configs[1],
            "blixard_image_fetched_bytes_total{priority=\"prefetch\"}"
        )
        .await,
        0
    );
    let fetched = metric(
        &configs[2],
        "blixard_image_fetched_bytes_total{priority=\"prefetch\"}",
    )
    .await;
    assert!(fetched >= 16 * MIB as u64, "{fetched}");
    assert_eq!(
        prefetch_events(&client).await,
        [Some(NodeId(2)), Some(NodeId(3))]
    );
}

async fn transfer_of(client: &Client, node: u64, image: &ImageName) -> Option<QueuedView> {
    let views = client.transfers().await.unwrap();
    let view = views
        .into_iter()
        .find(|view| view.node == NodeId(node))
        .unwrap();
    view.transfers
        .into_iter()
        .find(|queued| queued.image == *image)
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetches_wait_for_other_transfers_and_are_dropped_for_their_space() {
    let bench = Bench::new();
    let mut configs = bench.configs(2, &[("cluster.copies", "1"), ("labels", "site=lab")]);
    configs[1].cache.max = "28MiB".parse().unwrap();
    let (_nodes, client) = bench.start_all(&configs, 1).await;
    let second = Some(NodeId(2));
    let limit = async |down_bytes_per_s| {
        let limits = SetLimits {
            down_bytes_per_s,
            ..SetLimits::default()
        };
        client.set_limits(second, &limits).await.unwrap();
    };
    let often = import(&client, "often", kernel(1, 12 * MIB)).await.name;
    let asked = import(&client, "asked", kernel(2, 2 * MIB)).await.name;
    let large = import(&client, "large", kernel(3, 20 * MIB)).await.name;
    limit(Some(128 << 10)).await;
    start_often(&client, &often).await;
    let is_prefetching = async || {
        let queued = transfer_of(&client, 2, &often).await;
        queued.is_some_and(|transfer| {
            transfer.priority == "prefetch"
                && transfer.state == QueuedState::Running
                && transfer.bytes_done > 0
        })
    };
    until("the prefetch to start", is_prefetching).await;
    let (kind, message) = fault(
        client
            .order_transfer(&often, second, TransferOrder::Cancel)
            .await,
    );
    assert!(
        kind == FaultKind::Conflict && message.contains("prefetches a copy"),
        "{message}"
    );

    // Three fetches may run at once. The prefetch still pauses, because a requested fetch runs.
    client.fetch_image(&asked, second, None).await.unwrap();
    until("the requested transfer to run alone", async || {
        let views = client.transfers().await.unwrap();
        let queue = &views
            .iter()
            .find(|view| view.node == NodeId(2))
            .unwrap()
            .transfers;
        let state = |image: &ImageName| {
            queue
                .iter()
                .find(|queued| queued.image == *image)
                .map(|queued| queued.state)
        };
        assert!(
            state(&asked) != Some(QueuedState::Running)
                || state(&often) != Some(QueuedState::Running),
            "{queue:?}"
        );
        state(&asked) == Some(QueuedState::Running) && state(&often) == Some(QueuedState::Queued)
    })
    .await;
    until_held(&client, &asked, &[1, 2]).await;
    until("the prefetch to continue", is_prefetching).await;

    // The cache has no space for both images.
    client.fetch_image(&large, second, None).await.unwrap();
    until("the prefetch to be refused", async || {
        prefetches(&client, &often)
            .await
            .first()
            .is_some_and(|prefetch| prefetch.refused)
    })
    .await;
    until("the partial content to be removed", async || {
        transfer_of(&client, 2, &often).await.is_none()
    })
    .await;
    limit(None).await;
    until_held(&client, &large, &[1, 2]).await;
    assert_eq!(
        (
            holders(&client, &often).await,
            holders(&client, &asked).await
        ),
        (vec![1], vec![1, 2])
    );
    assert_eq!(
        metric(&configs[1], "blixard_cache_evictions_total").await,
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn images_of_a_silent_node_are_copied_before_it_counts_as_lost() {
    let bench = Bench::new();
    let configs = bench.configs(3, &[("cluster.copies", "2")]);
    let mut hosts = Vec::new();
    for config in &configs {
        hosts.push(Host::start(&bench, config).await);
    }
    let client = bench.client(&hosts[0].node).await;
    let image = import(&client, "image", kernel(1, MIB)).await.name;
    until("a second copy", async || {
        holders(&client, &image).await.len() == 2
    })
    .await;
    let holder = holders(&client, &image).await[1];
    // With three voters, the remaining nodes still have a quorum after the crash.
    until("all to vote", async || {
        client
            .cluster(false)
            .await
            .is_ok_and(|view| view.voters == 3)
    })
    .await;
    let killed = hosts.remove(usize::try_from(holder).unwrap() - 1);
    killed.kill().await;
    let deadline = Instant::now() + Duration::from_millis(FAILING_AFTER_MS) + TIMEOUT;
    while !client
        .image(&image)
        .await
        .is_ok_and(|view| view.holders.len() == 3)
    {
        assert!(
            Instant::now() < deadline,
            "no copy replaced the one on node {holder}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(prefetch_events(&client).await, [Some(NodeId(5 - holder))]);
    let events = client.events(&Default::default(), 1000).await.unwrap();
    let why = format!("node {holder}, which holds it, does not answer");
    assert!(
        events
            .iter()
            .any(|event| event.kind == "image ahead" && event.text.ends_with(&why)),
        "{events:?}"
    );
}
