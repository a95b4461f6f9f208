//! Contexts: several clusters, selected by name.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use crate::test_node::{CommandResult, Exit, TestEnv, eventually, free_address};

#[test]
fn a_context_selects_the_cluster() {
    let env = TestEnv::new();
    let home = env.node_in("home");
    let run = |line: &str| env.run(&line.split_whitespace().collect::<Vec<_>>());
    let cluster = |ran: CommandResult| {
        ran.succeeds().json()["cluster_id"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let at_home = cluster(run("cluster status -o json"));
    let added = run("context add home home/node-1-registry.json --use").succeeds();
    assert_eq!(
        added.stdout,
        "context home is saved, and is the current context\n"
    );
    let file = env.path("config/contexts.toml");
    let before = std::fs::read(&file).unwrap();

    let lab = env.node_in("lab");
    assert_eq!(
        std::fs::read(&file).unwrap(),
        before,
        "creating a cluster does not change the current context"
    );
    let in_lab = cluster(run(&format!(
        "cluster status -o json --addr {}",
        lab.address
    )));
    assert_ne!(at_home, in_lab);
    run(&format!(
        "context add lab {} {}",
        free_address(),
        lab.address
    ))
    .succeeds();
    assert_eq!(
        cluster(run("cluster status -o json")),
        at_home,
        "the path of its registry file was saved as an absolute one"
    );
    assert_eq!(
        cluster(run("cluster status -o json --context lab")),
        in_lab,
        "the first of its nodes is down"
    );
    let with = |variables: &[(&str, &str)], line: &str| {
        let mut command = env.command(&line.split_whitespace().collect::<Vec<_>>());
        CommandResult::of(command.envs(variables.iter().copied()).output().unwrap())
    };
    let in_the_lab = [("BLIXARD_CONTEXT", "lab")];
    assert_eq!(cluster(with(&in_the_lab, "cluster status -o json")), in_lab);
    assert_eq!(
        cluster(with(&in_the_lab, "--context home cluster status -o json")),
        at_home
    );
    assert_eq!(
        cluster(with(
            &[in_the_lab[0], ("BLIXARD_NODE_ADDR", &home.address)],
            "cluster status -o json"
        )),
        at_home
    );
    let shown = with(&in_the_lab, "context show").succeeds().stdout;
    assert!(
        shown.contains("environment BLIXARD_CONTEXT") && shown.contains(&lab.address),
        "{shown}"
    );

    run("context use lab").succeeds();
    assert_eq!(cluster(run("cluster status -o json")), in_lab);
    let listed = run("context list").succeeds().stdout;
    let marked: Vec<_> = listed.lines().filter(|line| line.contains("yes")).collect();
    assert!(
        matches!(marked.as_slice(), [line] if line.starts_with("lab")),
        "{listed}"
    );
    assert_eq!(run("context list -o name").succeeds().stdout, "home\nlab\n");
    run("context remove lab").succeeds();
    let none = run("context show -o json").succeeds().json();
    assert_eq!(
        (&none["context"], &none["origin"]),
        (&().into(), &"default".into())
    );
    let several = run("cluster status").ends_with(Exit::Usage);
    assert!(several.stderr.contains("several clusters"), "{several:?}");
    run("context use home").succeeds();
    run("context use --none").succeeds();
    run("cluster status").ends_with(Exit::Usage);
}

#[test]
fn an_unresponsive_first_node_does_not_delay_commands() {
    let env = TestEnv::new();
    let node = env.node();
    // The system accepts connections for this listener, and their requests get no answer.
    let silent = free_address();
    let (host, port) = silent.rsplit_once(':').unwrap();
    let _listener = TcpListener::bind((host, port.parse::<u16>().unwrap() + 1000)).unwrap();
    env.run(&["context", "add", "lab", &silent, &node.address, "--use"])
        .succeeds();
    // A command that waits for the silent node always takes at least 3 s. On a busy machine, any single command may.
    eventually("a command that does not wait for the silent node", || {
        let begin = Instant::now();
        env.run(&["cluster", "status"]).succeeds();
        (begin.elapsed() < Duration::from_millis(2900)).then_some(())
    });
}

#[test]
fn errors_about_contexts_name_the_cause() {
    let env = TestEnv::new();
    let run = |line: &str| env.run(&line.split_whitespace().collect::<Vec<_>>());
    let missing = run("vm list --context lab").ends_with(Exit::NotFound);
    assert!(
        missing.stderr.contains("no context lab") && missing.stderr.contains("blixard context add"),
        "{missing:?}"
    );
    run("context add lab nowhere").ends_with(Exit::Usage);
    run("context add lab").ends_with(Exit::Usage);
    run("context add ../lab 10.0.0.1:7001").ends_with(Exit::Usage);
    assert!(
        !env.path("config/contexts.toml").exists(),
        "invalid contexts are not saved"
    );
    run(&format!("context add lab {} --use", free_address())).succeeds();
    let again = run("context add lab 10.0.0.1:7001").ends_with(Exit::Usage);
    assert!(again.stderr.contains("--replace"), "{again:?}");
    let unreachable = run("vm list").ends_with(Exit::Unreachable);
    assert!(
        unreachable
            .stderr
            .starts_with("error: ask the hosts of context lab: "),
        "{unreachable:?}"
    );
    for line in [
        "context use work",
        "context remove work",
        "context show --context work",
    ] {
        assert!(
            run(line).ends_with(Exit::NotFound).stderr.contains("lab"),
            "{line}"
        );
    }
    run("vm list --context lab --addr 10.0.0.1:7001").ends_with(Exit::Usage);
    run("context list --context lab").ends_with(Exit::Usage);
    run("config show --context lab").ends_with(Exit::Usage);

    env.write(
        "config/contexts.toml",
        "current = 'lab'\n[contexts.lab]\nnode = ['10.0.0.1:7001']\n",
    );
    for line in [
        "vm list",
        "context list",
        "context use lab",
        "context add work 10.0.0.1:7001",
    ] {
        let ran = run(line).ends_with(Exit::Usage);
        assert!(
            ran.stderr.contains("contexts.toml: line ") && ran.stderr.contains("\nnext:  "),
            "{line}: {ran:?}"
        );
    }
}
