//! Written content is read back unchanged, with the proofs that bao-tree's own encoder would give.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{FileExt, PermissionsExt};

use bao_tree::io::BaoContentItem;
use bao_tree::io::outboard::PreOrderMemOutboard;
use bao_tree::io::sync::encode_ranges_validated;
use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::testing::random;
use crate::tree::{GROUP, GROUP_BYTES, Subtree, union};

const KIB: u64 = 1 << 10;

fn open(dir: &Path) -> Store {
    Store::open(dir).unwrap()
}

/// Blob with this content, and all items that can be written of it.
fn encoded(content: &[u8]) -> (Part, Vec<BaoContentItem>) {
    let mut items = Vec::new();
    let bytes = content.len() as u64;
    let hash = BlobHash(Subtree::whole(bytes).encode(&Bytes::copy_from_slice(content), &mut items));
    (Part { hash, bytes }, items)
}

/// Items for the groups that begin within a range, and all hashes.
fn within(content: &[u8], range: std::ops::Range<u64>) -> Vec<BaoContentItem> {
    let mut items = encoded(content).1;
    items.retain(|item| match item {
        BaoContentItem::Parent(_) => true,
        BaoContentItem::Leaf(leaf) => range.contains(&leaf.offset),
    });
    items
}

async fn read(
    store: &Store,
    blob: Part,
    ranges: ChunkRanges,
    has_proof: bool,
    step: usize,
) -> io::Result<Vec<u8>> {
    let mut reading = Reading::new(store, blob, ranges, has_proof);
    let mut all = Vec::new();
    while let Some(step) = reading.next(step).await? {
        all.extend(step.bytes);
    }
    Ok(all)
}

fn kept(blob: Part) -> Manifest {
    crate::testing::disk(blob)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn read_content_equals_the_encoding_of_bao_tree(
        bytes in prop_oneof![1..70 * KIB, Just(16 * KIB), Just(32 * KIB), 700 * KIB..900 * KIB],
        assigned in prop::collection::vec((0..1000 * KIB, 1..200 * KIB), 1..6),
        has_last in any::<bool>(),
        step in 1..400_000_usize,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let store = open(dir.path());
            let content = random(bytes as u8, bytes as usize);
            let (blob, items) = encoded(&content);
            Writer::new(&store, blob).write(items).await.unwrap();
            assert!(store.held(blob.hash).is_whole());
            let mut ranges = union(&assigned.iter().map(|(start, length)| *start..start + length).collect::<Vec<_>>());
            if has_last {
                ranges |= ChunkRanges::last_chunk();
            }
            let mut expected = Vec::new();
            encode_ranges_validated(&content, PreOrderMemOutboard::create(&content, GROUP), &ranges, &mut expected).unwrap();
            assert!(read(&store, blob, ranges, true, step).await.unwrap() == expected);
            assert!(read(&store, blob, ChunkRanges::all(), false, step).await.unwrap() == content);
        });
    }
}

#[tokio::test]
async fn verified_ranges_survive_a_restart_of_the_process() {
    let dir = tempfile::tempdir().unwrap();
    let content = random(1, 400 << 10);
    let (blob, _) = encoded(&content);
    let store = open(dir.path());
    store.keep(kept(blob).id(), &kept(blob)).await.unwrap();
    let half = within(&content, 0..200 * KIB);
    let rest = within(&content, 200 * KIB..400 * KIB);
    let mut news = store.watch(blob);
    Writer::new(&store, blob).write(half).await.unwrap();
    assert!(news.has_changed().unwrap());
    let here = store.held(blob.hash);
    assert_eq!(here, *news.borrow_and_update());
    assert_eq!(
        (here.total_bytes(), here.is_whole()),
        (13 * GROUP_BYTES, false)
    );
    // Add an entry that was not written completely.
    let ranges = store.ranges_path(blob.hash);
    fs::write(&ranges, [fs::read(&ranges).unwrap(), vec![1; 9]].concat()).unwrap();

    let store = open(dir.path());
    assert_eq!(store.held(blob.hash), here);
    Writer::new(&store, blob)
        .write(within(&content, 384 * KIB..400 * KIB))
        .await
        .unwrap();
    let here = store.held(blob.hash);
    assert_eq!(here.total_bytes(), 14 * GROUP_BYTES);
    // The next process can read the entry that follows the incomplete one.
    let store = open(dir.path());
    assert_eq!(store.held(blob.hash), here);
    Writer::new(&store, blob).write(rest).await.unwrap();
    assert!(store.held(blob.hash).is_whole() && ranges.exists());
    store.seal(blob.hash).unwrap();
    assert!(!ranges.exists());
    assert!(open(dir.path()).held(blob.hash).is_whole());
    assert!(fs::read(store.data_path(blob.hash)).unwrap() == content);
}

