//! The image cache within its disk limit: eviction, pinned and used images, and damaged copies.

use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_core::{ImageName, NodeId};
use blixard_node::api::{
    AddImage, CachedView, Client, CreateVm, FaultKind, ImageSource, NodeCacheView, QueuedView,
    SetLimits, TransferOrder, VerificationView, VerifiedState,
};

use crate::bench::{Bench, fault, import, kernel, metric, until, until_phase, vm};

const MIB: usize = 1 << 20;

async fn cache(client: &Client, node: u64) -> NodeCacheView {
    client
        .caches()
        .await
        .unwrap()
        .into_iter()
        .find(|view| view.node == NodeId(node))
        .unwrap()
}

async fn cached(client: &Client, node: u64, image: &ImageName) -> Option<CachedView> {
    cache(client, node)
        .await
        .images
        .into_iter()
        .find(|cached| cached.image == *image)
}

async fn holders(client: &Client, image: &ImageName) -> Vec<NodeId> {
    client.image(image).await.unwrap().holders
}

async fn until_held(client: &Client, image: &ImageName, expected: &[u64]) {
    let expected: Vec<NodeId> = expected.iter().copied().map(NodeId).collect();
    until(&format!("{image} to be held by {expected:?}"), async || {
        holders(client, image).await == expected
    })
    .await;
}

/// Returns the largest blob file of a node.
fn blob_of(bench: &Bench, node: u64) -> PathBuf {
    let files = std::fs::read_dir(bench.path(&format!("data{node}")).join("images/data")).unwrap();
    files
        .flatten()
        .max_by_key(|file| file.metadata().unwrap().len())
        .unwrap()
        .path()
}

/// Changes one byte of a read-only file.
fn flip(path: &PathBuf) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o644)).unwrap();
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, MIB as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 1], MIB as u64).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o444)).unwrap();
}

