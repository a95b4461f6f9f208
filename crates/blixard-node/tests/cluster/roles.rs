//! Authorization: each request with each role, directly and through another node, and the loss of a role.

use blixard_core::ClientRole::{self, Admin, Operator, Viewer};
use blixard_core::EndpointId;
use blixard_node::Node;
use blixard_node::api::{ClientError, Fault, FaultKind, GrantClient, LogStart, rules};
use blixard_node::transport::{
    Connection, Protocol, Registry, SecretKey, Transport, http as wire, load_or_create_key, refusal,
};
use futures::StreamExt;
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use tokio::io::AsyncReadExt;

use crate::bench::{
    Bench, TIMEOUT, client, endpoint, fault, import, kernel, until, until_phase, vm,
};

/// Lowest role for each request, written independently of the code.
const EXPECTED: &[(&str, &str, ClientRole)] = &[
    ("GET", "/v1/cluster", Viewer),
    ("GET", "/v1/cluster/level", Viewer),
    ("PUT", "/v1/cluster/settings", Admin),
    ("POST", "/v1/cluster/leader", Admin),
    ("GET", "/v1/cluster/recovery", Admin),
    ("POST", "/v1/cluster/recovery", Admin),
    ("POST", "/v1/cluster/leave", Admin),
    ("POST", "/v1/nodes/{node}/remove", Admin),
    ("POST", "/v1/nodes/{node}/labels", Admin),
    ("GET", "/v1/cluster/names", Viewer),
    ("GET", "/v1/peers", Viewer),
    ("GET", "/v1/peers/{peer}/ping", Viewer),
    ("GET", "/v1/peers/{peer}/paths", Viewer),
    ("GET", "/v1/net", Viewer),
    ("GET", "/v1/doctor", Operator),
    ("GET", "/v1/history", Viewer),
    ("GET", "/v1/usage", Viewer),
    ("GET", "/v1/logs", Operator),
    ("GET", "/v1/changes", Viewer),
    ("POST", "/v1/dashboard/links", Viewer),
    ("GET", "/v1/relayed", Viewer),
    ("GET", "/v1/events", Viewer),
    ("GET", "/v1/events/watch", Viewer),
    ("GET", "/v1/tokens", Admin),
    ("POST", "/v1/tokens", Admin),
    ("DELETE", "/v1/tokens/{token}", Admin),
    ("GET", "/v1/caller", Viewer),
    ("GET", "/v1/clients", Admin),
    ("PUT", "/v1/clients/{client}", Admin),
    ("DELETE", "/v1/clients/{client}", Admin),
    ("PUT", "/v1/clients/{client}/grants", Admin),
    ("DELETE", "/v1/clients/{client}/grants", Admin),
    ("GET", "/v1/projects", Viewer),
    ("GET", "/v1/projects/{project}", Viewer),
    ("PUT", "/v1/projects/{project}", Admin),
    ("DELETE", "/v1/projects/{project}", Admin),
    ("GET", "/v1/sign-on", Admin),
    ("PUT", "/v1/sign-on", Admin),
    ("DELETE", "/v1/sign-on", Admin),
    ("POST", "/v1/sign-on/rules", Admin),
    ("DELETE", "/v1/sign-on/rules/{rule}", Admin),
    ("GET", "/v1/recipients", Admin),
    ("PUT", "/v1/recipients/{name}", Admin),
    ("DELETE", "/v1/recipients/{name}", Admin),
    ("POST", "/v1/recipients/{name}/test", Admin),
    ("GET", "/v1/logins", Admin),
    ("POST", "/v1/logins/rotate", Admin),
    ("POST", "/v1/logins/report", Admin),
    ("GET", "/v1/audit", Viewer),
    ("GET", "/v1/audit/watch", Viewer),
    ("POST", "/v1/blobs", Operator),
    ("POST", "/v1/blobs/local", Operator),
    ("GET", "/v1/images", Viewer),
    ("POST", "/v1/images", Operator),
    ("GET", "/v1/images/{name}", Viewer),
    ("DELETE", "/v1/images/{name}", Operator),
    ("GET", "/v1/images/{name}/compare", Operator),
    ("GET", "/v1/images/{name}/parts/{part}", Operator),
    ("POST", "/v1/images/{name}/fetch", Operator),
    ("POST", "/v1/images/{name}/pin", Operator),
    ("POST", "/v1/images/{name}/unpin", Operator),
    ("POST", "/v1/images/{name}/verify", Operator),
    ("GET", "/v1/images/{name}/verify", Viewer),
    ("GET", "/v1/cache", Viewer),
    ("POST", "/v1/cache/gc", Operator),
    ("GET", "/v1/transfers", Viewer),
    ("POST", "/v1/transfers/{name}/pause", Operator),
    ("POST", "/v1/transfers/{name}/resume", Operator),
    ("POST", "/v1/transfers/{name}/cancel", Operator),
    ("GET", "/v1/transfers/limits", Viewer),
    ("PUT", "/v1/transfers/limits", Operator),
    ("GET", "/v1/shares", Viewer),
    ("POST", "/v1/shares", Operator),
    ("DELETE", "/v1/shares/{share}", Operator),
    ("GET", "/v1/catalogs", Viewer),
    ("PUT", "/v1/catalogs/catalog/images/{name}", Operator),
    ("DELETE", "/v1/catalogs/catalog/images/{name}", Operator),
    (
        "POST",
        "/v1/catalogs/{document}/images/{name}/pull",
        Operator,
    ),
    ("GET", "/v1/documents", Viewer),
    ("PUT", "/v1/documents/{document}", Operator),
    ("GET", "/v1/documents/{document}/shares", Viewer),
    ("POST", "/v1/documents/{document}/shares", Operator),
    (
        "DELETE",
        "/v1/documents/{document}/shares/{share}",
        Operator,
    ),
    ("PUT", "/v1/documents/{document}/origin", Operator),
    ("DELETE", "/v1/documents/{document}/origin", Operator),
    ("GET", "/v1/documents/{document}/entries", Viewer),
    ("GET", "/v1/documents/{document}/watch", Viewer),
    ("GET", "/v1/documents/{document}/value", Viewer),
    ("PUT", "/v1/documents/{document}/value", Operator),
    ("DELETE", "/v1/documents/{document}/value", Operator),
    ("GET", "/v1/definitions", Viewer),
    ("GET", "/v1/definitions/{name}", Viewer),
    ("GET", "/v1/defaults", Viewer),
    ("POST", "/v1/definitions", Operator),
    ("PUT", "/v1/definitions/{name}", Operator),
    ("DELETE", "/v1/definitions/{name}", Operator),
    ("POST", "/v1/vm-batches", Operator),
    ("GET", "/v1/vms", Viewer),
    ("GET", "/v1/vm-changes", Viewer),
    ("POST", "/v1/vms", Operator),
    ("GET", "/v1/vms/{name}", Viewer),
    ("DELETE", "/v1/vms/{name}", Operator),
    ("POST", "/v1/vms/{name}/start", Operator),
    ("POST", "/v1/vms/{name}/stop", Operator),
    ("POST", "/v1/vms/{name}/restart", Operator),
    ("GET", "/v1/vms/{name}/explain", Viewer),
    ("GET", "/v1/vms/{name}/watch", Viewer),
    ("GET", "/v1/vms/{name}/logs", Viewer),
    ("GET", "/v1/vms/{name}/history", Viewer),
    ("GET", "/v1/vms/{name}/console", Operator),
    ("POST", "/v1/vms/{name}/change", Operator),
    ("POST", "/v1/vms/{name}/adjust", Operator),
    ("POST", "/v1/vms/{name}/login", Operator),
    ("GET", "/v1/vms/{name}/tunnel", Operator),
    ("GET", "/v1/vms/{name}/screen", Operator),
    ("GET", "/v1/vms/{name}/points", Viewer),
    ("DELETE", "/v1/vms/{name}/jobs", Operator),
    ("GET", "/v1/vms/{name}/progress", Viewer),
    ("GET", "/v1/vms/{name}/attachments", Viewer),
    ("POST", "/v1/vms/{name}/attachments", Operator),
    ("DELETE", "/v1/vms/{name}/attachments/{point}", Operator),
    ("PUT", "/v1/vms/{name}/snapshots/{snapshot}", Operator),
    ("DELETE", "/v1/vms/{name}/snapshots/{snapshot}", Operator),
    (
        "POST",
        "/v1/vms/{name}/snapshots/{snapshot}/restore",
        Operator,
    ),
    ("POST", "/v1/vms/{name}/clone", Operator),
    ("GET", "/v1/vms/{name}/disk", Operator),
    ("POST", "/v1/vms/{name}/backups", Operator),
    ("GET", "/v1/targets", Viewer),
    ("PUT", "/v1/targets/{target}", Admin),
    ("DELETE", "/v1/targets/{target}", Admin),
    ("PUT", "/v1/targets/{target}/limit", Admin),
    ("DELETE", "/v1/targets/{target}/limit", Admin),
    ("POST", "/v1/targets/{target}/probe", Admin),
    ("GET", "/v1/targets/{target}/key", Admin),
    ("GET", "/v1/targets/{target}/backups", Viewer),
    ("POST", "/v1/targets/{target}/verify", Operator),
    ("DELETE", "/v1/targets/{target}/backups/{backup}", Admin),
    (
        "POST",
        "/v1/targets/{target}/backups/{backup}/image",
        Operator,
    ),
    (
        "POST",
        "/v1/targets/{target}/backups/{backup}/restore",
        Operator,
    ),
    ("GET", "/v1/operations", Viewer),
    ("POST", "/v1/operations", Operator),
    ("GET", "/v1/operations/{operation}", Viewer),
    ("POST", "/v1/operations/{operation}/cancel", Operator),
    ("POST", "/v1/vm-imports", Operator),
    ("POST", "/v1/vm-imports/{operation}/vm", Operator),
    ("GET", "/v1/trash", Viewer),
    ("POST", "/v1/trash/restore", Operator),
    ("POST", "/v1/trash/empty", Operator),
    ("POST", "/v1/vms/{name}/purge", Operator),
    ("POST", "/v1/volumes/{volume}/purge", Operator),
    ("GET", "/v1/nodes/{node}/losses", Viewer),
    ("POST", "/v1/ended-protections", Viewer),
    ("GET", "/v1/policies", Viewer),
    ("GET", "/v1/policies/{policy}", Viewer),
    ("PUT", "/v1/policies/{policy}", Operator),
    ("DELETE", "/v1/policies/{policy}", Operator),
    ("GET", "/v1/pools", Viewer),
    ("PUT", "/v1/pools/{pool}", Admin),
    ("DELETE", "/v1/pools/{pool}", Admin),
    ("GET", "/v1/devices", Viewer),
    ("GET", "/v1/host-devices", Admin),
    ("PUT", "/v1/devices/{device}", Admin),
    ("DELETE", "/v1/devices/{device}", Admin),
    ("GET", "/v1/volumes", Viewer),
    ("GET", "/v1/volumes/{volume}", Viewer),
    ("PUT", "/v1/volumes/{volume}", Operator),
    ("DELETE", "/v1/volumes/{volume}", Operator),
    ("GET", "/v1/vms/{name}/mounts", Viewer),
    ("POST", "/v1/vms/{name}/unplug", Operator),
    ("GET", "/v1/vms/{name}/replicas", Viewer),
    ("GET", "/v1/volumes/{volume}/replicas", Viewer),
    ("POST", "/v1/vms/{name}/failover", Operator),
    ("POST", "/v1/vms/{name}/recover", Operator),
    ("POST", "/v1/volumes/{volume}/failover", Operator),
    ("GET", "/v1/cluster/what-if", Viewer),
    ("POST", "/v1/vms/{name}/move", Operator),
    ("GET", "/v1/vms/{name}/move", Viewer),
    ("DELETE", "/v1/vms/{name}/move", Operator),
    ("POST", "/v1/vms/{name}/suspend", Operator),
    ("GET", "/v1/cluster/cordons", Viewer),
    ("PUT", "/v1/nodes/{node}/cordon", Admin),
    ("DELETE", "/v1/nodes/{node}/cordon", Admin),
    ("GET", "/v1/nodes/{node}/drain", Viewer),
    ("GET", "/v1/cluster/rebalance", Viewer),
    ("GET", "/v1/vms/{name}/reach", Viewer),
    ("GET", "/v1/net/router", Viewer),
    ("POST", "/v1/net/restart", Admin),
    ("GET", "/v1/subnet", Viewer),
    ("PUT", "/v1/subnet", Admin),
    ("GET", "/v1/lans", Viewer),
    ("PUT", "/v1/lans/{name}", Admin),
    ("DELETE", "/v1/lans/{name}", Admin),
    ("POST", "/v1/net/join", Operator),
    ("GET", "/v1/net/tunnel", Operator),
    ("GET", "/v1/domains", Viewer),
    ("POST", "/v1/domains/{domain}", Operator),
    ("POST", "/v1/domains/{domain}/renew", Operator),
    ("DELETE", "/v1/domains/{domain}", Operator),
    ("GET", "/v1/acme", Viewer),
    ("PUT", "/v1/acme/{suffix}", Admin),
    ("DELETE", "/v1/acme/{suffix}", Admin),
];

