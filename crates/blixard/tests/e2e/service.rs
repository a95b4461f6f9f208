//! A node as its host sees it: signals, systemd, the log, and the public HTTP endpoint.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::openmetrics;
use crate::program::{
    CommandResult, Exit, PROGRAM, TIMEOUT, TestEnv, as_text, eventually, with_own_mounts,
};

/// Hides /etc behind a folder that has only the configuration file of the Debian package, and runs the program as the
/// user with the number in `$TEST_USER`. The program itself may lie in a folder that this user cannot open.
const WITH_PACKAGED_SETTINGS: &str = "
    set -e
    mount -t tmpfs -o mode=755 blixard-test /etc
    mkdir /etc/blixard
    echo 'id = 7' >/etc/blixard/blixard.toml
    chmod 600 /etc/blixard/blixard.toml
    touch /etc/program
    mount --bind \"$1\" /etc/program
    shift
    exec setpriv --reuid $TEST_USER --regid $TEST_USER --clear-groups /etc/program \"$@\"";

/// Returns the next message from a node to systemd.
fn next_notification(socket: &UnixDatagram) -> String {
    let mut message = [0; 4096];
    let length = socket
        .recv(&mut message)
        .expect("a notification for systemd");
    String::from_utf8_lossy(&message[..length]).into_owned()
}

