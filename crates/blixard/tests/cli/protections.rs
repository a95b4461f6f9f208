//! A command that ends a protection says so first, and asks on a terminal.

use crate::program::session::Session;
use crate::test_node::{CommandResult, Exit, TestEnv, eventually};

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' ')))
}

#[test]
fn each_command_that_ends_a_protection_names_it_and_asks() {
    let env = TestEnv::new();
    let first = env.node();
    let _others = [env.join(&first, "2"), env.join(&first, "3")];
    run(
        &env,
        &format!("image import --name base {}", env.disk("base.raw", 1)),
    )
    .succeeds();
    eventually("the feature level of policies", || {
        let created = run(
            &env,
            "policy add prod --label env=prod --ha --snapshots daily:7",
        );
        created.is_success().then_some(())
    });
    run(
        &env,
        "vm create db --image base --memory 64M --label env=prod --no-start",
    )
    .succeeds();
    env.write("vm.yaml", "vms: [{ name: db, image: base, memory: 64M }]\n");
    env.write(
        "policy.yaml",
        "policies: [{ name: prod, labels: { env: prod }, ha: true }]\n",
    );
    let before = run(&env, "export").succeeds().stdout;

    for (line, consequence) in [
        ("host remove 3", "HA ends for db"),
        ("cluster remove 3", "HA ends for db"),
        ("cluster voters --count 1", "HA ends for db"),
        ("policy delete prod", "HA ends for db"),
        (
            "policy set prod --unset snapshots",
            "Scheduled snapshots end for db",
        ),
        ("vm set db --label env=test", "HA ends for db"),
        ("apply -f vm.yaml", "HA ends for db"),
        ("apply -f policy.yaml", "Scheduled snapshots end for db"),
    ] {
        let mut session = Session::start(&env, &Vec::from_iter(line.split(' ')));
        session.sees(consequence);
        session.sees("[y/N]");
        session.press(b"n\n");
        session.ends_with(Exit::Failure);
    }
    assert_eq!(run(&env, "export").stdout, before);
    assert_eq!(run(&env, "host list -o name").stdout.lines().count(), 3);

    // A change that ends nothing asks nothing, and a script is only told.
    Session::start(&env, &["vm", "set", "db", "--label", "team=shop"]).ends_with(Exit::Success);
    let deleted = run(&env, "policy delete prod").succeeds();
    assert!(deleted.stderr.contains("HA ends for db"), "{deleted:?}");
}

#[test]
fn the_example_of_the_help_gets_one_tip_on_a_new_cluster() {
    let env = TestEnv::new();
    let _node = env.node();
    let refused = run(&env, "vm create web --image debian");
    assert!(
        refused.stderr.contains("blixard image import debian"),
        "{refused:?}"
    );
}
