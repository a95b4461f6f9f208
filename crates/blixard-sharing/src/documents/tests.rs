//! Tests with small nodes: each has a real endpoint on loopback and a real store in its own directory.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{DocumentKey, DocumentName, DocumentsSecret, EndpointId};
use iroh_docs::ContentStatus;
use tokio::task::JoinHandle;

use super::stored::{Space, stored_key};
use super::sync_entries::ChangeOrigin;
use super::{DocumentError, DocumentPeers, Documents, VALUE_BYTES_MAX, VALUES};
use blixard_runtime::metrics::Metrics;
use blixard_transport::{Protocol, SecretKey, Transport, TransportConfig, refusal};

mod clocks;
mod disk;
mod misbehaving_clients;
mod sharing;

/// Time limit for each wait. Tests need far less, so a test that reaches it is stuck.
const TIMEOUT: Duration = Duration::from_secs(60);
const SECRET: DocumentsSecret = DocumentsSecret([7; 32]);

struct TestNode {
    documents: Documents,
    transport: Transport,
    running: JoinHandle<()>,
    key: SecretKey,
    dir: PathBuf,
}

impl TestNode {
    async fn start(dir: &Path) -> Self {
        Self::start_as(dir, SecretKey::generate()).await
    }

    async fn start_as(dir: &Path, key: SecretKey) -> Self {
        Self::start_at(dir, key, "127.0.0.1:0".parse().unwrap()).await
    }

