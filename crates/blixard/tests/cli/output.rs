//! Output formats, colours, and the destination of errors.

use yaml_rust2::{Yaml, YamlLoader};

use crate::program::session::Session;
use crate::test_node::{CommandResult, Exit, TestEnv};

/// Parses a result as YAML, with a library that the program does not use.
fn yaml(ran: &CommandResult) -> Yaml {
    let mut documents =
        YamlLoader::load_from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
    assert_eq!(documents.len(), 1, "{ran:?}");
    documents.remove(0)
}

#[test]
fn results_are_equal_in_all_formats() {
    let env = TestEnv::new();
    let _node = env.node();
    let run = |line: &str| {
        env.run(&line.split_whitespace().collect::<Vec<_>>())
            .succeeds()
    };
    let disk = env.disk("d.raw", 0);
    assert_eq!(
        run(&format!("image import --name tiny {disk} -o name")).stdout,
        "tiny\n"
    );
    for name in ["web", "db"] {
        let created = run(&format!(
            "vm create {name} --image tiny --memory 64M -o name"
        ));
        assert_eq!(created.stdout, format!("{name}\n"));
    }

    let json = run("vm list -o json").json();
    let yaml_list = yaml(&run("vm list -o yaml"));
    for (at, vm) in json.as_array().unwrap().iter().enumerate() {
        let same = &yaml_list[at];
        assert_eq!(same["name"].as_str(), vm["name"].as_str());
        assert_eq!(
            same["id"].as_str(),
            vm["id"].as_str(),
            "an id of digits only stays a text"
        );
        assert_eq!(same["memory_mib"].as_i64(), Some(64));
        assert_eq!(same["desired"]["power"].as_str(), Some("on"));
        assert!(same["reason"].is_null());
    }
    assert_eq!(run("vm list -o name").stdout, "db\nweb\n");
    assert_eq!(run("image list -o name").stdout, "tiny\n");
    assert_eq!(run("image show tiny -o name").stdout, "tiny\n");
    assert_eq!(run("cluster status -o name").stdout, "1\n");
    assert_eq!(run("vm explain web -o name").stdout, "1\n");
    assert_eq!(run("vm stop web --force -o name").stdout, "web\n");
    assert_eq!(run("vm delete web -o name").stdout, "web\n");
    let settings = run("config show -o name --id 1").stdout;
    assert!(
        settings.lines().any(|line| line == "raft.heartbeat_ms"),
        "{settings}"
    );

    let token = run("cluster token create -o name").stdout;
    let listed = run("cluster token list -o name").stdout;
    assert!(
        listed.lines().any(|line| line == token.trim_end()),
        "{token} is not among {listed}"
    );
    assert_eq!(
        run(&format!("cluster token revoke {token} -o name")).stdout,
        token
    );
    let status = yaml(&run("cluster status -o yaml"));
    assert!(
        !status["nodes"][0]["capacity"]["vcpus"].is_badvalue(),
        "{status:?}"
    );
}

#[test]
fn errors_are_text_on_standard_error_in_every_format() {
    let env = TestEnv::new();
    let _node = env.node();
    for format in ["table", "json", "yaml", "name"] {
        let ran = env
            .run(&["vm", "status", "missing", "-o", format])
            .ends_with(Exit::NotFound);
        let error = "error: there is no vm named missing";
        assert!(ran.stderr.starts_with(error), "{ran:?}");
        let is_for_programs = ["json", "yaml"].contains(&format);
        assert_eq!(ran.stdout.is_empty(), !is_for_programs, "{ran:?}");
    }
}

#[test]
fn colours_appear_only_on_terminals_that_allow_them() {
    let env = TestEnv::new();
    let _node = env.node();
    let piped = env.run(&["cluster", "status"]).succeeds().stdout;
    assert!(
        !piped.contains('\x1b') && piped.contains("ready"),
        "{piped:?}"
    );
    let on_terminal = |variables: &[(&str, &str)]| {
        let mut command = env.command(&["cluster", "status"]);
        command.env("TERM", "xterm").envs(variables.iter().copied());
        let mut session = Session::start_command(command);
        session.finds("the node's row", |seen| {
            let row = seen.lines().find(|line| line.contains("127.0.0.1:"))?;
            row.contains("ready").then(|| row.to_owned())
        })
    };
    assert!(on_terminal(&[]).contains("\x1b[32mready\x1b[0m"));
    for variables in [&[("NO_COLOR", "1")], &[("TERM", "dumb")]] {
        // Build servers set `CI`, which must not turn colours on.
        let row = on_terminal(&[variables[0], ("CI", "true")]);
        assert!(!row.contains('\x1b'), "{variables:?}: {row:?}");
    }
}

#[test]
fn errors_are_coloured_on_terminals_that_allow_it() {
    let env = TestEnv::new();
    let error = |variables: &[(&str, &str)]| {
        let mut command = env.command(&["cluster", "status", "--addr", "missing-registry.json"]);
        command.env("TERM", "xterm").envs(variables.iter().copied());
        Session::start_command(command).finds("the advice", |seen| {
            seen.contains("next:").then(|| seen.to_owned())
        })
    };
    assert!(error(&[]).contains("\x1b[1m\x1b[31merror:\x1b[0m "));
    assert!(error(&[("NO_COLOR", "1")]).starts_with("error: "));
}

#[test]
fn an_error_is_the_result_of_a_command_for_programs() {
    let env = TestEnv::new();
    let _node = env.node();
    let ran = env.run(&["vm", "status", "web", "-o", "json"]);
    let expected = serde_json::json!({
        "code": "vm_not_found",
        "message": "there is no vm named web",
        "next_step": "`blixard vm list` shows the VMs",
        "field": null,
        "exit_code": 5,
    });
    let ran = ran.ends_with(Exit::NotFound);
    assert_eq!(ran.json()["error"], expected);
    assert!(ran.stderr.contains("next:  `blixard vm list`"), "{ran:?}");

    let ran = env.run(&["vm", "status", "web"]);
    assert_eq!(ran.ends_with(Exit::NotFound).stdout, "");
}
