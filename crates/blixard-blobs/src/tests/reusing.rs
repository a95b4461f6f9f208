//! Content that is already on a node is not fetched, and is verified before it is used. The tests count the bytes that
//! sources send.

use std::fs::Permissions;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::Ordering;

use bao_tree::io::BaoContentItem;
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::*;
use crate::store::Writer;
use crate::tree::Subtree;
use crate::{Direction, Rates};
use blixard_transport::{PeerAddress, load_or_create_key};

const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;
/// Unit in which the store verifies and serves content.
const GROUP: u64 = 16 << 10;
/// More than the proof of one block in the tree of any disk here, including the request for it.
const PROOF: u64 = 2 << 10;

/// Bytes that a node has sent to another so far, including proofs.
fn sent(from: &TestNode, to: &TestNode) -> u64 {
    from.images
        .limits()
        .moved_bytes(Direction::Up)
        .of(to.id())
        .load(Ordering::Relaxed)
}

fn disk_of(manifest: &Manifest) -> DiskPart {
    manifest.disk().unwrap()
}

fn index_bytes(manifest: &Manifest) -> u64 {
    disk_of(manifest).chunks.unwrap().bytes
}

/// Content of a disk on a node, read from its file as a hypervisor does.
async fn disk_content(node: &TestNode, manifest: &Manifest) -> Vec<u8> {
    std::fs::read(node.images.path(disk_of(manifest).part.hash).await.unwrap()).unwrap()
}

/// Changes a sealed file, as a failing disk would.
fn damage(path: &Path, at: u64) {
    std::fs::set_permissions(path, Permissions::from_mode(0o644)).unwrap();
    std::fs::OpenOptions::new()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(b"EVIL", at)
        .unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(0o444)).unwrap();
}

