//! Tests the program against a scripted server, for answers that a healthy node never gives.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use blixard_api::NodeNameView;
use blixard_core::{ClusterId, NodeId};
use blixard_node::api::{Fault, FaultKind};
use blixard_node::transport::{
    Protocol, Registry, SecretKey, Transport, TransportConfig, handler, http,
};
use blixard_node::user::UserState;
use serde_json::{Value, json};

use crate::program::session::Session;
use crate::test_node::{CommandResult, Exit, TestEnv};

/// Server that answers as its router defines.
struct Scripted {
    env: TestEnv,
    registry: String,
    _runtime: tokio::runtime::Runtime,
    _transport: Transport,
}

impl Scripted {
    fn start(app: Router) -> Self {
        let env = TestEnv::new();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _inside = runtime.enter();
        let bind = vec!["127.0.0.1:0".parse().unwrap()];
        let open = Transport::open(TransportConfig {
            key: SecretKey::generate(),
            bind,
            uses_relays: false,
        });
        let transport = runtime.block_on(open).unwrap();
        transport.access().set_clients([(
            UserState::at(env.path("state")).client_key().unwrap().id(),
            blixard_core::ClientRole::Admin,
        )]);
        let requests = http::Requests::new(8);
        transport.serve(vec![(
            Protocol::Api,
            handler(move |connection| http::serve(requests.clone(), connection, app.clone())),
        )]);
        let registry = Registry {
            cluster_node_id: NodeId(1),
            endpoint_id: transport.id(),
            direct_addresses: transport.address().addresses,
            relay_url: None,
            cluster_id: ClusterId([1; 32]),
        };
        registry.write(&env.path("data")).unwrap();
        let registry = Registry::path(&env.path("data"), NodeId(1))
            .to_str()
            .unwrap()
            .to_owned();
        Self {
            env,
            registry,
            _runtime: runtime,
            _transport: transport,
        }
    }

    fn run(&self, arguments: &[&str]) -> CommandResult {
        self.env
            .run(&[&["--addr", &self.registry], arguments].concat())
    }
}

/// Returns a vm whose second run was requested, with the fields in `otherwise` replaced.
fn vm(otherwise: &Value) -> Value {
    let mut view = json!({
        "id": "01".repeat(16), "name": "web", "image": "tiny", "image_id": "02".repeat(32),
        "vcpus": 1, "memory_mib": 256, "disk_mib": 0, "publish": [], "restart": "never", "node": 2, "epoch": 1,
        "desired": {"power": "on", "run": 2, "stop_timeout_ms": 30_000, "deleting": false},
        "phase": "running", "observed_run": 2, "reason": null, "retrying": false, "restarts": 0, "since": null,
        "created_at": 0, "live": null,
    });
    for (key, value) in otherwise.as_object().unwrap() {
        view[key] = value.clone();
    }
    view
}

/// Answer to one watch request.
enum Watch {
    /// Sends these views, and then ends the stream.
    Views(Vec<Value>),
    /// Sends these views, and then keeps the stream open.
    Open(Vec<Value>),
    Fault(FaultKind),
}

/// Returns a server with one vm. Each watch request gets the next entry of the script; the last entry repeats.
fn watched(script: Vec<Watch>) -> Router {
    let requests = Arc::new(AtomicUsize::new(0));
    let script = Arc::new(script);
    let watch = move || {
        let entry = requests
            .fetch_add(1, Ordering::SeqCst)
            .min(script.len() - 1);
        let script = script.clone();
        async move {
            let lines = |views: &[Value]| {
                views
                    .iter()
                    .map(|view| format!("{view}\n"))
                    .collect::<String>()
            };
            match &script[entry] {
                Watch::Views(views) => Body::from(lines(views)).into_response(),
                Watch::Open(views) => {
                    use futures::StreamExt;
                    let first = futures::stream::iter([std::io::Result::Ok(lines(views))]);
                    Body::from_stream(first.chain(futures::stream::pending())).into_response()
                }
                Watch::Fault(kind) => fault(*kind),
            }
        }
    };
    let now = || async { Json(vm(&json!({ "phase": "pending" }))) };
    let stopping = || async {
        let desired =
            json!({"power": "off", "run": 2, "stop_timeout_ms": 30_000, "deleting": false});
        Json(vm(&json!({ "phase": "stopping", "desired": desired })))
    };
    Router::new()
        .route("/v1/vms/{name}", get(now).delete(|| async { Json(()) }))
        .route("/v1/vms/{name}/start", post(now))
        .route("/v1/vms/{name}/stop", post(stopping))
        .route("/v1/vms/{name}/watch", get(watch))
}

