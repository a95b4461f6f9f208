//! `host init`, `host add` and `cluster upgrade --apply` where they end before any host changes. The deep check
//! `provision` has real hosts.

use std::os::unix::fs::PermissionsExt;

use crate::test_node::{CommandResult, TestEnv};

/// Runs a command with an `ssh` that runs this script.
fn with_ssh(env: &TestEnv, script: &str, line: &str) -> CommandResult {
    let ssh = env.write("ssh", format!("#!/bin/sh\n{script}\n"));
    std::fs::set_permissions(ssh, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = env.command(&Vec::from_iter(line.split(' ')));
    command.env("PATH", env.path(""));
    CommandResult::of(command.output().unwrap())
}

#[test]
fn wrong_hosts_and_releases_are_refused_before_ssh_runs() {
    let env = TestEnv::new();
    for (line, text) in [
        ("host init -- -oProxyCommand=id", "as for ssh"),
        ("host init root@-F", "as for ssh"),
        ("host add rack;id", "as for ssh"),
        ("host init rack --release nowhere", "nowhere is no release"),
        ("cluster upgrade --ssh rack", "--apply"),
        ("cluster upgrade --release dist", "--apply"),
    ] {
        let refusal = with_ssh(&env, "exit 255", line).ends_with(2).stderr;
        assert!(refusal.contains(text), "{line}: {refusal}");
    }
}

#[test]
fn the_error_of_ssh_is_shown_and_cannot_control_the_terminal() {
    let env = TestEnv::new();
    let script = r"printf 'Permission denied\033[2J\n' >&2; exit 255";
    let error = with_ssh(&env, script, "host init ada@attic")
        .ends_with(3)
        .stderr;
    assert!(error.contains("ada@attic: Permission denied"), "{error}");
    assert!(error.contains("`ssh ada@attic`"), "{error}");
    assert!(!error.contains('\u{1b}'), "{error:?}");
}

#[test]
fn an_upgrade_of_a_current_cluster_logs_in_nowhere() {
    let env = TestEnv::new();
    let _node = env.node();
    let result = with_ssh(&env, "exit 255", "cluster upgrade --apply -o json");
    assert_eq!(
        result.ends_with(0).json()["upgraded"],
        serde_json::json!([])
    );
}
