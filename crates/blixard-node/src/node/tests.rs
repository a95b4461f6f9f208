//! Access that a start or an answer promises. In this crate's unit tests, the tasks that copy the state pause for an
//! hour after their first round (`COPY_PAUSE`). So these tests make each request once, and wait for nothing.

use blixard_api::{Client, ClientError, CreateToken, GrantClient, PutGrant};
use blixard_core::{ClientRole, DocumentName, EndpointId};
use blixard_transport::{SecretKey, relay};
use tempfile::TempDir;

use super::*;
use crate::config::Layers;

/// Time limit for a start. It is far longer than needed, because test machines are busy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Folders of the nodes of one cluster, and of its admin.
struct Cluster {
    dir: TempDir,
}

impl Cluster {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { dir }
    }

    fn user(&self) -> UserState {
        UserState::at(self.dir.path().join("user"))
    }

    /// Starts a node, which joins with the ticket if there is one.
    async fn start(&self, id: u64, ticket: Option<&str>) -> Node {
        let port = blixard_lab::free_port([127, 0, 0, 1].into()).unwrap();
        let data_dir = self.dir.path().join(format!("data{id}"));
        let mut layers = Layers::defaults();
        for (key, value) in [
            ("id", id.to_string()),
            ("bind", format!("127.0.0.1:{port}")),
            ("data_dir", data_dir.display().to_string()),
            ("hypervisor", "fake".to_owned()),
        ] {
            layers = layers.flag("test", key, &value).unwrap();
        }
        let mut config = layers.config().unwrap();
        config.join = ticket.map(str::to_owned);

        let starting = tokio::time::timeout(TIMEOUT, Node::start(config, self.user()));
        starting.await.unwrap().unwrap()
    }

    async fn admin(&self, node: &Node) -> Client {
        connect(self.user().client_key().unwrap(), node).await
    }
}

async fn connect(key: SecretKey, node: &Node) -> Client {
    let address = node.core.transport.address();
    Client::open(key, vec![address]).await.unwrap()
}

async fn create_ticket(admin: &Client, uses: Option<u32>) -> String {
    let request = CreateToken { ttl_ms: None, uses };
    admin.create_token(&request).await.unwrap().ticket
}

async fn grant_viewer(admin: &Client, key: EndpointId) {
    let request = GrantClient {
        role: ClientRole::Viewer,
        name: None,
    };
    admin.grant_client(key, &request).await.unwrap();
}

/// Reads the access list itself, because a handshake would add a missing key.
fn lists_key(node: &Node, key: EndpointId) -> bool {
    let (keys, _) = node.core.transport.access().relayed();
    keys.contains(&key)
}

fn lists_pass(node: &Node, ticket: &str) -> bool {
    let secret = ticket.parse::<Ticket>().unwrap().secret.unwrap();
    let (_, passes) = node.core.transport.access().relayed();
    passes
        .iter()
        .any(|(pass, _)| *pass == relay::pass(&secret.hash()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ready_node_admits_its_admin_and_serves_documents() {
    let cluster = Cluster::new();
    let key = cluster.user().client_key().unwrap().id();
    let founder = cluster.start(1, None).await;
    assert!(lists_key(&founder, key));
    let admin = cluster.admin(&founder).await;
    let ticket = create_ticket(&admin, None).await;

    let joined = cluster.start(2, Some(&ticket)).await;
    assert!(lists_key(&joined, key) && lists_pass(&joined, &ticket));
    for node in [&founder, &joined] {
        let admin = cluster.admin(node).await;
        let config = DocumentName::config();
        admin.entries(&config, "", false).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_is_ready_with_the_changes_that_it_has_missed() {
    let cluster = Cluster::new();
    let founder = cluster.start(1, None).await;
    let admin = cluster.admin(&founder).await;
    let ticket = create_ticket(&admin, None).await;
    let joined = cluster.start(2, Some(&ticket)).await;
    joined.shutdown().await;

    let key = SecretKey::generate().id();
    grant_viewer(&admin, key).await;
    let restarted = cluster.start(2, None).await;
    assert!(lists_key(&restarted, key));
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_and_revocations_hold_when_a_follower_answers() {
    let cluster = Cluster::new();
    let leader = cluster.start(1, None).await;
    let ticket = create_ticket(&cluster.admin(&leader).await, None).await;
    let follower = cluster.start(2, Some(&ticket)).await;
    let admin = cluster.admin(&follower).await;

    let key = SecretKey::generate();
    grant_viewer(&admin, key.id()).await;
    assert!(lists_key(&follower, key.id()));
    admin.revoke_client(key.id()).await.unwrap();
    let answer = connect(key, &follower).await.caller().await;
    assert!(
        matches!(answer, Err(ClientError::Refused(..))),
        "{answer:?}"
    );

    let key = SecretKey::generate().id();
    let mut expiring = PutGrant::new(ClientRole::Viewer, None);
    expiring.ttl_s = Some(3600);
    admin.put_grant(key, &expiring).await.unwrap();
    assert!(lists_key(&follower, key));
    admin.revoke_grant(key, None).await.unwrap();
    assert!(!lists_key(&follower, key));

    let created = admin.create_token(&CreateToken::default()).await.unwrap();
    assert!(lists_pass(&follower, &created.ticket));
    admin.revoke_token(created.token.id).await.unwrap();
    assert!(!lists_pass(&follower, &created.ticket));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_and_a_removal_hold_when_the_node_answers() {
    let cluster = Cluster::new();
    let founder = cluster.start(1, None).await;
    let admin = cluster.admin(&founder).await;
    let access = founder.core.transport.access();

    let ticket = create_ticket(&admin, Some(1)).await;
    let joined = cluster.start(2, Some(&ticket)).await;
    let key = joined.core.transport.id();
    assert!(access.is_member(&key));
    assert!(!lists_pass(&founder, &ticket), "the token is used up");

    admin.remove_node(NodeId(2), true).await.unwrap();
    assert!(!access.is_member(&key));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_one_node_has_granted_connects_to_another_at_once() {
    let cluster = Cluster::new();
    let leader = cluster.start(1, None).await;
    let admin = cluster.admin(&leader).await;
    let ticket = create_ticket(&admin, None).await;
    let follower = cluster.start(2, Some(&ticket)).await;

    let key = SecretKey::generate();
    let client = connect(key.clone(), &follower).await;
    grant_viewer(&admin, key.id()).await;
    assert_eq!(client.caller().await.unwrap().role, ClientRole::Viewer);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joined_through_one_node_connects_to_another() {
    let cluster = Cluster::new();
    let founder = cluster.start(1, None).await;
    let ticket = create_ticket(&cluster.admin(&founder).await, None).await;
    let second = cluster.start(2, Some(&ticket)).await;
    let third = cluster.start(3, Some(&ticket)).await;
    second.core.raft.barrier().await.unwrap();

    // The third node forwards this request to the second one.
    let admin = cluster.admin(&third).await;
    admin.peers(Some(NodeId(2))).await.unwrap();
}
