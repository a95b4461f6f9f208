//! Selection of the node to ask, access rights of clients, and errors when no node answers.

use std::process::Stdio;
use std::time::{Duration, Instant};

use blixard_core::ErrorCode;

use crate::test_node::{CommandResult, Exit, TestEnv, free_address};

#[test]
fn every_form_of_address_selects_the_node() {
    let env = TestEnv::new();
    let mut node = env.node();
    let facts = env
        .run(&["cluster", "status", "-o", "json"])
        .succeeds()
        .json();
    let endpoint = facts["nodes"][0]["endpoint_id"].as_str().unwrap();
    let ticket = env.run(&["cluster", "token", "create"]).succeeds();
    assert!(ticket.stderr.contains("one host for 1h"), "{ticket:?}");
    let ticket = ticket.stdout.trim();
    assert!(ticket.starts_with("blixard") && !ticket.contains(char::is_whitespace));
    for address in [&node.address, node.registry(), endpoint, ticket] {
        let named = env
            .run(&["cluster", "status", "--addr", address, "-o", "json"])
            .succeeds()
            .json();
        assert_eq!(named["cluster_id"], facts["cluster_id"], "{address}");
        let mut command = env.command(&["--addr", address, "vm", "list", "--stale", "-o", "json"]);
        assert_eq!(
            CommandResult::of(command.output().unwrap())
                .succeeds()
                .json(),
            serde_json::json!([])
        );
        let mut command = env.command(&["cluster", "status"]);
        CommandResult::of(command.env("BLIXARD_NODE_ADDR", address).output().unwrap()).succeeds();
    }
    assert_eq!(node.stop(), Some(Exit::Success));
    let unreachable = env.run(&["cluster", "status"]).ends_with(Exit::Unreachable);
    assert!(
        unreachable.stderr.contains("node-1-registry.json"),
        "{unreachable:?}"
    );
}

#[test]
fn unreachable_nodes_fail_within_the_time_limit() {
    let env = TestEnv::new();
    let registry = env.write(
        "registry.json",
        serde_json::json!({
            "cluster_node_id": 1,
            // Valid public key whose private key does not exist any more.
            "endpoint_id": "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
            "direct_addresses": [free_address()],
            "relay_url": null,
            "cluster_id": "0".repeat(64),
        })
        .to_string(),
    );
    for address in [
        free_address(),
        registry,
        "missing-registry.json".to_owned(),
        "ab".repeat(32),
    ] {
        let begun = Instant::now();
        let ran = env
            .run(&["cluster", "status", "--addr", &address])
            .ends_with(Exit::Unreachable);
        assert!(
            begun.elapsed() < Duration::from_secs(30),
            "{address} took {:?}",
            begun.elapsed()
        );
        assert!(
            ran.stderr.starts_with("error: ") && ran.stderr.contains("\nnext:  "),
            "{ran:?}"
        );
        assert_eq!(ran.stderr.lines().count(), 2, "{ran:?}");
    }
}

#[test]
fn an_unknown_key_is_refused() {
    let env = TestEnv::new();
    let node = env.node();
    let mut command = env.command(&["vm", "list", "--addr", node.registry()]);
    command.env("BLIXARD_STATE_DIR", env.path("stranger"));
    let ran = CommandResult::of(command.output().unwrap()).ends_with(Exit::Refused);
    assert!(
        ran.stderr.contains("stranger") && ran.stderr.contains("BLIXARD_STATE_DIR"),
        "{ran:?}"
    );
}

