//! Tests of documents on a disk that is full or fails.

use blixard_core::{BlobHash, ShareId};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::*;
use blixard_runtime::private_file::write_private;

/// Environment variable of a process that runs a single test.
const ALONE: &str = "BLIXARD_TEST_ALONE";

/// Returns true in a process that runs only this test. In any other process, it starts one and checks that the test
/// passes there. The limit on file sizes applies to a whole process, so these tests cannot share one.
async fn is_alone(test: &str) -> bool {
    if std::env::var(ALONE).is_ok() {
        return true;
    }
    let name = format!("documents::tests::disk::{test}");
    // Without the trap, a write beyond the limit would kill the process.
    let child = tokio::process::Command::new("sh")
        .args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\""])
        .arg(std::env::current_exe().unwrap())
        .args([name.as_str(), "--exact", "--nocapture"])
        .env(ALONE, "1")
        .kill_on_drop(true)
        .output();
    let child = tokio::time::timeout(TIMEOUT * 2, child)
        .await
        .expect("the test process does not end")
        .unwrap();
    let is_passed =
        child.status.success() && String::from_utf8_lossy(&child.stdout).contains("1 passed");
    assert!(is_passed, "{}", String::from_utf8_lossy(&child.stderr));
    false
}

/// Removes or sets the limit on file sizes that makes the store's writes fail.
fn limit_file_size(is_limited: bool) {
    let (_, longest) = getrlimit(Resource::RLIMIT_FSIZE).unwrap();
    setrlimit(
        Resource::RLIMIT_FSIZE,
        if is_limited { 4096 } else { longest },
        longest,
    )
    .unwrap();
}

#[tokio::test]
async fn a_store_that_failed_after_a_disk_error_is_detected() {
    if !is_alone("a_store_that_failed_after_a_disk_error_is_detected").await {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    a.set("one", "1").await;
    limit_file_size(true);
    a.documents
        .set(&config(), &name("one"), b"2".to_vec())
        .await
        .expect_err("the write exceeds the limit");
    // The store stays closed although the disk has free space again.
    limit_file_size(false);
    let failed = tokio::time::timeout(TIMEOUT, a.documents.failed()).await;
    failed.expect("the failed store was not detected");
    a.stop().await;
}

#[tokio::test]
async fn entries_in_a_backup_are_restored_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    a.set("one", "1").await;
    // Leaves the files of a node that ended while it corrected the times of a document.
    let inner = &a.documents.inner;
    let space = a.documents.space(&config()).await.unwrap();
    let all = a.documents.signed_entries(&space).await.unwrap();
    let backup_path = a.documents.backup_path(&space);
    write_private(&backup_path, &postcard::to_vec(&all).unwrap()).unwrap();
    inner.store.close(space.id).await.unwrap();
    inner.store.drop_replica(space.id).await.unwrap();
    inner.store.flush_store().await.unwrap();
    let (dir, key) = a.stop().await;

    let a = TestNode::start_as(&dir, key).await;
    introduce(&[&a]);
    a.has("one", Some("1")).await;
    let removed = async {
        while backup_path.exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, removed)
        .await
        .expect("the backup was not removed");
    a.stop().await;
}

#[tokio::test]
async fn a_write_that_is_lost_during_a_read_is_not_acknowledged() {
    if !is_alone("a_write_that_is_lost_during_a_read_is_not_acknowledged").await {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    a.set("one", "1").await;
    let space = a.documents.space(&config()).await.unwrap();
    let key = name("lost");
    limit_file_size(true);
    // The store receives both requests before it finishes the first, and flushes new entries when it begins the second.
    let writing = a
        .documents
        .write(&space, &key, None, Some((BlobHash([7; 32]), 1)));
    let (written, read) = tokio::join!(biased; writing, a.documents.entries_of(&space));
    limit_file_size(false);
    // The node's own scan may have come between both requests, and received the error instead.
    assert!(
        read.unwrap_or_default()
            .iter()
            .all(|entry| entry.key != key),
        "the write was within the limit"
    );
    written.expect_err("the lost write was acknowledged");
    a.stop().await;
}

#[tokio::test]
async fn a_ticket_works_again_when_its_unreadable_record_is_fetched() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a, &b]);
    let nodes = vec![a.transport.address()];
    let (ticket, _) = a
        .documents
        .share(ShareId([1; 8]), &config(), false, None, nodes)
        .await
        .unwrap();
    until("know the ticket at the other member", async || {
        b.documents.share_of(&ticket.secret).is_some()
    })
    .await;
    for file in std::fs::read_dir(a.dir.join(VALUES)).unwrap() {
        let path = file.unwrap().path();
        std::fs::remove_file(&path).unwrap();
        // A link to itself exists but cannot be read, like a file on a failing disk.
        std::os::unix::fs::symlink(&path, &path).unwrap();
    }
    a.documents.refresh_sharing().await.unwrap();
    // Any change makes the node scan for missing values.
    a.set("one", "1").await;
    until("open the document again", async || {
        a.documents.share_of(&ticket.secret).is_some()
    })
    .await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_deletion_holds_when_its_older_value_arrives_during_the_write() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    let document = config();
    let inner = &a.documents.inner;
    let mut interruptions = 0;
    for round in 0..20 {
        let key = format!("key{round}");
        a.set(&key, "value").await;
        let space = a.documents.space(&document).await.unwrap().id;
        // This read bypasses the protection of deletions.
        let stored = async || {
            let found =
                inner
                    .store
                    .get_exact(space, inner.author.id(), stored_key(&key).into(), true);
            found.await.unwrap().unwrap()
        };
        let older = stored().await;
        let key = name(&key);
        let mut older = Some(older);
        let mut deleting = std::pin::pin!(a.documents.delete(&document, &key));
        let deleted = loop {
            if let std::task::Poll::Ready(deleted) = futures::poll!(&mut deleting) {
                break deleted;
            }
            let is_deleted = stored().await.content_len() == 0;
            if let Some(older) = older.take_if(|_| is_deleted) {
                inner
                    .store
                    .insert_remote(space, older, [1; 32], ContentStatus::Complete)
                    .await
                    .unwrap();
                interruptions += 1;
            }
        };
        assert!(deleted.unwrap().is_deleted());
        assert_eq!(a.get(key.as_str()).await, None);
    }
    assert!(interruptions > 0);
    a.stop().await;
}