#[tokio::test]
async fn content_is_verified_again_after_a_restart_of_the_host() {
    let dir = tempfile::tempdir().unwrap();
    let content = random(2, 320 << 10);
    let (blob, items) = encoded(&content);
    let store = open(dir.path());
    store.keep(kept(blob).id(), &kept(blob)).await.unwrap();
    Writer::new(&store, blob)
        .write(within(&content, 0..304 * KIB))
        .await
        .unwrap();
    let here = store.held(blob.hash);
    // Simulate another boot of the host, after which the content of a group is lost.
    let ranges = fs::OpenOptions::new()
        .write(true)
        .open(store.ranges_path(blob.hash))
        .unwrap();
    ranges.write_all_at(&[0xab; 16], 0).unwrap();
    let file = fs::OpenOptions::new()
        .write(true)
        .open(store.data_path(blob.hash))
        .unwrap();
    file.write_all_at(&[0; 4096], 100 * KIB).unwrap();

    for _ in 0..2 {
        let store = open(dir.path());
        assert_eq!(
            store.held(blob.hash).total_bytes(),
            0,
            "content counts as present before it is verified"
        );
    }
    let store = open(dir.path());
    store.prove(blob.hash).unwrap();
    let lost = ChunkRanges::bytes(96 * KIB..112 * KIB);
    assert_eq!(store.held(blob.hash).ranges, &here.ranges - &lost);
    assert_eq!(
        open(dir.path()).held(blob.hash).ranges,
        &here.ranges - &lost,
        "it is written down"
    );
    Writer::new(&store, blob).write(items).await.unwrap();
    assert!(
        read(&store, blob, ChunkRanges::all(), false, 1 << 20)
            .await
            .is_ok()
    );
}

#[test]
fn content_that_arrives_during_verification_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let content = random(8, 20 << 20);
    let (blob, items) = encoded(&content);
    let store = open(dir.path());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime
        .block_on(store.keep(kept(blob).id(), &kept(blob)))
        .unwrap();
    let before = 16 << 20;
    let (was_here, mut comes): (Vec<_>, Vec<_>) = items.into_iter().partition(|item| match item {
        BaoContentItem::Parent(_) => true,
        BaoContentItem::Leaf(leaf) => leaf.offset < before,
    });
    runtime
        .block_on(Writer::new(&store, blob).write(was_here))
        .unwrap();
    // Simulate another boot of the host.
    let ranges = fs::OpenOptions::new()
        .write(true)
        .open(store.ranges_path(blob.hash))
        .unwrap();
    ranges.write_all_at(&[0xab; 16], 0).unwrap();

    let store = open(dir.path());
    // Each fetch of the image begins with these steps.
    std::thread::scope(|scope| {
        while !comes.is_empty() {
            let part = comes.split_off(comes.len().saturating_sub(32));
            let store = &store;
            let runtime = &runtime;
            scope.spawn(move || {
                store.prove(blob.hash).unwrap();
                runtime
                    .block_on(Writer::new(store, blob).write(part))
                    .unwrap();
            });
        }
    });
    assert!(store.held(blob.hash).is_whole());
    assert!(
        open(dir.path()).held(blob.hash).is_whole(),
        "it is written down"
    );
}

