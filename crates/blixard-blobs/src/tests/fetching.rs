//! Fetches from one node to another.

use std::fs::Permissions;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::sync::Arc;

use blixard_core::{BlobHash, EndpointId};
use iroh_blobs::protocol::{ChunkRanges, ObserveItem, PushRequest, RequestType};
use tokio::sync::watch;

use super::*;
use crate::Rates;
use crate::holders::{SourceFailure, SourceFault};
use crate::workers::SharedFetch;

const MIB: usize = 1 << 20;

fn only_failure(error: FetchError) -> (SourceFault, String) {
    match error {
        FetchError::AllSourcesFailed(mut failed) if failed.len() == 1 => {
            let SourceFailure { fault, reason } = failed.remove(0).1;
            (fault, reason)
        }
        other => panic!("unexpected error: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_of_every_size_arrive_unchanged() {
    let [source, target] = members().await;
    for (seed, bytes) in [
        1,
        1024,
        (16 << 10) - 1,
        16 << 10,
        (16 << 10) + 1,
        40 * MIB + 17,
    ]
    .into_iter()
    .enumerate()
    {
        let content = random(seed as u8, bytes);
        let manifest = source.import_disk(&content).await;
        assert_eq!(
            manifest.parts()[0].hash,
            BlobHash(*blake3::hash(&content).as_bytes())
        );
        assert!(!target.images.is_complete(&manifest).await);
        let progress = target.fetch(&manifest, &[&source]).await.unwrap();
        let bytes = bytes as u64;
        let bytes_received = bytes;
        let sources = progress.sources;
        let all = Progress {
            bytes_done: bytes,
            bytes_total: bytes,
            bytes_received,
            sources,
            ..Progress::default()
        };
        assert_eq!(progress, all);
        assert!(target.images.is_complete(&manifest).await);
        assert_eq!(target.images.local_bytes(&manifest), bytes);
        assert!(
            target.content(&manifest).await == content,
            "{bytes} bytes are not what was imported"
        );
        let exported = target.images.export(manifest.parts()[0].hash).unwrap();
        assert!(
            all_bytes(exported).await.unwrap() == content,
            "the export of {bytes} bytes differs"
        );
        let again = target.fetch(&manifest, &[]).await.unwrap();
        assert_eq!(again.bytes_received, 0, "present content is fetched again");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_completes_with_a_dying_and_a_partial_source() {
    let [whole, dying, part, target] = members().await;
    let content = random(1, 160 * MIB + 1);
    let manifest = whole.import_disk(&content).await;
    dying.import_disk(&content).await;
    part.fetch_part(&manifest, &whole, 20 << 20).await;
    let part_bytes = part.images.local_bytes(&manifest);
    assert!(part_bytes > 0 && !part.images.is_complete(&manifest).await);

    let progress = watch::Sender::<Progress>::default();
    let mut seen = progress.subscribe();
    let sources = [whole.id(), dying.id(), part.id()];
    let (fetched, ()) = tokio::join!(
        target.fetch_from(&manifest, &sources, &progress),
        in_time(async {
            seen.wait_for(|progress| progress.bytes_done >= 16 << 20 && progress.sources == 3)
                .await
                .unwrap();
            dying.transport.close().await;
        })
    );
    fetched.unwrap();
    assert_eq!(progress.borrow().bytes_done, manifest.bytes());
    assert!(target.content(&manifest).await == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn content_from_a_partial_source_is_kept_for_the_next_fetch() {
    let [whole, one, other, target] = members().await;
    let content = random(2, 64 * MIB);
    let manifest = whole.import_disk(&content).await;
    one.fetch_part(&manifest, &whole, 10 << 20).await;
    let (fault, reason) = only_failure(target.fetch(&manifest, &[&one]).await.unwrap_err());
    assert!(
        fault == SourceFault::Refused && reason.contains("none of the missing content"),
        "{reason}"
    );
    let part_bytes = one.images.local_bytes(&manifest);
    assert_eq!(
        target.images.local_bytes(&manifest),
        part_bytes,
        "some content of the partial source was not fetched"
    );
    other.import_disk(&content).await;
    let progress = target.fetch(&manifest, &[&one, &other]).await.unwrap();
    assert_eq!(
        progress.bytes_received,
        manifest.bytes() - part_bytes,
        "present content is fetched again"
    );
    assert!(target.content(&manifest).await == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_content_while_it_is_fetching() {
    let [whole, middle, target] = members().await;
    let content = random(3, 48 * MIB);
    let manifest = whole.import_disk(&content).await;
    let whole = [&whole];
    let between = [&middle];
    let (first, second) = tokio::join!(
        middle.fetch(&manifest, &whole),
        target.fetch(&manifest, &between)
    );
    first.unwrap();
    second.unwrap();
    assert!(target.content(&manifest).await == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_content_of_a_source_is_refused() {
    let [bad, good, target] = members().await;
    let content = random(4, 24 * MIB);
    let manifest = bad.import_disk(&content).await;
    good.import_disk(&content).await;
    let path = bad.images.path(manifest.parts()[0].hash).await.unwrap();
    std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    std::fs::OpenOptions::new()
        .write(true)
        .open(&path)
        .unwrap()
        .write_all_at(b"EVIL", 5 << 20)
        .unwrap();

    target.fetch(&manifest, &[&bad]).await.unwrap_err();
    assert!(!target.images.is_complete(&manifest).await);
    assert!(
        target.images.path(manifest.parts()[0].hash).await.is_err(),
        "damaged content can be booted"
    );
    target.fetch(&manifest, &[&bad, &good]).await.unwrap();
    assert!(target.content(&manifest).await == content);

    let exported = bad.images.export(manifest.parts()[0].hash);
    assert!(
        all_bytes(exported.unwrap()).await.is_err(),
        "damaged content can be exported"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_length_in_a_manifest_is_detected() {
    let [source, target] = members().await;
    let manifest = source.import_disk(&random(5, MIB)).await;
    let Part { hash, bytes } = manifest.parts()[0];
    // The first length is found to be wrong while the blob is partial, the others once it is complete.
    for claimed in [bytes / 2, bytes - 1, bytes + 1, bytes * 40] {
        let wrong = disk(Part {
            hash,
            bytes: claimed,
        });
        match target.fetch(&wrong, &[&source]).await.unwrap_err() {
            FetchError::WrongSize {
                expected_bytes,
                bytes: found,
                ..
            } => {
                assert_eq!((expected_bytes, found), (claimed, bytes))
            }
            other => panic!("{claimed}: {other:?}"),
        }
        assert!(!target.images.is_complete(&wrong).await);
    }
    target.fetch(&manifest, &[&source]).await.unwrap();
    let empty = disk(Part { hash, bytes: 0 });
    assert!(matches!(
        target.fetch(&empty, &[&source]).await.unwrap_err(),
        FetchError::EmptyPart(_)
    ));
    // Zeros take no disk space, so an endless part has to be refused.
    let endless = disk(Part {
        hash,
        bytes: 1 << 62,
    });
    assert!(matches!(
        target.fetch(&endless, &[&source]).await.unwrap_err(),
        FetchError::LongPart(_)
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_larger_than_the_disk_is_refused_at_once() {
    let [source, target] = members().await;
    let huge = disk(Part {
        hash: BlobHash([7; 32]),
        bytes: 16 << 40,
    });
    match target.fetch(&huge, &[&source]).await.unwrap_err() {
        FetchError::NoSpace(no_space) => assert!(no_space.free_bytes < no_space.needed_bytes),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_above_the_cache_limit_reserves_no_space() {
    let source = TestNode::start().await;
    let target = TestNode::start_within(6 * MIB as u64).await;
    introduce(&[&source.transport, &target.transport]);
    target.images.limits().set(
        None,
        Rates {
            down_bytes_per_s: Some(MIB as u64),
            ..Rates::default()
        },
    );
    // Such a fetch continues if a guest reads the image.
    let coming_bytes = async |content: &[u8]| {
        let manifest = source.import_disk(content).await;
        let arriving = target.images.open_partial(manifest.parts()[0]);
        let read = async {
            arriving.read(0..4096, SOON).await.unwrap();
            target.images.pending_bytes()
        };
        let sources = [source.id()];
        let progress = watch::Sender::default();
        tokio::select! {
            ended = target.fetch_from(&manifest, &sources, &progress) => panic!("it ended too soon: {ended:?}"),
            coming_bytes = read => coming_bytes,
        }
    };
    assert!(coming_bytes(&random(10, 4 * MIB)).await > 0);
    assert_eq!(coming_bytes(&random(11, 16 * MIB)).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_without_a_working_source_reports_the_reasons() {
    let [source, target] = members().await;
    let manifest = source.import_disk(b"content").await;
    assert!(matches!(
        target.fetch(&manifest, &[]).await.unwrap_err(),
        FetchError::NoSource
    ));
    assert!(
        matches!(
            target.fetch(&manifest, &[&target]).await.unwrap_err(),
            FetchError::NoSource
        ),
        "a node is a source of itself"
    );
    let unknown: EndpointId = SecretKey::generate().id();
    let error = target
        .fetch_from(&manifest, &[unknown], &watch::Sender::default())
        .await
        .unwrap_err();
    assert!(error.to_string().contains(&unknown.short()), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_fails_after_the_end_of_the_fetch_is_ignored() {
    let node = TestNode::start().await;
    let fetch = Arc::new(SharedFetch::new(
        node.images.clone(),
        &[],
        None,
        watch::Sender::default(),
    ));
    let served = fetch.serve(whole(SecretKey::generate().id()));
    tokio::time::timeout(SOON, served).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_reads_content_of_other_local_images_without_a_source() {
    let [source, target] = members().await;
    let old = random(12, 24 * MIB);
    let mut new = old.clone();
    new[20 * MIB..].copy_from_slice(&random(13, 4 * MIB));
    let before = source.import_indexed(&old).await;
    let after = source.import_indexed(&new).await;
    target.bring(&before, &[whole(source.id())]).await;
    // Some of the new content has arrived, with the hashes of the content next to it.
    target.images.limits().set(
        None,
        Rates {
            down_bytes_per_s: Some(MIB as u64),
            ..Rates::default()
        },
    );
    let disk = after.disk().unwrap();
    target
        .fetch_part(&after, &source, disk.chunks.unwrap().bytes + 1)
        .await;
    let at = 5 * MIB;
    let arriving = target.images.open_partial(disk.part);
    let read = arriving.read(at as u64..at as u64 + 4096, SOON);
    let (read, fetched) = tokio::join!(read, target.fetch(&after, &[]));
    assert!(matches!(fetched, Err(FetchError::NoSource)), "{fetched:?}");
    assert!(read.unwrap() == new[at..at + 4096]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_does_not_answer_is_skipped() {
    let [source, target] = members().await;
    let mute = custom_source(blixard_transport::handler(|connection| async move {
        connection.closed().await;
    }))
    .await;
    introduce(&[&source.transport, &target.transport, &mute]);
    let manifest = source.import_disk(&random(6, MIB)).await;
    let error = target
        .fetch_from(&manifest, &[mute.id()], &watch::Sender::default())
        .await
        .unwrap_err();
    let (fault, reason) = only_failure(error);
    assert!(
        fault == SourceFault::Unreachable && reason.contains("did not report its ranges"),
        "{reason}"
    );
    target
        .fetch_from(
            &manifest,
            &[mute.id(), source.id()],
            &watch::Sender::default(),
        )
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pieces_of_a_stalled_source_are_fetched_from_another() {
    let [source, target, other] = members().await;
    // This source claims to have everything, and delivers nothing.
    let stalling = custom_source(blixard_transport::handler(|connection| async move {
        let boast = ObserveItem {
            size: 1 << 40,
            ranges: ChunkRanges::all(),
        };
        let boast = postcard::to_vec(&boast).unwrap();
        let boast = [vec![u8::try_from(boast.len()).unwrap()], boast].concat();
        let mut open = Vec::new();
        while let Ok((mut send, mut recv)) = connection.accept_bi().await {
            let mut request = [0];
            recv.read_exact(&mut request).await.unwrap();
            if request[0] == RequestType::Observe as u8 {
                send.write_all(&boast).await.unwrap();
            }
            open.push((send, recv));
        }
    }))
    .await;
    introduce(&[
        &source.transport,
        &target.transport,
        &other.transport,
        &stalling,
    ]);
    let content = random(9, 80 * MIB);
    let manifest = source.import_disk(&content).await;
    let both = [stalling.id(), source.id()];
    let alone = [stalling.id()];
    let progress = watch::Sender::default();
    let progress_alone = watch::Sender::default();
    let (fetched, failed) = tokio::join!(
        target.fetch_from(&manifest, &both, &progress),
        other.fetch_from(&manifest, &alone, &progress_alone)
    );
    fetched.unwrap();
    assert!(target.content(&manifest).await == content);
    let (fault, reason) = only_failure(failed.unwrap_err());
    assert!(
        fault == SourceFault::Unreachable && reason.contains("delivered nothing"),
        "{reason}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_outside_the_cluster_get_no_content() {
    let [source, unknown_peer] = members().await;
    source.transport.access().set_members([source.id()]);
    let manifest = source.import_disk(&random(7, MIB)).await;
    let (fault, reason) =
        only_failure(unknown_peer.fetch(&manifest, &[&source]).await.unwrap_err());
    assert!(
        fault == SourceFault::Refused && reason.contains("not a member"),
        "{reason}"
    );
    assert_eq!(unknown_peer.images.local_bytes(&manifest), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn push_requests_are_refused_even_from_members() {
    let [pusher, node] = members().await;
    let content = random(8, MIB);
    let hash = BlobHash(*blake3::hash(&content).as_bytes());
    let connection = pusher
        .transport
        .connect(node.id(), Protocol::Blobs)
        .await
        .unwrap();
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    let ranges =
        iroh_blobs::protocol::GetRequest::blob(iroh_blobs::Hash::from_bytes(hash.0)).ranges;
    let request = postcard::to_vec(&PushRequest::new(
        iroh_blobs::Hash::from_bytes(hash.0),
        ranges,
    ))
    .unwrap();
    let length = u8::try_from(request.len()).unwrap();
    let mut tree = Vec::new();
    let bytes = content.len() as u64;
    let proven = bao_tree::io::outboard::PreOrderMemOutboard::create(&content, crate::tree::GROUP);
    bao_tree::io::sync::encode_ranges_validated(&content, proven, &ChunkRanges::all(), &mut tree)
        .unwrap();
    let message = [
        vec![RequestType::Push as u8, length],
        request,
        bytes.to_le_bytes().to_vec(),
        tree,
    ]
    .concat();
    // The node may reset the stream before everything is sent.
    let _ = send.write_all(&message).await;
    let _ = send.finish();
    let answer = in_time(recv.read_to_end(1)).await;
    assert!(answer.unwrap_or_default().is_empty());
    assert!(!node.images.has(Part { hash, bytes }) && node.images.present(hash).total_bytes() == 0);
}
