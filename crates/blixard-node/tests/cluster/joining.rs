//! Creating a cluster, joining, rejoining, refusals and removal.

use std::time::{Duration, Instant};

use blixard_core::{ClusterId, NodeId, Rejection, TokenId};
use blixard_hypervisor::{VmState, control::RunControl};
use blixard_node::api::{Client, ClientError, CreateToken, NodeState, bootstrap};
use blixard_node::transport::{
    PeerAddress, Protocol, Registry, SecretKey, Ticket, TicketSecret, Transport, refusal,
};
use blixard_node::{Ended, JoinRefusal, Node, StartError};

use crate::bench::{
    Bench, TIMEOUT, client, endpoint, free_port, import, kernel, node_view, until, until_phase, vm,
    voters,
};

const UNLIMITED: CreateToken = CreateToken {
    ttl_ms: None,
    uses: None,
};

fn refused(started: Result<Node, StartError>) -> JoinRefusal {
    match started.map(drop) {
        Err(StartError::Refused(refusal)) => refusal,
        other => panic!("the join was not refused: {other:?}"),
    }
}

fn rejected(started: Result<Node, StartError>) -> Rejection {
    match refused(started) {
        JoinRefusal::Rejected(rejection) => rejection,
        other => panic!("the join was refused for another reason: {other:?}"),
    }
}

fn other_owner(started: Result<Node, StartError>) -> String {
    match started.map(drop) {
        Err(StartError::OtherOwner(text)) => text,
        other => panic!("the data directory was accepted: {other:?}"),
    }
}

fn address(node: &Node) -> PeerAddress {
    Registry::read(node.registry()).unwrap().address()
}