fn fault(kind: FaultKind) -> Response {
    Fault::new(kind, "scripted fault").into_response()
}

fn before_the_request() -> Value {
    vm(
        &json!({ "desired": {"power": "on", "run": 1, "stop_timeout_ms": 0, "deleting": false}, "observed_run": 1 }),
    )
}

#[test]
fn waiting_survives_old_views_broken_streams_and_lost_leaders() {
    let server = Scripted::start(watched(vec![
        Watch::Views(vec![
            before_the_request(),
            vm(&json!({ "phase": "preparing" })),
        ]),
        Watch::Fault(FaultKind::NoLeader),
        Watch::Open(vec![vm(&json!({ "phase": "preparing" })), vm(&json!({}))]),
    ]));
    let view = server
        .run(&["vm", "start", "web", "-o", "json"])
        .succeeds()
        .json();
    assert_eq!(
        (&view["phase"], &view["observed_run"]),
        (&"running".into(), &2.into())
    );
}

#[test]
fn a_failure_ends_the_wait_with_its_reason() {
    let failed = vm(&json!({ "phase": "failed", "reason": "no \u{1b}[31mbootable disk" }));
    let retrying = vm(&json!({ "phase": "failed", "retrying": true, "reason": "too early" }));
    let server = Scripted::start(watched(vec![Watch::Open(vec![
        before_the_request(),
        retrying,
        failed,
    ])]));
    let ran = server
        .run(&["vm", "start", "web"])
        .ends_with(Exit::WaitFailed);
    assert!(
        ran.stderr
            .starts_with("error: VM web: no \\u{1b}[31mbootable disk\n"),
        "{ran:?}"
    );
    assert!(ran.stderr.contains("blixard vm logs web"), "{ran:?}");
}

#[test]
fn a_vm_that_disappears_is_a_failure_except_on_delete() {
    let gone = || {
        vec![
            Watch::Views(vec![vm(&json!({ "phase": "preparing" }))]),
            Watch::Fault(FaultKind::NotFound),
        ]
    };
    let ran = Scripted::start(watched(gone()))
        .run(&["vm", "start", "web"])
        .ends_with(Exit::WaitFailed);
    assert!(ran.stderr.contains("deleted meanwhile"), "{ran:?}");
    let ran = Scripted::start(watched(gone()))
        .run(&["vm", "delete", "web"])
        .succeeds();
    assert_eq!(ran.stdout, "VM web is deleted\n");
    let namesake = vm(&json!({ "id": "03".repeat(16) }));
    let server = Scripted::start(watched(vec![Watch::Open(vec![
        vm(&json!({ "phase": "deleting" })),
        namesake,
    ])]));
    assert_eq!(
        server.run(&["vm", "delete", "web"]).succeeds().stdout,
        "VM web is deleted\n"
    );
}

#[test]
fn a_limited_wait_prints_its_reason_once_and_ends_with_code_9() {
    let server = Scripted::start(watched(vec![Watch::Open(vec![])]));
    let ran = server
        .run(&["vm", "stop", "web", "--wait", "6s"])
        .ends_with(Exit::WaitEnded);
    let notes: Vec<&str> = ran
        .stderr
        .lines()
        .filter(|line| line.contains("still waiting"))
        .collect();
    assert_eq!(
        notes,
        ["still waiting: VM web: no host has reported its state yet"],
        "{ran:?}"
    );
    assert!(
        ran.stderr.contains("error: VM web is not stopped after 6s"),
        "{ran:?}"
    );
}

