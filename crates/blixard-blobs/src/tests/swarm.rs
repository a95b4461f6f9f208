//! Several nodes that fetch the same image, and sources that send wrong content.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use iroh_blobs::BlobsProtocol;
use iroh_blobs::protocol::ChunkRanges;
use iroh_blobs::provider::events::{EventMask, EventSender, ProviderMessage, ThrottleMode};
use iroh_blobs::store::mem::MemStore;

use super::*;
use crate::Direction;
use crate::holders::Source;
use crate::plan::{Blob, Next};
use crate::workers::SharedFetch;

const MIB: usize = 1 << 20;

/// Endpoint that serves some content with iroh-blobs' own server, and reports its events.
pub(super) async fn foreign_source(content: &[u8], events: EventSender) -> (Transport, Manifest) {
    let store = MemStore::new();
    let hash = store.add_slice(content).await.unwrap().hash;
    let transport = open_transport(SecretKey::generate()).await;
    transport.serve(vec![(
        Protocol::Blobs,
        Box::new(BlobsProtocol::new(&store, Some(events))),
    )]);
    (
        transport,
        disk(Part {
            hash: BlobHash(*hash.as_bytes()),
            bytes: content.len() as u64,
        }),
    )
}

/// Slow source with a complete image. Counts the content that it sends.
pub(super) async fn slow_source(
    content: &[u8],
    bytes_a_second: u64,
) -> (Transport, Manifest, Arc<AtomicU64>) {
    let mask = EventMask {
        throttle: ThrottleMode::Intercept,
        ..EventMask::DEFAULT
    };
    let (events, mut assigned) = EventSender::channel(64, mask);
    let sent = Arc::<AtomicU64>::default();
    let counted = sent.clone();
    tokio::spawn(async move {
        let mut free_at = Instant::now();
        while let Some(message) = assigned.recv().await {
            let ProviderMessage::Throttle(message) = message else {
                continue;
            };
            let bytes = message.inner.size;
            free_at = free_at.max(Instant::now())
                + Duration::from_micros(bytes * 1_000_000 / bytes_a_second);
            tokio::time::sleep_until(free_at.into()).await;
            counted.fetch_add(bytes, Ordering::Relaxed);
            // The client may be gone.
            let _ = message.tx.send(Ok(())).await;
        }
    });
    let (transport, manifest) = foreign_source(content, events).await;
    (transport, manifest, sent)
}

/// Fetches from a complete source, and from peers that are fetching the image as well.
async fn fetch_among(
    node: &TestNode,
    manifest: &Manifest,
    source: &Transport,
    peers: &[&TestNode],
) -> Progress {
    let peers = peers.iter().filter(|peer| peer.id() != node.id());
    let peers = peers.map(|peer| Holder {
        is_whole: false,
        ..whole(peer.id())
    });
    let (_, holders) = watch::channel(peers.chain([whole(source.id())]).collect());
    node.images.keep(manifest.id(), manifest).await.unwrap();
    let progress = watch::Sender::default();
    in_time(node.images.fetch(manifest, holders, &progress))
        .await
        .unwrap();
    *progress.borrow()
}