    /// Starts a node at a given address.
    async fn start_at(dir: &Path, key: SecretKey, address: std::net::SocketAddr) -> Self {
        // The log is shown when a test fails. `BLIXARD_LOG` sets its filter.
        let filter = tracing_subscriber::EnvFilter::try_from_env("BLIXARD_LOG");
        let filter = filter.unwrap_or_else(|_| "blixard_=debug".into());
        // Fails when another test of the process has set up the log already.
        let _ = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_test_writer()
            .try_init();
        // The previous endpoint on the port closes its socket in the background.
        let opening = async {
            loop {
                let config = TransportConfig {
                    key: key.clone(),
                    bind: vec![address],
                    uses_relays: false,
                };
                match Transport::open(config).await {
                    Ok(transport) => return transport,
                    Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        let transport = tokio::time::timeout(TIMEOUT, opening)
            .await
            .expect("the port is never free");
        std::fs::create_dir_all(dir).unwrap();
        Documents::prepare(dir).unwrap();
        let metrics = Arc::new(Metrics::default());
        let documents = Documents::open(dir, &key, transport.clone(), metrics)
            .await
            .unwrap();
        transport.serve(documents.handlers());
        let running = tokio::spawn(documents.clone().run());
        Self {
            documents,
            transport,
            running,
            key,
            dir: dir.to_owned(),
        }
    }

    fn id(&self) -> EndpointId {
        self.transport.id()
    }

    /// Stops the node, and returns the directory and key with which it can be started again.
    async fn stop(self) -> (PathBuf, SecretKey) {
        self.running.abort();
        let _ = self.running.await;
        self.transport.close().await;
        self.documents.shutdown().await;
        (self.dir, self.key)
    }

    async fn set(&self, key: &str, value: &str) {
        self.documents
            .set(&config(), &name(key), value.as_bytes().to_vec())
            .await
            .unwrap();
    }

    async fn get(&self, key: &str) -> Option<String> {
        match self.documents.get(&config(), &name(key)).await {
            Ok((_, value)) => Some(String::from_utf8(value).unwrap()),
            Err(DocumentError::NoKey(..) | DocumentError::NotHere(..)) => None,
            Err(error) => panic!("{error}"),
        }
    }

    async fn get_in(&self, document: &DocumentName, key: &str) -> Option<String> {
        match self.documents.get(document, &name(key)).await {
            Ok((_, value)) => Some(String::from_utf8(value).unwrap()),
            Err(_) => None,
        }
    }

    /// Waits until a key has a value, or has none.
    async fn has(&self, key: &str, value: Option<&str>) {
        let wait = async {
            while self.get(key).await.as_deref() != value {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = tokio::time::timeout(TIMEOUT, wait).await;
        if waited.is_err() {
            panic!(
                "{key} never became {value:?}, but is {:?}",
                self.get(key).await
            );
        }
    }

    /// Checks whether the value of a key has arrived without a read, which would fetch it.
    async fn has_value(&self, document: &DocumentName, key: &str) -> bool {
        let found = self.documents.entries(document, key, false).await.unwrap();
        found
            .iter()
            .any(|found| found.entry.key.as_str() == key && found.has_value)
    }

    fn values(&self) -> usize {
        std::fs::read_dir(self.dir.join(VALUES)).unwrap().count()
    }
}

/// Waits until a condition holds.
async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !is_so().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, wait).await.is_ok(),
        "timed out: {what}"
    );
}

fn config() -> DocumentName {
    DocumentName::config()
}

fn name(key: &str) -> DocumentKey {
    key.parse().unwrap()
}

/// Makes these nodes, and no others, members of one cluster.
fn introduce(nodes: &[&TestNode]) {
    introduce_with(SECRET, nodes);
}

/// Makes these nodes members of a cluster with the given secret.
fn introduce_with(secret: DocumentsSecret, nodes: &[&TestNode]) {
    for node in nodes {
        node.transport
            .access()
            .set_members(nodes.iter().map(|other| other.id()));
        for other in nodes {
            node.transport.learn(&other.transport.address());
        }
        let members = nodes
            .iter()
            .map(|other| other.id())
            .filter(|id| *id != node.id())
            .collect();
        node.documents.set_peers(DocumentPeers {
            secret: Some(secret),
            members,
        });
    }
}

/// Cuts a node off from all others.
fn cut_off(node: &TestNode) {
    introduce(&[node]);
}

#[tokio::test]
async fn writes_reach_all_members_and_the_last_write_wins() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a, &b]);
    a.set("app.conf", "of a").await;
    b.has("app.conf", Some("of a")).await;
    b.set("app.conf", "of b").await;
    a.has("app.conf", Some("of b")).await;
    // A key that is a prefix of another one, by the same author.
    b.set("app", "short").await;
    a.has("app", Some("short")).await;
    assert_eq!(a.get("app.conf").await.as_deref(), Some("of b"));

    let all = a
        .documents
        .entries(&config(), "app.conf", true)
        .await
        .unwrap();
    let writers: Vec<_> = all
        .iter()
        .map(|found| (found.entry.author, found.is_current))
        .collect();
    assert_eq!(writers, [(b.id(), true), (a.id(), false)]);

    // A deletion also removes the values that other nodes wrote.
    a.documents
        .delete(&config(), &name("app.conf"))
        .await
        .unwrap();
    b.has("app.conf", None).await;
    let left = b.documents.entries(&config(), "", false).await.unwrap();
    assert_eq!(
        left.iter()
            .map(|found| found.entry.key.as_str())
            .collect::<Vec<_>>(),
        ["app"]
    );
    assert!(matches!(
        b.documents.delete(&config(), &name("app.conf")).await,
        Err(DocumentError::NoKey(..))
    ));
    b.set("app.conf", "again").await;
    a.has("app.conf", Some("again")).await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_deletion_wins_over_an_older_value_from_another_member() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    introduce(&[&node]);
    node.set("key", "value").await;
    let documents = &node.documents;
    let author = node.documents.inner.author.id();
    let space = documents.space(&config()).await.unwrap();
    let before = documents.signed_entries(&space).await.unwrap();
    documents.delete(&config(), &name("key")).await.unwrap();
    for entry in before {
        // A later version of the store may refuse it.
        let _ = documents
            .inner
            .store
            .insert_remote(space.id, entry, [9; 32], ContentStatus::Complete)
            .await;
    }
    assert_eq!(node.get("key").await, None);
    let kept = documents
        .inner
        .store
        .get_exact(space.id, author, stored_key("key").into(), true)
        .await
        .unwrap();
    assert_eq!(
        kept.unwrap().content_len(),
        0,
        "other members would receive the older value"
    );
    node.set("key", "again").await;
    assert_eq!(node.get("key").await.as_deref(), Some("again"));
    node.stop().await;
}