async fn verified(client: &Client, image: &ImageName, node: u64) -> VerificationView {
    let mut view = client.verify(image, Some(NodeId(node))).await.unwrap();
    until("the verification to end", async || {
        view = client
            .verification(image, Some(NodeId(node)))
            .await
            .unwrap();
        view.state != VerifiedState::Running
    })
    .await;
    view
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_images_with_other_copies_are_evicted() {
    let bench = Bench::new();
    let mut configs = bench.configs(2, &[("cluster.copies", "1")]);
    // Two of the images fit into this limit, a third does not.
    configs[1].cache.max = "20MiB".parse().unwrap();
    let (nodes, client) = bench.start_all(&configs, 1).await;
    let mut names = Vec::new();
    for mark in 1..=4 {
        names.push(
            import(&client, &format!("image-{mark}"), kernel(mark, 8 * MIB))
                .await
                .name,
        );
    }
    let second = Some(NodeId(2));
    assert_eq!(
        client.pin(&names[0], second, true).await.unwrap(),
        NodeId(2)
    );
    until_held(&client, &names[0], &[1, 2]).await;
    let mut request = vm("web", "image-2");
    request.node = second;
    client.create_vm(&request).await.unwrap();
    until_phase(&client, "web", "running").await;
    until_held(&client, &names[1], &[1, 2]).await;

    // The pinned image and the vm's image cannot be evicted. So the third image is refused, with the reason.
    client
        .order_transfer(&names[2], second, blixard_node::api::TransferOrder::Fetch)
        .await
        .unwrap();
    let mut why = String::new();
    until("the third image to be refused", async || {
        let views = client.transfers().await.unwrap();
        why = views
            .iter()
            .flat_map(|view| &view.transfers)
            .find_map(|transfer| transfer.failure.clone())
            .unwrap_or_default();
        !why.is_empty()
    })
    .await;
    assert!(
        why.contains("cache.max") && why.contains("image cache"),
        "{why}"
    );
    let stays = |cached: Option<CachedView>| cached.unwrap().stays.unwrap_or_default();
    assert_eq!(stays(cached(&client, 2, &names[0]).await), "pinned");
    assert_eq!(stays(cached(&client, 2, &names[1]).await), "used by web");
    let first_says = stays(cached(&client, 1, &names[3]).await);
    assert!(first_says.contains("0 other nodes hold it"), "{first_says}");

    client.pin(&names[0], second, false).await.unwrap();
    until_held(&client, &names[2], &[1, 2]).await;
    until_held(&client, &names[0], &[1]).await;
    until("the usage to be within the limit", async || {
        cache(&client, 2).await.used_bytes <= 20 * MIB as u64
    })
    .await;
    assert_eq!(
        holders(&client, &names[1]).await,
        [NodeId(1), NodeId(2)],
        "a vm uses the image"
    );
    assert_eq!(
        metric(&configs[1], "blixard_cache_evictions_total").await,
        1
    );
    assert!(metric(&configs[1], "blixard_cache_evicted_bytes_total").await >= 8 * MIB as u64);
    assert_eq!(
        metric(&configs[1], "blixard_image_uses_total{image=\"fetched\"}").await,
        1
    );

    // An import needs space as well.
    let at_second = bench.client(&nodes[1]).await;
    let fifth = import(&at_second, "image-5", kernel(5, 8 * MIB)).await.name;
    until_held(&client, &fifth, &[2]).await;
    assert_eq!(
        holders(&client, &names[2]).await,
        [NodeId(1)],
        "the image was not evicted for the import"
    );
    let piece = futures::stream::iter(vec![Ok(bytes::Bytes::from(kernel(6, 8 * MIB)))]);
    let (kind, message) = fault(at_second.upload(piece).await);
    assert!(
        kind == FaultKind::Conflict && message.contains("cache.max"),
        "{message}"
    );

    // An upload that is to be shared needs space in the same way.
    client.delete_image(&fifth).await.unwrap();
    client.fetch_image(&names[2], second, None).await.unwrap();
    until_held(&client, &names[2], &[1, 2]).await;
    let piece = futures::stream::iter(vec![Ok(bytes::Bytes::from(kernel(6, 6 * MIB)))]);
    at_second.upload(piece).await.unwrap();
    until_held(&client, &names[2], &[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_copy_is_replaced_if_another_copy_exists() {
    let bench = Bench::new();
    let (_, _nodes, client) = bench.cluster(2, &[("cluster.copies", "2")], 1).await;
    let content = kernel(7, 4 * MIB);
    let image = import(&client, "big", content.clone()).await.name;
    until_held(&client, &image, &[1, 2]).await;
    let sound = verified(&client, &image, 2).await;
    assert_eq!(
        (sound.state, sound.bytes_done),
        (VerifiedState::Sound, 4 * MIB as u64)
    );

    let path = blob_of(&bench, 2);
    flip(&path);
    let damaged = verified(&client, &image, 2).await;
    assert_eq!(
        (damaged.state, damaged.refetched, damaged.damaged.len()),
        (VerifiedState::Damaged, true, 1)
    );
    until("the copy to be replaced", async || {
        std::fs::read(&path).is_ok_and(|found| found == content)
    })
    .await;
    until_held(&client, &image, &[1, 2]).await;
    let reported = client.events(&Default::default(), 1000).await.unwrap();
    assert!(
        reported
            .iter()
            .any(|event| event.kind == "image dropped" && event.node == Some(NodeId(2))),
        "{reported:?}"
    );
    assert_eq!(
        verified(&client, &image, 2).await.state,
        VerifiedState::Sound
    );

    let bench = Bench::new();
    let (_, _node, client) = bench.one(&[("cache.max", "14MiB")]).await;
    import(&client, "big", content.clone()).await;
    let path = blob_of(&bench, 1);
    flip(&path);
    let only = verified(&client, &image, 1).await;
    assert_eq!(
        (only.state, only.refetched),
        (VerifiedState::Damaged, false)
    );
    until_held(&client, &image, &[]).await;
    let again = verified(&client, &image, 1).await;
    assert_eq!(
        (again.state, again.refetched, again.damaged),
        (VerifiedState::Damaged, false, only.damaged)
    );
    let piece = futures::stream::iter(vec![Ok(bytes::Bytes::from(kernel(8, 12 * MIB)))]);
    assert_eq!(fault(client.upload(piece).await).0, FaultKind::Conflict);
    assert!(
        path.exists(),
        "the last copy was removed, although it is damaged"
    );
    import(&client, "big", content.clone()).await;
    until_held(&client, &image, &[1]).await;
    assert_eq!(
        verified(&client, &image, 1).await.state,
        VerifiedState::Sound
    );
    assert!(std::fs::read(&path).unwrap() == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_with_a_damaged_and_an_unreadable_part_no_longer_counts() {
    let bench = Bench::new();
    let (_, _node, client) = bench.one(&[]).await;
    let mut parts = Vec::new();
    for (mark, mib) in [(1, 4), (2, 2)] {
        let piece = futures::stream::iter(vec![Ok(bytes::Bytes::from(kernel(mark, mib * MIB)))]);
        parts.push(client.upload(piece).await.unwrap().hash);
    }
    let source = ImageSource::Kernel {
        kernel: parts[0],
        initrd: Some(parts[1]),
        root: None,
        cmdline: "console=ttyS0".into(),
    };
    let image = client
        .add_image(&AddImage {
            name: "both".parse().unwrap(),
            source,
        })
        .await
        .unwrap()
        .name;
    until("the copy to be in the cache", async || {
        cached(&client, 1, &image).await.is_some()
    })
    .await;
    let largest = blob_of(&bench, 1);
    flip(&largest);
    // A folder in place of the file cannot be read, which is not the same as damaged content.
    let initrd = largest.with_file_name(format!("{}.data", parts[1]));
    std::fs::remove_file(&initrd).unwrap();
    std::fs::create_dir(&initrd).unwrap();
    assert_eq!(
        verified(&client, &image, 1).await.state,
        VerifiedState::Failed
    );
    until_held(&client, &image, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_collection_frees_the_space_of_deleted_images() {
    let bench = Bench::new();
    let (_, _node, client) = bench.one(&[]).await;
    let image = import(&client, "big", kernel(8, 6 * MIB)).await.name;
    let kept = client.collect(None).await.unwrap();
    assert_eq!((kept.node, kept.freed_bytes), (NodeId(1), 0));
    assert!(kept.used_bytes >= 6 * MIB as u64, "{kept:?}");
    client.delete_image(&image).await.unwrap();
    until("the space to be free", async || {
        client.collect(None).await.unwrap().used_bytes < MIB as u64
    })
    .await;
    let (kind, _) = fault(client.verification(&"nothing".parse().unwrap(), None).await);
    assert_eq!(kind, FaultKind::NotFound);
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
async fn partial_images_are_evicted_first_beginning_with_the_oldest() {
    let bench = Bench::new();
    let mut configs = bench.configs(2, &[("cluster.copies", "1")]);
    configs[1].cache.max = "40MiB".parse().unwrap();
    let (_nodes, client) = bench.start_all(&configs, 1).await;
    let second = Some(NodeId(2));
    let limit = async |down_bytes_per_s| {
        let limits = SetLimits {
            down_bytes_per_s,
            ..SetLimits::default()
        };
        client.set_limits(second, &limits).await.unwrap();
    };
    let whole = import(&client, "whole", kernel(1, MIB)).await.name;
    client.fetch_image(&whole, second, None).await.unwrap();
    until_held(&client, &whole, &[1, 2]).await;
    // At these rates the given number of MiB arrives before the fetch is cancelled.
    let old = import(&client, "old", kernel(2, 36 * MIB)).await.name;
    let young = import(&client, "young", kernel(3, 8 * MIB)).await.name;
    for (image, mib, rate) in [(&old, 12, 2 * MIB), (&young, 1, 128 << 10)] {
        limit(Some(rate as u64)).await;
        client.fetch_image(image, second, None).await.unwrap();
        until("enough content to arrive", async || {
            transfer_of(&client, 2, image)
                .await
                .is_some_and(|transfer| transfer.bytes_done >= (mib * MIB) as u64)
        })
        .await;
        client
            .order_transfer(image, second, TransferOrder::Cancel)
            .await
            .unwrap();
    }
    assert!(
        cache(&client, 2).await.used_bytes >= 14 * MIB as u64,
        "the partial images were removed"
    );

    limit(None).await;
    let large = import(&client, "large", kernel(4, 28 * MIB)).await.name;
    client.fetch_image(&large, second, None).await.unwrap();
    until_held(&client, &large, &[1, 2]).await;
    assert_eq!(
        holders(&client, &whole).await,
        [NodeId(1), NodeId(2)],
        "a complete image was evicted before a partial one"
    );
    assert_eq!(
        metric(&configs[1], "blixard_cache_evictions_total").await,
        1
    );
    limit(Some(128 << 10)).await;
    client.fetch_image(&young, second, None).await.unwrap();
    let mut bytes_done = 0;
    until("the younger transfer to continue", async || {
        bytes_done = transfer_of(&client, 2, &young)
            .await
            .map_or(0, |transfer| transfer.bytes_done);
        bytes_done > 0
    })
    .await;
    assert!(
        bytes_done >= MIB as u64,
        "the transfer lost its content: {bytes_done}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn fetches_back_off_while_no_space_can_be_freed() {
    let bench = Bench::new();
    let mut configs = bench.configs(2, &[("cluster.copies", "1")]);
    let (mut nodes, client) = bench.start_all(&configs, 1).await;
    import(&client, "used", kernel(1, 8 * MIB)).await;
    let late = import(&client, "late", kernel(2, 8 * MIB)).await.name;
    let on_second = |name, image| CreateVm {
        node: Some(NodeId(2)),
        ..vm(name, image)
    };
    client.create_vm(&on_second("web", "used")).await.unwrap();
    until_phase(&client, "web", "running").await;
    nodes.pop().unwrap().shutdown().await;
    // The limit is smaller than the image that the vm uses.
    configs[1].cache.max = "4MiB".parse().unwrap();
    nodes.push(bench.start(&configs[1]).await);
    let asked_at = Instant::now();
    client
        .create_vm(&on_second("waiting", "late"))
        .await
        .unwrap();
    let failures = async || {
        transfer_of(&client, 2, &late)
            .await
            .map_or(0, |transfer| transfer.failures)
    };
    until("five failed attempts", async || failures().await >= 5).await;
    // The retries wait at least half of 1, 2, 4 and 8 seconds.
    assert!(
        asked_at.elapsed() >= Duration::from_millis(7500),
        "{:?}",
        asked_at.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sparse_disk_needs_only_the_space_of_its_content() {
    let bench = Bench::new();
    let mut configs = bench.configs(2, &[("cluster.copies", "1")]);
    configs[1].cache.max = "20MiB".parse().unwrap();
    let (_nodes, client) = bench.start_all(&configs, 1).await;
    let second = Some(NodeId(2));
    let idle = import(&client, "idle", kernel(1, 14 * MIB)).await.name;
    client.fetch_image(&idle, second, None).await.unwrap();
    until_held(&client, &idle, &[1, 2]).await;
    let mut content = vec![0; 48 * MIB];
    content[510..512].copy_from_slice(&[0x55, 0xaa]);
    blake3::Hasher::new()
        .finalize_xof()
        .fill(&mut content[16 * MIB..24 * MIB]);
    let pieces: Vec<std::io::Result<bytes::Bytes>> = content
        .chunks(MIB)
        .map(|piece| Ok(bytes::Bytes::copy_from_slice(piece)))
        .collect();
    let blob = client.upload(futures::stream::iter(pieces)).await.unwrap();
    let source = ImageSource::Disk { disk: blob.hash };
    let sparse = client
        .add_image(&AddImage {
            name: "sparse".parse().unwrap(),
            source,
        })
        .await
        .unwrap()
        .name;
    client.fetch_image(&sparse, second, None).await.unwrap();
    // The used part of the sparse disk fits, but only after the other image was evicted.
    until_held(&client, &sparse, &[1, 2]).await;
    assert_eq!(holders(&client, &idle).await, [NodeId(1)]);
    assert!(cache(&client, 2).await.used_bytes <= 20 * MIB as u64);
}
