//! `host init`, `host add` and `cluster upgrade --apply` where they end before any host changes. The deep check
//! `provision` has real hosts.

use std::os::unix::fs::PermissionsExt;

use crate::program::session::Session;
use crate::test_node::{CommandResult, Exit, TestEnv};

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
        let refusal = with_ssh(&env, "exit 255", line)
            .ends_with(Exit::Usage)
            .stderr;
        assert!(refusal.contains(text), "{line}: {refusal}");
    }
}

#[test]
fn the_error_of_ssh_is_shown_and_cannot_control_the_terminal() {
    let env = TestEnv::new();
    let script = r"printf 'Permission denied\033[2J\n' >&2; exit 255";
    let error = with_ssh(&env, script, "host init ada@attic")
        .ends_with(Exit::Unreachable)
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
    assert_eq!(result.succeeds().json()["upgraded"], serde_json::json!([]));
}

/// Returns a command whose ssh runs its command on this host after `login`, with these programs first on the path.
fn with_login(
    env: &TestEnv,
    login: &str,
    programs: &[(&str, &str)],
    line: &str,
) -> std::process::Command {
    let ssh = format!(
        "echo \"$*\" >>ssh-arguments\ncase \"$*\" in *'-O exit'*) exit ;; esac\nfor last; do :; done\n{login}\nsh -c \"$last\""
    );
    for (name, script) in programs.iter().copied().chain([("ssh", ssh.as_str())]) {
        let file = env.write(name, format!("#!/bin/sh\n{script}\n"));
        std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut command = env.command(&Vec::from_iter(line.split(' ')));
    command.env("PATH", format!("{}:/usr/bin:/bin", env.path("").display()));
    command
}

/// Stands for the first step on a host, which must not look at this machine.
const FAILING_STEP: &str = r"sed 's/^inspect$/fail no-such-host/' | /bin/sh -s";

#[test]
fn a_login_that_runs_no_commands_is_quoted() {
    for code in [0, 142] {
        let env = TestEnv::new();
        let script = format!(
            "echo 'Authorised use only' >&2; echo 'Please login as the user \"debian\".'; echo; exit {code}"
        );
        let error = with_ssh(&env, &script, "host init root@cloud")
            .ends_with(Exit::Refused)
            .stderr;
        assert!(
            error.contains("says: Please login as the user \"debian\"."),
            "{error}"
        );
    }
}

#[test]
fn whatever_a_login_prints_hides_neither_the_user_nor_an_error() {
    let env = TestEnv::new();
    let login = format!(
        "printf 'Welcome\\n1000'; printf 'Banner' >&2; trap 'echo Bye; echo Logged out >&2' EXIT\nlast=\"{FAILING_STEP}\""
    );
    let mut command = with_login(
        &env,
        &login,
        &[("id", "echo 0")],
        "host init root@rack:2222 -i key -J gate",
    );
    let error = CommandResult::of(command.output().unwrap())
        .ends_with(Exit::Failure)
        .stderr;
    assert!(
        error.contains("root@rack:2222") && error.contains("no-such-host"),
        "{error}"
    );
    assert!(
        !error.contains("Banner") && !error.contains("Logged out"),
        "{error}"
    );

    let arguments = std::fs::read_to_string(env.path("ssh-arguments")).unwrap();
    let expected = format!(
        "-p 2222 -i {} -J gate -- root@rack sh -s",
        env.path("key").display()
    );
    assert!(arguments.contains(&expected), "{arguments}");
}

#[test]
fn the_password_of_sudo_is_asked_for_on_a_terminal_and_shown_nowhere() {
    let env = TestEnv::new();
    let sudo = format!(
        "[ \"$1\" != -n ] || {{ echo 'sudo: a password is required' >&2; exit 1; }}\nread -r line\n\
         [ \"$line\" = hunter2 ] || {{ echo 'sudo: 1 incorrect password attempt' >&2; exit 1; }}\n{FAILING_STEP}"
    );
    let programs = [("id", "echo 1000"), ("sudo", sudo.as_str())];
    let command = || with_login(&env, "", &programs, "host init ada@attic");
    let refusal = CommandResult::of(command().output().unwrap())
        .ends_with(Exit::Refused)
        .stderr;
    assert!(refusal.contains("needs a terminal"), "{refusal}");

    let mut session = Session::start_command(command());
    let prompts = |count: usize| {
        move |text: &str| {
            (text.matches("password of sudo on ada@attic").count() == count).then_some(())
        }
    };
    session.finds("the prompt", prompts(1));
    session.press(b"wrong\n");
    session.finds("the second prompt", prompts(2));
    session.press(b"hunter2\n");
    let shown = session.finds("the step", |text| {
        text.contains("no-such-host").then(|| text.to_owned())
    });
    session.ends_with(Exit::Failure);
    let arguments = std::fs::read_to_string(env.path("ssh-arguments")).unwrap();
    assert!(
        !shown.contains("hunter2") && !arguments.contains("hunter2"),
        "{shown}"
    );
}