#[tokio::test]
async fn both_sides_of_a_partition_have_all_writes_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a, &b]);
    a.set("before", "1").await;
    b.has("before", Some("1")).await;
    cut_off(&a);
    cut_off(&b);
    let apart: DocumentName = "apart".parse().unwrap();
    for (node, side) in [(&a, "a"), (&b, "b")] {
        let before = blixard_runtime::clock::now();
        while blixard_runtime::clock::now() == before {
            tokio::task::yield_now().await;
        }
        node.set(side, "mine").await;
        node.set("both", side).await;
        node.documents.create(&apart).await.unwrap();
        node.documents
            .set(&apart, &name(side), side.as_bytes().to_vec())
            .await
            .unwrap();
    }
    assert_eq!(
        (a.get("b").await, b.get("a").await),
        (None, None),
        "the nodes were not partitioned"
    );
    introduce(&[&a, &b]);
    a.has("b", Some("mine")).await;
    b.has("a", Some("mine")).await;
    // B wrote the key later, by the same clock.
    a.has("both", Some("b")).await;
    b.has("both", Some("b")).await;
    // Documents that have the same name on both sides are one document.
    for (node, other) in [(&a, "b"), (&b, "a")] {
        let wait = async {
            while node.documents.get(&apart, &name(other)).await.is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, wait)
            .await
            .expect("the documents of both sides were never merged");
    }
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_new_member_gets_all_documents_without_their_author() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a, &b]);
    let web: DocumentName = "web".parse().unwrap();
    a.documents.create(&web).await.unwrap();
    let large = vec![5; VALUE_BYTES_MAX as usize];
    a.documents
        .set(&web, &name("large"), large.clone())
        .await
        .unwrap();
    for number in 0..50 {
        a.set(&format!("many/{number}"), &format!("value {number}"))
            .await;
    }
    b.has("many/49", Some("value 49")).await;
    let wait = async {
        while b.documents.get(&web, &name("large")).await.is_err() || b.values() < 51 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait)
        .await
        .expect("b never has all values");
    a.stop().await;
    let c = TestNode::start(&dir.path().join("c")).await;
    introduce(&[&b, &c]);
    for number in 0..50 {
        c.has(&format!("many/{number}"), Some(&format!("value {number}")))
            .await;
    }
    let wait = async {
        loop {
            match c.documents.get(&web, &name("large")).await {
                Ok((_, value)) => break value,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, wait).await.unwrap() == large);
    b.stop().await;
    c.stop().await;
}

