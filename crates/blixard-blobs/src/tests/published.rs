//! Blobs that are published to clients outside of the cluster, and blobs that are not.

use std::collections::BTreeSet;

use iroh_blobs::Hash;
use iroh_blobs::protocol::GetRequest;

use super::*;
use crate::CatalogSecret;

const SECRET: [u8; 32] = [9; 32];

/// Has a node serve these blobs to clients that send the secret.
async fn publisher(node: &TestNode, published: BTreeSet<BlobHash>) {
    let images = node.images.clone();
    let serve = move |connection: blixard_transport::Connection| {
        let images = images.clone();
        let published = published.clone();
        async move {
            let (mut send, mut recv) = connection.accept_bi().await.unwrap();
            if recv.read_to_end(32).await.unwrap() == SECRET {
                send.write_all(&[1]).await.unwrap();
                send.finish().unwrap();
            }
            images
                .serve_published(connection, move |hash| published.contains(&hash))
                .await;
        }
    };
    let handlers = vec![
        (Protocol::Blobs, node.images.handler()),
        (Protocol::Published, blixard_transport::handler(serve)),
    ];
    node.transport.serve(handlers);
}

fn holder(node: &TestNode, secret: [u8; 32]) -> Holder {
    Holder {
        catalog_secret: Some(CatalogSecret(secret)),
        is_whole: false,
        ..whole(node.id())
    }
}

async fn fetch(to: &TestNode, manifest: &Manifest, from: Holder) -> Result<(), FetchError> {
    to.images.keep(manifest.id(), manifest).await.unwrap();
    let (_, holders) = watch::channel(vec![from]);
    in_time(
        to.images
            .fetch(manifest, holders, &watch::Sender::default()),
    )
    .await
}

#[tokio::test]
async fn ticket_holders_can_fetch_only_published_blobs() {
    let a = TestNode::start().await;
    let b = TestNode::start().await;
    // The published blob begins with the hash of the hidden one, like a sequence of hashes that refers to it.
    let hidden = a.import_disk(&random(1, 100_000)).await.parts()[0];
    let mut named = hidden.hash.0.to_vec();
    named.extend(random(2, 3 << 20));
    let public = a.import_disk(&named).await.parts()[0];
    publisher(&a, BTreeSet::from([public.hash])).await;
    b.transport.learn(&a.transport.address());

    let refused = fetch(&b, &disk(public), whole(a.id()))
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("not a member"), "{refused}");
    fetch(&b, &disk(hidden), holder(&a, SECRET))
        .await
        .unwrap_err();
    assert_eq!(b.images.local_bytes(&disk(hidden)), 0);
    fetch(&b, &disk(public), holder(&a, [8; 32]))
        .await
        .unwrap_err();
    assert_eq!(b.images.local_bytes(&disk(public)), 0);

    fetch(&b, &disk(public), holder(&a, SECRET)).await.unwrap();
    assert!(b.content(&disk(public)).await == named);

    // References from a blob to others are not followed.
    let connection = holder(&a, SECRET).connect(&b.transport).await.unwrap();
    for request in [
        GetRequest::all(Hash::from_bytes(public.hash.0)),
        GetRequest::blob(Hash::from_bytes(hidden.hash.0)),
    ] {
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let request = postcard::to_vec(&iroh_blobs::protocol::Request::Get(request)).unwrap();
        send.write_all(&request).await.unwrap();
        send.finish().unwrap();
        let answer = in_time(recv.read_to_end(8 << 20)).await;
        assert!(answer.unwrap_or_default().is_empty());
    }
    a.stop().await;
    b.stop().await;
}