/// Connects to a node that knows the key.
pub(crate) async fn connect(transport: &Transport, node: &Node, protocol: Protocol) -> Connection {
    let peer = Registry::read(node.registry()).unwrap().endpoint_id;
    let connection = transport.connect(peer, protocol).await.unwrap();
    // A refusal arrives shortly after the handshake, so only the first request shows it.
    let answer = wire::send(&connection, request("GET", "/v1/nothing", &[])).await;
    answer.expect("the node refuses the key");
    connection
}

pub(crate) fn request(
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
) -> Request<axum::body::Body> {
    let request = Request::builder()
        .method(method.parse::<Method>().unwrap())
        .uri(path)
        .header("host", "test");
    let request = headers.iter().fold(
        request.header("content-type", "application/json"),
        |request, (name, value)| request.header(*name, *value),
    );
    let body = if method == "GET" { "" } else { "{}" };
    request.body(axum::body::Body::from(body)).unwrap()
}

/// Returns the status of an answer, and the fault if the request failed.
async fn ask(
    connection: &Connection,
    request: Request<axum::body::Body>,
) -> (StatusCode, Option<Fault>) {
    let answered = async {
        let answer = wire::send(connection, request).await.unwrap();
        let status = answer.status();
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            return (status, None);
        }
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        (status, Some(serde_json::from_slice(&body).unwrap()))
    };
    tokio::time::timeout(TIMEOUT, answered).await.unwrap()
}

