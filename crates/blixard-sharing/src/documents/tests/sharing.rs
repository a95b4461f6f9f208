//! Tests of documents that another cluster follows: a ticket gives access to its document and to nothing else.

use blixard_core::{BlobHash, ShareId, UnixMs};
use iroh_blobs::Hash;
use iroh_docs::{Author, ContentStatus, NamespaceSecret, Record, SignedEntry};

use super::*;
use crate::documents::stored::stored_key;
use crate::documents::wire::{Ask, DocumentResponse, Refused};
use crate::documents::{DocumentRight, DocumentSize, DocumentTicket, KEYS_MAX, follow};

/// Secret of the cluster that joins the document.
pub(super) const OTHER: DocumentsSecret = DocumentsSecret([8; 32]);

pub(super) fn theirs() -> DocumentName {
    "theirs".parse().unwrap()
}

/// Makes a ticket for the document `config` of a node.
pub(super) async fn ticket(
    node: &TestNode,
    id: u8,
    is_write: bool,
    expires_at: Option<UnixMs>,
) -> DocumentTicket {
    let nodes = vec![node.transport.address()];
    let shared = node
        .documents
        .share(ShareId([id; 8]), &config(), is_write, expires_at, nodes)
        .await;
    shared.unwrap().0
}

/// Waits until a key of the joined document has a value, or has none.
async fn follows(node: &TestNode, key: &str, value: Option<&str>) {
    let wait = async {
        while node.get_in(&theirs(), key).await.as_deref() != value {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    if tokio::time::timeout(TIMEOUT, wait).await.is_err() {
        let has = node.get_in(&theirs(), key).await;
        let contact = node.documents.contact(&theirs());
        panic!("{key} never became {value:?}, but is {has:?}; {contact:?}");
    }
}

/// Waits until a node reports this reason why the other cluster is not available.
pub(super) async fn fails(node: &TestNode, reason: &str) {
    let failure = || {
        node.documents
            .contact(&theirs())
            .and_then(|contact| contact.failure)
            .unwrap_or_default()
    };
    let wait = async {
        while !failure().contains(reason) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, wait).await.is_ok(),
        "the failure never became {reason:?}, but is {:?}",
        failure()
    );
}

/// Makes a node take an entry that another member has just signed, and whose value has not arrived.
async fn receives(node: &TestNode, space: &Space, key: &str, value: Option<&[u8]>) {
    // Later than entries that were written here a moment ago.
    let stamp = blixard_runtime::clock::now().0 * 1000 + 1_000_000;
    let record = value.map_or(Record::empty(stamp), |value| {
        Record::new(Hash::new(value), value.len() as u64, stamp)
    });
    let secret = space.secret.as_ref().unwrap();
    let author = Author::from_bytes(&[9; 32]);
    let entry = SignedEntry::from_parts(secret, &author, stored_key(key), record);
    let member = EndpointId(*author.id().as_bytes());
    assert!(
        node.documents
            .insert(space, entry, member, ContentStatus::Missing)
            .await
            .unwrap(),
        "{key} is not valid"
    );
}

/// Sends one request to a node, as a program other than Blixard could do.
async fn send_request(
    from: &TestNode,
    to: &TestNode,
    secret: [u8; 32],
    ask: Ask,
    value: &[u8],
) -> anyhow::Result<DocumentResponse> {
    let connection = from
        .transport
        .dial(&to.transport.address(), Protocol::SharedDocuments)
        .await?;
    follow::exchange(&connection, secret, ask, value).await
}

#[tokio::test]
async fn a_read_ticket_gives_all_entries_but_no_write_access() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b]);
    for number in 0..60 {
        a.set(&format!("many/{number}"), &format!("value {number}"))
            .await;
    }
    let ticket = ticket(&a, 1, false, None).await;
    b.documents.join(&theirs(), &ticket).await.unwrap();
    for number in [0, 30, 59] {
        follows(
            &b,
            &format!("many/{number}"),
            Some(&format!("value {number}")),
        )
        .await;
    }
    // Later changes arrive as well, deletions included.
    a.set("many/0", "changed").await;
    a.documents
        .delete(&config(), &name("many/1"))
        .await
        .unwrap();
    follows(&b, "many/0", Some("changed")).await;
    follows(&b, "many/1", None).await;
    assert_eq!(
        b.documents
            .entries(&theirs(), "", false)
            .await
            .unwrap()
            .len(),
        59
    );

    let refused = b
        .documents
        .set(&theirs(), &name("x"), b"x".to_vec())
        .await
        .unwrap_err();
    assert!(matches!(refused, DocumentError::ReadOnly(_)), "{refused}");
    let refused = b
        .documents
        .delete(&theirs(), &name("many/0"))
        .await
        .unwrap_err();
    assert!(matches!(refused, DocumentError::ReadOnly(_)), "{refused}");
    let nodes = vec![b.transport.address()];
    let passed_on = b
        .documents
        .share(ShareId([2; 8]), &theirs(), true, None, nodes)
        .await
        .unwrap_err();
    assert!(
        matches!(passed_on, DocumentError::ReadOnly(_)),
        "{passed_on}"
    );

    // A client that has a ticket for reading, and has found out the secret key of the document.
    let DocumentRight::Write(key) = self::ticket(&a, 3, true, None).await.right else {
        panic!("no key")
    };
    let record = Record::new(
        Hash::new(b"forged"),
        6,
        blixard_runtime::clock::now().0 * 1000,
    );
    let author = Author::from_bytes(&b.key.to_bytes());
    let entry = SignedEntry::from_parts(
        &NamespaceSecret::from_bytes(&key),
        &author,
        stored_key("forged"),
        record,
    );
    let answer = send_request(
        &b,
        &a,
        ticket.secret,
        Ask::Give {
            entry: Box::new(entry),
        },
        b"forged",
    )
    .await
    .unwrap();
    assert!(
        answer == DocumentResponse::Given(Err(Refused::ReadOnly)),
        "the entry was accepted with a read ticket"
    );
    assert_eq!(a.get("forged").await, None);
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn two_clusters_with_a_write_ticket_converge_after_a_partition() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    let c = TestNode::start(&dir.path().join("c")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b, &c]);
    a.set("of", "a").await;
    let ticket = ticket(&a, 1, true, None).await;
    b.documents.join(&theirs(), &ticket).await.unwrap();
    // All members of the cluster get the document, though only one of them received the ticket.
    follows(&b, "of", Some("a")).await;
    follows(&c, "of", Some("a")).await;
    c.documents
        .set(&theirs(), &name("of"), b"c".to_vec())
        .await
        .unwrap();
    a.has("of", Some("c")).await;
    b.documents
        .set(
            &theirs(),
            &name("large"),
            vec![b'x'; VALUE_BYTES_MAX as usize],
        )
        .await
        .unwrap();
    a.has("large", Some(&"x".repeat(VALUE_BYTES_MAX as usize)))
        .await;

    // Both sides write while they cannot reach each other, and both restart.
    let (a_dir, a_key) = a.stop().await;
    fails(&b, "reached").await;
    b.documents
        .set(&theirs(), &name("alone"), b"b".to_vec())
        .await
        .unwrap();
    let (b_dir, b_key) = b.stop().await;
    let b = TestNode::start_as(&b_dir, b_key).await;
    introduce_with(OTHER, &[&b, &c]);
    let at = ticket.nodes[0].addresses[0];
    let a = TestNode::start_at(&a_dir, a_key, at).await;
    introduce(&[&a]);
    a.set("meanwhile", "a").await;
    a.has("alone", Some("b")).await;
    follows(&b, "meanwhile", Some("a")).await;
    follows(&c, "meanwhile", Some("a")).await;
    b.documents.delete(&theirs(), &name("of")).await.unwrap();
    a.has("of", None).await;
    for node in [a, b, c] {
        node.stop().await;
    }
}

