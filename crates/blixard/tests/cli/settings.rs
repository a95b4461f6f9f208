//! `blixard config show`: the effective value of each setting, and its origin.

use std::path::PathBuf;

use crate::test_node::{CommandResult, Exit, Node, TestEnv, eventually, fake_node, free_address};

/// Returns the value and origin of a setting.
fn setting(ran: &CommandResult, key: &str) -> (serde_json::Value, String) {
    let settings = ran.json();
    let found = settings
        .as_array()
        .unwrap()
        .iter()
        .find(|setting| setting["key"] == key);
    let found = found.unwrap_or_else(|| panic!("no {key} in {ran:?}"));
    (
        found["value"].clone(),
        found["origin"].as_str().unwrap().to_owned(),
    )
}

#[test]
fn flags_override_environment_file_and_defaults() {
    let env = TestEnv::new();
    let file = env.write(
        "blixard.toml",
        "id = 1\nbind = '127.0.0.1:7009'\npeers = ['a:1']\n[raft]\nheartbeat_ms = 70\n",
    );
    let mut command = env.command(&["config", "show", "--config", &file, "-o", "json"]);
    command.args([
        "--id", "3", "--peers", "b:2", "--peers", "c:3,d:4", "--label", "zone=a", "--label", "gpu=",
    ]);
    command
        .env("BLIXARD_ID", "2")
        .env("BLIXARD_RAFT_HEARTBEAT_MS", "80")
        .env("BLIXARD_P2P_ENABLED", "no");
    let ran = CommandResult::of(command.output().unwrap()).succeeds();
    assert_eq!(setting(&ran, "id"), (3.into(), "flag --id".to_owned()));
    assert_eq!(
        setting(&ran, "peers"),
        (
            serde_json::json!(["b:2", "c:3", "d:4"]),
            "flag --peers".to_owned()
        )
    );
    assert_eq!(
        setting(&ran, "labels").0,
        serde_json::json!({"zone": "a", "gpu": ""})
    );
    let heartbeat = (
        80.into(),
        "environment BLIXARD_RAFT_HEARTBEAT_MS".to_owned(),
    );
    assert_eq!(setting(&ran, "raft.heartbeat_ms"), heartbeat);
    assert_eq!(
        setting(&ran, "p2p_enabled"),
        (false.into(), "environment BLIXARD_P2P_ENABLED".to_owned())
    );
    assert_eq!(
        setting(&ran, "bind"),
        ("127.0.0.1:7009".into(), format!("file {file}"))
    );
    assert_eq!(
        setting(&ran, "cluster.voters"),
        (3.into(), "default".to_owned())
    );

    let table = env
        .run(&["config", "show", "--config", &file])
        .succeeds()
        .stdout;
    let line = table
        .lines()
        .find(|line| line.starts_with("raft.heartbeat_ms"))
        .unwrap();
    assert_eq!(
        line.split_whitespace().take(3).collect::<Vec<_>>(),
        ["raft.heartbeat_ms", "70", "file"]
    );
}

#[test]
fn invalid_settings_are_named_with_their_file() {
    let env = TestEnv::new();
    let show = |file: &str| {
        env.run(&["config", "show", "--config", file])
            .ends_with(Exit::Usage)
            .stderr
    };
    assert!(show(&env.write("a.toml", "id = 1\nvoters_typo = 1\n")).contains("voters_typo"));
    assert!(show(&env.write("b.toml", "id = ")).contains("b.toml"));
    assert!(show(&env.write("c.toml", "id = 1\nbind = 'here'\n")).contains("c.toml"));
    assert!(
        show(&env.write("d.toml", "[raft]\nelection_min_ms = 1\n")).contains("election_min_ms")
    );
    let mut command = env.command(&["config", "show"]);
    let ran = CommandResult::of(command.env("BLIXARD_ID", "first").output().unwrap())
        .ends_with(Exit::Usage);
    assert!(ran.stderr.contains("BLIXARD_ID"), "{ran:?}");
}

#[test]
fn config_show_works_without_a_node_number() {
    let ran = TestEnv::new().run(&["config", "show"]).succeeds();
    assert!(
        ran.stderr.is_empty() && ran.stdout.contains("data_dir"),
        "{ran:?}"
    );
}

#[test]
fn errors_output_and_logs_hide_tickets() {
    let env = TestEnv::new();
    let ticket = format!("blixard{}", "a2b3c4d5".repeat(16));
    let file = env.write(
        "blixard.toml",
        format!("id = 1\npeers = ['./{ticket}.json']\n"),
    );
    let mut context = env.command(&["context", "show", "-o", "json"]);
    for ran in [
        env.run(&["node", "--id", "1", "--join", &ticket])
            .ends_with(Exit::Usage),
        env.run(&["vm", "list", "--addr", &ticket[1..]])
            .ends_with(Exit::Usage),
        env.run(&["config", "show", "--config", &file]).succeeds(),
        CommandResult::of(context.env("BLIXARD_NODE_ADDR", &ticket).output().unwrap()).succeeds(),
    ] {
        assert!(!format!("{ran:?}").contains("a2b3"), "{ran:?}");
    }

    // The registry file is missing, so the node logs its name.
    let path = env.log_path("node");
    let address = free_address();
    let command = env.node_command(&fake_node(&address, "data"), &["--config", &file]);
    let _node = Node {
        child: env.spawn_logged(command, "node"),
        address,
        registry: PathBuf::new(),
    };
    let log = eventually("a warning of the node", || {
        let log = std::fs::read_to_string(&path).unwrap();
        (log.contains("cannot join the cluster yet") && log.ends_with('\n')).then_some(log)
    });
    assert!(log.contains("(a ticket)") && !log.contains("a2b3"), "{log}");
}

#[test]
fn settings_are_read_as_people_write_them() {
    let env = TestEnv::new();
    let utf16: Vec<u8> = "\u{feff}qemu = '/büro'\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let file = env.write("node.toml", utf16);
    let show = |variable: &str, text: &str| {
        let mut command = env.command(&["config", "show", "--config", &file, "-o", "json"]);
        CommandResult::of(command.env(variable, text).output().unwrap())
    };
    for (variable, text, key, expected) in [
        ("BLIXARD_QEMU", "", "qemu", r#""/büro""#),
        ("BLIXARD_P2P_ENABLED", "OFF", "p2p_enabled", "false"),
        ("BLIXARD_ID", "\"3\"", "id", "3"),
        (
            "BLIXARD_LABELS",
            "zone = my home",
            "labels",
            r#"{"zone":"my home"}"#,
        ),
        ("BLIXARD_CACHE_MAX", "200 GiB", "cache.max", r#""200 GiB""#),
    ] {
        assert_eq!(
            setting(&show(variable, text).succeeds(), key).0.to_string(),
            expected
        );
    }
    assert!(
        show("BLIXARD_LABELS", "zone=home disk=ssd")
            .ends_with(Exit::Usage)
            .stderr
            .contains("commas")
    );
}

#[test]
fn a_tilde_is_the_home_folder_unless_data_is_stored_under_that_name() {
    let env = TestEnv::new();
    env.shell("mkdir -p './~/old'");
    for (data_dir, expected) in [("~/new", "home/new"), ("~/old", "~/old")] {
        let address = free_address();
        let mut node = env.node_command(&fake_node(&address, data_dir).id(1), &[]);
        node.env("HOME", env.path("home"))
            .stderr(std::process::Stdio::null());
        let registry = env.path(expected).join("node-1-registry.json");
        let node = Node {
            child: node.spawn().unwrap(),
            address,
            registry,
        };
        eventually(expected, || node.registry.exists().then_some(()));
    }
}
