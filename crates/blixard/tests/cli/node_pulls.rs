//! Pulls from a registry that a node carries out. The images here are containerDisks, or fail before they get a kernel.

use std::sync::mpsc;

use serde_json::{Value, json};

use crate::node_downloads::{access_to, begin, ended, operations, run_with};
use crate::program::registry::{Registry, layer_of};
use crate::proxy::Program;
use crate::test_node::{Node, TestEnv, eventually};
use crate::web_server::{Request, WebServer, response};

/// The user `ada` with the password `pw`.
const LOGIN: &str = "YWRhOnB3";
const MIRROR: &str = "BLIXARD_DOWNLOADS_DEBIAN_MIRROR";

/// Returns a registry with the containerDisk `disk` and the container `web`, and the path of the disk's layer.
pub(crate) fn registry(env: &TestEnv) -> (Registry, String) {
    env.shell("mkdir -p layer/disk app; echo text >app/program");
    env.disk("layer/disk/system.img", 1);
    let mut registry = Registry::default();
    let process = json!({ "Cmd": ["/program"] });
    registry.push("web", &process, &[layer_of(&env.path("app"))]);
    let layer = registry.push("disk", &json!(null), &[layer_of(&env.path("layer"))]);
    (registry, layer)
}

pub(crate) fn answer(registry: &Registry, request: &Request) -> Vec<u8> {
    match registry.0.get(request.path()) {
        Some(content) => response("200 OK", content),
        None => response("404 Not Found", ""),
    }
}

pub(crate) fn host_of(server: &WebServer) -> &str {
    server.url.trim_start_matches("https://")
}

/// Starts a node that may reach a server, which is also its mirror of Debian, and waits for a feature level.
pub(crate) fn start_node(
    env: &TestEnv,
    server: &WebServer,
    level: u8,
    variables: &[(&str, &str)],
) -> Node {
    let mirror = [(MIRROR, server.url.as_str())];
    let node = env.node_with(
        "data",
        &[&access_to(server), &mirror[..], variables].concat(),
    );
    let program = Program::start(env);
    eventually("the feature level", || {
        let (_, view) = program.ask("GET /v1/cluster/level", None);
        (view["level"].as_u64() >= Some(level.into())).then_some(())
    });
    node
}

#[track_caller]
fn failure_of(program: &Program, source: &str) -> Value {
    let (status, begun) = begin(program, "failed", source);
    assert_eq!(status, 200, "{begun}");
    ended(program, &begun)["failure"].take()
}

#[track_caller]
fn wait_until_no_file_is_left(env: &TestEnv) {
    eventually("the removal of the files", || {
        let left = env.shell("find data/downloads -type f").stdout;
        left.is_empty().then_some(())
    });
}

#[test]
fn a_node_pulls_public_images_and_only_the_command_uses_logins() {
    let env = TestEnv::new();
    let (mut registry, _) = registry(&env);
    registry.push("private", &json!(null), &[layer_of(&env.path("layer"))]);
    let server = WebServer::start(&env, move |request, _| {
        let has_login = request.header("authorization") == Some(&format!("Basic {LOGIN}"));
        if request.path().contains("/private/") && !has_login {
            return response("401 Unauthorized\r\nwww-authenticate: Basic", "");
        }
        answer(&registry, request)
    });
    let host = host_of(&server);
    env.write(
        "config.json",
        json!({ "auths": { host: { "auth": LOGIN } } }).to_string(),
    );
    let logins = ("DOCKER_CONFIG", ".");
    let _node = start_node(&env, &server, 4, &[logins]);
    let program = Program::start(&env);
    let import = |rest: &str| {
        let variables = [logins, ("SSL_CERT_FILE", "trusted.pem")];
        run_with(&env, &format!("image import {host}/{rest}"), &variables)
    };

    // The same content under the same name is no error.
    for _ in 0..2 {
        import("disk").ends_with(0);
    }
    env.run(&["image", "export", "disk", "-o", "copy"])
        .ends_with(0);
    env.shell("cmp copy layer/disk/system.img; test ! -e cache/blixard/downloads");
    let states = Vec::from_iter(
        operations(&env)
            .into_iter()
            .map(|operation| operation["state"].clone()),
    );
    assert_eq!(states, ["succeeded"; 2]);

    env.run(&["image", "delete", "disk"]).ends_with(0);
    import("disk --here").ends_with(0);
    env.run(&["image", "delete", "disk"]).ends_with(0);
    import("private").ends_with(0);
    assert_eq!(operations(&env).len(), 2);

    let failure = failure_of(&program, &format!("{host}/private"));
    assert!(
        failure.to_string().contains("a node has no logins"),
        "{failure}"
    );
    let refused = import("web --data").ends_with(2);
    assert!(refused.stderr.contains("is a container"), "{refused:?}");
    wait_until_no_file_is_left(&env);

    for (download, problem) in [
        (
            json!({ "name": "a", "source": format!("{host}/Disk") }),
            "lower-case",
        ),
        (
            json!({ "name": "a", "source": format!("{host}/disk.qcow2") }),
            "is no URL",
        ),
        (
            json!({ "name": "a", "source": format!("{host}/disk"), "checksum": "0".repeat(64) }),
            "takes no checksum",
        ),
    ] {
        let request = json!({ "download": download });
        let (status, fault) = program.ask("POST /v1/operations", Some(&request));
        assert!(
            status == 400 && fault.to_string().contains(problem),
            "{fault}"
        );
    }
}

