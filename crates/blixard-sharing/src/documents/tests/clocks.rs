//! Tests of documents on a node whose clock was ahead.

use blixard_core::ShareId;
use iroh_blobs::Hash;
use iroh_docs::{Record, SignedEntry};

use super::sharing::ticket;
use super::*;
use blixard_runtime::private_file::write_private;

/// One day in microseconds, the unit of the store.
const DAY_US: u64 = 86_400_000_000;

/// Signs an entry like a node whose clock is a day ahead. Without a value, it is a deletion. The store refuses it,
/// because the clock of the test is right.
fn ahead(node: &TestNode, space: &Space, key: &str, value: Option<&[u8]>) -> SignedEntry {
    let stamp = blixard_runtime::clock::now().0 * 1000 + DAY_US;
    let record = value.map_or(Record::empty(stamp), |value| {
        Record::new(Hash::new(value), value.len() as u64, stamp)
    });
    let secret = space.secret.as_ref().unwrap();
    let author = &node.documents.inner.author;
    SignedEntry::from_parts(secret, author, stored_key(key), record)
}

#[tokio::test]
async fn a_key_that_was_deleted_with_a_fast_clock_can_be_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    a.set("key", "value").await;
    a.documents.delete(&config(), &name("key")).await.unwrap();
    let space = a.documents.space(&config()).await.unwrap();
    // The node remembers the deletion from the time at which its clock was ahead.
    a.documents
        .inner
        .deletions
        .lock()
        .restore(&mut [ahead(&a, &space, "key", None)]);
    let refused = a
        .documents
        .set(&config(), &name("key"), b"again".to_vec())
        .await
        .unwrap_err();
    assert!(matches!(refused, DocumentError::ClockBehind), "{refused}");
    a.documents.compare_clock(0);
    until("write the key again", async || {
        a.documents
            .set(&config(), &name("key"), b"again".to_vec())
            .await
            .is_ok()
    })
    .await;
    assert_eq!(a.get("key").await.as_deref(), Some("again"));
    a.stop().await;
}

#[tokio::test]
async fn a_value_that_was_written_with_a_fast_clock_replaces_an_earlier_one() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    // Another member sends this entry again as soon as the document is open.
    a.set("key", "earlier").await;
    let space = a.documents.space(&config()).await.unwrap();
    let exclusive = a.documents.inner.value_lock.write().await;
    a.documents
        .inner
        .values
        .put(b"later".to_vec())
        .await
        .unwrap();
    write_private(&a.documents.backup_path(&space), b"").unwrap();
    let backup_path = vec![ahead(&a, &space, "key", Some(b"later"))];
    a.documents
        .restore_entries(&space, backup_path, blixard_runtime::clock::now(), true)
        .await
        .unwrap();
    drop(exclusive);
    assert_eq!(a.get("key").await.as_deref(), Some("later"));
    a.stop().await;
}

#[tokio::test]
async fn a_node_with_a_wrong_clock_cannot_stop_a_ticket() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a, &b]);
    let ticket = ticket(&a, 1, false, None).await;
    a.documents.compare_clock(3_600_000);
    let refused = a
        .documents
        .stop_share(&config(), ShareId([1; 8]))
        .await
        .unwrap_err();
    assert!(matches!(refused, DocumentError::ClockApart(_)), "{refused}");
    assert!(a.documents.share_of(&ticket.secret).is_some());
    a.documents.compare_clock(0);
    assert!(
        a.documents
            .stop_share(&config(), ShareId([1; 8]))
            .await
            .unwrap()
    );
    a.stop().await;
    b.stop().await;
}