#[tokio::test]
async fn a_ticket_gives_access_only_to_its_document_until_it_is_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b]);
    let web: DocumentName = "web".parse().unwrap();
    a.documents.create(&web).await.unwrap();
    a.documents
        .set(&web, &name("secret"), b"of web".to_vec())
        .await
        .unwrap();
    a.set("public", "of config").await;
    let ticket = ticket(&a, 1, true, None).await;
    b.documents.join(&theirs(), &ticket).await.unwrap();
    follows(&b, "public", Some("of config")).await;

    // Asks for a value of another document by its hash, with its own key and with a key of this document.
    let hash = BlobHash(*blake3::hash(b"of web").as_bytes());
    for key in ["secret", "public"] {
        let answer = send_request(
            &b,
            &a,
            ticket.secret,
            Ask::Value {
                key: name(key),
                hash,
            },
            b"",
        )
        .await
        .unwrap();
        assert!(answer == DocumentResponse::Value(None), "{key} was given");
    }
    // Entries with the signature of another document, a date too far ahead, a length that is too large, or another
    // value than they name.
    let DocumentRight::Write(key) = &ticket.right else {
        panic!("no key")
    };
    let key = NamespaceSecret::from_bytes(key);
    let other = NamespaceSecret::from_bytes(&[5; 32]);
    let author = Author::from_bytes(&b.key.to_bytes());
    let signed = |key: &NamespaceSecret, at_us: u64, bytes: u64| {
        let record = Record::new(Hash::new(b"given"), bytes, at_us);
        Box::new(SignedEntry::from_parts(
            key,
            &author,
            stored_key("given"),
            record,
        ))
    };
    let now_us = blixard_runtime::clock::now().0 * 1000;
    for (entry, value, refused) in [
        (signed(&other, now_us, 5), &b"given"[..], Refused::Unsound),
        (
            signed(&key, now_us + 3_600_000_000, 5),
            b"given",
            Refused::Unsound,
        ),
        (
            signed(&key, now_us, VALUE_BYTES_MAX + 1),
            b"given",
            Refused::Unsound,
        ),
        (signed(&key, now_us, 5), b"taken", Refused::WrongValue),
        (signed(&key, now_us, 5), b"give", Refused::WrongValue),
        (signed(&key, now_us, 5), b"given more", Refused::WrongValue),
    ] {
        let answer = send_request(&b, &a, ticket.secret, Ask::Give { entry }, value)
            .await
            .unwrap();
        assert!(
            answer == DocumentResponse::Given(Err(refused)),
            "{refused:?}"
        );
    }
    assert_eq!(a.get("given").await, None);
    let answer = send_request(
        &b,
        &a,
        ticket.secret,
        Ask::Give {
            entry: signed(&key, now_us, 5),
        },
        b"given",
    )
    .await
    .unwrap();
    assert!(answer == DocumentResponse::Given(Ok(())));
    a.has("given", Some("given")).await;

    // A stopped ticket also ends the access of a cluster that already follows the document.
    assert!(
        a.documents
            .stop_share(&config(), ShareId([1; 8]))
            .await
            .unwrap()
    );
    a.set("public", "later").await;
    fails(&b, "is not valid here").await;
    b.documents
        .set(&theirs(), &name("late"), b"b".to_vec())
        .await
        .unwrap();
    let refused = send_request(
        &b,
        &a,
        ticket.secret,
        Ask::Value {
            key: name("public"),
            hash,
        },
        b"",
    )
    .await
    .err()
    .unwrap();
    assert!(
        refused.to_string().contains("is not valid here"),
        "{refused}"
    );
    assert_eq!(
        (
            a.get("late").await,
            b.get_in(&theirs(), "public").await.as_deref()
        ),
        (None, Some("of config"))
    );
    b.documents.leave(&theirs()).await.unwrap();
    for ended in [ticket, self::ticket(&a, 2, false, Some(UnixMs(1))).await] {
        let refused = b.documents.join(&theirs(), &ended).await.unwrap_err();
        assert!(matches!(refused, DocumentError::Refused), "{refused}");
    }
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn joined_documents_can_be_left_and_names_are_unique() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b]);
    a.set("key", "of a").await;
    let read = ticket(&a, 1, false, None).await;
    let taken = b.documents.join(&config(), &read).await.unwrap_err();
    assert!(
        matches!(taken, DocumentError::NameTaken(_)) && taken.to_string().contains("--as"),
        "{taken}"
    );
    let own = a.documents.join(&theirs(), &read).await.unwrap_err();
    assert!(matches!(own, DocumentError::Here(_)), "{own}");
    b.documents.join(&theirs(), &read).await.unwrap();
    follows(&b, "key", Some("of a")).await;
    let twice = b
        .documents
        .join(&"again".parse().unwrap(), &read)
        .await
        .unwrap_err();
    assert!(matches!(twice, DocumentError::Here(_)), "{twice}");

    // A ticket with more rights replaces the first one.
    b.documents
        .join(&theirs(), &ticket(&a, 2, true, None).await)
        .await
        .unwrap();
    b.documents
        .set(&theirs(), &name("key"), b"of b".to_vec())
        .await
        .unwrap();
    a.has("key", Some("of b")).await;

    b.documents.leave(&theirs()).await.unwrap();
    assert!(matches!(
        b.documents.get(&theirs(), &name("key")).await,
        Err(DocumentError::NoDocument(_))
    ));
    let kept = b.documents.leave(&config()).await.unwrap_err();
    assert!(matches!(kept, DocumentError::NotJoined(_)), "{kept}");
    let wait = async {
        while b.values() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait)
        .await
        .expect("values of a document that was left are never removed");
    assert_eq!(a.get("key").await.as_deref(), Some("of b"));
    b.documents.join(&theirs(), &read).await.unwrap();
    follows(&b, "key", Some("of b")).await;

    let (_, key) = a.stop().await;
    drop(key);
    let refused = b
        .documents
        .join(&"more".parse().unwrap(), &read)
        .await
        .unwrap_err();
    assert!(matches!(refused, DocumentError::Here(_)), "{refused}");
    let unknown = DocumentTicket {
        right: DocumentRight::Read([1; 32]),
        ..read
    };
    let refused = b
        .documents
        .join(&"more".parse().unwrap(), &unknown)
        .await
        .unwrap_err();
    assert!(matches!(refused, DocumentError::Unreached(_)), "{refused}");
    b.stop().await;
}

