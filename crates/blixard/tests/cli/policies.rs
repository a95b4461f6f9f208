//! Policies on the command line and in files.

use serde_json::{Value, json};

use crate::test_node::{CommandResult, Exit, TestEnv, eventually};

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' ')))
}

/// Returns the settings that a VM has from policies, each with its value and its policy.
fn inherited(env: &TestEnv, vm: &str) -> Vec<String> {
    let vm = run(env, &format!("vm show {vm} -o json")).succeeds().json();
    let settings = vm["options"]["inherited"].as_array().into_iter().flatten();
    let text = |it: &Value| format!("{} {} {}", it["setting"], it["value"], it["policy"]);
    settings.map(|it| text(it).replace('"', "")).collect()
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
    for (line, exit, advice) in [
        (
            "policy add prod --all --ha",
            Exit::Conflict,
            "blixard policy set prod",
        ),
        (
            "policy add other --ha",
            Exit::Usage,
            "--label KEY=VALUE, or --all",
        ),
        (
            "policy add other --all --every daily",
            Exit::Usage,
            "--backup TARGET",
        ),
        (
            "policy add other --all --snapshots daily",
            Exit::Usage,
            "hourly:24",
        ),
        (
            "policy add other --all --backup nas",
            Exit::NotFound,
            "no target",
        ),
        ("policy show other", Exit::NotFound, "blixard policy list"),
    ] {
        let refused = run(&env, line).ends_with(exit);
        assert!(refused.stderr.contains(advice), "{refused:?}");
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

    run(&env, "vm set db --ha=off").succeeds();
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
    run(&env, "policy show prod").ends_with(Exit::NotFound);
    run(&env, "apply -f all.yaml").succeeds();
    assert_eq!(run(&env, "policy list -o json").json(), listed);
    let again = run(&env, "apply -f all.yaml").succeeds().stdout;
    assert!(!again.contains("policy"), "{again}");
}