#[test]
fn no_part_of_a_pull_reaches_a_server_without_permission() {
    let env = TestEnv::new();
    let (registry, layer) = registry(&env);
    let private = WebServer::start(&env, |_, _| response("200 OK", "private"));
    let url = private.url.clone();
    let server = WebServer::start(&env, move |request, _| match request.path() {
        "/v2/guarded/manifests/latest" => response(
            &format!("401 Unauthorized\r\nwww-authenticate: Bearer realm=\"{url}\""),
            "",
        ),
        path if path == layer => response(&format!("302 Found\r\nlocation: {url}"), ""),
        _ => answer(&registry, request),
    });
    let _node = start_node(&env, &server, 4, &[(MIRROR, &private.url)]);
    let program = Program::start(&env);

    let (_, fault) = begin(&program, "direct", &format!("{}/disk", host_of(&private)));
    assert!(fault.to_string().contains("address_not_allowed"), "{fault}");
    // These lead to it for their token, their layer and their kernel.
    for name in ["guarded", "disk", "web"] {
        let failure = failure_of(&program, &format!("{}/{name}", host_of(&server)));
        assert_eq!(failure["code"], "address_not_allowed", "{name}: {failure}");
        assert!(failure.to_string().contains(host_of(&private)), "{failure}");
    }
    assert!(private.requests().is_empty());
    wait_until_no_file_is_left(&env);
}

#[test]
fn a_pull_continues_after_a_crash_and_leaves_nothing_when_it_is_cancelled() {
    let env = TestEnv::new();
    let (registry, layer) = registry(&env);
    let (release, released) = mpsc::channel();
    let held = layer.clone();
    let server = WebServer::start(&env, move |request, earlier| {
        if request.path() == held && earlier != 1 {
            released.recv().unwrap();
        }
        answer(&registry, request)
    });
    let wait_for_request = |number| {
        eventually("the request for the layer", || {
            let requests = server.requests();
            requests
                .iter()
                .filter(|request| request.path() == layer)
                .nth(number)
                .cloned()
        })
    };
    let source = format!("{}/disk", host_of(&server));

    let node = start_node(&env, &server, 4, &[]);
    let (_, first) = begin(&Program::start(&env), "disk", &source);
    wait_for_request(0);
    drop(node);
    release.send(()).unwrap();
    let _node = start_node(&env, &server, 4, &[]);
    let program = Program::start(&env);
    assert_eq!(ended(&program, &first)["state"], "succeeded");
    wait_until_no_file_is_left(&env);

    let (_, second) = begin(&program, "other", &source);
    wait_for_request(2);
    env.run(&["operation", "cancel", second["id"].as_str().unwrap()])
        .ends_with(0);
    assert_eq!(ended(&program, &second)["state"], "cancelled");
    wait_until_no_file_is_left(&env);
    release.send(()).unwrap();
}

#[test]
fn a_cluster_below_the_fourth_level_leaves_a_pull_to_the_command() {
    let env = TestEnv::new();
    let (registry, _) = registry(&env);
    let server = WebServer::start(&env, move |request, _| answer(&registry, request));
    let _node = start_node(&env, &server, 3, &[("BLIXARD_LABELS", "feature-level=3")]);
    let source = format!("{}/disk", host_of(&server));

    let (_, fault) = begin(&Program::start(&env), "disk", &source);
    assert!(
        fault.to_string().contains("needs feature level 4"),
        "{fault}"
    );
    let trust = [("SSL_CERT_FILE", "trusted.pem")];
    run_with(&env, &format!("image import {source}"), &trust).ends_with(0);
}