#[test]
fn node_reports_readiness_and_the_steps_of_its_shutdown() {
    let mut cluster = Cluster::planned(Plan::fake(2));
    let path = cluster.env.path("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_nonblocking(true).unwrap();
    let environment = [
        ("NOTIFY_SOCKET", as_text(&path)),
        ("BLIXARD_LOG", "info,blixard_node=debug"),
    ];
    cluster.spawn_with(2, &["--log-format", "json"], &environment);

    // The cluster that node 2 wants to join does not run.
    eventually("the HTTP endpoint", || {
        cluster
            .http(2, "/healthz")
            .filter(|answer| answer.status == 200)
            .map(drop)
    });
    let not_ready = eventually("the reason for waiting", || {
        cluster
            .http(2, "/readyz")
            .filter(|answer| answer.body.contains("waiting to join the cluster"))
    });
    assert_eq!(not_ready.status, 503);
    let bootstrap = cluster.http(2, "/bootstrap").unwrap();
    assert_eq!(
        (bootstrap.status, bootstrap.body.is_empty()),
        (503, false),
        "{bootstrap:?}"
    );
    let early = socket.recv(&mut [0; 1]);
    assert_eq!(
        early.unwrap_err().kind(),
        std::io::ErrorKind::WouldBlock,
        "the node reported readiness too early"
    );

    cluster.spawn(1);
    socket.set_nonblocking(false).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert!(next_notification(&socket).contains("READY=1"));
    assert_eq!(
        cluster.http(2, "/readyz").unwrap().status,
        200,
        "the node reported readiness too early"
    );
    let facts: Value = serde_json::from_str(&cluster.http(2, "/bootstrap").unwrap().body).unwrap();
    assert_eq!(facts["node_id"], 2);
    assert_eq!(
        facts["p2p_addresses"],
        serde_json::json!([cluster.address(2)])
    );
    assert_eq!(
        (
            facts["p2p_node_id"].as_str().unwrap().len(),
            &facts["p2p_relay_url"]
        ),
        (64, &Value::Null)
    );
    cluster.wait_complete();
    let status = cluster.status(1).unwrap();
    assert_eq!(facts["cluster_id"], status["cluster_id"]);

    let answer = cluster.http(2, "/metrics").unwrap();
    assert!(
        answer
            .head
            .contains("application/openmetrics-text; version=1.0.0"),
        "{}",
        answer.head
    );
    let families = openmetrics::parse(&answer.body).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(families["blixard_nodes"].value(&[]), Some(2.0));
    assert_eq!(
        cluster.http(2, "/v1/vms").unwrap().status,
        404,
        "the control API is not public"
    );

    cluster.signal(2, Signal::SIGTERM);
    assert!(next_notification(&socket).contains("STOPPING=1"));
    assert_eq!(cluster.ends(2), Some(Exit::Success));
    let lines: Vec<Value> = cluster
        .log(2)
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let messages: Vec<&str> = lines
        .iter()
        .filter_map(|line| line["fields"]["message"].as_str())
        .collect();
    let stop = [
        "SIGTERM received",
        "stopping",
        "background tasks have stopped",
        "transfers have stopped",
        "consensus has stopped",
        "the endpoint is closed",
        "the blob store is closed",
        "stopped",
    ];
    let order: Vec<_> = stop
        .iter()
        .map(|text| messages.iter().position(|line| line == text))
        .collect();
    assert!(
        order.iter().all(Option::is_some) && order.is_sorted(),
        "{order:?} in {messages:#?}"
    );
    let are_complete = lines
        .iter()
        .all(|line| line["timestamp"].is_string() && line["level"].is_string());
    assert!(are_complete, "a log line lacks the time or the level");
}

/// Starts node 1 with the variables that systemd gives to the main process of a service with a `RuntimeDirectory=`.
fn spawn_as_service(cluster: &mut Cluster) {
    let script = cluster.env.path("service");
    let folder = cluster.env.path("run");
    if !script.exists() {
        fs::create_dir(&folder).unwrap();
        // A file that this process has open for writing cannot be executed, and other tests fork meanwhile.
        let text = "#!/bin/sh\nSYSTEMD_EXEC_PID=$$ exec \"$TEST_PROGRAM\" \"$@\"\n";
        let mut write = std::process::Command::new("sh");
        assert!(
            write
                .args(["-c", "printf %s \"$1\" >\"$0\"", as_text(&script), text])
                .status()
                .unwrap()
                .success()
        );
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let environment = [
        ("RUNTIME_DIRECTORY", as_text(&folder)),
        ("TEST_PROGRAM", PROGRAM),
    ];
    cluster.spawn_program(as_text(&script), 1, &[], &environment);
}

/// Returns the waits that node 1 has announced in its log.
fn announced_waits(cluster: &Cluster) -> Vec<String> {
    let wait = |line: &str| {
        Some(
            line.split_once("start failed; trying again in ")?
                .1
                .split(' ')
                .next()?
                .to_owned(),
        )
    };
    cluster.log(1).lines().filter_map(wait).collect()
}

#[test]
fn failed_starts_of_a_service_wait_longer_until_it_runs_or_is_stopped() {
    let mut cluster = Cluster::planned(Plan::fake(1));
    let occupied = UdpSocket::bind(cluster.address(1)).unwrap();
    for wait_ms in [0, 250, 500, 1000] {
        let begun = Instant::now();
        spawn_as_service(&mut cluster);
        assert_eq!(cluster.ends(1), Some(Exit::Failure));
        assert!(begun.elapsed() >= Duration::from_millis(wait_ms));
    }
    assert_eq!(announced_waits(&cluster), ["250ms", "500ms", "1s"]);

    // An operator's restart ends even the longest wait, and the next start has none.
    let count = cluster.env.path("run/failed-starts");
    fs::write(&count, u32::MAX.to_string()).unwrap();
    drop(occupied);
    spawn_as_service(&mut cluster);
    eventually("the longest wait", || {
        (announced_waits(&cluster).last()? == "15s").then_some(())
    });
    cluster.signal(1, Signal::SIGTERM);
    assert_eq!(cluster.ends(1), Some(Exit::Success));
    spawn_as_service(&mut cluster);
    cluster.wait_ready(1);

    // A crash after a stable run has none either.
    eventually("a stable run", || (!count.exists()).then_some(()));
    cluster.kill(&[1]);
    spawn_as_service(&mut cluster);
    cluster.wait_ready(1);
    assert_eq!(announced_waits(&cluster).len(), 4);
}

#[test]
fn node_without_a_quorum_is_not_ready() {
    let mut cluster = Cluster::start(Plan::fake(3));
    cluster.kill(&[1, 2]);
    let answer = eventually("the loss of the leader", || {
        cluster
            .http(3, "/readyz")
            .filter(|answer| answer.status == 503)
    });
    assert!(answer.body.contains("majority"), "{answer:?}");
    let stale = cluster
        .ask(3, &["cluster", "status", "--stale"])
        .expect("a stale status needs no leader");
    assert_eq!(stale["leader"], Value::Null);
    let begun = Instant::now();
    let write = cluster
        .run(3, &["cluster", "token", "create"])
        .ends_with(Exit::NoLeader);
    assert!(
        begun.elapsed() < Duration::from_secs(30) && write.stderr.contains("leader"),
        "{write:?}"
    );
    cluster.spawn(2);
    cluster.wait_ready(3);
    cluster.run(3, &["cluster", "token", "create"]).succeeds();
}

#[test]
fn concurrent_commands_beyond_the_connection_limit_all_succeed() {
    let cluster = Cluster::start(Plan::fake(1));
    // A client may have 128 connections at the same time.
    let commands: Vec<Child> = (0..150)
        .map(|_| {
            let mut command = cluster
                .env
                .command(&["vm", "list", "--addr", cluster.address(1)]);
            command
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap()
        })
        .collect();
    for command in commands {
        CommandResult::of(command.wait_with_output().unwrap()).succeeds();
    }
}

#[test]
fn a_hundred_commands_wait_for_their_vms_at_the_same_time() {
    let mut cluster = Cluster::with_disk(Plan::fake(2));
    // The vms wait for this node. It does not vote.
    cluster.kill(&[2]);
    let create = |number| {
        let name = format!("vm-{number}");
        let mut command = cluster
            .env
            .command(&["vm", "create", &name, "--image", "disk", "--node", "2"]);
        command
            .args(["--addr", cluster.address(1)])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let mut commands: Vec<Child> = Vec::new();
    let has_ended = |command: &mut Child| command.try_wait().unwrap().is_some();
    // The commands start in groups. All at once, they would leave the node a hundredth of this host's CPU time.
    while commands.len() < 100 && !commands.iter_mut().any(has_ended) {
        commands.extend((commands.len()..).take(10).map(create));
        eventually("the vms of all commands", || {
            let has_all_vms = cluster.ask(1, &["vm", "list"])?.as_array()?.len() == commands.len();
            (has_all_vms || commands.iter_mut().any(has_ended)).then_some(())
        });
    }
    let mut errors = Vec::new();
    for mut command in commands {
        let is_waiting = !has_ended(&mut command);
        command.kill().unwrap();
        let output = command.wait_with_output().unwrap();
        errors.extend((!is_waiting).then(|| String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    assert!(errors.is_empty(), "{errors:#?}");
}

#[test]
fn unreadable_packaged_settings_are_skipped() {
    let env = TestEnv::new();
    let show = |user: &str| {
        let mut command =
            with_own_mounts(WITH_PACKAGED_SETTINGS, &env.command(&["config", "show"]));
        CommandResult::of(command.env("TEST_USER", user).output().unwrap()).succeeds()
    };
    let by_root = show("0");
    assert!(
        by_root.stdout.contains("file /etc/blixard/blixard.toml"),
        "{by_root:?}"
    );
    let by_user = show("65534");
    assert!(
        !by_user.stdout.contains("/etc/blixard/blixard.toml"),
        "{by_user:?}"
    );
    assert!(
        by_user
            .stderr
            .contains("/etc/blixard/blixard.toml is skipped"),
        "{by_user:?}"
    );
}
