//! Order in which content is requested, as its source sees it.

use std::sync::Arc;

use blixard_core::ByteRange;
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};
use iroh_blobs::provider::events::{EventMask, EventSender, ProviderMessage, RequestMode};
use parking_lot::Mutex;

use super::*;
use crate::Rates;
use crate::plan::{Blob, Next, Tier};
use crate::workers::SharedFetch;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

type Requested = Arc<Mutex<Vec<ChunkRanges>>>;

/// Source of some content that records its requests, in order.
async fn recording_source(content: &[u8]) -> (Transport, Manifest, Requested) {
    let (events, mut messages) = EventSender::channel(
        64,
        EventMask {
            get: RequestMode::Intercept,
            ..EventMask::DEFAULT
        },
    );
    let requested = Requested::default();
    let recorded = requested.clone();
    tokio::spawn(async move {
        while let Some(message) = messages.recv().await {
            if let ProviderMessage::GetRequestReceived(message) = message {
                recorded
                    .lock()
                    .push(message.inner.request.ranges[0].clone());
                // The client may be gone.
                let _ = message.tx.send(Ok(())).await;
            }
        }
    });
    let (transport, manifest) = swarm::foreign_source(content, events).await;
    (transport, manifest, requested)
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_known_from_earlier_boots_are_requested_first() {
    let (source, manifest, requested) = recording_source(&random(61, 48 << 20)).await;
    let target = TestNode::start().await;
    introduce(&[&source, &target.transport]);
    let disk = manifest.disk().unwrap().part;
    // From the end to the beginning, an order that no fetch would choose on its own.
    let offsets = (10..30).rev().map(|at| at * 3 * MIB / 2);
    let known: Vec<ByteRange> = offsets
        .map(|start| ByteRange {
            start,
            end: start + 100 * KIB,
        })
        .collect();
    let all = known.iter().fold(ChunkRanges::empty(), |all, range| {
        all | ChunkRanges::bytes(range.start..range.end)
    });
    // Slow enough that the complete image takes long.
    target.images.limits().set(
        None,
        Rates {
            down_bytes_per_s: Some(4 << 20),
            ..Rates::default()
        },
    );
    let _ahead = target.images.prioritize_ranges(disk.hash, &known);
    let is_here = async || target.images.present(disk.hash).ranges.is_superset(&all);
    let progress = watch::Sender::default();
    let id = source.id();
    tokio::select! {
        ended = target.fetch_from(&manifest, std::slice::from_ref(&id), &progress) => panic!("the fetch ended too soon: {ended:?}"),
        () = eventually("what a boot reads", is_here) => {}
    }
    let requested = requested.lock();
    let begins: Vec<u64> = requested
        .iter()
        .map(|ranges| ranges.boundaries()[0].0 * KIB)
        .collect();
    assert!(
        begins[0] >= 15 * MIB,
        "other content was requested first: {begins:?}"
    );
    // Until the last known range is requested, hardly any other content may be.
    let mut left = all.clone();
    let mut others = 0;
    for ranges in requested.iter() {
        if left.is_empty() {
            break;
        }
        left = &left - ranges;
        let rest = &(ranges - &all) & &ChunkRanges::bytes(..disk.bytes);
        others += iroh_blobs::api::blobs::Bitfield::new(rest, disk.bytes).total_bytes();
    }
    assert!(
        left.is_empty(),
        "present content was never requested: {left:?}"
    );
    assert!(
        others < 8 * MIB,
        "{others} bytes of the rest were requested first, from {begins:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_present_content_pauses_the_rest_of_the_fetch() {
    let node = TestNode::start().await;
    let content = random(62, 1 << 20);
    let disk = node.import_disk(&content).await.disk().unwrap().part;
    let new_fetch = || {
        let missing = Blob {
            hash: disk.hash,
            bytes: disk.bytes,
            present: ChunkRanges::empty(),
        };
        let fetch = SharedFetch::new(
            node.images.clone(),
            &[missing],
            None,
            watch::Sender::default(),
        );
        let source = EndpointId([1; 32]);
        fetch.plan().join(source, true, Tier::Near);
        fetch.plan().learn(source, disk.hash, &ChunkRanges::all());
        (fetch, source)
    };
    let arriving = node.images.open_partial(disk);
    eventually("the disk is known to be present", async || {
        arriving.has(&(0..disk.bytes))
    })
    .await;
    let (undisturbed, source) = new_fetch();
    assert!(matches!(undisturbed.next(source), Next::Fetch(_)));
    let (held, source) = new_fetch();
    arriving
        .read(0..4096, Duration::from_secs(60))
        .await
        .unwrap();
    assert_eq!(held.next(source), Next::Wait);
    // The read does not affect a fetch that begins later.
    let (later, source) = new_fetch();
    assert!(matches!(later.next(source), Next::Fetch(_)));
}