#[tokio::test]
async fn another_length_discards_partial_content_and_complete_blobs_are_not_written() {
    let dir = tempfile::tempdir().unwrap();
    let content = random(3, 100 << 10);
    let (blob, items) = encoded(&content);
    let store = open(dir.path());
    let wrong = Part {
        bytes: blob.bytes + 5,
        ..blob
    };
    Writer::new(&store, wrong)
        .write(within(&content, 0..32 * KIB))
        .await
        .unwrap();
    assert_eq!(
        (
            store.held(blob.hash).bytes,
            store.held(blob.hash).total_bytes()
        ),
        (wrong.bytes, 32 * KIB)
    );
    Writer::new(&store, blob)
        .write(within(&content, 64 * KIB..80 * KIB))
        .await
        .unwrap();
    assert_eq!(store.held(blob.hash).total_bytes(), 16 * KIB);
    Writer::new(&store, blob).write(items).await.unwrap();
    store.seal(blob.hash).unwrap();
    let (_, others) = encoded(&random(4, 100 << 10));
    Writer::new(&store, blob).write(others).await.unwrap();
    assert!(fs::read(store.data_path(blob.hash)).unwrap() == content);
    store.close();
    let (other, items) = encoded(&random(5, 10));
    assert!(
        Writer::new(&store, other)
            .write(items)
            .await
            .unwrap_err()
            .to_string()
            .contains("being stopped")
    );
    store.collect();
    assert!(
        store.data_path(blob.hash).exists(),
        "a closed store removes files"
    );
}

#[tokio::test]
async fn a_removed_blob_is_neither_sealed_nor_written_and_can_be_fetched_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let content = random(7, 100 << 10);
    let (blob, items) = encoded(&content);
    let mut writer = Writer::new(&store, blob);
    writer.write(within(&content, 0..32 * KIB)).await.unwrap();
    // A writer with another length must not remove a blob that is being written.
    let wrong = Part {
        bytes: blob.bytes + 5,
        ..blob
    };
    let refused = Writer::new(&store, wrong)
        .write(within(&content, 0..32 * KIB))
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("another length"), "{refused}");
    assert_eq!(
        (
            store.held(blob.hash).bytes,
            store.held(blob.hash).total_bytes()
        ),
        (blob.bytes, 32 * KIB)
    );

    store.collect();
    assert!(
        !store.data_path(blob.hash).exists(),
        "an unused blob is not removed"
    );
    assert!(store.seal(blob.hash).is_err());
    writer
        .write(within(&content, 32 * KIB..100 * KIB))
        .await
        .unwrap();
    assert_eq!(
        store.held(blob.hash),
        Held::default(),
        "an old writer changes the record of a removed blob"
    );
    store.hold("something", &[blob.hash]).await.unwrap();
    Writer::new(&store, blob).write(items).await.unwrap();
    store.seal(blob.hash).unwrap();
    assert!(
        read(&store, blob, ChunkRanges::all(), false, 1 << 20)
            .await
            .unwrap()
            == content
    );
}

#[tokio::test]
async fn intact_content_of_a_damaged_blob_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let content = random(8, 100 << 10);
    let (blob, items) = encoded(&content);
    let store = open(dir.path());
    store.hold("something", &[blob.hash]).await.unwrap();
    Writer::new(&store, blob).write(items).await.unwrap();
    store.seal(blob.hash).unwrap();
    let path = store.data_path(blob.hash);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    let mut bent = content.clone();
    bent[50 << 10] ^= 1;
    // The damaged file is also longer than before.
    bent.extend([0; 10]);
    fs::write(&path, bent).unwrap();
    store.doubt(blob).unwrap();
    assert_eq!(
        store.held(blob.hash).total_bytes(),
        0,
        "damaged content counts as present"
    );
    // The process ends before the content is checked.
    store.close();
    let store = open(dir.path());
    store.prove(blob.hash).unwrap();
    let sound = &ChunkRanges::bytes(..blob.bytes) - &ChunkRanges::bytes(48 * KIB..64 * KIB);
    assert_eq!(store.held(blob.hash).ranges, sound);
    Writer::new(&store, blob)
        .write(encoded(&content).1)
        .await
        .unwrap();
    store.seal(blob.hash).unwrap();
    assert!(
        is_sealed(&fs::metadata(&path).unwrap(), blob.bytes) && fs::read(&path).unwrap() == content
    );
}

#[tokio::test]
async fn temporarily_unreadable_content_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (blob, items) = encoded(&random(11, 100 << 10));
    let store = open(dir.path());
    store.hold("something", &[blob.hash]).await.unwrap();
    Writer::new(&store, blob).write(items).await.unwrap();
    store.doubt(blob).unwrap();
    let tree = store.tree_path(blob.hash);
    let away = dir.path().join("away");
    fs::rename(&tree, &away).unwrap();
    // A link to itself exists and cannot be opened, like any file when no file descriptor is left.
    std::os::unix::fs::symlink(&tree, &tree).unwrap();
    assert!(store.prove(blob.hash).is_err());
    fs::rename(&away, &tree).unwrap();
    store.prove(blob.hash).unwrap();
    assert!(store.held(blob.hash).is_whole());
}