#[tokio::test]
async fn renewing_a_ticket_keeps_the_content_of_the_document() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b]);
    b.documents
        .join(&theirs(), &ticket(&a, 1, true, None).await)
        .await
        .unwrap();
    let renewed = ticket(&a, 2, true, None).await;
    a.stop().await;
    b.documents
        .set(&theirs(), &name("alone"), b"b".to_vec())
        .await
        .unwrap();

    // Another member has renewed the ticket. Its entry arrives before the record.
    let record = serde_json::json!({ "ticket": renewed.to_string() })
        .to_string()
        .into_bytes();
    receives(
        &b,
        &Space::sharing_state(&OTHER),
        "joined/theirs",
        Some(&record),
    )
    .await;
    b.documents.refresh_sharing().await.unwrap();
    assert_eq!(
        b.get_in(&theirs(), "alone").await.as_deref(),
        Some("b"),
        "local writes were lost"
    );
    b.documents.inner.values.put(record).await.unwrap();
    b.documents.refresh_sharing().await.unwrap();
    assert_eq!(
        b.documents.inner.sharing_state.borrow().joined[&theirs()],
        renewed
    );
    assert_eq!(b.get_in(&theirs(), "alone").await.as_deref(), Some("b"));
    b.stop().await;
}

#[tokio::test]
async fn an_unreachable_cluster_does_not_delay_values_of_this_one() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    let c = TestNode::start(&dir.path().join("c")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b, &c]);
    let ticket = ticket(&a, 1, true, None).await;
    b.documents.join(&theirs(), &ticket).await.unwrap();
    a.stop().await;
    for number in 0..200 {
        let key = format!("lost/{number}");
        receives(&b, &ticket.space(), &key, Some(key.as_bytes())).await;
    }
    until("detect the missing values", async || {
        b.documents.inner.metrics.document_values_missing.get() >= 200
    })
    .await;
    c.set("own", "of c").await;
    until("get the value of another member", async || {
        b.has_value(&config(), "own").await
    })
    .await;
    b.stop().await;
    c.stop().await;
}