#[test]
fn a_terminal_shows_the_progress_of_the_image() {
    let transfer = |done: u64| {
        let transfer = json!({ "bytes_done": done << 20, "bytes_total": 1_u64 << 30, "sources": 2, "failure": null });
        vm(
            &json!({ "phase": "preparing", "live": { "transfer": transfer, "pid": null, "accelerator": null, "confinement": null } }),
        )
    };
    let server = Scripted::start(watched(vec![Watch::Open(vec![
        transfer(256),
        transfer(512),
    ])]));
    let mut session = Session::start(
        &server.env,
        &["vm", "start", "web", "--addr", &server.registry],
    );
    session.sees("image 50 % of 1 GiB from 2 hosts");
    session.ends_when_interrupted();
}

#[test]
fn each_kind_of_fault_has_an_exit_code() {
    for (kind, exit) in [
        (FaultKind::BadRequest, Exit::Conflict),
        (FaultKind::Forbidden, Exit::Refused),
        (FaultKind::NotFound, Exit::NotFound),
        (FaultKind::Conflict, Exit::Conflict),
        (FaultKind::Unavailable, Exit::Unreachable),
        (FaultKind::NoLeader, Exit::NoLeader),
        (FaultKind::Unknown, Exit::NoLeader),
        (FaultKind::Internal, Exit::Failure),
    ] {
        let server = Scripted::start(
            Router::new().route("/v1/vms", get(move || async move { fault(kind) })),
        );
        let ran = server.run(&["vm", "list"]).ends_with(exit);
        assert!(
            ran.stderr.starts_with("error: scripted fault\n") && ran.stdout.is_empty(),
            "{ran:?}"
        );
    }
}

#[test]
fn control_characters_from_nodes_are_escaped() {
    let hostile = "\u{1b}]52;c;eA==\u{7}\u{9b}2J\u{202e}";
    let list = Json(json!([vm(&json!({ "phase": hostile, "reason": hostile }))]));
    let explain = Json(
        json!({ "vm": "web", "node": 1, "verdicts": [{ "node": 1, "fits": true, "text": hostile }] }),
    );
    let complain = move || async move { Fault::new(FaultKind::Conflict, hostile).into_response() };
    let app = Router::new()
        .route("/v1/vms", get(move || async move { list }))
        .route("/v1/vms/web/explain", get(move || async move { explain }))
        .route("/v1/vms/web", get(complain));
    let server = Scripted::start(app);
    for (verb, exit) in [
        (&["vm", "list"][..], Exit::Success),
        (&["vm", "explain", "web"], Exit::Success),
        (&["vm", "status", "web"], Exit::Conflict),
    ] {
        let ran = server.run(verb).ends_with(exit);
        let harmless = |c: char| c == '\n' || !(c.is_control() || c == '\u{202e}');
        assert!(
            ran.stdout.chars().chain(ran.stderr.chars()).all(harmless),
            "{ran:?}"
        );
    }
}

#[test]
fn the_list_of_vms_does_not_wait_a_round_trip_for_the_names_of_hosts() {
    let (list_asked, was_list_asked) = tokio::sync::watch::channel(false);
    let list = move || async move {
        list_asked.send_replace(true);
        Json(json!([vm(&json!({}))]))
    };
    let names = move || async move {
        let mut was_list_asked = was_list_asked;
        was_list_asked.wait_for(|was| *was).await.unwrap();
        Json([NodeNameView::new(NodeId(2), Some("rack-b".to_owned()))])
    };
    let app = Router::new()
        .route("/v1/vms", get(list))
        .route("/v1/cluster/names", get(names));
    let ran = Scripted::start(app).run(&["vm", "list"]).succeeds();
    assert!(ran.stdout.contains("rack-b"), "{ran:?}");
}
