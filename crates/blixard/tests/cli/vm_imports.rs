//! `blixard vm import` as an operation of the cluster, which cleans up whatever becomes of the client.
//!
//! The fake driver cannot fill a volume from an image, so an import with two disks stays at that step.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use blixard_lab::KillOnDrop;
use serde_json::{Value, json};

use crate::node_downloads::operations;
use crate::proxy::Program;
use crate::test_node::{CommandResult, Exit, Node, TestEnv, eventually};

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' ')))
}

fn names(env: &TestEnv, kind: &str) -> String {
    let list = run(env, &format!("{kind} list -o name")).ends_with(Exit::Success);
    list.stdout.trim().replace('\n', " ")
}

/// Writes the description of a VM with two disks.
fn describe_vm(env: &TestEnv) {
    env.disk("vm-100-disk-0.raw", 1);
    env.disk("vm-100-disk-1.raw", 2);
    env.write(
        "100.conf",
        "name: mail\nmemory: 64\nboot: order=sata0\nsata0: lvm:vm-100-disk-0\nsata1: lvm:vm-100-disk-1\n",
    );
}

/// Starts a node that stays at a feature level. Returns it with a program that uses its API.
fn node_at_level(env: &TestEnv, level: u8) -> (Node, Program) {
    let label = format!("feature-level={level}");
    let node = env.node_with("data", &[("BLIXARD_LABELS", &label)]);
    let program = Program::start(env);
    eventually("the feature level", || {
        let (_, view) = program.ask("GET /v1/cluster/level", None);
        (view["level"] == level).then_some(())
    });
    (node, program)
}

/// Uploads a file through the socket of the program, and returns its hash.
fn upload(env: &TestEnv, file: &str) -> String {
    let content = std::fs::read(env.path(file)).unwrap();
    let mut socket = UnixStream::connect(env.path("program.sock")).unwrap();
    let head = format!(
        "POST /v1/blobs HTTP/1.1\r\nHost: here\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        content.len()
    );
    socket.write_all(head.as_bytes()).unwrap();
    socket.write_all(&content).unwrap();

    let mut answer = String::new();
    socket.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    blake3::hash(&content).to_string()
}

fn only_operation(env: &TestEnv) -> Value {
    let mut all = operations(env);
    assert_eq!(all.len(), 1, "{all:?}");
    let operation = all.remove(0);
    assert_eq!(operation["kind"], "vm_import");
    operation
}

#[test]
fn an_import_goes_on_after_its_client_is_killed() {
    let env = TestEnv::new();
    let _node = node_at_level(&env, 5);
    describe_vm(&env);

    let mut command = env.command(&["vm", "import", "100.conf"]);
    let client = KillOnDrop(command.stderr(Stdio::null()).spawn().unwrap());
    eventually("the VM", || (names(&env, "vm") == "mail").then_some(()));
    drop(client);

    assert_eq!(names(&env, "volume"), "mail-disk1");
    let operation = only_operation(&env);
    assert_eq!(operation["progress"]["step"], "filling the volumes");

    // Without its volume, the second disk is no longer needed.
    run(&env, "vm delete mail --yes").ends_with(Exit::Success);
    run(&env, "volume delete mail-disk1 --yes").ends_with(Exit::Success);
    assert_eq!(names(&env, "image"), "mail");
}

#[test]
fn a_refused_vm_leaves_neither_volumes_nor_images() {
    let env = TestEnv::new();
    let _node = node_at_level(&env, 5);
    describe_vm(&env);

    run(&env, "vm import 100.conf --node 7").ends_with(Exit::NotFound);
    assert_eq!(only_operation(&env)["state"], "cancelled");
    for kind in ["vm", "volume", "image"] {
        assert_eq!(names(&env, kind), "", "{kind}");
    }
}

#[test]
fn the_next_import_removes_the_image_of_a_client_that_went_away_halfway() {
    let env = TestEnv::new();
    let (_node, client) = node_at_level(&env, 5);
    describe_vm(&env);
    env.disk("half.raw", 3);

    let (_, begun) = client.ask("POST /v1/vm-imports", Some(&json!({ "name": "mail" })));
    let id = begun["id"].as_str().unwrap();
    let hash = upload(&env, "half.raw");
    let image = json!({ "name": "half", "source": { "kind": "disk", "disk": hash } });
    let request = format!("POST /v1/images?data=true&operation={id}");
    let (status, answer) = client.ask(&request, Some(&image));
    assert_eq!(status, 200, "{answer}");
    drop(client);

    assert_eq!(only_operation(&env)["state"], "running");
    assert_eq!(names(&env, "image"), "half");
    assert_eq!(names(&env, "vm"), "");

    run(&env, "vm import 100.conf --no-wait").ends_with(Exit::Success);
    assert_eq!(operations(&env)[0]["state"], "cancelled");
    assert_eq!(names(&env, "image"), "mail mail-disk1");
}

#[test]
fn the_operator_of_a_project_imports_a_vm_into_it() {
    let env = TestEnv::new();
    let _node = node_at_level(&env, 5);
    describe_vm(&env);
    run(&env, "project create shop").ends_with(Exit::Success);
    let created = run(
        &env,
        "client create shop --role operator --project shop --ttl 1h",
    );
    let key = created.ends_with(Exit::Success).stdout;

    let mut command = env.command(&["vm", "import", "100.conf", "--no-wait"]);
    let output = command.env("BLIXARD_KEY", key.trim()).output().unwrap();
    CommandResult::of(output).ends_with(Exit::Success);

    let images = run(&env, "image list --project shop -o json")
        .ends_with(Exit::Success)
        .json();
    assert_eq!(images.as_array().unwrap().len(), 2, "{images}");
    for image in images.as_array().unwrap() {
        assert_eq!(image["projects"], json!(["shop"]));
    }
}

#[test]
fn a_cluster_below_the_fifth_level_imports_a_vm_without_an_operation() {
    let env = TestEnv::new();
    let _node = node_at_level(&env, 4);
    describe_vm(&env);

    run(&env, "vm import 100.conf --node 7").ends_with(Exit::NotFound);
    assert_eq!(names(&env, "volume"), "");

    run(&env, "vm import 100.conf --no-wait").ends_with(Exit::Success);
    assert!(operations(&env).is_empty());
    assert_eq!(names(&env, "vm"), "mail");
    assert_eq!(names(&env, "volume"), "mail-disk1");
}

#[test]
fn a_dry_run_names_the_networks_that_the_vm_would_get() {
    let env = TestEnv::new();
    describe_vm(&env);
    let plan = run(&env, "vm import 100.conf --net lan --dry-run").succeeds();
    assert!(plan.stdout.contains("  lan, private\n"), "{}", plan.stdout);
}