#[tokio::test]
async fn ended_tickets_do_not_count_against_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    a.set("key", "of a").await;
    // Stops the scan, which would replace the count that the test sets.
    a.running.abort();
    until("stop the loops", async || a.running.is_finished()).await;
    let ended = DocumentSize {
        keys: KEYS_MAX,
        entries: KEYS_MAX,
        bytes: 0,
    };
    a.documents
        .inner
        .sizes
        .lock()
        .insert(Space::sharing_state(&SECRET).id, ended);
    ticket(&a, 1, false, None).await;
    a.stop().await;
}

#[tokio::test]
async fn tickets_of_a_joined_document_end_when_it_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b]);
    let joined = ticket(&a, 1, false, None).await;
    let pass_on = async |id: u8| {
        let nodes = vec![b.transport.address()];
        b.documents
            .share(ShareId([id; 8]), &theirs(), false, None, nodes)
            .await
            .unwrap()
            .0
    };
    let try_ticket = async |ticket: &DocumentTicket| {
        let ask = Ask::Value {
            key: name("key"),
            hash: BlobHash(*blake3::hash(b"private").as_bytes()),
        };
        send_request(&a, &b, ticket.secret, ask, b"")
            .await
            .map_err(|refused| refused.to_string())
    };
    b.documents.join(&theirs(), &joined).await.unwrap();
    let passed_on = pass_on(2).await;
    assert!(try_ticket(&passed_on).await.is_ok());
    b.documents.leave(&theirs()).await.unwrap();
    assert!(
        b.documents.inner.sharing_state.borrow().shares.is_empty(),
        "the tickets were not removed"
    );

    // Another member, which does not know these tickets, leaves the document. The tickets still exist and can be
    // stopped.
    b.documents.join(&theirs(), &joined).await.unwrap();
    let unknown = pass_on(3).await;
    let stopped = pass_on(4).await;
    receives(&b, &Space::sharing_state(&OTHER), "joined/theirs", None).await;
    b.documents.refresh_sharing().await.unwrap();
    assert!(
        b.documents
            .stop_share(&theirs(), ShareId([4; 8]))
            .await
            .unwrap()
    );

    // None of the tickets gives access to the new document with the same name.
    b.documents.create(&theirs()).await.unwrap();
    b.documents
        .set(&theirs(), &name("key"), b"private".to_vec())
        .await
        .unwrap();
    for ticket in [passed_on, unknown, stopped] {
        let refused = try_ticket(&ticket)
            .await
            .err()
            .expect("the ticket gives access to another document");
        assert!(refused.contains("is not valid here"), "{refused}");
    }
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn values_of_a_joined_document_are_fetched_up_to_a_limit() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b]);
    // All keys have the same value. It is sent once, and counts for each key.
    for number in 0..256 {
        a.documents
            .set(
                &config(),
                &name(&format!("large/{number}")),
                vec![7; VALUE_BYTES_MAX as usize],
            )
            .await
            .unwrap();
    }
    b.documents
        .join(&theirs(), &ticket(&a, 1, false, None).await)
        .await
        .unwrap();
    until("get the values below the limit", async || {
        b.has_value(&theirs(), "large/255").await
    })
    .await;
    a.set("more", "than may be").await;
    fails(&b, "more than 256 MiB").await;
    assert!(
        !b.has_value(&theirs(), "more").await,
        "a value above the limit was fetched"
    );
    a.documents
        .delete(&config(), &name("large/0"))
        .await
        .unwrap();
    until("get the remaining value", async || {
        b.has_value(&theirs(), "more").await
    })
    .await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_new_member_does_not_create_a_document_with_the_name_of_a_joined_one() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    let c = TestNode::start(&dir.path().join("c")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b]);
    a.set("key", "of a").await;
    b.documents
        .join(&theirs(), &ticket(&a, 1, false, None).await)
        .await
        .unwrap();
    introduce_with(OTHER, &[&b, &c]);
    c.documents.create(&theirs()).await.unwrap();
    assert!(
        !c.documents.inner.open.borrow().own.contains_key(&theirs()),
        "the member created its own document"
    );
    follows(&c, "key", Some("of a")).await;
    for node in [a, b, c] {
        node.stop().await;
    }
}

