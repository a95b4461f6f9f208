//! Completion in shells, and manual pages.

use std::process::Command;

use crate::program::session::Session;
use crate::test_node::{CommandResult, Exit, TestEnv};

#[test]
fn bash_completes_commands_flags_and_names() {
    let env = TestEnv::new();
    let _node = env.node();
    env.run(&["image", "import", &env.disk("tiny.raw", 1)])
        .succeeds();
    env.run(&["vm", "create", "webshop", "--image", "tiny", "--no-start"])
        .succeeds();
    let script = env.write(
        "blixard.bash",
        env.run(&["completions", "bash"]).succeeds().stdout,
    );
    let mut bash = Command::new("/bin/bash");
    bash.args(["--noprofile", "--norc", "-i"])
        .env("INPUTRC", "/dev/null")
        .env("PS1", "> ")
        .env("TERM", "dumb");
    bash.env("HOME", env.path("")).current_dir(env.path(""));
    bash.envs(
        env.command(&[])
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    bash.env(
        "PATH",
        std::path::Path::new(crate::program::PROGRAM)
            .parent()
            .unwrap(),
    );
    let mut session = Session::start_command(bash);
    session.press(format!("source {script} && echo is-\"\"there\n").as_bytes());
    session.sees("is-there");
    for (typed, completed) in [
        (
            "blixard clus\tstat\t--sta\t",
            "blixard cluster status --stale",
        ),
        (
            "blixard vm create --anti\t",
            "blixard vm create --anti-affinity",
        ),
        (
            "blixard vm list --output ya\t",
            "blixard vm list --output yaml",
        ),
        ("blixard vm stop w\t", "blixard vm stop webshop"),
        (
            "blixard vm create db --image \t",
            "blixard vm create db --image tiny",
        ),
    ] {
        session.press(typed.as_bytes());
        session.sees(completed);
        // Ctrl-U deletes the line, so that it does not run.
        session.press(b"\x15");
    }
    session.press(b"exit\n");
    session.ends_with(Exit::Success);
}

#[test]
fn every_shell_has_a_completion_script() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let script = TestEnv::new()
            .run(&["completions", shell])
            .succeeds()
            .stdout;
        for word in ["anti-affinity", "export", "revoke"] {
            assert!(
                script.contains(word),
                "the script for {shell} has no {word}"
            );
        }
    }
    assert!(
        TestEnv::new()
            .run(&["completions", "cmd"])
            .ends_with(Exit::Usage)
            .stderr
            .contains("zsh")
    );
}

#[test]
fn every_command_has_a_manual_page() {
    let env = TestEnv::new();
    env.run(&["man", "pages"]).succeeds();
    let mut names = Vec::new();
    for entry in std::fs::read_dir(env.path("pages")).unwrap() {
        let path = entry.unwrap().path();
        names.push(path.file_stem().unwrap().to_str().unwrap().to_owned());
        // All warnings are on, and the formatted page is discarded. So any output reports a fault of the page.
        let mut groff = Command::new("groff");
        groff.args(["-man", "-Tutf8", "-ww", "-z"]).arg(&path);
        let checked = groff
            .output()
            .expect("groff is missing: `cargo xtask setup` installs it");
        assert!(
            checked.status.success() && checked.stderr.is_empty(),
            "{}: {:?}",
            path.display(),
            CommandResult::of(checked)
        );
    }
    names.sort();
    for name in [
        "blixard",
        "blixard-node",
        "blixard-vm",
        "blixard-vm-create",
        "blixard-cluster-token-create",
    ] {
        assert!(
            names.iter().any(|known| known == name),
            "no page {name} in {names:?}"
        );
    }
    assert!(
        !names
            .iter()
            .any(|name| name.contains("guard") || name.contains("help")),
        "{names:?}"
    );
    let page = std::fs::read_to_string(env.path("pages/blixard.1")).unwrap();
    assert!(
        page.contains("Exit codes:") && page.contains(".TH blixard 1"),
        "{page}"
    );
}
