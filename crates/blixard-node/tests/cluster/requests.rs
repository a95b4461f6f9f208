//! Repeated requests and reused request ids: one request has one effect and one answer.

use std::collections::BTreeSet;

use blixard_core::ClientRole;
use blixard_node::Node;
use blixard_node::api::{CreateVm, GrantClient, VmView};
use blixard_node::transport::{Connection, Protocol, Registry, SecretKey, Transport, http as wire};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::bench::{Bench, endpoint, import, kernel, until, vm};

/// Sends a request with the given id, and returns the status and the body of the answer.
async fn send(connection: &Connection, id: &str, line: &str, body: &str) -> (StatusCode, String) {
    let (method, path) = line.split_once(' ').unwrap();
    let request = Request::builder()
        .method(method.parse::<Method>().unwrap())
        .uri(path)
        .header(http::header::HOST, "blixard")
        .header(http::header::CONTENT_TYPE, "application/json")
        .header("x-blixard-request", id)
        .body(axum::body::Body::from(body.to_owned()))
        .unwrap();
    let answer = wire::send(connection, request).await.unwrap();
    let status = answer.status();
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

async fn done(connection: &Connection, id: &str, line: &str, body: &str) -> String {
    let (status, answer) = send(connection, id, line, body).await;
    assert_eq!(status, StatusCode::OK, "{line}: {answer}");
    answer
}

async fn refused(connection: &Connection, id: &str, line: &str, body: &str) {
    let (status, answer) = send(connection, id, line, body).await;
    assert!(
        status == StatusCode::CONFLICT && answer.contains("an id of its own"),
        "{line} {body}: {status} {answer}"
    );
}

fn viewed(answer: &str) -> VmView {
    serde_json::from_str(answer).unwrap()
}

fn created(name: &str) -> String {
    serde_json::to_string(&vm(name, "base")).unwrap()
}

fn id(byte: u8) -> String {
    format!("{byte:032x}")
}

/// Opens connections of the bench's user to the nodes, for requests with ids that the test chooses. They end with the
/// transport.
async fn connections(bench: &Bench, nodes: &[Node]) -> (Transport, Vec<Connection>) {
    let key = bench.user("user").client_key().unwrap();
    let transport = endpoint(key, &nodes[0]).await;
    let mut connections = Vec::new();
    for node in nodes {
        let address = Registry::read(node.registry()).unwrap().address();
        transport.learn(&address);
        connections.push(
            transport
                .connect(address.endpoint, Protocol::Api)
                .await
                .unwrap(),
        );
    }
    (transport, connections)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_request_has_one_effect_and_one_answer() {
    let bench = Bench::new();
    let (_, nodes, client) = bench.cluster(2, &[], 1).await;
    import(&client, "base", kernel(1, 4096)).await;
    let (_transport, connections) = connections(&bench, &nodes).await;
    let here = &connections[0];
    let there = &connections[1];
    let web = created("web");
    let create = "POST /v1/vms";
    let first = viewed(&done(here, &id(1), create, &web).await);
    // The retry goes to another node, as after a failure of the first one.
    let again = viewed(&done(there, &id(1), create, &web).await);
    assert_eq!(first.id, again.id);
    let (status, answer) = send(there, &id(2), create, &web).await;
    assert!(
        status == StatusCode::CONFLICT && answer.contains("exists already"),
        "{status} {answer}"
    );
    assert_eq!(
        send(there, "short", create, &web).await.0,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(client.vms(false).await.unwrap().len(), 1);

    // The retry of a delete succeeds, although the vm no longer exists. It does not delete a newer vm with the same
    // name.
    let removed = async || client.vms(false).await.is_ok_and(|vms| vms.is_empty());
    let delete = "DELETE /v1/vms/web";
    done(here, &id(3), delete, "").await;
    until("the vm to be deleted", removed).await;
    done(there, &id(3), delete, "").await;
    assert_eq!(
        send(there, &id(4), delete, "").await.0,
        StatusCode::NOT_FOUND
    );
    let second = viewed(&done(here, &id(5), create, &web).await);
    done(there, &id(3), delete, "").await;
    assert!(
        !client
            .vm(&"web".parse().unwrap())
            .await
            .unwrap()
            .desired
            .deleting
    );
    assert_ne!(second.id, first.id);
    done(here, &id(6), delete, "").await;
    until("the second vm to be deleted", removed).await;
    done(here, &id(7), "DELETE /v1/images/base", "").await;
    done(there, &id(7), "DELETE /v1/images/base", "").await;
    assert_eq!(
        send(there, &id(8), "DELETE /v1/images/base", "").await.0,
        StatusCode::NOT_FOUND
    );
    // The image no longer exists. The retry is still recognised as the request that created a vm from it.
    let (status, answer) = send(there, &id(1), create, &web).await;
    assert!(
        status == StatusCode::NOT_FOUND && answer.contains("the VM was deleted"),
        "{status} {answer}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_has_a_code_and_names_its_field() {
    let bench = Bench::new();
    let (_, nodes, client) = bench.cluster(1, &[], 1).await;
    import(&client, "base", kernel(1, 4096)).await;
    let (_transport, connections) = connections(&bench, &nodes).await;
    let define = "PUT /v1/definitions/web";
    let with = |property: &str| {
        format!(r#"{{"definition": {{"name": "web", "image": "base", {property}}}}}"#)
    };
    let cases = [
        (define, with(r#""vcpus": "2""#), "definition.vcpus"),
        (define, with(r#""replicas": 9"#), "definition.replicas"),
        (define, with(r#""labels": {"=": ""}"#), "definition.labels"),
        ("GET /v1/vms?stale=maybe", String::new(), "stale"),
        ("GET /v1/vms/No_Name", String::new(), "name"),
        ("GET /v1/nodes/first/losses", String::new(), "node"),
    ];
    for (number, (line, body, field)) in (1..).zip(cases) {
        let (_, answer) = send(&connections[0], &id(number), line, &body).await;
        let fault: serde_json::Value = serde_json::from_str(&answer).unwrap();
        assert_eq!(fault["code"], "invalid_field", "{answer}");
        assert_eq!(fault["field"], field, "{answer}");
        assert!(fault["next_step"].is_string(), "{answer}");
        assert!(!answer.contains("deserialize"), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reusing_a_request_id_for_another_request_is_rejected() {
    let bench = Bench::new();
    let (_, nodes, client) = bench.cluster(2, &[], 1).await;
    import(&client, "base", kernel(1, 4096)).await;
    let (_transport, connections) = connections(&bench, &nodes).await;
    let here = &connections[0];
    let there = &connections[1];
    for (byte, name) in [(1, "web"), (2, "db")] {
        done(here, &id(byte), "POST /v1/vms", &created(name)).await;
    }
    let other = serde_json::to_string(&blixard_node::api::CreateVm {
        vcpus: 2,
        ..vm("web", "base")
    })
    .unwrap();
    refused(here, &id(1), "POST /v1/vms", &created("db")).await;
    refused(there, &id(1), "POST /v1/vms", &other).await;

    // The id is refused for another vm, for another action on the same vm, and for the same action with other
    // parameters.
    for (byte, verb) in [(3, "stop"), (4, "start"), (5, "restart")] {
        let first = viewed(&done(here, &id(byte), &format!("POST /v1/vms/web/{verb}"), "{}").await);
        refused(there, &id(byte), &format!("POST /v1/vms/db/{verb}"), "{}").await;
        let again =
            viewed(&done(there, &id(byte), &format!("POST /v1/vms/web/{verb}"), "{}").await);
        assert_eq!((first.name.as_str(), again.id), ("web", first.id), "{verb}");
        for line in [
            "POST /v1/vms/web/stop",
            "POST /v1/vms/web/start",
            "POST /v1/vms/web/restart",
        ] {
            if !line.ends_with(&format!("/{verb}")) {
                refused(there, &id(byte), line, "{}").await;
            }
        }
    }
    refused(here, &id(3), "POST /v1/vms/web/stop", r#"{"timeout_ms":5}"#).await;
    let power = async |name: &str| client.vm(&name.parse().unwrap()).await.unwrap().desired;
    let before = (power("web").await, power("db").await);

    // The id is also refused for requests that delete something, and for requests without a name.
    for byte in 1..=5 {
        refused(there, &id(byte), "DELETE /v1/vms/web", "").await;
        refused(there, &id(byte), "DELETE /v1/images/base", "").await;
        refused(
            there,
            &id(byte),
            "PUT /v1/cluster/settings",
            r#"{"voters":1,"copies":1}"#,
        )
        .await;
        refused(there, &id(byte), "POST /v1/cluster/leave", "{}").await;
        refused(there, &id(byte), "POST /v1/tokens", "{}").await;
    }
    assert_eq!((power("web").await, power("db").await), before);
    assert!(!before.0.deleting && !before.1.deleting);
    done(here, &id(6), "DELETE /v1/vms/db", "").await;
    refused(here, &id(6), "DELETE /v1/vms/web", "").await;
    refused(here, &id(6), "DELETE /v1/images/base", "").await;
    assert!(!power("web").await.deleting && client.images().await.unwrap().len() == 1);

    // An id belongs to the client that used it first.
    let key = SecretKey::generate();
    let grant = GrantClient {
        role: ClientRole::Admin,
        name: Some("grace".to_owned()),
    };
    client.grant_client(key.id(), &grant).await.unwrap();
    let transport = endpoint(key, &nodes[0]).await;
    let node = Registry::read(nodes[0].registry()).unwrap().endpoint_id;
    let hers = transport.connect(node, Protocol::Api).await.unwrap();
    refused(&hers, &id(6), "DELETE /v1/vms/db", "").await;
    transport.close().await;

    // At another node, a request to leave is a different request.
    let force = r#"{"force":true}"#;
    done(there, &id(7), "POST /v1/cluster/leave", force).await;
    refused(here, &id(7), "POST /v1/cluster/leave", force).await;
    assert_eq!(client.cluster(false).await.unwrap().nodes.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_come_in_pages_and_the_digest_can_be_left_out() {
    let bench = Bench::new();
    let (_, nodes, client) = bench.cluster(1, &[], 1).await;
    import(&client, "base", kernel(1, 4096)).await;
    for name in ["c", "a", "d", "b"] {
        client.create_vm(&vm(name, "base")).await.unwrap();
    }
    let (_transport, connections) = connections(&bench, &nodes).await;
    for (list, name) in [("vms", "/name"), ("definitions", "/definition/name")] {
        for (query, expected) in [
            ("", "abcd"),
            ("limit=3", "abc"),
            ("limit=3&after=c", "d"),
            ("after=a1", "bcd"),
        ] {
            let page = done(
                &connections[0],
                &id(1),
                &format!("GET /v1/{list}?{query}"),
                "",
            )
            .await;
            let page: Vec<serde_json::Value> = serde_json::from_str(&page).unwrap();
            let names: String = page
                .iter()
                .map(|vm| vm.pointer(name).unwrap().as_str().unwrap())
                .collect();
            assert_eq!(names, expected, "{list}?{query}");
        }
    }
    assert_eq!(
        send(&connections[0], &id(1), "GET /v1/vms?limit=0", "")
            .await
            .0,
        StatusCode::BAD_REQUEST
    );
    assert_ne!(client.cluster(false).await.unwrap().state_digest.0, [0; 32]);
    assert_eq!(
        client
            .cluster_without_digest(false)
            .await
            .unwrap()
            .state_digest
            .0,
        [0; 32]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_an_earlier_list_of_vms_gets_only_its_changes() {
    let bench = Bench::new();
    let (_, nodes, client) = bench.cluster(1, &[], 1).await;
    import(&client, "base", kernel(1, 4096)).await;
    let create = async |name| {
        client
            .create_vm(&CreateVm {
                start: false,
                ..vm(name, "base")
            })
            .await
            .unwrap()
            .id
    };
    let kept = create("kept").await;
    let changed = create("changed").await;
    let deleted = create("deleted").await;
    let (_transport, connections) = connections(&bench, &nodes).await;
    let changes = async |since: &str| {
        let answer = done(
            &connections[0],
            &id(1),
            &format!("GET /v1/vm-changes?since={since}"),
            "",
        )
        .await;
        let answer: blixard_api::VmChangesView = serde_json::from_str(&answer).unwrap();
        let ids: BTreeSet<_> = answer.vms.iter().map(|vm| vm.id).collect();
        (answer.version, (answer.is_whole, ids, answer.deleted))
    };

    // The placement and the first report change a VM too.
    until("the reports", async || {
        client
            .vms(false)
            .await
            .unwrap()
            .iter()
            .all(|vm| vm.phase == "stopped")
    })
    .await;
    let (first, all) = changes("unknown").await;
    assert_eq!(all, (true, [kept, changed, deleted].into(), vec![]));
    client.start_vm(&"changed".parse().unwrap()).await.unwrap();
    client.delete_vm(&"deleted".parse().unwrap()).await.unwrap();
    until("the changes", async || {
        let vms = client.vms(false).await.unwrap();
        vms.len() == 2 && vms[0].phase == "running"
    })
    .await;
    // Another client asks in between.
    let (second, _) = changes("").await;
    assert_eq!(
        changes(&first).await.1,
        (false, [changed].into(), vec![deleted])
    );
    assert!(
        matches!(changes(&second).await.1, (false, ids, deleted) if !ids.contains(&kept) && deleted.is_empty())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_the_same_host_reads_an_offered_file() {
    let bench = Bench::new();
    let (_, _nodes, client) = bench.cluster(1, &[], 1).await;
    let path = bench.path("kernel");
    let content = kernel(1, 3 << 20);
    std::fs::write(&path, &content).unwrap();
    let blob = client
        .offer_file(&std::fs::File::open(path).unwrap(), drop)
        .await
        .unwrap()
        .expect("the node reads it");
    assert_eq!(
        (blob.hash.0, blob.bytes),
        (*blake3::hash(&content).as_bytes(), 3 << 20)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_batch_has_one_effect_and_an_invalid_one_has_none() {
    let bench = Bench::new();
    let (_, nodes, client) = bench.cluster(2, &[], 1).await;
    import(&client, "base", kernel(1, 4096)).await;
    client.create_vm(&vm("old", "base")).await.unwrap();
    let (_transport, connections) = connections(&bench, &nodes).await;
    let route = "POST /v1/vm-batches";
    let put =
        json!({ "put": { "definition": { "name": "web", "image": "base" }, "only_new": true } });
    let delete = json!({ "delete": { "name": "old" } });

    let start = |number| json!({ "start": { "name": format!("vm-{number}") } });
    let too_many = Vec::from_iter((0..1000).map(start).chain([delete.clone()]));
    let twice = vec![delete.clone(), delete.clone()];
    for (steps, reason) in [
        (too_many, "the limit is 1000"),
        (twice, "two steps name VM old"),
    ] {
        let body = json!({ "steps": steps }).to_string();
        let (status, answer) = send(&connections[0], &id(1), route, &body).await;
        assert!(
            status == StatusCode::BAD_REQUEST && answer.contains(reason),
            "{answer}"
        );
    }
    assert!(!client.vms(false).await.unwrap()[0].desired.deleting);

    let body = json!({ "steps": [put, delete] }).to_string();
    let mut results = Vec::new();
    for connection in &connections {
        let answer = done(connection, &id(2), route, &body).await;
        let answer: Value = serde_json::from_str(&answer).unwrap();
        results.push((answer[0]["defined"]["vm"]["id"].clone(), answer[1].clone()));
        let only_new = async || client.vms(false).await.unwrap().len() == 1;
        until("the old VM to be gone", only_new).await;
    }
    let expected = (json!(client.vms(false).await.unwrap()[0].id), json!({}));
    assert_eq!(results, [expected.clone(), expected]);
}