fn grant(role: ClientRole, name: &str) -> GrantClient {
    GrantClient {
        role,
        name: Some(name.to_owned()),
    }
}

/// Fills a path with names that do not exist, so that allowed requests change nothing.
pub(crate) fn filled(path: &str) -> String {
    path.replace("{node}", "9")
        .replace("{peer}", "9")
        .replace("{token}", &"0".repeat(16))
        .replace("{client}", &"0".repeat(64))
        .replace("{name}", "nothing")
        .replace("{snapshot}", "nothing")
        .replace("{target}", "nothing")
        .replace("{volume}", "nothing")
        .replace("{domain}", "nothing.test")
        .replace("{suffix}", "nothing")
        .replace("{backup}", &"0".repeat(16))
        .replace("{operation}", &"0".repeat(16))
        .replace("{part}", "disk")
        .replace("{point}", &"0".repeat(16))
        .replace("{policy}", "nothing")
        .replace("{pool}", "nothing")
        .replace("{device}", "nothing")
        .replace("{project}", "nothing")
        .replace("{rule}", &"0".repeat(16))
        .replace("{document}", "nothing")
        .replace("{share}", &"0".repeat(16))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_requires_its_role() {
    let mut table: Vec<_> = rules()
        .into_iter()
        .map(|rule| (rule.method.to_string(), rule.path, rule.least))
        .collect();
    let mut expected: Vec<_> = EXPECTED
        .iter()
        .map(|(method, path, least)| ((*method).to_owned(), *path, *least))
        .collect();
    table.sort();
    expected.sort();
    assert_eq!(table, expected);

    let bench = Bench::new();
    let (_, node, admin) = bench.one(&[]).await;
    for role in ClientRole::ALL {
        let key = SecretKey::generate();
        let id = key.id();
        admin
            .grant_client(id, &grant(role, role.word()))
            .await
            .unwrap();
        let transport = endpoint(key, &node).await;
        let connection = connect(&transport, &node, Protocol::Api).await;
        for (method, path, least) in EXPECTED {
            let (status, fault) = ask(&connection, request(method, &filled(path), &[])).await;
            if role >= *least {
                assert_ne!(
                    status,
                    StatusCode::FORBIDDEN,
                    "{role} {method} {path}: {fault:?}"
                );
                continue;
            }
            assert_eq!(
                status,
                StatusCode::FORBIDDEN,
                "{role} {method} {path}: {fault:?}"
            );
            let fault = fault.unwrap();
            assert_eq!(fault.kind, FaultKind::Forbidden);
            let reason =
                format!("this needs the role {least}, and client {role} has the role {role}");
            let advice = format!("`blixard client grant {id} --role {least}`");
            assert!(
                fault.message.contains(&reason) && fault.message.contains(&advice),
                "{}",
                fault.message
            );
        }
        transport.close().await;
    }
    let clients = admin.clients().await.unwrap();
    assert_eq!(
        clients.len(),
        4,
        "a forbidden request changed the clients: {clients:?}"
    );
}

/// The node refuses an upload before it has read all of it, and the client still receives the reason.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_receives_the_refusal_of_an_unfinished_upload() {
    let bench = Bench::new();
    let (_, node, admin) = bench.one(&[]).await;
    let key = SecretKey::generate();
    admin
        .grant_client(key.id(), &grant(Viewer, "vera"))
        .await
        .unwrap();
    let transport = endpoint(key, &node).await;
    let connection = connect(&transport, &node, Protocol::Api).await;
    // The node does not have to read this body to its end: its answer arrives while the client still sends.
    for _ in 0..20 {
        let chunks =
            (0..512).map(|_| Ok::<_, std::io::Error>(bytes::Bytes::from_static(&[7; 64 << 10])));
        let body = axum::body::Body::from_stream(futures::stream::iter(chunks));
        let upload = Request::post("/v1/blobs")
            .header("host", "test")
            .body(body)
            .unwrap();
        let (status, fault) = ask(&connection, upload).await;
        assert_eq!(
            (status, fault.unwrap().kind),
            (StatusCode::FORBIDDEN, FaultKind::Forbidden)
        );
    }
    transport.close().await;
    node.shutdown().await;
}