#[tokio::test]
async fn operations_stop_when_the_store_closes_and_succeed_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (blob, items) = encoded(&random(10, 100 << 10));
    let is_stopped = |done: io::Result<()>| done.unwrap_err().to_string().contains("being stopped");
    let store = open(dir.path());
    store.hold("something", &[blob.hash]).await.unwrap();
    Writer::new(&store, blob).write(items).await.unwrap();
    store.close();
    assert!(is_stopped(store.seal(blob.hash)));

    let store = open(dir.path());
    assert!(store.held(blob.hash).is_whole());
    assert!(!is_sealed(
        &fs::metadata(store.data_path(blob.hash)).unwrap(),
        blob.bytes
    ));
    store.doubt(blob).unwrap();
    let reading = Reading::new(&store, blob, ChunkRanges::all(), false);
    store.close();
    assert!(
        is_stopped(reading.proven(&store).map(drop)),
        "reading continues after the store is closed"
    );
    assert!(is_stopped(store.prove(blob.hash)));

    let store = open(dir.path());
    assert!(!store.held(blob.hash).is_whole());
    store.prove(blob.hash).unwrap();
    store.seal(blob.hash).unwrap();
    assert!(is_sealed(
        &fs::metadata(store.data_path(blob.hash)).unwrap(),
        blob.bytes
    ));
}

#[tokio::test]
async fn a_blob_found_damaged_during_sealing_is_not_sealed() {
    let dir = tempfile::tempdir().unwrap();
    let (blob, items) = encoded(&random(9, 100 << 10));
    let store = open(dir.path());
    store.hold("something", &[blob.hash]).await.unwrap();
    Writer::new(&store, blob).write(items).await.unwrap();
    for round in 0..50 {
        std::thread::scope(|scope| {
            // Sealing fails if the other thread was first.
            scope.spawn(|| drop(store.seal(blob.hash)));
            scope.spawn(|| store.doubt(blob).unwrap());
        });
        assert!(!store.held(blob.hash).is_whole());
        assert!(
            !is_sealed(
                &fs::metadata(store.data_path(blob.hash)).unwrap(),
                blob.bytes
            ),
            "round {round}"
        );
        // All content is intact, so the blob becomes whole again.
        store.prove(blob.hash).unwrap();
    }
}

#[tokio::test]
async fn a_dropped_image_frees_its_space_before_the_list_can_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let blobs = [12, 13].map(|seed| encoded(&random(seed, 100 << 10)));
    let dropped = blobs[0].0;
    let other = blobs[1].0;
    for (blob, items) in blobs {
        store.keep(kept(blob).id(), &kept(blob)).await.unwrap();
        Writer::new(&store, blob).write(items).await.unwrap();
    }
    // A file cannot replace a directory, so writing the list fails as on a full disk.
    let names = dir.path().join(NAMES);
    fs::remove_file(&names).unwrap();
    fs::create_dir(&names).unwrap();
    assert!(store.drop_image(kept(dropped).id()).await.is_err());
    assert!(!store.data_path(dropped.hash).exists() && store.data_path(other.hash).exists());
    fs::remove_dir(&names).unwrap();
    store.drop_image(kept(dropped).id()).await.unwrap();
    assert_eq!(store.images(), [kept(other).id()].into());
}

#[tokio::test]
async fn a_missing_list_of_names_is_damage_and_leftover_files_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let (blob, items) = encoded(&random(6, 40 << 10));
    store.hold("something", &[blob.hash]).await.unwrap();
    Writer::new(&store, blob).write(items).await.unwrap();
    let lonely = store.tree_path(BlobHash([1; 32]));
    fs::write(&lonely, "hashes").unwrap();
    let store = open(dir.path());
    assert!(!lonely.exists() && store.held(blob.hash).is_whole());
    assert_eq!(store.names(), ["something".to_owned()].into());
    fs::remove_file(dir.path().join(NAMES)).unwrap();
    for failed in [
        Store::check(dir.path()).unwrap_err(),
        Store::open(dir.path()).unwrap_err(),
    ] {
        assert!(
            failed
                .downcast_ref::<Damage>()
                .unwrap()
                .next_step
                .contains("move the folder"),
            "{failed:#}"
        );
    }
}
