//! Images that one cluster publishes and another one pulls.

use blixard_core::{AuditOperation, BlobHash, DocumentName, ImageName, NodeId};
use blixard_node::Node;
use blixard_node::api::{
    Client, CreateDocumentShare, DocumentTicket, FaultKind, ImageView, PublishImage, PullImage,
    PullView, TransferOrder,
};
use blixard_node::transport::{Protocol, Registry, SecretKey};
use iroh_blobs::Hash;
use iroh_blobs::protocol::GetRequest;

use crate::bench::{Bench, endpoint, fault, import, kernel, until, until_phase, vm};

fn name(text: &str) -> ImageName {
    text.parse().unwrap()
}

fn upstream() -> DocumentName {
    "upstream".parse().unwrap()
}

async fn ticket(client: &Client) -> (blixard_core::ShareId, String) {
    let request = CreateDocumentShare {
        write: false,
        ttl_ms: None,
    };
    let created = client
        .share_document(&DocumentName::catalog(), request)
        .await
        .unwrap();
    (created.share.id, created.ticket)
}

/// Returns the names of the images in the followed catalog.
async fn seen(client: &Client) -> Vec<String> {
    let catalogs = client.catalogs().await.unwrap();
    let images = catalogs
        .into_iter()
        .filter(|catalog| catalog.name == upstream())
        .flat_map(|catalog| catalog.images);
    images.map(|image| image.name.to_string()).collect()
}

