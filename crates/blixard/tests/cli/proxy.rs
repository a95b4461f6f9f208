//! The control API for programs that use plain HTTP.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;

use blixard_lab::KillOnDrop;
use serde_json::{Value, json};

use crate::test_node::{Exit, TIMEOUT, TestEnv, eventually, free_address, terminate};

/// A program that uses the API of the test's node, and nothing else of Blixard.
pub(crate) struct Program {
    socket: PathBuf,
    _proxy: KillOnDrop,
}

impl Program {
    pub(crate) fn start(env: &TestEnv) -> Self {
        let mut command = env.command(&["api", "proxy", "--socket", "program.sock"]);
        let proxy = KillOnDrop(command.stderr(Stdio::null()).spawn().unwrap());
        let socket = env.path("program.sock");
        eventually("the socket", || UnixStream::connect(&socket).ok());
        Self {
            socket,
            _proxy: proxy,
        }
    }

    /// Sends a request such as `GET /v1/vms`, and returns the status and body of the answer.
    pub(crate) fn ask(&self, request: &str, body: Option<&Value>) -> (u16, Value) {
        let stream = UnixStream::connect(&self.socket).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let body = body.map(Value::to_string).unwrap_or_default();
        let headers = format!(
            "Content-Type: application/json\r\nContent-Length: {}\r\n",
            body.len()
        );
        let (status, answer) = send(stream, request, &headers, &body);
        (status, serde_json::from_str(&answer).expect(&answer))
    }
}

/// Sends a request, and returns the status and body of the answer.
fn ask(stream: impl Read + Write, request: &str, headers: &str) -> (u16, String) {
    send(stream, request, headers, "")
}

fn send(mut stream: impl Read + Write, request: &str, headers: &str, body: &str) -> (u16, String) {
    write!(
        stream,
        "{request} HTTP/1.1\r\nHost: here\r\nConnection: close\r\n{headers}\r\n{body}"
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let status = answer
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok());
    let body = answer
        .split_once("\r\n\r\n")
        .map(|(_, body)| body.to_owned());
    (
        status.unwrap_or_else(|| panic!("{answer:?}")),
        body.unwrap_or_default(),
    )
}

#[test]
fn a_file_that_is_not_a_socket_stays() {
    let env = TestEnv::new();
    let _node = env.node();
    let notes = env.write("notes.txt", "mine");

    let refusal = env.run(&["api", "proxy", "--socket", "notes.txt"]);
    assert!(
        refusal
            .ends_with(Exit::Usage)
            .stderr
            .contains("is not a socket")
    );
    assert_eq!(std::fs::read_to_string(notes).unwrap(), "mine");
}