#[tokio::test(flavor = "multi_thread")]
async fn receivers_exchange_content_and_relieve_the_source() {
    let content = random(21, 24 * MIB);
    let (source, manifest, sent) = slow_source(&content, 12 << 20).await;
    let nodes: [TestNode; 3] = members().await;
    introduce(
        &nodes
            .iter()
            .map(|node| &node.transport)
            .chain([&source])
            .collect::<Vec<_>>(),
    );
    let peers: Vec<&TestNode> = nodes.iter().collect();
    let fetches = nodes
        .iter()
        .map(|node| fetch_among(node, &manifest, &source, &peers));
    let progress = futures::future::join_all(fetches).await;
    for (node, progress) in nodes.iter().zip(&progress) {
        assert!(node.content(&manifest).await == content);
        assert!(
            progress.bytes_received >= manifest.bytes(),
            "content received before a reassignment does not count: {progress:?}"
        );
        let twice = progress.bytes_received - manifest.bytes();
        assert!(
            twice <= manifest.bytes() / 4,
            "{twice} bytes were received twice"
        );
    }
    let sent = sent.load(Ordering::Relaxed);
    assert!(
        sent < manifest.bytes() * 2,
        "the source sent {sent} bytes to three receivers"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sources_added_during_a_fetch_are_used() {
    let [whole_node, part, target] = members().await;
    let manifest = whole_node.import_disk(&random(22, 16 * MIB)).await;
    part.fetch_part(&manifest, &whole_node, 4 << 20).await;
    target.images.keep(manifest.id(), &manifest).await.unwrap();
    let fetching = Holder {
        is_whole: false,
        ..whole(part.id())
    };
    let (known, holders) = watch::channel(vec![fetching]);
    let progress = watch::Sender::<Progress>::default();
    let mut seen = progress.subscribe();
    let (fetched, ()) = tokio::join!(
        in_time(target.images.fetch(&manifest, holders, &progress)),
        in_time(async {
            seen.wait_for(|progress| progress.bytes_done > 0)
                .await
                .unwrap();
            known.send_replace(vec![fetching, whole(whole_node.id())]);
        })
    );
    fetched.unwrap();
    assert!(target.content(&manifest).await == whole_node.content(&manifest).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_with_wrong_content_is_detected_and_others_deliver() {
    let [honest, target, alone] = members().await;
    let lying = open_transport(SecretKey::generate()).await;
    introduce(&[
        &honest.transport,
        &target.transport,
        &alone.transport,
        &lying,
    ]);
    lying.serve(vec![(
        Protocol::Blobs,
        corrupting_proxy(lying.clone(), honest.id()),
    )]);
    let content = random(23, 24 * MIB);
    let manifest = honest.import_disk(&content).await;

    let error = alone
        .fetch_from(&manifest, &[lying.id()], &watch::Sender::default())
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("does not match the hash"),
        "{error}"
    );
    assert!(!alone.images.is_complete(&manifest).await);

    target
        .fetch_from(
            &manifest,
            &[lying.id(), honest.id()],
            &watch::Sender::default(),
        )
        .await
        .unwrap();
    assert!(
        target.content(&manifest).await == content,
        "wrong content was kept"
    );
    let now = Instant::now();
    for node in [&alone, &target] {
        let peer_scores = node.images.peer_scores();
        let peer_score = &peer_scores[&lying.id()];
        assert!(peer_score.hash_mismatches >= 1, "{peer_score:?}");
        assert!(peer_score.score(now) < 50, "{peer_score:?}");
        assert!(
            peer_score
                .reason
                .as_ref()
                .unwrap()
                .contains("does not match the hash"),
            "{peer_score:?}"
        );
    }
    let peer_score = &target.images.peer_scores()[&honest.id()];
    assert_eq!(
        (
            peer_score.hash_mismatches,
            peer_score.failures,
            peer_score.score(now)
        ),
        (0, 0, 100)
    );
    assert!(
        peer_score.received_bytes >= manifest.bytes() / 2,
        "{peer_score:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn content_received_before_a_reassignment_counts() {
    let (source, manifest, _) = slow_source(&random(24, 16 * MIB), 512 << 10).await;
    let target = TestNode::start().await;
    introduce(&[&source, &target.transport]);
    target.images.keep(manifest.id(), &manifest).await.unwrap();
    let part = manifest.parts()[0];
    let progress = watch::Sender::<Progress>::default();
    let blob = Blob {
        hash: part.hash,
        bytes: part.bytes,
        present: ChunkRanges::empty(),
    };
    let fetch = Arc::new(SharedFetch::new(
        target.images.clone(),
        &[blob],
        None,
        progress.clone(),
    ));
    let holder = whole(source.id());
    fetch.expect(holder);
    let connection = target
        .transport
        .connect(source.id(), Protocol::Blobs)
        .await
        .unwrap();
    let source = Source::new(holder, connection);
    let held = in_time(source.query_ranges(part.hash)).await;
    assert!(
        fetch
            .plan()
            .learn(holder.endpoint, part.hash, &held.unwrap())
    );
    let Next::Fetch(assignment) = fetch.plan().take(holder.endpoint, 0) else {
        panic!("expected an assignment")
    };
    let number = assignment.number;
    let assignment_bytes = assignment.bytes();
    let mut seen = progress.subscribe();
    let (ended, ()) = tokio::join!(
        in_time(fetch.carry_out(&source, assignment)),
        in_time(async {
            seen.wait_for(|progress| progress.bytes_received > 0)
                .await
                .unwrap();
            fetch.reassigned()[&number].notify_one();
        })
    );
    assert!(ended.is_ok(), "a reassigned assignment counts as a failure");
    let Progress {
        bytes_done,
        bytes_received,
        ..
    } = *progress.borrow();
    assert!(
        (1..assignment_bytes).contains(&bytes_done) && bytes_received >= bytes_done,
        "{bytes_done} of {bytes_received}"
    );
    let moved = target.images.limits().moved_bytes(Direction::Down).read();
    assert_eq!(
        moved.get(&holder.endpoint),
        Some(&bytes_received),
        "received bytes are not counted for their source"
    );
}