#[test]
fn a_client_is_granted_roles_and_revoked() {
    let env = TestEnv::new();
    let node = env.node();
    let friend = |arguments: &[&str]| {
        let mut command = env.command(&[arguments, &["--addr", node.registry()]].concat());
        CommandResult::of(
            command
                .env("BLIXARD_STATE_DIR", env.path("friend"))
                .output()
                .unwrap(),
        )
    };
    let mut own = env.command(&["client", "id"]);
    let id = CommandResult::of(
        own.env("BLIXARD_STATE_DIR", env.path("friend"))
            .output()
            .unwrap(),
    )
    .succeeds();
    assert!(id.stderr.contains("blixard client grant"), "{id:?}");
    let id = id.stdout.trim();
    // The advice contains the complete command, with the key.
    let refused = friend(&["vm", "list"]).ends_with(Exit::Refused);
    assert!(
        refused
            .stderr
            .contains(&format!("`blixard client grant {id} --role admin`")),
        "{refused:?}"
    );

    let granted = env
        .run(&[
            "cluster", "grant", id, "--role", "viewer", "--name", "grace",
        ])
        .succeeds();
    assert_eq!(
        granted.stdout,
        format!("client grace ({}) has the role viewer\n", &id[..10])
    );
    friend(&["vm", "list"]).succeeds();
    let forbidden = friend(&["cluster", "set", "--copies", "3"]).ends_with(Exit::Refused);
    let needs = format!(
        "this needs the role admin, and client grace has the role viewer: an admin can give it with \
                         `blixard client grant {id} --role admin`"
    );
    assert_eq!(forbidden.stderr, format!("error: {needs}\n"));
    env.run(&["cluster", "grant", id, "--role", "admin"])
        .succeeds();
    friend(&["cluster", "set", "--copies", "3"]).succeeds();
    let clients = friend(&["cluster", "clients"]).succeeds().stdout;
    assert!(
        clients
            .lines()
            .any(|line| line.starts_with("grace ") && line.ends_with(id)),
        "{clients}"
    );
    env.run(&["cluster", "revoke", id]).succeeds();
    let revoked = friend(&["vm", "list"]).ends_with(Exit::Refused);
    assert!(
        revoked.stderr.contains("not known to the cluster"),
        "{revoked:?}"
    );
    env.run(&["cluster", "revoke", id, "-o", "json"])
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::NotFound);
    let log = env.run(&["cluster", "log", "-n", "2"]).succeeds().stdout;
    let lines: Vec<&str> = log.lines().collect();
    assert!(
        lines[0].ends_with(&format!("revoke client    {id} name=grace: done")),
        "{log}"
    );
    assert!(
        lines[1].ends_with(&format!(
            "revoke client    {id}: rejected: no such client key"
        )),
        "{log}"
    );
    assert_eq!(
        env.run(&["cluster", "log", "-n", "3", "-o", "name"])
            .succeeds()
            .stdout
            .lines()
            .count(),
        3
    );
    let me = env.run(&["client", "id", "-o", "json"]).succeeds().json()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(
        env.run(&["cluster", "revoke", &me, "-o", "json"])
            .ends_with(Exit::Conflict)
            .with_code(ErrorCode::Conflict)
            .stderr
            .contains("only admin")
    );
}

#[test]
fn a_closed_standard_output_is_no_error() {
    let env = TestEnv::new();
    let _node = env.node();
    let mut child = env
        .command(&["cluster", "status", "-o", "json"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Closes the output as `head` does, here before the first line.
    drop(child.stdout.take());
    let ran = CommandResult::of(child.wait_with_output().unwrap()).succeeds();
    assert_eq!(ran.stderr, "");
}

#[test]
fn tokens_and_settings_are_stored() {
    let env = TestEnv::new();
    let _node = env.node();
    let created = env
        .run(&[
            "cluster",
            "token",
            "create",
            "--ttl",
            "unlimited",
            "--uses",
            "0",
            "-o",
            "json",
        ])
        .succeeds();
    let created = created.json();
    assert_eq!(
        (
            &created["token"]["uses_left"],
            &created["token"]["expires_at"]
        ),
        (&().into(), &().into())
    );
    let id = created["token"]["id"].as_str().unwrap();
    let state = || {
        let tokens = env
            .run(&["cluster", "token", "list", "-o", "json"])
            .succeeds()
            .json();
        let token = tokens
            .as_array()
            .unwrap()
            .iter()
            .find(|token| token["id"] == id)
            .cloned()
            .unwrap();
        token["state"].as_str().unwrap().to_owned()
    };
    assert_eq!(state(), "valid");
    env.run(&["cluster", "token", "revoke", id]).succeeds();
    assert_eq!(state(), "revoked");
    env.run(&[
        "cluster",
        "token",
        "revoke",
        "0011223344556677",
        "-o",
        "json",
    ])
    .ends_with(Exit::NotFound)
    .with_code(ErrorCode::NotFound);

    let set = env.run(&["cluster", "set", "--copies", "3"]).succeeds();
    assert_eq!(
        set.stdout,
        "the cluster now has 3 voters and 3 copies of each image\n"
    );
    env.run(&["cluster", "voters", "--count", "4", "-o", "json"])
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::InvalidRequest);
    let voters = env.run(&["cluster", "voters", "--count", "5"]).succeeds();
    assert!(
        voters.stdout.contains("\ndesired  5 voters\n"),
        "{voters:?}"
    );
    assert_eq!(
        env.run(&["cluster", "voters", "-o", "name"])
            .succeeds()
            .stdout,
        "1\n"
    );
    env.run(&["cluster", "remove", "7", "-o", "json"])
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::NotFound);
    env.run(&["cluster", "leave", "-o", "json"])
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::Conflict);
}
