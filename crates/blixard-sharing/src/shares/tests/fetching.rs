//! Tests of fetches, also of those that were interrupted.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};

use super::super::StagingError;
use super::*;

/// Large enough to interrupt the fetch at the rate below.
const BYTES: usize = 6 << 20;
/// Rate limit in bytes per second. It is low enough that a busy host does not miss the middle of the fetch.
const RATE: u64 = 512 << 10;
/// Most bytes that an interruption may lose: those that are collected before a write, and one piece that is verified
/// together.
const LOST_BYTES_MAX: u64 = (256 << 10) + (16 << 10);

#[tokio::test]
async fn a_fetched_folder_equals_the_shared_one() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    fs::create_dir_all(root.join("a/empty")).unwrap();
    fs::create_dir(root.join("closed")).unwrap();
    let odd = root.join(OsStr::from_bytes(b"odd \xff\n name"));
    for (path, bytes, mode) in [
        (root.join("a/long"), 700_001, 0o640),
        (root.join("a/tool"), 20_000, 0o755),
        (root.join("a-nothing"), 0, 0o604),
        (root.join("closed/secret"), 5, 0o400),
        (odd, 16 << 10, 0o666),
    ] {
        fs::write(&path, random(bytes as u8, bytes)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    }
    symlink("../a-nothing", root.join("a/up")).unwrap();
    symlink("nowhere", root.join("dangling")).unwrap();
    fs::set_permissions(root.join("closed"), Permissions::from_mode(0o511)).unwrap();
    fs::set_permissions(&root, Permissions::from_mode(0o755)).unwrap();
    let ticket = sharer.share(1, &root, None).await;
    let fetched = fetcher
        .fetch(&ticket.to_string().parse().unwrap(), "here", false)
        .await
        .unwrap();
    assert_eq!(
        (fetched.is_folder, fetched.files, fetched.bytes),
        (true, 5, 700_001 + 20_000 + 5 + (16 << 10))
    );
    assert_eq!(fetched.path.file_name().unwrap(), "here");
    assert_eq!(tree(&fetched.path), tree(&root));
    assert_eq!(fetcher.left(), ["here"], "the fetch left other files");
    // A ticket can be used again, and with another target.
    fetcher.fetch(&ticket, "again", false).await.unwrap();
    assert_eq!(tree(&fetcher.path("again")), tree(&root));
}

#[tokio::test]
async fn single_files_can_be_fetched_even_empty_ones() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    for (id, bytes) in [
        (1, 0),
        (2, 1),
        (3, 16 << 10),
        (4, (16 << 10) + 1),
        (5, 1 << 20),
    ] {
        let path = dir.path().join("file");
        fs::write(&path, random(id, bytes)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600 + u32::from(id))).unwrap();
        let ticket = sharer.share(id, &path, None).await;
        let fetched = fetcher
            .fetch(&ticket, &format!("file{id}"), false)
            .await
            .unwrap();
        assert_eq!(
            (fetched.is_folder, fetched.files, fetched.bytes),
            (false, 1, bytes as u64)
        );
        assert_eq!(tree(&fetched.path), tree(&path));
    }
}

#[tokio::test]
async fn an_existing_target_is_replaced_only_on_request() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let folder = folder_with(dir.path(), 1, 1000);
    let ticket = sharer.share(1, &folder, None).await;
    fs::create_dir(fetcher.path("folder")).unwrap();
    fs::write(fetcher.path("folder/own"), "kept").unwrap();
    fs::write(fetcher.path("file"), "kept").unwrap();
    symlink("nowhere", fetcher.path("link")).unwrap();
    for name in ["folder", "file", "link"] {
        let before = tree(fetcher.dir.path());
        let refused = fetcher.fetch(&ticket, name, false).await.unwrap_err();
        assert!(
            matches!(refused, FetchError::Staging(StagingError::Exists(_))),
            "{refused}"
        );
        assert_eq!(tree(fetcher.dir.path()), before);
        fetcher.fetch(&ticket, name, true).await.unwrap();
        assert_eq!(tree(&fetcher.path(name)), tree(&folder));
    }
    assert_eq!(fetcher.left().len(), 3, "{:?}", fetcher.left());
}

