//! Downloads that a node carries out, as operations of the cluster.

use std::sync::mpsc;

use serde_json::{Value, json};

use crate::program::dashboard::{Browser, Dashboard};
use crate::proxy::Program;
use crate::test_node::{CommandResult, Node, TestEnv, eventually};
use crate::web_server::{WebServer, response};

const PROXIES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];
const SECRET: &str = "s3cr3t";

/// Returns the variables with which a node trusts a server, and may reach it although it is on the same host.
pub(crate) fn access_to(server: &WebServer) -> [(&str, &str); 3] {
    let address = server.url.trim_start_matches("https://");
    [
        ("BLIXARD_DOWNLOADS_ALLOW", address),
        ("SSL_CERT_FILE", "trusted.pem"),
        ("NO_PROXY", "127.0.0.1"),
    ]
}

fn node_for(env: &TestEnv, server: &WebServer) -> Node {
    env.node_with("data", &access_to(server))
}

/// Runs a command without a proxy. Its host trusts no certificate of the test, so only a node can download.
fn run(env: &TestEnv, line: &str) -> CommandResult {
    run_with(env, line, &[])
}

/// Runs a command without a proxy, and with these variables.
pub(crate) fn run_with(env: &TestEnv, line: &str, variables: &[(&str, &str)]) -> CommandResult {
    let mut command = env.command(&line.split(' ').collect::<Vec<_>>());
    command.envs(variables.iter().copied());
    for name in PROXIES {
        command.env_remove(name).env_remove(name.to_uppercase());
    }
    CommandResult::of(command.output().unwrap())
}

pub(crate) fn operations(env: &TestEnv) -> Vec<Value> {
    let list = env.run(&["operation", "list", "-o", "json"]).ends_with(0);
    serde_json::from_str(&list.stdout).unwrap()
}

#[test]
fn a_node_downloads_and_verifies_an_image() {
    let env = TestEnv::new();
    let disk = std::fs::read(env.disk("tiny.raw", 1)).unwrap();
    let server = WebServer::start(&env, move |_, _| response("200 OK", &disk));
    let _node = node_for(&env, &server);
    let url = &server.url;

    run(&env, &format!("image import {url}/tiny.raw")).ends_with(0);
    env.run(&["image", "export", "tiny", "-o", "copy"])
        .ends_with(0);
    env.shell("cmp copy tiny.raw");
    let past = operations(&env);
    assert_eq!(past[0]["kind"], "download");
    assert_eq!(past[0]["state"], "succeeded");

    let wrong = "0".repeat(64);
    let refused = run(
        &env,
        &format!("image import {url}/tiny.raw --name other --checksum {wrong}"),
    );
    assert!(refused.ends_with(13).stderr.contains("was expected"));
    env.run(&["image", "show", "other"]).ends_with(5);

    let untrusted = run(
        &env,
        &format!("image import {url}/tiny.raw --name other --here"),
    );
    assert!(untrusted.ends_with(1).stderr.contains("certificate"));
    assert_eq!(operations(&env).len(), 2, "--here begins no operation");
}

#[test]
fn the_dashboard_has_a_node_download_an_image() {
    let env = TestEnv::new();
    let disk = std::fs::read(env.disk("tiny.raw", 1)).unwrap();
    let server = WebServer::start(&env, move |_, _| response("200 OK", &disk));
    let _node = node_for(&env, &server);
    let dashboard = Dashboard::start(&mut env.command(&["ui", "--no-open"]));
    let browser = Browser::open(&dashboard.link);

    browser.press("a[href='#/images']");
    browser.sees("h1", "Images");
    browser.press("header .primary");
    browser.click("A URL…");
    browser.fill("url", &format!("{}/tiny.raw", server.url));
    browser.submit();
    browser.sees("#notices", "Image tiny is added");
    assert_eq!(operations(&env)[0]["state"], "succeeded");
    assert_eq!(browser.errors(), [""; 0]);
}

/// Begins a download, and returns the answer's status and body.
pub(crate) fn begin(program: &Program, name: &str, source: &str) -> (u16, Value) {
    let request = json!({"download": {"name": name, "source": source}});
    program.ask("POST /v1/operations", Some(&request))
}

/// Waits for the end of an operation, and returns its record.
pub(crate) fn ended(program: &Program, begun: &Value) -> Value {
    let request = format!("GET /v1/operations/{}", begun["id"].as_str().unwrap());
    eventually("the end of the download", || {
        let (_, operation) = program.ask(&request, None);
        (operation["state"] != "running").then_some(operation)
    })
}

