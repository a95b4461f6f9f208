//! Definitions through the API, as the dashboard sends them. No check of the command line runs before the node's.

use serde_json::{Value, json};

use crate::dashboard::page_requests;
use crate::program::dashboard::Dashboard;
use crate::test_node::{CommandResult, Exit, Node, TestEnv};

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB ada";
const PASSWORD: &str = "hunter2";
const USER_DATA: &str = "#cloud-config\npassword: hunter2\n";

fn node_with_image(env: &TestEnv) -> Node {
    let node = env.node();
    env.run(&[
        "image",
        "import",
        "--name",
        "tiny",
        &env.disk("tiny.raw", 0),
    ])
    .succeeds();
    node
}

#[test]
fn a_viewer_reads_the_hash_of_user_data_and_other_roles_read_the_data() {
    let env = TestEnv::new();
    let node = node_with_image(&env);
    let file = env.write("user.yaml", USER_DATA);
    env.run(&[
        "vm",
        "create",
        "web",
        "--image",
        "tiny",
        "--memory",
        "64M",
        "--user-data",
        &file,
        "--no-start",
    ])
    .succeeds();

    for (role, user_data) in [
        ("viewer", None),
        ("operator", Some(USER_DATA)),
        ("admin", Some(USER_DATA)),
    ] {
        let command = |arguments: &[&str]| {
            let mut command = env.command(arguments);
            command
                .env("BLIXARD_STATE_DIR", env.path(role))
                .env("BLIXARD_NODE_ADDR", node.registry());
            command
        };
        let run = |arguments: &[&str]| CommandResult::of(command(arguments).output().unwrap());
        let id = run(&["client", "id", "-o", "name"]).succeeds().stdout;
        env.run(&["cluster", "grant", id.trim(), "--role", role])
            .succeeds();
        let dashboard = Dashboard::start(&mut command(&["ui", "--no-open"]));
        let send = page_requests(&dashboard);

        for (line, pointer) in [
            ("GET /v1/definitions/web", ""),
            ("GET /v1/definitions", "/0"),
        ] {
            let answer = send(line, "");
            assert_eq!(
                (answer.status, answer.body.contains(PASSWORD)),
                (200, user_data.is_some()),
                "{role}: {answer:?}"
            );
            let body: Value = serde_json::from_str(&answer.body).unwrap();
            let view = body.pointer(pointer).unwrap();
            assert_eq!(
                view["definition"]["first_boot"]["user_data"].as_str(),
                user_data,
                "{role}: {line}"
            );
            assert_eq!(
                view["user_data_hash"],
                blake3::hash(USER_DATA.as_bytes()).to_string(),
                "{role}: {line}"
            );
        }

        // A file without the user data would remove it when it is applied.
        let exit = match user_data {
            Some(_) => Exit::Success,
            None => Exit::Refused,
        };
        let exported = run(&["export"]).ends_with(exit);
        assert_eq!(
            exported.stdout.contains(PASSWORD),
            user_data.is_some(),
            "{role}: {exported:?}"
        );
    }
}

#[test]
fn the_node_refuses_broken_first_boot_data_of_a_new_vm() {
    let env = TestEnv::new();
    let _node = node_with_image(&env);
    let dashboard = Dashboard::start(&mut env.command(&["ui", "--no-open"]));
    let send = page_requests(&dashboard);
    let create = |first_boot: Value| {
        let definition =
            json!({ "name": "web", "image": "tiny", "memory": "64M", "first_boot": first_boot });
        let request = json!({ "definition": definition, "only_new": true, "start": false });
        send("PUT /v1/definitions/web", &request.to_string())
    };

    let private_key = format!("-----BEGIN OPENSSH PRIVATE KEY-----\n{PASSWORD}\n");
    for (first_boot, reason) in [
        (
            json!({ "ssh_keys": [KEY, &KEY[..50]] }),
            "ssh key 2 is not a whole public key",
        ),
        // This cut leaves valid Base64.
        (
            json!({ "ssh_keys": [&KEY[..76]] }),
            "ssh key 1 is not a whole public key",
        ),
        (
            json!({ "ssh_keys": [private_key.lines().next()] }),
            "ssh key 1 is a private key",
        ),
        (
            json!({ "user_data": private_key }),
            "the user data is a private key",
        ),
        (
            json!({ "user_data": USER_DATA.replace("#cloud-config\n", "") }),
            "first line must be `#cloud-config`",
        ),
        (
            json!({ "user_data": USER_DATA.replace(PASSWORD, "hunter2: x") }),
            "invalid YAML at its line 2, column 18",
        ),
        (
            json!({ "user_data": "#!/bin/sh\r\ntrue\r\n" }),
            "line ends of Windows",
        ),
    ] {
        let answer = create(first_boot);
        assert!(
            answer.status == 400 && answer.body.contains(reason),
            "{reason}: {answer:?}"
        );
        assert!(!answer.body.contains(PASSWORD), "{answer:?}");
    }
    assert_eq!(send("GET /v1/definitions/web", "").status, 404);

    let answer = create(json!({ "user_data": USER_DATA, "ssh_keys": [KEY] }));
    assert_eq!(answer.status, 200, "{answer:?}");
}
