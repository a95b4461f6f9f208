//! Vms from creation to deletion, on a node with the fake driver.

use std::process::Stdio;

use blixard_core::ErrorCode;

use crate::program::session::Session;
use crate::test_node::{CommandResult, Exit, Node, TestEnv, eventually};

fn with_image(env: &TestEnv) -> Node {
    let node = env.node();
    env.run(&["image", "import", "--name", "tiny", &env.disk("d.raw", 0)])
        .succeeds();
    node
}

#[test]
fn a_vm_is_created_restarted_and_deleted() {
    let env = TestEnv::new().with_host_numbers();
    let _node = with_image(&env);
    let create = [
        "vm",
        "create",
        "web",
        "--image",
        "tiny",
        "--memory",
        "256M",
        "--publish",
        "8080:80",
        "--require",
        "zone=here",
    ];
    assert_eq!(
        env.run(&create).succeeds().stdout,
        "VM web is running on node 1\n"
    );
    env.run(&[&create[..], &["-o", "json"]].concat())
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::NameTaken);
    let view = env
        .run(&["vm", "status", "web", "-o", "json"])
        .succeeds()
        .json();
    assert_eq!(
        (&view["phase"], &view["memory_mib"], &view["node"]),
        (&"running".into(), &256.into(), &1.into())
    );
    let status = env.run(&["vm", "status", "web"]).succeeds().stdout;
    assert!(
        status.contains("8080:80/tcp") && status.contains("running on node 1"),
        "{status}"
    );

    assert_eq!(
        env.run(&["vm", "stop", "web"]).succeeds().stdout,
        "VM web is stopped on node 1\n"
    );
    let started = env
        .run(&["vm", "start", "web", "-o", "json"])
        .succeeds()
        .json();
    assert_eq!(
        (&started["phase"], &started["observed_run"]),
        (&"running".into(), &2.into())
    );
    env.run(&["vm", "restart", "web", "--force"]).succeeds();
    let series = env
        .run(&["vm", "restart", "missing", "web", "--force"])
        .ends_with(Exit::NotFound);
    assert!(
        series.stderr.contains("not restarted: web"),
        "{}",
        series.stderr
    );

    let logs = env.run(&["vm", "logs", "web"]).succeeds().stdout;
    assert_eq!(logs.matches("ready").count(), 3, "one for each run: {logs}");
    let last = env
        .run(&["vm", "logs", "web", "--tail", "1"])
        .succeeds()
        .stdout;
    assert_eq!(
        last.lines().collect::<Vec<_>>(),
        logs.lines().last().as_slice()
    );

    let explained = env.run(&["vm", "explain", "web"]).succeeds().stdout;
    assert!(
        explained.starts_with("VM web is on node 1: 1 of 1 hosts fit\n"),
        "{explained}"
    );
    env.run(&["image", "delete", "tiny", "-o", "json"])
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::InUse);
    assert_eq!(
        env.run(&["vm", "delete", "web"]).succeeds().stdout,
        "VM web is deleted\n"
    );
    assert_eq!(
        env.run(&["vm", "list", "-o", "json"]).succeeds().json(),
        serde_json::json!([])
    );
    for verb in [
        "start", "stop", "restart", "status", "explain", "delete", "logs", "console",
    ] {
        env.run(&["vm", verb, "web"]).ends_with(Exit::NotFound);
    }
}

#[test]
fn waiting_ends_at_the_time_limit_with_the_state() {
    let env = TestEnv::new().with_host_numbers();
    let _node = with_image(&env);
    let create = [
        "vm",
        "create",
        "web",
        "--image",
        "tiny",
        "--require",
        "zone=elsewhere",
    ];
    let ran = env
        .run(&[&create[..], &["--timeout", "300ms"]].concat())
        .ends_with(Exit::WaitFailed);
    assert!(
        ran.stderr.contains("does not run after 300ms: pending")
            && ran.stderr.contains("zone=elsewhere"),
        "{ran:?}"
    );
    let explained = env.run(&["vm", "explain", "web"]).succeeds().stdout;
    assert!(
        explained.contains("no host yet") && explained.contains("zone=elsewhere"),
        "{explained}"
    );
    env.run(&["vm", "delete", "web", "--no-wait"]).succeeds();
    eventually("the deletion", || {
        env.run(&["vm", "status", "web"])
            .has_exit(Exit::NotFound)
            .then_some(())
    });

    let created = env
        .run(&["vm", "create", "idle", "--image", "tiny", "--no-start"])
        .succeeds();
    assert!(created.stdout.contains("was not started"), "{created:?}");
    env.run(&["vm", "create", "other", "--image", "missing", "-o", "json"])
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::ImageNotFound);
}

