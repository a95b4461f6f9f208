//! The console in a terminal and in a pipe, and all ways in which it ends.

use std::io::Write;
use std::process::Stdio;

use crate::program::session::Session;
use crate::test_node::{CommandResult, Exit, Node, TestEnv, terminate};

fn with_vm(env: &TestEnv) -> Node {
    let node = env.node();
    env.run(&["image", "import", "--name", "tiny", &env.disk("d.raw", 0)])
        .succeeds();
    env.run(&["vm", "create", "web", "--image", "tiny"])
        .succeeds();
    node
}

#[test]
fn the_console_passes_keys_and_restores_the_terminal() {
    let env = TestEnv::new();
    let _node = with_vm(&env);
    let mut session = Session::start(&env, &["vm", "console", "web"]);
    session.sees("Ctrl-]");
    session.sees("ready");
    session.becomes_raw();
    session.press(b"knock knock\r");
    session.sees("knock knock");
    session.press(b"\x03");
    session.press(b"still here\r");
    session.sees("still here");
    session.press(b"\x1d");
    session.ends_with(Exit::Success);
}

#[test]
fn a_signal_restores_the_terminal() {
    let env = TestEnv::new();
    let _node = with_vm(&env);
    let mut session = Session::start(&env, &["vm", "console", "web"]);
    session.sees("ready");
    session.becomes_raw();
    terminate(&session.child);
    session.ends_with(Exit::Interrupted);
}

#[test]
fn the_console_ends_when_its_node_stops() {
    let env = TestEnv::new();
    let mut node = with_vm(&env);
    let mut session = Session::start(&env, &["vm", "console", "web"]);
    session.sees("ready");
    session.becomes_raw();
    node.stop();
    session.ends_with(Exit::Unreachable);
}

#[test]
fn piped_input_is_sent_and_the_answer_is_printed() {
    let env = TestEnv::new();
    let _node = with_vm(&env);
    let mut child = env
        .command(&["vm", "console", "web"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(b"from a pipe\n")
        .unwrap();
    let ran = CommandResult::of(child.wait_with_output().unwrap()).succeeds();
    assert!(ran.stdout.contains("from a pipe"), "{ran:?}");
    assert_eq!(ran.stderr, "");
}

#[test]
fn a_followed_log_continues_after_a_restart() {
    let env = TestEnv::new();
    let _node = with_vm(&env);
    let mut session = Session::start(&env, &["vm", "logs", "-f", "--tail", "1", "web"]);
    session.sees("ready");
    env.run(&["vm", "restart", "web", "--force"]).succeeds();
    session.sees("run 2");
    assert!(!session.is_raw());
}
