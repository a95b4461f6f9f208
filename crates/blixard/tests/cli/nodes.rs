//! Nodes that join a cluster, and nodes that are refused.

use std::process::{Child, Stdio};

use crate::test_node::{
    CommandResult, Exit, Node, TIMEOUT, TestEnv, eventually, fake_node, free_address, terminate,
};

/// Starts another node of the same user, without waiting for it.
fn join(env: &TestEnv, id: &str, data_dir: &str, arguments: &[&str]) -> Joiner {
    join_as(env, "state", id, data_dir, arguments)
}

/// Starts another node, of the user with this state folder.
fn join_as(env: &TestEnv, user: &str, id: &str, data_dir: &str, arguments: &[&str]) -> Joiner {
    let flags = fake_node(&free_address(), data_dir).id(id);
    let mut command = env.node_command(&flags, arguments);
    command.env("BLIXARD_STATE_DIR", env.path(user));
    Joiner(Some(
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    ))
}

/// Node that ends by itself, or is killed when this value is dropped.
struct Joiner(Option<Child>);

impl Joiner {
    fn ends_with(mut self, exit: Exit) -> CommandResult {
        let mut child = self.0.take().unwrap();
        eventually("the end of the node", || child.try_wait().unwrap());
        CommandResult::of(child.wait_with_output().unwrap()).ends_with(exit)
    }
}

impl Drop for Joiner {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            blixard_lab::child::kill(child);
        }
    }
}

fn is_ready(env: &TestEnv, node: &Node, id: u64) -> bool {
    let status = env.run(&["cluster", "status", "--addr", &node.address, "-o", "json"]);
    status.is_success()
        && status.json()["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .any(|node| node["id"] == id && node["state"] == "ready")
}

#[test]
fn nodes_join_by_peer_or_ticket_and_leave() {
    let env = TestEnv::new();
    let first = env.node();
    let second = join(
        &env,
        "2",
        "data2",
        &["--peers", &first.address, "--label", "zone=b"],
    );
    let ticket = env
        .run(&["cluster", "token", "create", "--addr", &first.address])
        .succeeds()
        .stdout;
    // Another user starts this node, so that only the ticket lets it join.
    let third = join_as(&env, "stranger", "3", "data3", &["--join", ticket.trim()]);
    for id in [2, 3] {
        eventually("the node", || is_ready(&env, &first, id).then_some(()));
    }
    let table = env.run(&["cluster", "status"]).succeeds().stdout;
    assert!(
        table.contains("zone=b")
            && table
                .lines()
                .filter(|line| line.contains(" ready "))
                .count()
                == 3,
        "{table}"
    );

    let without_ticket = join_as(&env, "stranger", "4", "data4", &["--peers", &first.address])
        .ends_with(Exit::JoinRefused);
    assert!(
        without_ticket.stderr.contains("needs a ticket"),
        "{without_ticket:?}"
    );
    let used = join(&env, "4", "data4", &["--join", ticket.trim()]).ends_with(Exit::JoinRefused);
    assert!(used.stderr.contains("used up"), "{used:?}");
    let twice = join(&env, "3", "data5", &["--peers", &first.address]).ends_with(Exit::JoinRefused);
    assert!(twice.stderr.contains("another --id"), "{twice:?}");

    env.run(&["cluster", "remove", "3", "--addr", &first.address])
        .succeeds();
    let removed = third.ends_with(Exit::Removed);
    assert!(
        removed.stderr.contains("empty data directory"),
        "{removed:?}"
    );
    join(&env, "3", "data3", &["--join", ticket.trim()]).ends_with(Exit::Removed);
    drop(second);
}

#[test]
fn a_data_directory_belongs_to_one_node() {
    let env = TestEnv::new();
    let mut node = env.node();
    let locked = join(&env, "1", "data", &[]).ends_with(Exit::Failure);
    assert!(locked.stderr.contains("data"), "{locked:?}");
    assert_eq!(node.stop(), Some(Exit::Success));
    let other = join(&env, "2", "data", &[]).ends_with(Exit::ForeignData);
    assert!(other.stderr.contains("node 1"), "{other:?}");
}

#[test]
fn the_log_format_can_be_json() {
    let env = TestEnv::new();
    let node = env.node();
    let invalid = join(&env, "2", "data2", &["--join", "blixardx"]).ends_with(Exit::Usage);
    assert!(invalid.stderr.contains("--join"), "{invalid:?}");
    let twice = join(
        &env,
        "1",
        "data2",
        &["--peers", &node.address, "--log-format", "json"],
    )
    .ends_with(Exit::JoinRefused);
    let (error, log): (Vec<&str>, Vec<&str>) = twice
        .stderr
        .lines()
        .partition(|line| line.starts_with("error: "));
    assert_eq!(error.len(), 1, "{twice:?}");
    for line in log.iter().filter(|line| !line.starts_with("next: ")) {
        serde_json::from_str::<serde_json::Value>(line)
            .unwrap_or_else(|error| panic!("{error}: {line}"));
    }
}

#[test]
fn a_new_node_has_no_large_tables() {
    let env = TestEnv::new();
    let node = env.node();
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.child.id())).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().unwrap();
    // A node has about 12 MiB. The histograms of an alpha of openraft once added 24 MiB.
    assert!(kib < 28 << 10, "{kib} KiB");
}

#[test]
fn the_node_sends_readiness_and_watchdog_messages_to_systemd() {
    let env = TestEnv::new();
    let path = env.path("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let address = free_address();
    let mut command = env.command(&[
        "node",
        "--id",
        "1",
        "--bind",
        &address,
        "--data-dir",
        "data",
    ]);
    // Far shorter than in practice, so that several watchdog messages arrive in time, also on a busy machine.
    command
        .args(["--hypervisor", "fake"])
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", "400000");
    let mut child = command.stderr(Stdio::null()).spawn().unwrap();
    let received = || {
        let mut message = [0; 256];
        let length = socket
            .recv(&mut message)
            .expect("the node sends a message in time");
        String::from_utf8(message[..length].to_vec()).unwrap()
    };
    assert_eq!(received().trim(), "READY=1");
    for _ in 0..3 {
        assert_eq!(received().trim(), "WATCHDOG=1");
    }
    terminate(&child);
    while received().trim() != "STOPPING=1" {}
    assert_eq!(Exit::of(child.wait().unwrap()), Some(Exit::Success));
}