/// Two versions of a disk. In the second one, some content is elsewhere, some is gone, and some blocks that are far
/// from each other are new.
fn versions(fresh: usize) -> (Vec<u8>, Vec<u8>) {
    let mut old = random(1, 40 * MIB + 5 * BLOCK + 77);
    old[10 * MIB..20 * MIB].fill(0);
    let mut new = old.clone();
    new.copy_within(MIB..3 * MIB, 12 * MIB + BLOCK);
    new[30 * MIB..31 * MIB + 3 * BLOCK].fill(0);
    for number in 0..fresh {
        let at = 21 * MIB + number * 40 * BLOCK;
        new[at..at + BLOCK].copy_from_slice(&random(100 + number as u8, BLOCK));
    }
    (old, new)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_changed_blocks_of_a_new_version_are_sent() {
    const FRESH: usize = 40;
    let [source, target] = members().await;
    let (old, new) = versions(FRESH);
    let before = source.import_indexed(&old).await;
    target.bring(&before, &[whole(source.id())]).await;
    let zeros = 10 * MIB as u64;
    let all = old.len() as u64 + index_bytes(&before);
    let first = sent(&source, &target);
    assert!(
        first < all - zeros + all / 50,
        "zeros are not sent: {first} of {all}"
    );
    assert!(
        target.allocated(disk_of(&before).part.hash).await < old.len() as u64 - zeros + (1 << 20)
    );

    let after = source.import_indexed(&new).await;
    let progress = target.bring(&after, &[whole(source.id())]).await;
    assert!(disk_content(&target, &after).await == new);
    assert!(target.images.is_complete(&after).await);
    let moved = sent(&source, &target) - first;
    let most = FRESH as u64 * (BLOCK as u64 + PROOF) + index_bytes(&after) + 64 * PROOF;
    assert!(moved <= most, "{moved} bytes moved where {most} should do");
    let Progress {
        bytes_done,
        bytes_total,
        bytes_received,
        bytes_reused,
        bytes_zero,
        ..
    } = progress;
    assert_eq!((bytes_done, bytes_total), (after.bytes(), after.bytes()));
    assert_eq!(
        bytes_received + bytes_reused + bytes_zero,
        after.bytes(),
        "{progress:?}"
    );
    assert!(
        bytes_zero >= 8 * MIB as u64 && bytes_reused >= 25 * MIB as u64,
        "{progress:?}"
    );
    assert!(
        target.allocated(disk_of(&after).part.hash).await
            < new.len() as u64 - bytes_zero + (1 << 20)
    );
    // Content that was reused is served like any other.
    let [third] = members().await;
    introduce(&[&target.transport, &third.transport]);
    third.bring(&after, &[whole(target.id())]).await;
    assert!(disk_content(&third, &after).await == new);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsealed_index_is_verified_and_used() {
    let [source, target] = members().await;
    let content = random(71, 4 * MIB);
    let manifest = source.import_indexed(&content).await;
    let index = disk_of(&manifest).chunks.unwrap().hash;
    target.images.keep(manifest.id(), &manifest).await.unwrap();
    let encoded = std::fs::read(source.images.path(index).await.unwrap()).unwrap();
    let _here = target.images.import_index(encoded.into()).await.unwrap();
    // Remove the seal, which an import adds last.
    let path = target.images.path(index).await.unwrap();
    std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    assert!(target.images.path(index).await.is_err());
    target.fetch(&manifest, &[&source]).await.unwrap();
    assert!(disk_content(&target, &manifest).await == content);
    assert!(target.images.path(index).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn zeros_need_no_disk_space() {
    let source = TestNode::start().await;
    let target = TestNode::start_within(6 * MIB as u64).await;
    introduce(&[&source.transport, &target.transport]);
    let mut sparse = vec![0; 64 * MIB];
    sparse[20 * MIB..23 * MIB].copy_from_slice(&random(3, 3 * MIB));
    let fits = source.import_indexed(&sparse).await;
    let progress = target.bring(&fits, &[whole(source.id())]).await;
    assert!(disk_content(&target, &fits).await == sparse);
    assert_eq!(progress.room_bytes(), 0);
    let used_bytes = target.images.usage().await.used_bytes;
    assert!(
        (3 * MIB as u64..5 * MIB as u64).contains(&used_bytes),
        "{used_bytes}"
    );

    sparse[40 * MIB..44 * MIB].copy_from_slice(&random(4, 4 * MIB));
    sparse[20 * MIB..23 * MIB].fill(0);
    let too_much = source.import_indexed(&sparse).await;
    let progress = watch::Sender::default();
    let refused = target
        .fetch_from(&too_much, &[source.id()], &progress)
        .await;
    let Err(FetchError::NoRoom(no_room)) = refused else {
        panic!("{refused:?}")
    };
    assert!(
        (4 * MIB as u64..5 * MIB as u64).contains(&no_room.needed_bytes),
        "{no_room}"
    );
    assert_eq!(
        progress.borrow().room_bytes(),
        no_room.needed_bytes,
        "the progress does not show the needed space"
    );
    let began_with = progress.borrow().bytes_done;
    assert_eq!(
        began_with,
        index_bytes(&too_much),
        "content of the disk was requested"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_made_of_local_content_is_not_fetched() {
    let [source, target] = members().await;
    let old = random(2, 12 * MIB);
    let before = source.import_indexed(&old).await;
    target.bring(&before, &[whole(source.id())]).await;
    let zeros = vec![0; 3 * MIB];
    let new = [&old[8 * MIB..], &zeros, &old[BLOCK..5 * MIB]].concat();
    let after = source.import_indexed(&new).await;
    let first = sent(&source, &target);
    let progress = target.bring(&after, &[whole(source.id())]).await;
    assert!(disk_content(&target, &after).await == new);
    assert_eq!(progress.bytes_received, index_bytes(&after));
    assert!(sent(&source, &target) - first < index_bytes(&after) + 4 * PROOF);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_damaged_local_chunks_are_fetched() {
    let [source, target] = members().await;
    let (old, new) = versions(3);
    let before = source.import_indexed(&old).await;
    target.bring(&before, &[whole(source.id())]).await;
    let path = target
        .images
        .path(disk_of(&before).part.hash)
        .await
        .unwrap();
    for at in [5 * MIB, 25 * MIB + 100, 39 * MIB] {
        damage(&path, at as u64);
    }
    let after = source.import_indexed(&new).await;
    let first = sent(&source, &target);
    target.bring(&after, &[whole(source.id())]).await;
    assert!(disk_content(&target, &after).await == new);
    let moved = sent(&source, &target) - first;
    let most = 8 * (BLOCK as u64 + PROOF) + index_bytes(&after) + 16 * PROOF;
    assert!(moved <= most, "{moved} bytes moved where {most} should do");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_index_does_not_corrupt_the_disk() {
    let [source, target] = members().await;
    let (old, new) = versions(30);
    let old = old[..new.len()].to_vec();
    let before = source.import_indexed(&old).await;
    target.bring(&before, &[whole(source.id())]).await;
    // This index claims that the new version consists of the chunks of the old one.
    let blob = source.import(&new).await;
    let mut lie = source.import(&old).await.index.clone().unwrap().to_vec();
    lie[1..33].copy_from_slice(&blob.hash.0);
    let part = Part {
        hash: blob.hash,
        bytes: blob.bytes,
    };
    let after = source.keep_indexed(part, lie.into()).await;
    target.bring(&after, &[whole(source.id())]).await;
    assert!(disk_content(&target, &after).await == new);
    // This one is no index at all.
    let other = source.import(&random(9, MIB)).await;
    let after = source
        .keep_indexed(
            Part {
                hash: other.hash,
                bytes: other.bytes,
            },
            Bytes::from_static(b"no index"),
        )
        .await;
    target.bring(&after, &[whole(source.id())]).await;
    assert!(disk_content(&target, &after).await == random(9, MIB));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_fetch_still_reuses_local_content() {
    let source = TestNode::start().await;
    let temp = tempfile::tempdir().unwrap();
    let key = SecretKey::generate();
    let target = TestNode::start_in(temp.path(), key.clone()).await;
    introduce(&[&source.transport, &target.transport]);
    let (old, new) = versions(60);
    let before = source.import_indexed(&old).await;
    target.bring(&before, &[whole(source.id())]).await;
    let after = source.import_indexed(&new).await;
    let first = sent(&source, &target);
    target.fetch_part(&after, &source, after.bytes() / 2).await;
    let id = target.id();
    target.stop().await;

    let target = TestNode::start_in(temp.path(), key).await;
    assert_eq!(target.id(), id);
    introduce(&[&source.transport, &target.transport]);
    let here = target.images.local_bytes(&after);
    assert!(
        here >= after.bytes() / 3 && here < after.bytes(),
        "{here} of {} bytes are here",
        after.bytes()
    );
    target.bring(&after, &[whole(source.id())]).await;
    assert!(disk_content(&target, &after).await == new);
    let most = 60 * (BLOCK as u64 + PROOF) + index_bytes(&after) + 64 * PROOF;
    let moved = sent(&source, &target) - first;
    assert!(moved <= most, "{moved} bytes moved where {most} should do");
    target.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_changes_between_versions_are_reproduced_exactly() {
    let [source, target] = members().await;
    let mut content = random(10, 3 * MIB);
    for seed in 0..12_u8 {
        let before = source.import_indexed(&content).await;
        target.bring(&before, &[whole(source.id())]).await;
        assert!(
            disk_content(&target, &before).await == content,
            "version {seed}"
        );
        // The seed decides where and how much changes. Lengths grow and shrink by any number of bytes.
        let dice: Vec<usize> = random(20 + seed, 64)
            .chunks(4)
            .map(|four| four.iter().fold(0, |n, b| n << 8 | usize::from(*b)))
            .collect();
        for roll in dice.chunks(4) {
            let at = roll[0] % content.len();
            let bytes = (roll[1] % 200_000).min(content.len() - at);
            match roll[2] % 5 {
                0 => content[at..at + bytes].fill(0),
                1 => drop(content.splice(at..at, random(roll[3] as u8, bytes % 9000))),
                2 => drop(content.drain(at..at + bytes.min(content.len() / 2))),
                3 => content.extend_from_within(at / BLOCK * BLOCK..at + bytes),
                _ => content[at..at + bytes].copy_from_slice(&random(roll[3] as u8, bytes)),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn receivers_with_local_content_exchange_the_rest() {
    let [source, one, other] = members().await;
    let (old, new) = versions(60);
    let before = source.import_indexed(&old).await;
    for target in [&one, &other] {
        target.bring(&before, &[whole(source.id())]).await;
    }
    let after = source.import_indexed(&new).await;
    let part = |node: &TestNode| Holder {
        endpoint: node.id(),
        is_whole: false,
        same_site: None,
        catalog_secret: None,
    };
    let from_one = [whole(source.id()), part(&one)];
    let from_other = [whole(source.id()), part(&other)];
    tokio::join!(
        one.bring(&after, &from_other),
        other.bring(&after, &from_one)
    );
    for target in [&one, &other] {
        assert!(disk_content(target, &after).await == new);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_during_a_fetch_does_not_wait_for_the_proof_of_local_content() {
    let [source, target] = members().await;
    let old = random(30, 16 * MIB);
    let new = [&old[..], &random(31, 16 * MIB)].concat();
    let before = source.import_indexed(&old).await;
    target.bring(&before, &[whole(source.id())]).await;
    let after = source.import_indexed(&new).await;
    // It takes two minutes until all missing content has arrived.
    let slow = Rates {
        down_bytes_per_s: Some(128 << 10),
        ..Rates::default()
    };
    target.images.limits().set(None, slow);
    let holders = [whole(source.id())];
    let bring = target.bring(&after, &holders);
    let read = async {
        let arriving = target.images.open_partial(disk_of(&after).part);
        let at = 5 * MIB + 100;
        let read = arriving
            .read(at as u64..(at + BLOCK) as u64, Duration::from_secs(60))
            .await
            .unwrap();
        assert!(read == new[at..at + BLOCK]);
        target.images.limits().set(None, Rates::default());
    };
    let (progress, ()) = tokio::join!(bring, read);
    assert!(disk_content(&target, &after).await == new);
    assert!(
        progress.bytes_reused >= 11 * MIB as u64,
        "local content was fetched: {progress:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_during_a_fetch_does_not_wait_for_copies_of_local_content() {
    let [source, target] = members().await;
    let old = random(32, 24 * MIB);
    let new = [&old[..], &random(33, 2 * MIB)].concat();
    let before = source.import_indexed(&old).await;
    target.bring(&before, &[whole(source.id())]).await;
    let after = source.import_indexed(&new).await;
    let slow = Rates {
        down_bytes_per_s: Some(1 << 20),
        ..Rates::default()
    };
    target.images.limits().set(None, slow);
    let holders = [whole(source.id())];
    let bring = target.bring(&after, &holders);
    let read = async {
        let disk = disk_of(&after).part;
        let here = || target.images.present(disk.hash).total_bytes();
        eventually("some content has arrived", async || here() > 0).await;
        // From now on, opening this file blocks forever, as on a disk that does not answer.
        let path = target
            .images
            .path(disk_of(&before).part.hash)
            .await
            .unwrap();
        std::fs::remove_file(&path).unwrap();
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRUSR).unwrap();
        target.images.limits().set(None, Rates::default());
        eventually("all content that is not local has arrived", async || {
            here() >= 2 * MIB as u64
        })
        .await;
        let arriving = target.images.open_partial(disk);
        for at in [1, 5, 9, 13, 17].map(|at| at * MIB) {
            let read = arriving
                .read(at as u64..(at + BLOCK) as u64, Duration::from_secs(60))
                .await
                .unwrap();
            assert!(read == new[at..at + BLOCK]);
        }
        std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .unwrap()
    };
    let (_, _answers) = tokio::join!(bring, read);
    assert!(disk_content(&target, &after).await == new);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_with_a_wrong_local_block_is_fetched_completely() {
    let [source, target] = members().await;
    let old = random(50, 8 * MIB);
    let before = source.import_indexed(&old).await;
    target.bring(&before, &[whole(source.id())]).await;
    let mut new = old.clone();
    let mut pretended = old.clone();
    for number in 0..20 {
        let at = number * 20 * BLOCK;
        let fresh = random(number as u8, 2 * BLOCK);
        new[at..at + 2 * BLOCK].copy_from_slice(&fresh);
        // Of two new blocks of a group, the index names one, and claims that the other is unchanged.
        pretended[at..at + BLOCK].copy_from_slice(&fresh[..BLOCK]);
    }
    let blob = source.import(&new).await;
    let mut lie = source
        .import(&pretended)
        .await
        .index
        .clone()
        .unwrap()
        .to_vec();
    lie[1..33].copy_from_slice(&blob.hash.0);
    let after = source
        .keep_indexed(
            Part {
                hash: blob.hash,
                bytes: blob.bytes,
            },
            lie.into(),
        )
        .await;
    let first = sent(&source, &target);
    let progress = target.bring(&after, &[whole(source.id())]).await;
    assert!(disk_content(&target, &after).await == new);
    assert_eq!(progress.bytes_done, after.bytes());
    let moved = sent(&source, &target) - first;
    let most = 20 * (GROUP + 2 * PROOF) + index_bytes(&after) + 16 * PROOF;
    assert!(moved <= most, "{moved} bytes moved where {most} should do");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_sends_single_wrong_blocks_is_detected() {
    let [honest, target] = members().await;
    let lying = open_transport(SecretKey::generate()).await;
    introduce(&[&honest.transport, &target.transport, &lying]);
    lying.serve(vec![(
        Protocol::Blobs,
        corrupting_proxy(lying.clone(), honest.id()),
    )]);
    let old = random(51, 16 * MIB);
    let mut new = old.clone();
    new.chunks_mut(GROUP as usize)
        .for_each(|group| group[..BLOCK].iter_mut().for_each(|byte| *byte ^= 1));
    let before = honest.import_indexed(&old).await;
    target.bring(&before, &[whole(honest.id())]).await;
    let after = honest.import_indexed(&new).await;
    target
        .bring(&after, &[whole(lying.id()), whole(honest.id())])
        .await;
    assert!(disk_content(&target, &after).await == new);
    let peer_scores = target.images.peer_scores();
    assert!(
        peer_scores[&lying.id()].hash_mismatches >= 1
            && peer_scores[&honest.id()].hash_mismatches == 0,
        "{peer_scores:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_groups_are_neither_read_nor_requested() {
    let [source, target, other] = members().await;
    let content = random(52, 4 * MIB);
    let manifest = source.import_disk(&content).await;
    let disk = disk_of(&manifest).part;
    target.images.keep(manifest.id(), &manifest).await.unwrap();
    let group = ChunkRanges::bytes(MIB as u64..MIB as u64 + GROUP);
    let block = 2 * MIB as u64..(2 * MIB + BLOCK) as u64;
    let ranges = group | ChunkRanges::bytes(block.clone());
    let mut items = Vec::new();
    Subtree::whole(disk.bytes).encode(&Bytes::copy_from_slice(&content), &mut items);
    items.retain_mut(|item| match item {
        BaoContentItem::Parent(_) => true,
        BaoContentItem::Leaf(leaf) => {
            // Of the second group, only one block is written.
            let is_block = leaf.offset == block.start;
            leaf.data
                .truncate(if is_block { BLOCK } else { leaf.data.len() });
            is_block || leaf.offset == MIB as u64
        }
    });
    Writer::new(&target.images.inner.store, disk)
        .write(items)
        .await
        .unwrap();
    assert_eq!(target.images.present(disk.hash).ranges, ranges);
    let arriving = target.images.open_partial(disk);
    eventually("a group is present", async || {
        arriving.has(&(MIB as u64..MIB as u64 + GROUP))
    })
    .await;
    assert!(!arriving.has(&block));
    // Peers could not verify a part of a group.
    let part = Holder {
        is_whole: false,
        ..whole(target.id())
    };
    other.bring(&manifest, &[part, whole(source.id())]).await;
    assert_eq!(
        other
            .images
            .peer_scores()
            .get(&target.id())
            .map_or(0, |peer_score| peer_score.failures),
        0
    );
}

/// Environment variable with the child's task as JSON: a directory, the source's address, the manifest, and the number
/// of bytes to receive before it dies.
const TASK: &str = "BLIXARD_TEST_REUSE";

/// Task of the process that the test below starts: it fetches, and kills itself once the given number of bytes has
/// arrived.
async fn reuse_and_die(task: &str) {
    let (dir, source, manifest, bytes): (PathBuf, PeerAddress, Manifest, u64) =
        serde_json::from_str(task).unwrap();
    let node = TestNode::start_in(
        &dir.join("images"),
        load_or_create_key(&dir.join("key")).unwrap(),
    )
    .await;
    node.transport.learn(&source);
    let here = node.images.local_bytes(&manifest);
    let progress = watch::Sender::<Progress>::default();
    let mut seen = progress.subscribe();
    let sources = [source.endpoint];
    // If the fetch is complete before this notices, the process dies then.
    tokio::select! {
        ended = node.fetch_from(&manifest, &sources, &progress) => ended.unwrap(),
        seen = seen.wait_for(|progress| progress.bytes_done >= here + bytes) => drop(seen.unwrap()),
    }
    let Progress {
        bytes_received,
        bytes_reused,
        ..
    } = *progress.borrow();
    std::fs::write(
        dir.join("counts"),
        serde_json::to_string(&(bytes_received, bytes_reused)).unwrap(),
    )
    .unwrap();
    kill(Pid::this(), Signal::SIGKILL).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_while_local_content_is_copied_cause_few_duplicate_bytes() {
    /// Bytes that arrive in each run: first content that has to be fetched, then content that is on the node.
    const LIVES: [usize; 5] = [3 * MIB, 3 * MIB, 3 * MIB, 4 * MIB, 4 * MIB];
    /// Verified bytes that one kill may lose.
    const LOST_MAX: u64 = 128 << 10;
    if let Ok(task) = std::env::var(TASK) {
        return reuse_and_die(&task).await;
    }
    let source = TestNode::start().await;
    let old = random(40, 24 * MIB);
    let mut new = old.clone();
    // One block of every second group has to be fetched, which makes 3 MiB.
    new.chunks_mut(2 * GROUP as usize).for_each(|groups| {
        groups[BLOCK..2 * BLOCK]
            .iter_mut()
            .for_each(|byte| *byte ^= 1)
    });
    let before = source.import_indexed(&old).await;
    let after = source.import_indexed(&new).await;
    let temp = tempfile::tempdir().unwrap();
    let key = load_or_create_key(&temp.path().join("key")).unwrap();
    source
        .transport
        .access()
        .set_members([source.id(), key.id()]);
    let target = TestNode::start_in(&temp.path().join("images"), key.clone()).await;
    target.transport.learn(&source.transport.address());
    target.bring(&before, &[whole(source.id())]).await;
    target.stop().await;
    source.images.limits().set(
        None,
        Rates {
            up_bytes_per_s: Some(4 << 20),
            ..Rates::default()
        },
    );
    let mut received = 0;
    let mut reused = 0;
    for (life, bytes) in LIVES.iter().enumerate() {
        let task = serde_json::to_string(&(temp.path(), source.transport.address(), &after, bytes))
            .unwrap();
        let name = "tests::reusing::kills_while_local_content_is_copied_cause_few_duplicate_bytes";
        let child = tokio::process::Command::new(std::env::current_exe().unwrap())
            .args([name, "--exact", "--nocapture"])
            .env(TASK, task)
            .kill_on_drop(true)
            .output();
        let child = in_time(child).await.unwrap();
        assert_eq!(
            child.status.signal(),
            Some(9),
            "life {life}: {}",
            String::from_utf8_lossy(&child.stderr)
        );
        let text = std::fs::read_to_string(temp.path().join("counts")).unwrap();
        let (fetched, copied): (u64, u64) = serde_json::from_str(&text).unwrap();
        received += fetched;
        reused += copied;
    }
    assert!(
        received > 0 && reused > 0,
        "the process was not killed in both phases: {received}, {reused}"
    );

    let target = TestNode::start_in(&temp.path().join("images"), key).await;
    target.transport.learn(&source.transport.address());
    let progress = target.bring(&after, &[whole(source.id())]).await;
    assert!(disk_content(&target, &after).await == new);
    assert!(target.images.is_complete(&after).await);
    let fresh = (new.len() as u64).div_ceil(2 * GROUP) * BLOCK as u64 + index_bytes(&after);
    let twice = (received + progress.bytes_received).saturating_sub(fresh);
    assert!(
        twice <= LIVES.len() as u64 * LOST_MAX,
        "{twice} bytes were received twice"
    );
    target.stop().await;
}
