//! Tests with ticket holders that are slow, send too much or disconnect.

use blixard_core::ShareId;
use iroh_blobs::Hash;
use iroh_docs::{Author, Record, SignedEntry};

use super::sharing::{OTHER, fails, theirs, ticket};
use super::*;
use crate::documents::stored::stored_key;
use crate::documents::sums::sums;
use crate::documents::wire::{Ask, DocumentResponse, Request};
use crate::documents::{DocumentRight, DocumentSize, DocumentTicket, TicketLock};
use blixard_transport::handler;

#[tokio::test]
async fn a_slow_client_does_not_block_other_writers() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a]);
    let ticket = ticket(&a, 1, true, None).await;
    let secret = ticket.space().secret.unwrap();
    let author = Author::from_bytes(&b.key.to_bytes());
    let record = Record::new(
        Hash::new(b"slow"),
        4,
        blixard_runtime::clock::now().0 * 1000,
    );
    let entry = Box::new(SignedEntry::from_parts(
        &secret,
        &author,
        stored_key("slow"),
        record,
    ));
    let head = Request {
        secret: ticket.secret,
        ask: Ask::Give { entry },
    }
    .encode();
    let connection = b
        .transport
        .dial(&a.transport.address(), Protocol::SharedDocuments)
        .await
        .unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(&u16::try_from(head.len()).unwrap().to_le_bytes())
        .await
        .unwrap();
    send.write_all(&head).await.unwrap();
    until("receive the entry without its value", async || {
        let ticket_locks = a.documents.inner.ticket_locks.lock();
        ticket_locks
            .get(&ShareId([1; 8]))
            .is_some_and(|turn| turn.try_lock().is_err())
    })
    .await;
    // To remove each replaced value, the node needs the write lock of `value_lock`. The second value belongs to the
    // ticket.
    let writing = async {
        for turn in 0..5 {
            a.set("key", &format!("turn {turn}")).await;
            until("remove the replaced value", async || a.values() == 2).await;
        }
    };
    tokio::time::timeout(TIMEOUT / 3, writing)
        .await
        .expect("other writers wait for the slow client");
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn an_entry_is_stored_and_counted_even_if_its_client_disconnects() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    let space = a.documents.space(&config()).await.unwrap();
    let secret = space.secret.as_ref().unwrap();
    let author = Author::from_bytes(&[9; 32]);
    let record = Record::new(
        Hash::new(b"given"),
        5,
        blixard_runtime::clock::now().0 * 1000,
    );
    let entry = SignedEntry::from_parts(secret, &author, stored_key("given"), record);
    // The client disconnects while the node holds the write lock of `value_lock`.
    let exclusive = a.documents.inner.value_lock.write().await;
    let turn = TicketLock::default().lock_owned().await;
    let added = DocumentSize {
        keys: 1,
        entries: 1,
        bytes: 5,
    };
    let keeping =
        a.documents
            .store_entry(turn, a.id(), &space, entry, Some(b"given".to_vec()), added);
    tokio::select! {
        biased;
        _ = keeping => panic!("the write lock was not held"),
        () = std::future::ready(()) => {}
    }
    drop(exclusive);
    a.has("given", Some("given")).await;
    assert_eq!(a.documents.size(space.id).bytes, 5);
    a.stop().await;
}

#[tokio::test]
async fn waiting_requests_read_the_document_one_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    let documents = a.documents.clone();
    let space = documents.space(&config()).await.unwrap();
    let turn = documents.inner.comparing.lock().await;
    let mut waiting = std::pin::pin!(documents.differs_from(&space, [0; 32]));
    // The store answers in order, so a request that read the document now would end before these reads.
    let reading = async {
        for _ in 0..3 {
            documents.signed_entries(&space).await.unwrap();
        }
    };
    tokio::select! {
        biased;
        () = &mut waiting => panic!("two requests read the document at once"),
        () = reading => {}
    }
    drop(turn);
    tokio::time::timeout(TIMEOUT, waiting)
        .await
        .expect("the next request never reads the document");
    a.stop().await;
}

#[tokio::test]
async fn a_cluster_that_always_announces_more_entries_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let b = TestNode::start(dir.path()).await;
    introduce_with(OTHER, &[&b]);
    let bind = vec!["127.0.0.1:0".parse().unwrap()];
    let config = TransportConfig {
        key: SecretKey::generate(),
        bind,
        uses_relays: false,
    };
    let transport = Transport::open(config).await.unwrap();
    let answer = DocumentResponse::Entries {
        sums: sums(&[]),
        entries: Vec::new(),
        is_more: true,
    }
    .encode();
    let always_more = handler(move |connection| {
        let answer = answer.clone();
        async move {
            while let Ok((mut send, _recv)) = connection.accept_bi().await {
                let _ = send.write_all(&answer).await;
                let _ = send.finish();
                let _ = send.stopped().await;
            }
        }
    });
    transport.serve(vec![(Protocol::SharedDocuments, always_more)]);
    let right = DocumentRight::Read(Space::index(&SECRET).id.to_bytes());
    let ticket = DocumentTicket {
        nodes: vec![transport.address()],
        secret: [1; 32],
        name: theirs(),
        right,
    };
    b.documents.join(&theirs(), &ticket).await.unwrap();
    fails(&b, "omitted").await;
    b.stop().await;
    transport.close().await;
}
