//! Policies on the command line and in files.

use blixard_core::ErrorCode;
use serde_json::{Value, json};

use crate::test_node::{CommandResult, Exit, TestEnv, eventually};

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' ')))
}

/// Returns the settings that a VM has from policies, each with its value and its policy.
fn inherited(env: &TestEnv, vm: &str) -> Vec<String> {
    let vm = run(env, &format!("vm show {vm} -o json")).succeeds().json();
    let settings = vm["options"]["inherited"].as_array().into_iter().flatten();
    let text = |setting: &Value| {
        format!(
            "{} {} {}",
            setting["setting"], setting["value"], setting["policy"]
        )
    };
    settings
        .map(|setting| text(setting).replace('"', ""))
        .collect()
}

#[test]
fn a_policy_gives_what_a_vm_leaves_open_and_a_file_declares_it() {
    let env = TestEnv::new();
    let _node = env.node();
    let disk = env.disk("base.raw", 1);
    run(&env, &format!("image import --name base {disk}")).succeeds();
    eventually("the feature level of policies", || {
        let added = run(
            &env,
            "policy add prod --label env=prod --ha --snapshots daily:7",
        );
        added.is_success().then_some(())
    });
    for (line, advice) in [
        ("policy add other --ha", "--label KEY=VALUE, or --all"),
        ("policy add other --all --every daily", "--backup TARGET"),
        ("policy add other --all --snapshots daily", "hourly:24"),
    ] {
        let refused = run(&env, line).ends_with(Exit::Usage);
        assert!(refused.stderr.contains(advice), "{refused:?}");
    }
    let taken = run(&env, "policy add prod --all --ha -o json")
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::NameTaken);
    assert!(
        taken.stderr.contains("blixard policy set prod"),
        "{taken:?}"
    );
    for (line, advice) in [
        ("policy add other --all --backup nas", "no target"),
        ("policy show other", "blixard policy list"),
    ] {
        let missing = run(&env, &format!("{line} -o json"))
            .ends_with(Exit::NotFound)
            .with_code(ErrorCode::NotFound);
        assert!(missing.stderr.contains(advice), "{missing:?}");
    }

    let create = "--image base --memory 64M --label env=prod --no-start";
    run(&env, &format!("vm create db {create}")).succeeds();
    run(
        &env,
        &format!("vm create own {create} --ha=off --snapshots hourly:2"),
    )
    .succeeds();
    assert_eq!(
        inherited(&env, "db"),
        ["ha on prod", "snapshots daily:7 prod"]
    );
    assert_eq!(inherited(&env, "own"), [""; 0]);
    let status = run(&env, "vm show db").succeeds().stdout;
    let row = status
        .lines()
        .find(|row| row.ends_with("snapshots daily:7"));
    assert!(row.unwrap().starts_with("from policy prod"), "{status}");

    let answer = run(&env, "vm set db --ha=off").succeeds().stdout;
    assert!(answer.contains("ignore_policies: none -> ha"), "{answer}");
    run(&env, "vm set own --unset ignore-policy").succeeds();
    assert_eq!(inherited(&env, "db"), ["snapshots daily:7 prod"]);
    assert_eq!(inherited(&env, "own"), ["ha on prod"]);

    // No command undoes the change of another that runs at the same time.
    std::thread::scope(|scope| {
        for flags in ["--unset snapshots", "--replicas 2", "--rpo 10s"] {
            let env = &env;
            scope.spawn(move || run(env, &format!("policy set prod {flags}")).succeeds());
        }
    });
    let listed = run(&env, "policy list -o json").succeeds().json();
    let expected = json!({
        "name": "prod", "labels": { "env": "prod" }, "ha": true, "replicas": 2, "rpo": "10s",
    });
    assert_eq!(listed[0]["definition"], expected);
    assert_eq!(listed[0]["vms"], 2);

    env.write("all.yaml", run(&env, "export").succeeds().stdout);
    run(&env, "policy delete prod").succeeds();
    assert_eq!(inherited(&env, "own"), [""; 0]);
    let plan = run(&env, "apply -f all.yaml --dry-run").succeeds().stdout;
    assert!(
        plan.contains("policy prod: to create (ha on, replicas 2, rpo 10s)"),
        "{plan}"
    );
    run(&env, "policy show prod -o json")
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::NotFound);
    run(&env, "apply -f all.yaml").succeeds();
    assert_eq!(run(&env, "policy list -o json").json(), listed);
    let again = run(&env, "apply -f all.yaml").succeeds().stdout;
    assert!(!again.contains("policy"), "{again}");
}