#[tokio::test]
async fn a_file_replaces_a_file_but_never_a_folder() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, random(1, 1000)).unwrap();
    let ticket = sharer.share(1, &file, None).await;
    fs::create_dir(fetcher.path("folder")).unwrap();
    fs::write(fetcher.path("folder/own"), "kept").unwrap();
    symlink("folder", fetcher.path("link")).unwrap();
    let before = tree(fetcher.dir.path());
    for (name, is_replacing) in [
        ("folder", false),
        ("folder", true),
        ("folder/", true),
        ("link", true),
    ] {
        let refused = fetcher
            .fetch(&ticket, name, is_replacing)
            .await
            .unwrap_err();
        assert!(
            matches!(refused, FetchError::Staging(StagingError::Folder(_))),
            "{refused}"
        );
        assert_eq!(tree(fetcher.dir.path()), before);
    }
    fs::write(fetcher.path("folder/file"), "old").unwrap();
    fetcher.fetch(&ticket, "folder/file", true).await.unwrap();
    assert_eq!(tree(&fetcher.path("folder/file")), tree(&file));
    assert!(fetcher.path("folder/own").exists());
}

#[tokio::test]
async fn a_replaced_folder_that_cannot_be_removed_is_reported() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let folder = folder_with(dir.path(), 1, 1000);
    let ticket = sharer.share(1, &folder, None).await;
    // Nested so deeply that the path to the innermost folder is too long.
    let half = |name| (0..12).fold(fetcher.path(name), |path, _| path.join("x".repeat(250)));
    fs::create_dir_all(half("here")).unwrap();
    fs::create_dir_all(half("lower")).unwrap();
    fs::rename(fetcher.path("lower"), half("here").join("lower")).unwrap();
    let fetched = fetcher.fetch(&ticket, "here", true).await.unwrap();
    assert_eq!(tree(&fetched.path), tree(&folder));
    assert!(fetched.leftover.unwrap().exists());
    let again = fetcher.fetch(&ticket, "here", true).await.unwrap();
    assert_eq!((tree(&again.path), again.leftover), (tree(&folder), None));
}