#[tokio::test]
async fn documents_survive_a_restart_and_catch_up() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a, &b]);
    a.set("kept", "1").await;
    b.has("kept", Some("1")).await;
    let (b_dir, b_key) = b.stop().await;
    a.set("missed", "2").await;
    let b = TestNode::start_as(&b_dir, b_key).await;
    cut_off(&b);
    b.has("kept", Some("1")).await;
    b.set("alone", "3").await;
    introduce(&[&a, &b]);
    b.has("missed", Some("2")).await;
    a.has("alone", Some("3")).await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn damaged_values_are_fetched_again_and_unused_ones_removed() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a, &b]);
    a.set("one", "first").await;
    b.has("one", Some("first")).await;
    for file in std::fs::read_dir(b.dir.join(VALUES)).unwrap() {
        std::fs::write(file.unwrap().path(), "f1rst").unwrap();
    }
    b.has("one", Some("first")).await;
    for turn in 0..5 {
        a.set("one", &format!("turn {turn}")).await;
    }
    b.has("one", Some("turn 4")).await;
    let wait = async {
        while a.values() > 1 || b.values() > 1 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait)
        .await
        .expect("replaced values are never removed");
    assert_eq!(a.get("one").await.as_deref(), Some("turn 4"));
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_change_causes_a_scan_of_only_its_document() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    let web: DocumentName = "web".parse().unwrap();
    a.documents.create(&web).await.unwrap();
    a.documents
        .set(&web, &name("key"), b"of web".to_vec())
        .await
        .unwrap();
    a.set("key", "of config").await;
    // Without its loops, the node notes no changes, and fetches and removes no values.
    a.running.abort();
    until("stop the loops", async || a.running.is_finished()).await;
    let mut scanned = BTreeMap::new();
    assert!(
        a.documents
            .scan_changed(&mut scanned)
            .await
            .unwrap()
            .is_empty()
    );
    for hash in a.documents.inner.values.all().into_keys() {
        a.documents.inner.values.remove(hash).await;
    }
    let changed = a.documents.space(&web).await.unwrap().id;
    a.documents.record_change(changed, ChangeOrigin::Here);
    let missing = a.documents.scan_changed(&mut scanned).await.unwrap();
    assert_eq!(
        missing.iter().map(|(space, _)| *space).collect::<Vec<_>>(),
        [changed]
    );
    a.stop().await;
}

#[tokio::test]
async fn a_node_that_is_no_member_gets_no_documents() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(&dir.path().join("a")).await;
    let b = TestNode::start(&dir.path().join("b")).await;
    introduce(&[&a]);
    a.set("secret", "1").await;
    // The node knows the other's address and even the secret, but is not a member.
    b.transport.learn(&a.transport.address());
    b.documents.set_peers(DocumentPeers {
        secret: Some(SECRET),
        members: [a.id()].into(),
    });
    b.set("forged", "2").await;
    for protocol in [Protocol::Documents, Protocol::Values] {
        let connection = b.transport.connect(a.id(), protocol).await;
        let why = match connection {
            Ok(connection) => {
                tokio::time::timeout(TIMEOUT, connection.closed())
                    .await
                    .unwrap();
                refusal(&connection).unwrap_or_default()
            }
            Err(error) => error.to_string(),
        };
        assert!(why.contains("not a member"), "{protocol:?}: {why}");
    }
    assert_eq!((a.get("forged").await, b.get("secret").await), (None, None));
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn errors_about_limits_say_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path()).await;
    introduce(&[&a]);
    let key = name("key");
    let refused = async |value: Vec<u8>| {
        a.documents
            .set(&config(), &key, value)
            .await
            .unwrap_err()
            .to_string()
    };
    assert!(refused(vec![]).await.contains("delete the key instead"));
    assert!(
        refused(vec![0; VALUE_BYTES_MAX as usize + 1])
            .await
            .contains("as an image")
    );
    let unknown = a
        .documents
        .get(&"web".parse().unwrap(), &key)
        .await
        .unwrap_err()
        .to_string();
    assert!(unknown.contains("blixard doc create web"), "{unknown}");
    assert!(
        a.documents
            .get(&config(), &key)
            .await
            .unwrap_err()
            .to_string()
            .contains("has no key")
    );
    for number in 1..64 {
        a.documents
            .create(&format!("d{number}").parse().unwrap())
            .await
            .unwrap();
    }
    assert!(matches!(
        a.documents.create(&"more".parse().unwrap()).await,
        Err(DocumentError::TooMany)
    ));
    a.documents
        .create(&"d7".parse().unwrap())
        .await
        .expect("creating an existing document succeeds");
    let listed = a.documents.list().await.unwrap();
    assert_eq!((listed.len(), listed[0].name.as_str()), (64, "config"));
    a.stop().await;
}

#[test]
fn the_transport_and_iroh_docs_use_the_same_protocol_name() {
    assert_eq!(Protocol::Documents.alpn(), iroh_docs::ALPN);
}