/// Opens an endpoint that the cluster does not know.
async fn unknown_endpoint(node: &Node) -> Transport {
    endpoint(SecretKey::generate(), node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_become_three_voters() {
    let bench = Bench::new();
    let (_, nodes, client) = bench.three().await;
    let view = client.cluster(false).await.unwrap();
    assert_eq!(view.nodes.len(), 3);
    assert_eq!(
        view.margin,
        "3 of 3 voters reachable: one loss is tolerated"
    );
    assert!(nodes.iter().all(|node| node.cluster() == view.cluster_id));
    for node in nodes.into_iter().rev() {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bootstrap_endpoint_names_the_node_and_its_cluster() {
    let bench = Bench::new();
    let (config, node, _) = bench.one(&[]).await;
    let facts = bootstrap::fetch(&config.bind.to_string()).await.unwrap();
    assert_eq!(facts.node_id, NodeId(1));
    assert_eq!(facts.cluster_id, node.cluster());
    assert_eq!(facts.p2p_addresses, [config.bind]);
    assert_eq!(facts.address(), address(&node));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_admits_as_many_nodes_as_it_allows() {
    let bench = Bench::new();
    let (_, first, client) = bench.one(&[]).await;
    let once = client
        .create_token(&CreateToken {
            ttl_ms: Some(3_600_000),
            uses: Some(1),
        })
        .await
        .unwrap();
    let second = bench
        .try_start_as("friend", &bench.config(2, &[("join", &once.ticket)]))
        .await
        .unwrap();
    assert_eq!(second.cluster(), first.cluster());
    let again = bench
        .try_start_as("friend", &bench.config(3, &[("join", &once.ticket)]))
        .await;
    assert_eq!(rejected(again), Rejection::TokenUsedUp);
    let token = client
        .tokens()
        .await
        .unwrap()
        .into_iter()
        .find(|token| token.id == once.token.id)
        .unwrap();
    assert_eq!(
        (token.state.as_str(), token.uses_left),
        ("used up", Some(0))
    );
    assert_eq!(client.cluster(false).await.unwrap().nodes.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_join_states_the_reason() {
    let bench = Bench::new();
    let (first, node, client) = bench.one(&[]).await;
    let peer = first.bind.to_string();
    let good = client.create_token(&UNLIMITED).await.unwrap();
    let ticket: Ticket = good.ticket.parse().unwrap();
    let joining = async |id: u64, ticket: &Ticket| {
        let mut config = bench.config(id, &[("join", &ticket.to_string())]);
        config.data_dir = bench.path("joining data");
        bench.try_start_as("guest", &config).await
    };

    let foreign = ClusterId([7; 32]);
    let started = joining(
        2,
        &Ticket {
            cluster: foreign,
            ..ticket.clone()
        },
    )
    .await;
    assert_eq!(
        refused(started),
        JoinRefusal::OtherCluster {
            asked: foreign,
            found: node.cluster()
        }
    );

    let secret = ticket.secret.clone().unwrap();
    let unknown = TokenId([9; 8]);
    let made_up = TicketSecret {
        token: unknown,
        ..secret.clone()
    };
    let started = joining(
        2,
        &Ticket {
            secret: Some(made_up),
            ..ticket.clone()
        },
    )
    .await;
    assert_eq!(rejected(started), Rejection::UnknownToken(unknown));

    let wrong = TicketSecret {
        secret: [0; 32],
        ..secret
    };
    let started = joining(
        2,
        &Ticket {
            secret: Some(wrong),
            ..ticket.clone()
        },
    )
    .await;
    assert_eq!(rejected(started), Rejection::WrongSecret);
    let started = joining(
        2,
        &Ticket {
            secret: None,
            ..ticket.clone()
        },
    )
    .await;
    assert_eq!(rejected(started), Rejection::TokenMissing);
    let started = bench
        .try_start_as("guest", &bench.config(2, &[("peers", &peer)]))
        .await;
    assert_eq!(
        rejected(started),
        Rejection::TokenMissing,
        "the local ticket is the first user's own"
    );
    assert_eq!(
        rejected(joining(1, &ticket).await),
        Rejection::NodeIdTaken(NodeId(1))
    );

    // The token lives long enough for a busy machine to store it. A token that expires before it is stored would be
    // rejected.
    let brief = client
        .create_token(&CreateToken {
            ttl_ms: Some(500),
            uses: None,
        })
        .await
        .unwrap();
    until("the token to expire", async || {
        let tokens = client.tokens().await.unwrap();
        tokens
            .iter()
            .any(|token| token.id == brief.token.id && token.state == "expired")
    })
    .await;
    let started = joining(2, &brief.ticket.parse().unwrap()).await;
    assert_eq!(rejected(started), Rejection::TokenExpired);

    client.revoke_token(good.token.id).await.unwrap();
    assert_eq!(rejected(joining(2, &ticket).await), Rejection::TokenRevoked);

    assert!(matches!(
        joining_garbage(&bench).await,
        Err(StartError::Failed(_))
    ));
    assert_eq!(
        client.cluster(false).await.unwrap().nodes.len(),
        1,
        "a refused node became a member"
    );
}

async fn joining_garbage(bench: &Bench) -> Result<Node, StartError> {
    bench
        .try_start(&bench.config(2, &[("join", "blixardnonsense")]))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_belongs_to_one_node_of_one_cluster() {
    let bench = Bench::new();
    let (first, node, _) = bench.one(&[]).await;
    let mut other = bench.config(5, &[]);
    other.data_dir = bench.path("other");
    let elsewhere = bench.start(&other).await;
    let foreign = bench
        .client(&elsewhere)
        .await
        .create_token(&UNLIMITED)
        .await
        .unwrap();

    let started = bench.try_start(&first).await.map(drop);
    assert!(
        matches!(&started, Err(StartError::Failed(error)) if format!("{error:#}").contains("another node process"))
    );
    node.shutdown().await;
    let mut renamed = first.clone();
    renamed.id = NodeId(4);
    assert!(other_owner(bench.try_start(&renamed).await).contains("--id 1"));
    let mut other_cluster = first.clone();
    other_cluster.join = Some(foreign.ticket);
    assert!(
        other_owner(bench.try_start(&other_cluster).await)
            .contains(&elsewhere.cluster().to_string())
    );
    let mut other_cluster = first.clone();
    other_cluster.peers = vec![other.bind.to_string()];
    assert!(
        other_owner(bench.try_start(&other_cluster).await)
            .contains(&elsewhere.cluster().to_string())
    );
    // The refusals have not damaged the node's data.
    bench.start(&first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_waits_for_its_peer_and_never_creates_a_cluster() {
    let bench = Bench::new();
    let first = bench.config(1, &[]);
    let absent = format!("127.0.0.1:{}", free_port());
    let peer = first.bind.to_string();
    let joiner = bench.config(2, &[("peers", &format!("{absent},{peer}"))]);
    let starting = tokio::spawn(Node::start(joiner.clone(), bench.user("user")));
    until("the joining node to report that it waits", async || {
        let answer = bootstrap::fetch(&joiner.bind.to_string())
            .await
            .map_err(|error| format!("{error:#}"));
        answer.is_err_and(|error| {
            error.contains("503") && error.contains("waiting to join the cluster")
        })
    })
    .await;
    assert!(!starting.is_finished());
    assert!(
        !joiner.data_dir.join("cluster.key").exists()
            && !joiner.data_dir.join("node.json").exists()
    );
    let first = bench.start(&first).await;
    let second = tokio::time::timeout(TIMEOUT, starting)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(second.cluster(), first.cluster());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_saved_bootstrap_facts_are_used_when_a_peer_does_not_answer() {
    let bench = Bench::new();
    let (first, node, _) = bench.one(&[]).await;
    let peer = first.bind.to_string();
    let joiner = bench.config(2, &[("peers", &peer)]);
    assert_eq!(
        rejected(bench.try_start_as("guest", &joiner).await),
        Rejection::TokenMissing
    );
    let kept = joiner.data_dir.join("bootstrap.json");
    let text = std::fs::read_to_string(&kept).unwrap();
    assert!(text.contains(&address(&node).endpoint.to_string()));
    // No node listens at this address. The stored record for the address still contains the node's location.
    let gone = format!("127.0.0.1:{}", free_port());
    std::fs::write(
        &kept,
        text.replace(
            &format!("\"peer\": \"{peer}\""),
            &format!("\"peer\": \"{gone}\""),
        ),
    )
    .unwrap();
    let mut joiner = joiner;
    joiner.peers = vec![gone];
    assert_eq!(bench.start(&joiner).await.cluster(), node.cluster());
}

#[tokio::test(flavor = "multi_thread")]
async fn rejoining_with_the_same_arguments_changes_nothing() {
    let bench = Bench::new();
    let (_, _first, client) = bench.one(&[]).await;
    let token = client
        .create_token(&CreateToken {
            ttl_ms: None,
            uses: Some(2),
        })
        .await
        .unwrap();
    let joiner = bench.config(2, &[("join", &token.ticket)]);
    let second = bench.try_start_as("friend", &joiner).await.unwrap();
    let before = node_view(&client, 2).await.unwrap();
    let uses = async || {
        let tokens = client.tokens().await.unwrap();
        tokens
            .iter()
            .find(|known| known.id == token.token.id)
            .unwrap()
            .uses_left
    };
    assert_eq!(uses().await, Some(1));
    second.shutdown().await;
    let _second = bench.try_start_as("friend", &joiner).await.unwrap();
    let after = node_view(&client, 2).await.unwrap();
    assert_eq!(
        (before.endpoint_id, before.addresses),
        (after.endpoint_id, after.addresses)
    );
    assert_eq!(uses().await, Some(1), "members need no ticket");
    assert_eq!(client.cluster(false).await.unwrap().nodes.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_return_at_new_addresses_are_found_again() {
    let bench = Bench::new();
    let (mut configs, mut nodes, client) = bench.three().await;
    // Both nodes move at once. Neither knows the new address of the other, and together they are a majority.
    for _ in 0..2 {
        nodes.pop().unwrap().shutdown().await;
    }
    for config in &mut configs[1..] {
        config.bind.set_port(free_port());
    }
    for config in &configs[1..] {
        nodes.push(bench.start(config).await);
    }
    until("all three to answer at their new addresses", async || {
        let Ok(view) = client.cluster(false).await else {
            return false;
        };
        view.nodes
            .iter()
            .zip(&configs)
            .all(|(node, config)| node.state == NodeState::Ready && node.addresses == [config.bind])
    })
    .await;
    // The other nodes have stored the new addresses.
    nodes.remove(0).shutdown().await;
    let client = bench.client(&nodes[0]).await;
    until(
        "the two moved nodes to continue without the first",
        async || client.create_token(&UNLIMITED).await.is_ok(),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_keys_are_refused_at_the_handshake() {
    let bench = Bench::new();
    let (_, node, _) = bench.one(&[]).await;
    let unknown_endpoint = unknown_endpoint(&node).await;
    for protocol in [
        Protocol::Raft,
        Protocol::Peer,
        Protocol::Blobs,
        Protocol::Documents,
        Protocol::Values,
        Protocol::Api,
    ] {
        let why = match unknown_endpoint
            .connect(address(&node).endpoint, protocol)
            .await
        {
            Ok(connection) => {
                tokio::time::timeout(TIMEOUT, connection.closed())
                    .await
                    .unwrap();
                refusal(&connection)
                    .unwrap_or_else(|| panic!("{protocol:?}: closed, and not by refusal"))
            }
            Err(error) => error.to_string(),
        };
        assert!(
            why.contains("this key is not a member")
                || why.contains("this client key is not known"),
            "{why}"
        );
    }
    let unknown = client(&bench.user("unknown"), node.registry()).await;
    assert!(matches!(
        unknown.cluster(false).await,
        Err(ClientError::Refused(..))
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_join_requests_do_not_affect_other_nodes() {
    let bench = Bench::new();
    let (first, node, client) = bench.one(&[]).await;
    let peer = address(&node).endpoint;
    for message in [vec![], vec![0xff; 100], vec![0; 3 << 20]] {
        let unknown_endpoint = unknown_endpoint(&node).await;
        let connection = unknown_endpoint
            .connect(peer, Protocol::Join)
            .await
            .unwrap();
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        // The node may close the stream before the whole message is written.
        let _ = send.write_all(&message).await;
        let _ = send.finish();
        let answer = tokio::time::timeout(TIMEOUT, recv.read_to_end(1024))
            .await
            .unwrap();
        assert!(
            answer.is_err(),
            "a malformed request was answered: {answer:?}"
        );
    }
    // These endpoints stay connected without sending anything.
    let mut silent = Vec::new();
    for _ in 0..40 {
        let unknown_endpoint = unknown_endpoint(&node).await;
        silent.push((
            unknown_endpoint
                .connect(peer, Protocol::Join)
                .await
                .unwrap(),
            unknown_endpoint,
        ));
    }
    let begun = Instant::now();
    let joined = bench
        .start(&bench.config(2, &[("peers", &first.bind.to_string())]))
        .await;
    assert_eq!(joined.cluster(), node.cluster());
    // This is less than the timeout for one silent endpoint.
    assert!(
        begun.elapsed() < Duration::from_secs(10),
        "the join took {:?}",
        begun.elapsed()
    );
    assert!(client.create_token(&UNLIMITED).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_learns_of_its_removal() {
    let bench = Bench::new();
    let (configs, mut nodes, client) = bench.three().await;
    let removed = nodes.remove(1);
    client.remove_node(NodeId(2), false).await.unwrap();
    assert_eq!(
        tokio::time::timeout(TIMEOUT, removed.ended())
            .await
            .unwrap(),
        Ended::Removed(NodeId(2))
    );
    removed.shutdown().await;
    assert!(matches!(
        bench.try_start(&configs[1]).await.map(drop),
        Err(StartError::Removed(NodeId(2)))
    ));

    // A node that was down learns of its removal when it returns.
    until("the first node to be the only voter", async || {
        voters(&client).await == Some(1)
    })
    .await;
    nodes.remove(1).shutdown().await;
    client.remove_node(NodeId(3), false).await.unwrap();
    match bench.try_start(&configs[2]).await {
        Err(StartError::Removed(NodeId(3))) => {}
        Err(error) => panic!("{error:?}"),
        Ok(node) => {
            assert_eq!(
                tokio::time::timeout(TIMEOUT, node.ended()).await.unwrap(),
                Ended::Removed(NodeId(3))
            );
            node.shutdown().await;
        }
    }
    until("the first node to be the only voter", async || {
        voters(&client).await == Some(1)
    })
    .await;
    assert_eq!(client.cluster(false).await.unwrap().nodes.len(), 1);

    // With an empty directory it is a new node, which may use the old number.
    let mut fresh = configs[2].clone();
    fresh.data_dir = bench.path("fresh");
    let fresh = bench.start(&fresh).await;
    until("the new node 3 to answer", async || {
        node_view(&client, 3)
            .await
            .is_some_and(|node| node.state == NodeState::Ready)
    })
    .await;
    assert_eq!(
        address(&fresh).endpoint,
        node_view(&client, 3).await.unwrap().endpoint_id
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_removed_while_down_kills_its_guests() {
    let bench = Bench::new();
    let (configs, mut nodes, client) = bench.cluster(2, &[], 1).await;
    import(&client, "base", kernel(1, 4096)).await;
    let mut request = vm("web", "base");
    request.node = Some(NodeId(2));
    client.create_vm(&request).await.unwrap();
    until_phase(&client, "web", "running").await;
    let driver = bench.driver(2);
    let runs = || {
        driver
            .list()
            .unwrap()
            .iter()
            .any(|vm| matches!(vm.state, VmState::Running(_)))
    };
    nodes.pop().unwrap().shutdown().await;
    assert!(runs(), "guests continue while their node is down");
    client.remove_node(NodeId(2), true).await.unwrap();

    // This is the state after a crash between recording the removal and ending the guests.
    let mark = configs[1].data_dir.join("node.json");
    let marked = std::fs::read_to_string(&mark)
        .unwrap()
        .replace("\"removed\": false", "\"removed\": true");
    assert!(marked.contains("true"), "{marked}");
    std::fs::write(&mark, &marked).unwrap();
    assert!(matches!(
        bench.try_start(&configs[1]).await.map(drop),
        Err(StartError::Removed(NodeId(2)))
    ));
    assert!(!runs(), "a guest of a removed node still runs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_attempt_continues_after_its_caller_times_out() {
    let bench = Bench::new();
    let (_, node, _) = bench.one(&[]).await;
    let unknown_endpoint = unknown_endpoint(&node).await;
    let peer = address(&node).endpoint;
    // A timeout of zero never suffices to connect, so an attempt must continue after its caller has given up. An append
    // over a slow link has the same problem, because it waits less than a heartbeat.
    until("a connection", async || {
        let connecting = unknown_endpoint.connect(peer, Protocol::Join);
        matches!(
            tokio::time::timeout(Duration::ZERO, connecting).await,
            Ok(Ok(_))
        )
    })
    .await;
    unknown_endpoint.close().await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leave_request_to_several_nodes_is_rejected() {
    let bench = Bench::new();
    let (_, nodes, client) = bench.three().await;
    let key = bench.user("user").client_key().unwrap();
    let peers = nodes.iter().map(address).collect();
    let either = Client::open(key, peers).await.unwrap();
    let answer = either.leave(true).await;
    assert!(
        matches!(answer, Err(ClientError::Ambiguous(3))),
        "{answer:?}"
    );
    assert_eq!(client.cluster(false).await.unwrap().nodes.len(), 3);
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_join_with_the_maximum_number_of_labels() {
    let bench = Bench::new();
    let (config, first, client) = bench.one(&[]).await;
    let mut joining = bench.config(2, &[("peers", config.bind.to_string().as_str())]);
    // Characters of four bytes give the largest possible message.
    let key = |number: usize| format!("{number:02}") + &"\u{1d11e}".repeat(61);
    joining.labels = (0..32)
        .map(|number| (key(number), "\u{1d11e}".repeat(255)))
        .collect();
    let second = bench.start(&joining).await;
    let view = client.cluster(false).await.unwrap();
    assert_eq!(
        view.nodes
            .iter()
            .map(|node| node.labels.len())
            .collect::<Vec<_>>(),
        [0, 32]
    );
    for node in [second, first] {
        node.shutdown().await;
    }
}