#[tokio::test]
async fn folders_replaced_by_killed_fetches_are_removed_by_the_next_one() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let folder = folder_with(dir.path(), 1, 1000);
    let ticket = sharer.share(1, &folder, None).await;
    let names = [
        ".here.17.replaced",
        ".here.18.replaced",
        ".here.own.replaced",
        ".there.17.replaced",
    ];
    for name in names {
        fs::create_dir(fetcher.path(name)).unwrap();
        fs::write(fetcher.path(name).join("some"), "old").unwrap();
    }
    // Looks like another fetch that is moving its folder to the target.
    let second = fs::File::open(fetcher.path(names[1])).unwrap();
    let _held =
        nix::fcntl::Flock::lock(second, nix::fcntl::FlockArg::LockExclusiveNonblock).unwrap();
    for is_replacing in [false, true] {
        fetcher.fetch(&ticket, "here", is_replacing).await.unwrap();
        assert_eq!(
            names.map(|name| fetcher.path(name).exists()),
            [!is_replacing, true, true, true]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_fetch_continues() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let folder = folder_with(dir.path(), 1, BYTES);
    let ticket = sharer.share(1, &folder, None).await;
    let mut before = 0;
    for _ in 0..3 {
        sharer.limit(Some(RATE));
        let there = fetcher
            .fetch_until(&ticket, "here", before + (700 << 10))
            .await;
        assert!(
            there.found_bytes + LOST_BYTES_MAX >= before,
            "{before} bytes were here: {there:?}"
        );
        assert!(
            there.done_bytes < BYTES as u64 && !fetcher.path("here").exists(),
            "{there:?}"
        );
        before = there.done_bytes;
    }
    // The node sends until it has noticed that the last fetch was cancelled.
    eventually("nothing to be sent", || async { sharer.sends_nothing() }).await;
    sharer.limit(None);
    let sent_before = sharer.metrics.shared_bytes.get();
    let fetched = fetcher.fetch(&ticket, "here", false).await.unwrap();
    assert_eq!(tree(&fetched.path), tree(&folder));
    let total = BYTES as u64 + 1;
    assert!(
        fetched.received_bytes <= total - before + LOST_BYTES_MAX,
        "{before} bytes were here: {fetched:?}"
    );
    // The node's own count also contains the listing.
    let sent = sharer.metrics.shared_bytes.get() - sent_before - ticket.listing.bytes;
    assert_eq!(sent, fetched.received_bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_continues_after_a_restart_of_the_node() {
    let temp = tempfile::tempdir().unwrap();
    let key = SecretKey::generate();
    let sharer = Sharer::start_in(temp.path(), key.clone()).await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let folder = folder_with(dir.path(), 1, BYTES);
    let ticket = sharer.share(1, &folder, None).await;
    sharer.limit(Some(RATE));
    let progress = watch::Sender::default();
    let mut seen = progress.subscribe();
    let target = fetcher.path("here");
    let fetching = in_time(fetch_over(
        &fetcher.transport,
        &ticket,
        Some(&target),
        false,
        &progress,
    ));
    let interrupting = async {
        seen.wait_for(|progress| progress.done_bytes >= 1 << 20)
            .await
            .unwrap();
        drop(sharer.stop().await);
        in_time(seen.wait_for(|progress| progress.waits.is_some()))
            .await
            .unwrap();
        // The restarted node has another address, which the fetch has to learn.
        let sharer = Sharer::start_in(temp.path(), key).await;
        fetcher.transport.learn(&sharer.transport.address());
        assert_eq!(
            sharer.shares.list().len(),
            1,
            "the share was lost in the restart"
        );
        sharer
    };
    let (fetched, _sharer) = tokio::join!(fetching, interrupting);
    assert_eq!(tree(&fetched.unwrap().path), tree(&folder));
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_content_of_an_earlier_fetch_is_removed() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let folder = folder_with(dir.path(), 1, BYTES);
    let ticket = sharer.share(1, &folder, None).await;
    sharer.limit(Some(RATE));
    fetcher.fetch_until(&ticket, "here", 1 << 20).await;
    sharer.limit(None);
    let left = fetcher.path(&fetcher.left()[0]).join("big");
    let mut content = fs::read(&left).unwrap();
    content[123_456] ^= 1;
    fs::write(&left, content).unwrap();
    let found = fetcher.fetch(&ticket, "here", false).await.unwrap_err();
    assert!(
        matches!(found, FetchError::Staging(StagingError::Damaged(_))),
        "{found}"
    );
    assert_eq!(
        fetcher.left(),
        [""; 0],
        "the damaged content was not removed"
    );
    let fetched = fetcher.fetch(&ticket, "here", false).await.unwrap();
    assert_eq!(tree(&fetched.path), tree(&folder));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_fetch_to_the_same_target_is_refused() {
    let sharer = Sharer::start().await;
    let fetcher = Fetcher::start().await;
    let dir = tempfile::tempdir().unwrap();
    let folder = folder_with(dir.path(), 1, BYTES);
    let ticket = sharer.share(1, &folder, None).await;
    sharer.limit(Some(RATE / 4));
    let progress = watch::Sender::default();
    let mut seen = progress.subscribe();
    let target = fetcher.path("here");
    let first = in_time(fetch_over(
        &fetcher.transport,
        &ticket,
        Some(&target),
        false,
        &progress,
    ));
    let second = async {
        seen.wait_for(|progress| progress.done_bytes > 0)
            .await
            .unwrap();
        let transport = open_transport(SecretKey::generate()).await;
        let progress = watch::Sender::default();
        let other = in_time(fetch_over(
            &transport,
            &ticket,
            Some(&target),
            false,
            &progress,
        ))
        .await
        .unwrap_err();
        assert!(
            matches!(other, FetchError::Staging(StagingError::InUse(_))),
            "{other}"
        );
        sharer.limit(None);
    };
    let (fetched, ()) = tokio::join!(first, second);
    assert_eq!(tree(&fetched.unwrap().path), tree(&folder));
}