#[test]
fn a_loopback_port_requires_the_token() {
    let env = TestEnv::new();
    let _node = env.node();
    let address = free_address();
    let mut command = env.command(&["api", "proxy", "--listen", &address]);
    let mut proxy = KillOnDrop(
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let mut token = String::new();
    BufReader::new(proxy.0.stdout.take().unwrap())
        .read_line(&mut token)
        .unwrap();
    let bearer = format!("Authorization: Bearer {}\r\n", token.trim());
    let connect = || {
        let stream = std::net::TcpStream::connect(&address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    };
    let (status, body) = ask(connect(), "GET /v1/cluster", &bearer);
    assert!(
        status == 200 && body.contains("cluster_id"),
        "{status} {body}"
    );
    for headers in [
        "",
        "Authorization: Bearer \r\n",
        &bearer.replace("Bearer ", "Bearer 0"),
    ] {
        let (status, body) = ask(connect(), "GET /v1/cluster", headers);
        assert!(
            status == 401 && !body.contains("cluster_id") && body.contains("token"),
            "{headers:?}: {status} {body}"
        );
    }
    let (status, body) = ask(connect(), "GET /v1/vms/missing", &bearer);
    assert!(
        status == 404 && body.contains("not_found"),
        "{status} {body}"
    );
    assert_eq!(ask(connect(), "PUT /v1/vms", &bearer).0, 405);
    let (status, body) = ask(connect(), "POST /v1/blobs", &bearer);
    assert!(
        status == 400 && body.contains("empty"),
        "an empty upload: {status} {body}"
    );
    env.run(&["image", "import", "--name", "tiny", &env.disk("d.raw", 0)])
        .succeeds();
    env.run(&["image", "import", "--name", "spare", &env.disk("e.raw", 1)])
        .succeeds();
    env.run(&["vm", "create", "web", "--image", "tiny", "--no-start"])
        .succeeds();
    let one_id = format!("{bearer}x-blixard-request: {}\r\n", "ab".repeat(16));
    assert_eq!(ask(connect(), "DELETE /v1/images/spare", &one_id).0, 200);
    let (status, body) = ask(connect(), "POST /v1/vms/web/start", &one_id);
    assert!(
        status == 409 && body.contains("an id of its own"),
        "the id of another request: {status} {body}"
    );
    env.run(&["api", "proxy", "--listen", "0.0.0.0:0"])
        .ends_with(Exit::Usage);
}

#[test]
fn the_socket_file_is_private_and_removed_with_the_proxy() {
    let env = TestEnv::new();
    let _node = env.node();
    let path = env.path("api.sock");
    let mut proxy = KillOnDrop(
        env.command(&["api", "proxy", "--socket", "api.sock"])
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let stream = eventually("the socket", || UnixStream::connect(&path).ok());
    assert_eq!(
        std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let (status, body) = ask(stream, "GET /v1/vms?stale=true", "");
    assert!(status == 200 && body.contains("[]"), "{status} {body}");
    terminate(&proxy.0);
    eventually("the end of the proxy", || proxy.0.try_wait().unwrap());
    // A proxy that was killed leaves its socket file behind. The next proxy replaces it.
    let again = KillOnDrop(
        env.command(&["api", "proxy", "--socket", "api.sock"])
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    eventually("the socket", || UnixStream::connect(&path).ok());
    super::program::signal(&again.0, nix::sys::signal::Signal::SIGINT);
    eventually("the removal of the socket", || {
        (!path.exists()).then_some(())
    });
}

#[test]
fn a_program_creates_a_vm_with_the_defaults_that_the_command_gives() {
    let env = TestEnv::new();
    let _node = env.node();
    let program = Program::start(&env);
    env.run(&["image", "import", "--name", "debian", &env.disk("d.raw", 0)])
        .succeeds();
    let create = |request: Value| program.ask("POST /v1/definitions", Some(&request));
    let definition_of = |name: &str| {
        let (_, mut answer) = program.ask(&format!("GET /v1/definitions/{name}"), None);
        answer["definition"].take()
    };

    let (status, answer) =
        create(json!({"definition": {"name": "a", "image": "debian"}, "start": false}));
    assert_eq!(status, 200, "{answer}");
    env.run(&["vm", "create", "b", "--image", "debian", "--no-start"])
        .succeeds();
    for name in ["a", "b"] {
        assert_eq!(definition_of(name)["memory"], "1G", "{name}");
        assert_eq!(
            definition_of(name)["disks"],
            json!([{"size": "10G"}]),
            "{name}"
        );
    }

    let chosen = json!({"name": "c", "image": "debian", "memory": "3G", "network_cards": [{"isolate": true}]});
    let (status, answer) = create(json!({"definition": chosen, "os": "windows", "start": false}));
    assert_eq!(status, 200, "{answer}");
    let windows = definition_of("c");
    assert_eq!(windows["memory"], "3G");
    assert_eq!(windows["hardware"]["tpm"], true);
    assert_eq!(windows["network_cards"][0]["model"], "e1000e");
    assert_eq!(windows["network_cards"][0]["isolate"], true);

    let (status, answer) =
        create(json!({"definition": {"name": "d", "image": "debian", "vcpus": "two"}}));
    assert_eq!(status, 400);
    assert!(
        answer.to_string().contains(r#""field":"definition.vcpus""#),
        "{answer}"
    );
    let (status, _) = create(json!({"definition": {"name": "a", "image": "debian"}}));
    assert_eq!(status, 409);
}