#[test]
fn a_node_reaches_no_server_of_its_host_without_permission() {
    let env = TestEnv::new();
    let private = WebServer::start(&env, |_, _| response("200 OK", "private"));
    let redirect = format!("302 Found\r\nlocation: {}/disk.raw", private.url);
    let allowed = WebServer::start(&env, move |_, _| response(&redirect, ""));
    let _node = node_for(&env, &allowed);
    let program = Program::start(&env);

    let by_name = private.url.replace("127.0.0.1", "localhost");
    for url in [&private.url, &by_name] {
        let (status, answer) = begin(&program, "direct", &format!("{url}/disk.raw"));
        assert_eq!(status, 409);
        assert!(
            answer.to_string().contains("address_not_allowed"),
            "{answer}"
        );
    }

    let (_, begun) = begin(&program, "redirected", &format!("{}/disk.raw", allowed.url));
    let operation = ended(&program, &begun);
    assert_eq!(
        operation["failure"]["code"], "address_not_allowed",
        "{operation}"
    );
    assert!(private.requests().is_empty());
}

#[test]
fn the_secret_of_a_url_reaches_its_server_and_no_file_of_the_node() {
    let env = TestEnv::new();
    let disk = std::fs::read(env.disk("tiny.raw", 1)).unwrap();
    let (release, released) = mpsc::channel();
    let server = WebServer::start(&env, move |request, _| {
        released.recv().unwrap();
        if request.path().ends_with(SECRET) {
            response("200 OK", &disk)
        } else {
            response("403 Forbidden", "")
        }
    });
    let _node = node_for(&env, &server);
    let program = Program::start(&env);

    let (_, begun) = begin(
        &program,
        "tiny",
        &format!("{}/tiny.raw?token={SECRET}", server.url),
    );
    let search = format!("grep -rlD skip {SECRET} data data.log || true");
    eventually("the request", || server.requests().pop());
    assert_eq!(env.shell(&search).stdout, "", "while the download runs");

    release.send(()).unwrap();
    let operation = ended(&program, &begun);
    assert_eq!(operation["state"], "succeeded", "{operation}");
    assert!(!operation.to_string().contains(SECRET));
    assert_eq!(env.shell(&search).stdout, "");
}

/// Starts a server of `tiny.raw` that answers the first request for each path only after a message.
fn hesitant_server(env: &TestEnv) -> (WebServer, mpsc::Sender<()>) {
    let disk = std::fs::read(env.disk("tiny.raw", 1)).unwrap();
    let (release, released) = mpsc::channel();
    let server = WebServer::start(env, move |_, earlier| {
        if earlier == 0 {
            released.recv().unwrap();
        }
        response("200 OK", &disk)
    });
    (server, release)
}

#[test]
fn a_download_continues_after_a_crash_of_its_node_and_ends_when_it_is_cancelled() {
    let env = TestEnv::new();
    let (server, release) = hesitant_server(&env);
    let node = node_for(&env, &server);
    let program = Program::start(&env);

    let (_, first) = begin(&program, "tiny", &format!("{}/tiny.raw", server.url));
    eventually("the request", || server.requests().pop());
    drop(program);
    drop(node);
    release.send(()).unwrap();
    let _node = node_for(&env, &server);
    let program = Program::start(&env);
    assert_eq!(ended(&program, &first)["state"], "succeeded");
    env.run(&["image", "export", "tiny", "-o", "copy"])
        .ends_with(0);
    env.shell("cmp copy tiny.raw");

    let (_, second) = begin(&program, "other", &format!("{}/other.raw", server.url));
    eventually("the request", || {
        server
            .requests()
            .pop()
            .filter(|request| request.path() == "/other.raw")
    });
    env.run(&["operation", "cancel", second["id"].as_str().unwrap()])
        .ends_with(0);
    assert_eq!(ended(&program, &second)["state"], "cancelled");
    eventually("the removal of the files", || {
        let left = env.shell("find data -path '*/downloads/*'").stdout;
        left.is_empty().then_some(())
    });
    release.send(()).unwrap();
    env.run(&["image", "show", "other"]).ends_with(5);
}

#[test]
fn another_node_takes_over_the_download_of_a_lost_leader() {
    let env = TestEnv::new();
    let (server, release) = hesitant_server(&env);
    let first = node_for(&env, &server);
    let program = Program::start(&env);
    let second = env.join_with(&first, "2", &access_to(&server));
    let _third = env.join_with(&first, "3", &access_to(&server));
    eventually("three voters", || {
        let (_, cluster) = program.ask("GET /v1/cluster", None);
        let nodes = cluster["nodes"].as_array()?;
        let voters = nodes.iter().filter(|node| node["role"] != "learner");
        (voters.count() == 3).then_some(())
    });

    let (_, begun) = begin(&program, "tiny", &format!("{}/tiny.raw", server.url));
    eventually("the request", || server.requests().pop());
    drop(first);
    release.send(()).unwrap();

    let id = begun["id"].as_str().unwrap();
    let at = &second.address;
    run(&env, &format!("operation wait {id} --addr {at}")).ends_with(0);
    run(&env, &format!("image export tiny -o copy --addr {at}")).ends_with(0);
    env.shell("cmp copy tiny.raw");
}
