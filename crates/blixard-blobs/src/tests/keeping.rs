//! Blobs that stay, and blobs that are removed.

use std::io;
use std::os::unix::fs::PermissionsExt;

use blixard_core::Part;

use super::*;
use crate::{BlobError, ImportError};

const MIB: usize = 1 << 20;

async fn open(dir: &Path) -> (Images, Transport) {
    let transport = open_transport(SecretKey::generate()).await;
    let images = Images::open(dir.to_owned(), transport.clone(), CacheMax::Unlimited)
        .await
        .unwrap();
    (images, transport)
}

fn files(dir: &Path) -> usize {
    std::fs::read_dir(dir).unwrap().count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_image_frees_its_files_except_shared_ones() {
    let node = TestNode::start().await;
    let own = node.import(&random(1, MIB)).await;
    let shared = node.import(&random(2, MIB)).await;
    let part = |blob: &ImportedBlob| Part {
        hash: blob.hash,
        bytes: blob.bytes,
    };
    let both = Manifest::Kernel {
        kernel: part(&own),
        initrd: Some(part(&shared)),
        root: None,
        cmdline: String::new(),
    };
    let one = disk(part(&shared));
    for manifest in [&both, &one] {
        node.images.keep(manifest.id(), manifest).await.unwrap();
    }
    let [own, shared] = [own, shared].map(|guarded| guarded.hash);
    assert_eq!(node.images.kept(), [both.id(), one.id()].into());
    let path = node.images.path(own).await.unwrap();

    node.images.drop_image(both.id()).await.unwrap();
    eventually("the file is removed", || async { !path.exists() }).await;
    assert_eq!(node.images.kept(), [one.id()].into());
    assert!(matches!(
        node.images.path(own).await,
        Err(BlobError::NotWhole(_))
    ));
    assert!(node.images.is_complete(&one).await);
    assert!(node.images.path(shared).await.unwrap().exists());

    node.images.drop_image(one.id()).await.unwrap();
    eventually("no file is left", || async {
        files(&node.dir.join("data")) == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_blobs_are_removed_and_all_parts_of_images_stay() {
    let node = TestNode::start().await;
    let indexed = node.import_indexed(&random(7, 2 * MIB)).await;
    let [kernel, initrd, root, unused] = [8, 9, 10, 11].map(|seed| random(seed, MIB));
    let blobs = [
        node.import(&kernel).await,
        node.import(&initrd).await,
        node.import(&root).await,
    ];
    let [kernel, initrd, root] = [0, 1, 2].map(|of| Part {
        hash: blobs[of].hash,
        bytes: blobs[of].bytes,
    });
    let root = DiskPart {
        part: root,
        format: DiskFormat::Raw,
        virtual_bytes: root.bytes,
        chunks: None,
    };
    let whole = Manifest::Kernel {
        kernel,
        initrd: Some(initrd),
        root: Some(root),
        cmdline: String::new(),
    };
    node.images.keep(whole.id(), &whole).await.unwrap();
    let gone = node
        .images
        .path(node.import(&unused).await.hash)
        .await
        .unwrap();
    // From here on, only the list on disk keeps the blobs.
    drop(blobs);
    node.images.collect().await;
    eventually("the unused blob is removed", || async { !gone.exists() }).await;
    for manifest in [&indexed, &whole] {
        assert!(
            node.images.is_complete(manifest).await,
            "{:?}",
            manifest.parts()
        );
        assert!(!node.content(manifest).await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_imports_are_removed_and_guarded_ones_stay() {
    let dir = tempfile::tempdir().unwrap();
    let (images, _transport) = open(dir.path()).await;
    let guarded = images.import(chunks(&random(1, MIB))).await.unwrap();
    let given_up = images.import(chunks(&random(2, MIB))).await.unwrap();
    let path = images.path(given_up.hash).await.unwrap();
    drop(given_up);
    eventually("the cancelled import is removed", || async {
        !path.exists()
    })
    .await;
    assert!(images.path(guarded.hash).await.unwrap().exists());

    // An image keeps the blob before the guard is dropped.
    let manifest = disk(Part {
        hash: guarded.hash,
        bytes: guarded.bytes,
    });
    images.keep(manifest.id(), &manifest).await.unwrap();
    drop(guarded);
    let marker = images.import(chunks(&random(3, MIB))).await.unwrap();
    let path = images.path(marker.hash).await.unwrap();
    drop(marker);
    eventually("a later search has run", || async { !path.exists() }).await;
    assert!(images.is_complete(&manifest).await);
    images.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn files_are_read_only_and_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let content = random(4, 3 * MIB);
    let (images, _transport) = open(dir.path()).await;
    let blob = images.import(chunks(&content)).await.unwrap();
    let manifest = disk(Part {
        hash: blob.hash,
        bytes: blob.bytes,
    });
    images.keep(manifest.id(), &manifest).await.unwrap();
    let path = images.path(blob.hash).await.unwrap();
    assert!(path.is_absolute());
    assert_eq!(
        std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o444
    );
    let again = images.import(chunks(&content)).await.unwrap();
    assert_eq!(
        (again.hash, files(&dir.path().join("temp"))),
        (blob.hash, 0),
        "the same bytes are the same blob"
    );
    assert_eq!(images.path(blob.hash).await.unwrap(), path);
    images.close();
    // A crash may leave such files.
    let orphan = dir
        .path()
        .join("data")
        .join(format!("{}.data", blake3::hash(b"unused")));
    let unfinished = dir.path().join("temp/0123.temp");
    std::fs::write(&orphan, b"left over").unwrap();
    std::fs::write(&unfinished, b"left over").unwrap();

    let (images, _transport) = open(dir.path()).await;
    assert!(!orphan.exists() && !unfinished.exists());
    assert_eq!(images.kept(), [manifest.id()].into());
    assert!(images.is_complete(&manifest).await);
    assert!(std::fs::read(images.path(blob.hash).await.unwrap()).unwrap() == content);
    images.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsealed_blob_is_verified_before_it_is_sealed() {
    let node = TestNode::start().await;
    let good = node.import_disk(&random(5, MIB)).await;
    let bad = node.import_disk(&random(6, MIB)).await;
    for manifest in [&good, &bad] {
        let path = node.images.path(manifest.parts()[0].hash).await.unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(!node.images.is_complete(manifest).await);
        if manifest == &bad {
            // A power loss has this effect on a file whose content had not reached the disk.
            std::fs::write(&path, vec![0; MIB]).unwrap();
        }
    }
    node.fetch(&good, &[]).await.unwrap();
    assert!(node.images.is_complete(&good).await);
    assert!(matches!(
        node.fetch(&bad, &[]).await,
        Err(FetchError::Damaged(_))
    ));
    assert!(!node.images.is_complete(&bad).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_blob_is_damaged_and_its_rest_is_fetched_again() {
    let [source, target] = members().await;
    let manifest = source.import_disk(&random(9, MIB)).await;
    target.fetch(&manifest, &[&source]).await.unwrap();
    let hash = manifest.parts()[0].hash;
    let path = target.images.path(hash).await.unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    std::fs::OpenOptions::new()
        .write(true)
        .open(&path)
        .unwrap()
        .set_len(MIB as u64 / 2)
        .unwrap();
    // The next process knows no other length than that of the file.
    let (images, transport) = open(&target.dir).await;
    let target = TestNode {
        images,
        transport,
        dir: target.dir.clone(),
        _temp: None,
    };
    source
        .transport
        .access()
        .set_members([source.id(), target.id()]);
    introduce(&[&source.transport, &target.transport]);
    let failed = target.fetch(&manifest, &[&source]).await;
    assert!(matches!(failed, Err(FetchError::Damaged(_))), "{failed:?}");
    let fetched = target.fetch(&manifest, &[&source]).await.unwrap();
    assert!(target.images.is_complete(&manifest).await);
    assert_eq!(
        fetched.bytes_received,
        MIB as u64 / 2,
        "intact content is fetched again"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blob_wrongly_marked_as_damaged_is_restored_by_verification() {
    let node = TestNode::start().await;
    let manifest = node.import_disk(&random(10, MIB)).await;
    let part = manifest.parts()[0];
    let path = node.images.path(part.hash).await.unwrap();
    let away = path.with_extension("away");
    // Simulate a disk that fails for a moment.
    std::fs::rename(&path, &away).unwrap();
    assert!(matches!(
        node.images.verify(part, |_| ()).await,
        Err(BlobError::Damaged { .. })
    ));
    assert!(!node.images.is_complete(&manifest).await);
    std::fs::rename(&away, &path).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    node.images.verify(part, |_| ()).await.unwrap();
    assert!(node.images.is_complete(&manifest).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_import_leaves_no_files() {
    let node = TestNode::start().await;
    let nothing = node
        .images
        .import(futures::stream::iter([Ok(Bytes::new())]))
        .await;
    assert!(matches!(nothing, Err(ImportError::Empty)));
    let broken = || io::Error::new(io::ErrorKind::ConnectionReset, "the client went away");
    let some = chunks(&random(7, MIB)).chain(futures::stream::iter([Err(broken())]));
    match node.images.import(some).await {
        Err(ImportError::Source(error)) => assert_eq!(error.kind(), io::ErrorKind::ConnectionReset),
        other => panic!("{other:?}"),
    }
    let endless = chunks(&random(8, MIB)).chain(futures::stream::pending());
    let given_up =
        tokio::time::timeout(Duration::from_millis(200), node.images.import(endless)).await;
    assert!(given_up.is_err());
    eventually("no file is left", || async {
        files(&node.dir.join("temp")) == 0
    })
    .await;
    assert_eq!(files(&node.dir.join("data")), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_gives_the_blob_of_its_content_unless_a_piece_is_refused() {
    use std::io::{Seek, Write};

    let node = TestNode::start().await;
    let content = [random(12, MIB + 5), vec![0; 2 * MIB], random(13, 7)].concat();
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&content).unwrap();
    let refuse = |_| std::future::ready(Err(io::Error::other("no room")));
    let refused = node
        .images
        .import_file(file.try_clone().unwrap(), refuse)
        .await;
    assert!(matches!(refused, Err(ImportError::Source(_))) && files(&node.dir.join("data")) == 0);

    let mut admitted = 0;
    let admit = |bytes| {
        admitted += bytes;
        std::future::ready(Ok(()))
    };
    let blob = node
        .images
        .import_file(file.try_clone().unwrap(), admit)
        .await
        .unwrap();
    assert_eq!(
        (blob.hash.0, admitted),
        (*blake3::hash(&content).as_bytes(), content.len())
    );
    assert!(std::fs::read(node.images.path(blob.hash).await.unwrap()).unwrap() == content);
    assert_eq!(file.stream_position().unwrap(), content.len() as u64);
}