/// A node that receives a request through another member checks the client's role itself.
#[tokio::test(flavor = "multi_thread")]
async fn roles_apply_to_forwarded_requests() {
    let bench = Bench::new();
    let (configs, mut nodes, admin) = bench.cluster(2, &[], 1).await;
    import(&admin, "tiny", kernel(1, 4096)).await;
    let mut placed = vm("web", "tiny");
    placed.node = Some(configs[1].id);
    admin.create_vm(&placed).await.unwrap();
    let web = until_phase(&admin, "web", "running").await;

    // The viewer asks node 1 about a vm on node 2.
    let viewer = bench.user("viewer").client_key().unwrap().id();
    admin
        .grant_client(viewer, &grant(Viewer, "val"))
        .await
        .unwrap();
    let asks = client(&bench.user("viewer"), nodes[0].registry()).await;
    asks.vm(&web.name).await.unwrap();
    assert!(
        asks.vm_logs(&web.name, false, LogStart::Last(100))
            .await
            .is_ok()
    );
    let (kind, message) = fault(asks.vm_console(&web.name).await.map(drop));
    assert!(
        kind == FaultKind::Forbidden && message.contains("role operator"),
        "{message}"
    );

    // With node 2's own key the test acts as a member towards node 1.
    nodes.pop().unwrap().shutdown().await;
    let member = endpoint(
        load_or_create_key(&configs[1].data_dir.join("node.key")).unwrap(),
        &nodes[0],
    )
    .await;
    let connection = connect(&member, &nodes[0], Protocol::Peer).await;
    let id = viewer.to_string();
    let operator = SecretKey::generate().id();
    admin
        .grant_client(operator, &grant(Operator, "olga"))
        .await
        .unwrap();
    let operator = operator.to_string();
    let unknown = EndpointId([7; 32]).to_string();
    for (path, client, is_forbidden) in [
        (format!("/vms/{}/console", web.id), &id, true),
        (format!("/vms/{}/tunnel?port=22", web.id), &id, true),
        (format!("/blobs/{}", "0".repeat(64)), &id, true),
        (format!("/vms/{}/logs", web.id), &id, false),
        (format!("/vms/{}/logs", web.id), &unknown, true),
        ("/transfers".to_owned(), &id, false),
        ("/transfers/limits".to_owned(), &id, false),
        ("/transfers/limits".to_owned(), &unknown, true),
        ("/shares".to_owned(), &id, false),
        ("/shares".to_owned(), &unknown, true),
        (format!("/vms/{}/console", web.id), &operator, false),
        (format!("/blobs/{}", "0".repeat(64)), &operator, false),
    ] {
        let (status, fault) = ask(
            &connection,
            request("GET", &path, &[("x-blixard-client", client)]),
        )
        .await;
        assert_eq!(
            status == StatusCode::FORBIDDEN,
            is_forbidden,
            "{path} for {client}: {status} {fault:?}"
        );
    }
    let (status, _) = ask(
        &connection,
        request("GET", &format!("/vms/{}/console", web.id), &[]),
    )
    .await;
    assert_eq!(
        status,
        StatusCode::BAD_REQUEST,
        "requests of members must name a client"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn open_streams_end_when_their_role_is_revoked() {
    let bench = Bench::new();
    let (_, node, admin) = bench.one(&[]).await;
    import(&admin, "tiny", kernel(1, 4096)).await;
    admin.create_vm(&vm("web", "tiny")).await.unwrap();
    let web = until_phase(&admin, "web", "running").await.name;
    let key = bench.user("friend").client_key().unwrap().id();
    admin
        .grant_client(key, &grant(Operator, "fred"))
        .await
        .unwrap();
    let friend = client(&bench.user("friend"), node.registry()).await;

    let mut console = friend.vm_console(&web).await.unwrap();
    let kept = admin
        .grant_client(
            key,
            &GrantClient {
                role: Viewer,
                name: None,
            },
        )
        .await
        .unwrap();
    assert_eq!((kept.name.as_str(), kept.role), ("fred", Viewer));
    let ended = async {
        let mut rest = [0; 1024];
        while console.read(&mut rest).await.is_ok_and(|len| len > 0) {}
    };
    tokio::time::timeout(TIMEOUT, ended)
        .await
        .expect("the console stayed open after the role was lost");
    until("the node to accept the client as a viewer", async || {
        friend.vm(&web).await.is_ok()
    })
    .await;
    assert_eq!(
        fault(friend.vm_console(&web).await.map(drop)).0,
        FaultKind::Forbidden
    );

    let mut log = friend
        .vm_logs(&web, true, LogStart::Last(1000))
        .await
        .unwrap()
        .content;
    admin.revoke_client(key).await.unwrap();
    let ended = async { while log.next().await.is_some_and(|piece| piece.is_ok()) {} };
    tokio::time::timeout(TIMEOUT, ended)
        .await
        .expect("the log stayed open after the revocation");
    until("the client to be refused", async || {
        matches!(friend.vm(&web).await, Err(ClientError::Refused(..)))
    })
    .await;

    let me = bench.user("user").client_key().unwrap().id();
    let (kind, message) = fault(admin.revoke_client(me).await);
    assert!(
        kind == FaultKind::Conflict && message.contains("only admin"),
        "{message}"
    );
    assert_eq!(
        fault(admin.grant_client(me, &grant(Viewer, "me")).await).0,
        FaultKind::Conflict
    );
}

/// Returns the reason for which the node closed a connection at the handshake.
async fn refused(transport: &Transport, node: &Node, protocol: Protocol) -> String {
    let peer = Registry::read(node.registry()).unwrap().endpoint_id;
    match transport.connect(peer, protocol).await {
        Ok(connection) => {
            tokio::time::timeout(TIMEOUT, connection.closed())
                .await
                .unwrap();
            refusal(&connection)
                .unwrap_or_else(|| panic!("{protocol:?}: closed, and not by refusal"))
        }
        Err(error) => error.to_string(),
    }
}

/// The key of a client is not accepted as a member's, nor a member's as a client's. An unknown key is neither.
#[tokio::test(flavor = "multi_thread")]
async fn each_key_gives_access_only_to_its_protocols() {
    let bench = Bench::new();
    let (configs, mut nodes, admin) = bench.cluster(2, &[], 1).await;
    nodes.pop().unwrap().shutdown().await;
    let node = &nodes[0];
    let key = bench.user("user").client_key().unwrap();
    let client = endpoint(key, node).await;
    let member = endpoint(
        load_or_create_key(&configs[1].data_dir.join("node.key")).unwrap(),
        node,
    )
    .await;
    let unknown = endpoint(SecretKey::generate(), node).await;
    for protocol in [
        Protocol::Raft,
        Protocol::Peer,
        Protocol::Blobs,
        Protocol::Documents,
        Protocol::Values,
        Protocol::Replicas,
    ] {
        for transport in [&client, &unknown] {
            let why = refused(transport, node, protocol).await;
            assert!(
                why.contains("this key is not a member"),
                "{protocol:?}: {why}"
            );
        }
    }
    for transport in [&member, &unknown] {
        let why = refused(transport, node, Protocol::Api).await;
        assert!(why.contains("this client key is not known"), "{why}");
    }
    assert_eq!(admin.clients().await.unwrap().len(), 1);
}