async fn pull(client: &Client, image: &str, asked: &PullImage) -> PullView {
    client
        .pull_image(&upstream(), &name(image), asked)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_published_image_can_be_pulled_from_any_holder() {
    let theirs = Bench::new();
    let ours = Bench::new();
    let (_, mut nodes, first) = theirs.three().await;
    let (_, _node, client) = ours.one(&[]).await;
    let tiny = import(&first, "tiny", kernel(1, 3 << 20)).await;
    let hidden = import(&first, "hidden", kernel(2, 4096)).await;
    let note = PublishImage {
        note: Some("of May".to_owned()),
    };
    assert_eq!(
        fault(first.publish_image(&name("none"), &note).await).0,
        FaultKind::NotFound
    );
    first.publish_image(&tiny.name, &note).await.unwrap();
    let (share, ticket) = ticket(&first).await;
    let write = CreateDocumentShare {
        write: true,
        ttl_ms: None,
    };
    let (kind, message) = fault(first.share_document(&DocumentName::catalog(), write).await);
    assert!(
        kind == FaultKind::Conflict && message.contains("for writing"),
        "{message}"
    );

    client.join_document(&upstream(), &ticket).await.unwrap();
    until("the image to be listed", async || {
        seen(&client).await == ["tiny"]
    })
    .await;
    let listed = client.catalogs().await.unwrap().remove(0).images.remove(0);
    assert_eq!(
        (listed.id, listed.bytes, listed.note.as_deref()),
        (tiny.id, 3 << 20, Some("of May"))
    );
    let unpublished = client
        .pull_image(
            &upstream(),
            &hidden.name,
            &PullImage {
                name: None,
                again: false,
            },
        )
        .await;
    assert_eq!(fault(unpublished).0, FaultKind::NotFound);
    let unknown = client
        .pull_image(
            &"config".parse().unwrap(),
            &tiny.name,
            &PullImage {
                name: None,
                again: false,
            },
        )
        .await;
    assert_eq!(fault(unknown).0, FaultKind::NotFound);

    // The node that published the image and made the ticket stops. Another node has a copy, and the catalog names it.
    let second = theirs.client(&nodes[1]).await;
    until("another node to have a copy", async || {
        first.image(&tiny.name).await.unwrap().holders.len() > 1
    })
    .await;
    until("another node to know the ticket", async || {
        let shares = second
            .document_shares(&DocumentName::catalog())
            .await
            .unwrap();
        shares.iter().any(|known| known.id == share)
    })
    .await;
    until("all nodes to be in the catalog", async || {
        let nodes = client.entries(&upstream(), "nodes/", false).await.unwrap();
        nodes.iter().filter(|entry| entry.here).count() == 3
    })
    .await;
    nodes.remove(0).shutdown().await;
    let mut asked = PullImage {
        name: Some(name("small")),
        again: false,
    };
    until("the image to be pulled", async || {
        let pulled = pull(&client, "tiny", &asked).await;
        asked.again = true;
        pulled.here
    })
    .await;
    let small = client.image(&name("small")).await.unwrap();
    assert_eq!(
        (small.id, small.manifest, small.holders),
        (tiny.id, tiny.manifest, vec![NodeId(1)])
    );
    client.create_vm(&vm("web", "small")).await.unwrap();
    until_phase(&client, "web", "running").await;
    let (kind, message) = fault(
        client
            .pull_image(
                &upstream(),
                &tiny.name,
                &PullImage {
                    name: None,
                    again: false,
                },
            )
            .await,
    );
    assert!(
        kind == FaultKind::Conflict && message.contains("small"),
        "{message}"
    );

    // The image is withdrawn and the catalog no longer followed. The pulled image stays.
    second.withdraw_image(&tiny.name).await.unwrap();
    until("the image to be removed from the catalog", async || {
        seen(&client).await.is_empty()
    })
    .await;
    client.leave_document(&upstream()).await.unwrap();
    assert!(client.catalogs().await.unwrap().is_empty());
    assert_eq!(client.images().await.unwrap().len(), 1);
    assert!(
        second
            .images()
            .await
            .unwrap()
            .iter()
            .all(|image| image.name.as_str() != "small"),
        "the other cluster has the pulled image"
    );
    until("both requests to be in the audit trail", async || {
        let trail = client.audit(1000).await.unwrap();
        let reported = trail
            .into_iter()
            .filter(|entry| entry.object == "upstream")
            .map(|entry| entry.deed);
        reported.collect::<Vec<_>>()
            == [AuditOperation::JoinDocument, AuditOperation::LeaveDocument]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_survives_restarts_and_can_be_cancelled() {
    let theirs = Bench::new();
    let ours = Bench::new();
    let (their_config, their_node, first) = theirs.one(&[]).await;
    let (config, node, client) = ours.one(&[]).await;
    let tiny = import(&first, "tiny", kernel(1, 1 << 20)).await;
    first
        .publish_image(&tiny.name, &PublishImage { note: None })
        .await
        .unwrap();
    let (share, ticket) = ticket(&first).await;
    client.join_document(&upstream(), &ticket).await.unwrap();
    until("the catalog to arrive", async || {
        let nodes = client
            .entries(&upstream(), "nodes/", false)
            .await
            .unwrap_or_default();
        seen(&client).await == ["tiny"] && nodes.iter().any(|entry| entry.here)
    })
    .await;
    their_node.shutdown().await;
    pull(
        &client,
        "tiny",
        &PullImage {
            name: None,
            again: false,
        },
    )
    .await;
    let again = PullImage {
        name: None,
        again: true,
    };
    until("the pull to report a failure", async || {
        let pulled = pull(&client, "tiny", &again).await;
        pulled
            .failure
            .is_some_and(|failure| failure.contains("reached"))
    })
    .await;
    let queued = client.transfers().await.unwrap().remove(0).transfers;
    assert_eq!(
        (queued[0].image.as_str(), queued[0].priority.as_str()),
        ("tiny", "operator")
    );

    // The fetch is cancelled and requested again.
    client
        .order_transfer(&tiny.name, None, TransferOrder::Cancel)
        .await
        .unwrap();
    let (kind, message) = fault(client.pull_image(&upstream(), &tiny.name, &again).await);
    assert!(
        kind == FaultKind::Conflict && message.contains("cancelled"),
        "{message}"
    );
    // Each order holds when it is answered, so the next one may follow at once.
    for _ in 0..20 {
        assert_eq!(client.transfers().await.unwrap().remove(0).transfers, []);
        pull(
            &client,
            "tiny",
            &PullImage {
                name: None,
                again: false,
            },
        )
        .await;
        for order in [
            TransferOrder::Pause,
            TransferOrder::Resume,
            TransferOrder::Cancel,
        ] {
            client
                .order_transfer(&tiny.name, None, order)
                .await
                .unwrap();
        }
    }
    pull(
        &client,
        "tiny",
        &PullImage {
            name: None,
            again: false,
        },
    )
    .await;

    // Both nodes restart.
    node.shutdown().await;
    let node = ours.start(&config).await;
    let client = ours.client(&node).await;
    let their_node = theirs.start(&their_config).await;
    until("the image to be pulled", async || {
        client.image(&tiny.name).await.is_ok()
    })
    .await;
    assert!(pull(&client, "tiny", &again).await.here);

    // A stopped ticket also gives no access to images.
    let first = theirs.client(&their_node).await;
    let other = import(&first, "other", kernel(3, 1 << 20)).await;
    first
        .publish_image(&other.name, &PublishImage { note: None })
        .await
        .unwrap();
    until("the other image to be listed", async || {
        seen(&client).await == ["other", "tiny"]
    })
    .await;
    first
        .stop_document_share(&DocumentName::catalog(), share)
        .await
        .unwrap();
    pull(
        &client,
        "other",
        &PullImage {
            name: None,
            again: false,
        },
    )
    .await;
    until("the pull to be refused", async || {
        let pulled = pull(&client, "other", &again).await;
        pulled
            .failure
            .is_some_and(|failure| failure.contains("is not valid here"))
    })
    .await;
    client.leave_document(&upstream()).await.unwrap();
    until("the pull to end", async || {
        client
            .transfers()
            .await
            .unwrap()
            .remove(0)
            .transfers
            .is_empty()
            && client.images().await.unwrap().len() == 1
    })
    .await;
}

/// Requests a blob by its hash with the given secret, in the iroh-blobs protocol, from an endpoint that the cluster
/// does not know. Returns the number of bytes in the answer, or `None` when the node rejects the secret.
async fn sent_to_unknown_client(node: &Node, secret: [u8; 32], blob: BlobHash) -> Option<usize> {
    /// First byte of a request for a blob.
    const GET: u8 = 0;
    let unknown_endpoint = endpoint(SecretKey::generate(), node).await;
    let peer = Registry::read(node.registry()).unwrap().endpoint_id;
    let connection = unknown_endpoint
        .connect(peer, Protocol::Published)
        .await
        .unwrap();
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&secret).await.unwrap();
    send.finish().unwrap();
    recv.read_to_end(1)
        .await
        .ok()
        .filter(|answer| answer == &[1])?;
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    let request = postcard::to_vec(&(GET, GetRequest::blob(Hash::from_bytes(blob.0)))).unwrap();
    send.write_all(&request).await.unwrap();
    send.finish().unwrap();
    let mut answer = Vec::new();
    // A reset ends the read with an error. The bytes before it are counted.
    let _ = tokio::io::AsyncReadExt::read_to_end(&mut recv, &mut answer).await;
    Some(answer.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catalog_ticket_gives_access_only_to_published_images() {
    let bench = Bench::new();
    let (_, node, client) = bench.one(&[]).await;
    let tiny = import(&client, "tiny", kernel(1, 1 << 20)).await;
    let hidden = import(&client, "hidden", kernel(2, 1 << 20)).await;
    client
        .publish_image(&tiny.name, &PublishImage { note: None })
        .await
        .unwrap();
    let (share, ticket) = ticket(&client).await;
    let secret = ticket.parse::<DocumentTicket>().unwrap().secret;
    let blob = |image: &ImageView| {
        image
            .manifest
            .parts()
            .last()
            .expect("every image has a part")
            .hash
    };
    let sent = sent_to_unknown_client(&node, secret, blob(&tiny)).await;
    assert!(sent.is_some_and(|bytes| bytes > 1 << 20), "{sent:?}");
    assert_eq!(
        sent_to_unknown_client(&node, secret, blob(&hidden)).await,
        Some(0),
        "the image was not published"
    );
    assert_eq!(
        sent_to_unknown_client(&node, [7; 32], blob(&tiny)).await,
        None,
        "the secret is not valid"
    );
    // The ticket of another document gives no access to images.
    let config = client
        .share_document(
            &DocumentName::config(),
            CreateDocumentShare {
                write: false,
                ttl_ms: None,
            },
        )
        .await;
    let other = config
        .unwrap()
        .ticket
        .parse::<DocumentTicket>()
        .unwrap()
        .secret;
    assert_eq!(
        sent_to_unknown_client(&node, other, blob(&tiny)).await,
        None,
        "the ticket is for another document"
    );

    client.withdraw_image(&tiny.name).await.unwrap();
    assert_eq!(
        sent_to_unknown_client(&node, secret, blob(&tiny)).await,
        Some(0),
        "the image was withdrawn"
    );
    client
        .stop_document_share(&DocumentName::catalog(), share)
        .await
        .unwrap();
    assert_eq!(
        sent_to_unknown_client(&node, secret, blob(&tiny)).await,
        None,
        "the ticket was stopped"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_can_be_pulled_right_after_its_catalog_was_followed() {
    let theirs = Bench::new();
    let ours = Bench::new();
    let (_, _their_node, publisher) = theirs.one(&[]).await;
    let (_, _our_node, client) = ours.one(&[]).await;
    let tiny = import(&publisher, "tiny", kernel(1, 4096)).await;
    publisher
        .publish_image(&tiny.name, &PublishImage { note: None })
        .await
        .unwrap();
    let (_, ticket) = ticket(&publisher).await;
    client.join_document(&upstream(), &ticket).await.unwrap();
    pull(
        &client,
        "tiny",
        &PullImage {
            name: None,
            again: false,
        },
    )
    .await;
    until("the image to be added", async || {
        client
            .image(&tiny.name)
            .await
            .is_ok_and(|image| image.id == tiny.id)
    })
    .await;
}