#[tokio::test]
async fn after_a_partition_the_clusters_own_document_keeps_a_name() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    let c = TestNode::start(&dir.path().join("c")).await;
    introduce(&[&a]);
    introduce_with(OTHER, &[&b]);
    introduce_with(OTHER, &[&c]);
    a.set("key", "of a").await;
    let joined = ticket(&a, 1, true, None).await;
    b.documents.join(&theirs(), &joined).await.unwrap();
    follows(&b, "key", Some("of a")).await;
    c.documents.create(&theirs()).await.unwrap();
    c.documents
        .set(&theirs(), &name("key"), b"of c".to_vec())
        .await
        .unwrap();

    introduce_with(OTHER, &[&b, &c]);
    follows(&b, "key", Some("of c")).await;
    // The joined document also stays at both nodes, until it is left.
    for node in [&b, &c] {
        until("list both documents", async || {
            let listed = node.documents.list().await.unwrap();
            listed
                .iter()
                .filter(|listed| listed.name == theirs())
                .count()
                == 2
        })
        .await;
        fails(node, "--as").await;
        // A key that is missing in the cluster's own document must not be reported as missing in the joined one.
        for key in ["key", "none"] {
            let hidden = node
                .documents
                .get_joined(&theirs(), &name(key))
                .await
                .unwrap_err();
            assert!(matches!(hidden, DocumentError::NameTaken(_)), "{hidden}");
        }
    }
    follows(&c, "key", Some("of c")).await;
    b.documents.leave(&theirs()).await.unwrap();
    let again: DocumentName = "again".parse().unwrap();
    b.documents.join(&again, &joined).await.unwrap();
    until("get the document under another name", async || {
        b.get_in(&again, "key").await.as_deref() == Some("of a")
    })
    .await;
    follows(&b, "key", Some("of c")).await;
    for node in [a, b, c] {
        node.stop().await;
    }
}