#[test]
fn an_interrupted_wait_says_that_the_request_continues() {
    let env = TestEnv::new().with_host_numbers();
    let _node = with_image(&env);
    let child = env
        .command(&[
            "vm",
            "create",
            "web",
            "--image",
            "tiny",
            "--require",
            "zone=elsewhere",
        ])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    eventually("the request", || {
        env.run(&["vm", "status", "web"]).is_success().then_some(())
    });
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    // The wait begins after the request was accepted. A signal before that would kill the command.
    eventually("catching signals", || {
        catches(pid, nix::libc::SIGINT).then_some(())
    });
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
    let ran = CommandResult::of(child.wait_with_output().unwrap()).ends_with(Exit::Interrupted);
    assert!(ran.stderr.contains("the request continues"), "{ran:?}");
    env.run(&["vm", "status", "web"]).succeeds();
}

/// Returns true if the process has a handler for the signal.
pub(crate) fn catches(pid: nix::unistd::Pid, signal: i32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else {
        return false;
    };
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigCgt:"))
        .map(str::trim);
    mask.and_then(|mask| u64::from_str_radix(mask, 16).ok())
        .is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

#[test]
fn one_command_changes_several_vms() {
    let env = TestEnv::new().with_host_numbers();
    let _node = with_image(&env);
    for name in ["a", "b"] {
        env.run(&["vm", "create", name, "--image", "tiny", "--no-start"])
            .succeeds();
    }
    assert_eq!(
        env.run(&["vm", "start", "a", "b", "-o", "name"])
            .succeeds()
            .stdout,
        "a\nb\n"
    );
    let stopped = env
        .run(&["vm", "stop", "first-typo", "a", "second-typo", "b"])
        .ends_with(Exit::NotFound);
    assert_eq!(
        stopped.stdout,
        "VM a is stopped on node 1\nVM b is stopped on node 1\n"
    );
    assert!(
        stopped.stderr.contains("first-typo") && stopped.stderr.contains("second-typo"),
        "{stopped:?}"
    );
    env.run(&["vm", "delete", "a", "typo"])
        .ends_with(Exit::NotFound);
    assert_eq!(
        env.run(&["vm", "delete", "a", "b", "-o", "name"])
            .succeeds()
            .stdout,
        "a\nb\n"
    );
    assert_eq!(env.run(&["vm", "ps", "-o", "name"]).succeeds().stdout, "");
}

#[test]
fn a_user_at_a_terminal_confirms_the_loss_of_data() {
    let env = TestEnv::new().with_host_numbers();
    let _node = with_image(&env);
    let answer = |arguments: &[&str], question: &str, keys: &[u8], exit: Exit| {
        let mut session = Session::start(&env, arguments);
        session.sees(question);
        session.press(keys);
        session.ends_with(exit);
    };
    env.run(&["vm", "create", "web", "--image", "tiny", "--disk", "1G"])
        .succeeds();
    answer(
        &["vm", "delete", "web"],
        "disk of web (1 GiB, ",
        b"\n",
        Exit::Failure,
    );
    assert_eq!(
        env.run(&["vm", "show", "web", "-o", "json"])
            .succeeds()
            .json()["phase"],
        "running"
    );
    answer(&["vm", "delete", "web"], "[y/N]", b"Y\n", Exit::Success);
    env.run(&["vm", "show", "web", "-o", "json"])
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::VmNotFound);
    let file = env.write("kept", "old");
    answer(
        &["image", "export", "tiny", "-o", "kept"],
        "kept exists",
        b"no\n",
        Exit::Failure,
    );
    assert_eq!(std::fs::read(&file).unwrap(), b"old");
    Session::start(&env, &["image", "export", "tiny", "-o", "kept", "--yes"])
        .ends_with(Exit::Success);
    assert_eq!(std::fs::read(&file).unwrap().len(), 3 << 20);
}
