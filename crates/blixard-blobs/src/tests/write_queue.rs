//! Verified content on its way into the store.

use bao_tree::io::BaoContentItem;

use super::*;
use crate::tree::Subtree;
use crate::write_queue::WriteQueue;

#[tokio::test(flavor = "multi_thread")]
async fn queued_content_is_written_with_and_without_a_waiting_caller() {
    let node = TestNode::start().await;
    let content = Bytes::from(random(1, 3 << 20));
    let bytes = content.len() as u64;
    let mut items = Vec::new();
    let hash = BlobHash(Subtree::whole(bytes).encode(&content, &mut items));
    node.images
        .keep(disk(Part { hash, bytes }).id(), &disk(Part { hash, bytes }))
        .await
        .unwrap();
    let write_queue = WriteQueue::new(&node.images.inner.store, Part { hash, bytes });
    let rest = items.split_off(120);
    let soon = items.split_off(100);
    let push = |items: Vec<BaoContentItem>| {
        items
            .into_iter()
            .map(|item| write_queue.push(item))
            .last()
            .unwrap()
    };
    let present = || node.images.present(hash).total_bytes();
    let mark = push(items);
    assert_eq!(in_time(write_queue.wait_for(mark)).await.unwrap(), mark);
    assert_eq!(present(), mark);
    let mark = push(soon);
    eventually(
        "queued content is written without a waiting caller",
        async || present() == mark,
    )
    .await;
    push(rest);
    drop(write_queue);
    eventually("the rest is written", async || {
        node.images.has(Part { hash, bytes })
    })
    .await;
}
