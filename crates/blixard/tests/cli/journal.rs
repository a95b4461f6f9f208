//! A node under systemd copies entries of the journal into its log.

use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use crate::test_node::{TestEnv, eventually};

/// Stands in for journalctl, whose daemon needs systemd. It ends after its entries, so the node starts it again.
const JOURNALCTL: &str = r#"#!/bin/sh
echo "$*" >>calls
case "$*" in
*--since=*) /bin/cat first ;;
*--after-cursor=c5\ *) /bin/cat later ;;
esac
"#;

#[test]
fn the_log_has_what_only_the_journal_knows() {
    let env = TestEnv::new();
    let now_us = std::time::UNIX_EPOCH
        .elapsed()
        .unwrap()
        .as_micros()
        .to_string();
    let machine_id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let entry = |number: u8, transport, source, priority, message: Value| {
        let entry = json!({ "_MACHINE_ID": machine_id.trim(), "__CURSOR": format!("c{number}"), "__REALTIME_TIMESTAMP": now_us, "PRIORITY": priority,
            "_TRANSPORT": transport, "SYSLOG_IDENTIFIER": source, "MESSAGE": message });
        format!("{entry}\n")
    };
    let first = [
        entry(1, "stdout", "blixard", "6", json!("2026-01-02T03:04:05.678901Z  INFO stored by the node itself")),
        entry(2, "stdout", "blixard", "6", json!(r#"{"timestamp":"2026-01-02T03:04:05Z","level":"INFO"}"#)),
        entry(3, "stdout", "blixard", "6", json!("thread 'main' panicked at src/main.rs")),
        entry(4, "kernel", "kernel", "3", json!(b"Out of memory: Killed process \xff")),
        json!({ "_MACHINE_ID": "f".repeat(32), "__REALTIME_TIMESTAMP": now_us, "MESSAGE": "of another host" })
            .to_string()
            + "\n",
        "no JSON\n".to_owned(),
        entry(5, "journal", "systemd", "4", json!("Failed with result 'oom-kill'.")),
    ];
    env.write("first", first.concat());
    env.write(
        "later",
        entry(6, "journal", "systemd", "6", json!("Started Blixard node.")),
    );
    std::fs::set_permissions(
        env.write("journalctl", JOURNALCTL),
        std::fs::Permissions::from_mode(0o700),
    )
    .unwrap();
    let path = env.path("");
    let _node = env.node_with(
        "data",
        &[
            ("PATH", path.to_str().unwrap()),
            ("BLIXARD_LOGS_UNIT", "vms.service"),
        ],
    );

    let lines = eventually("the last entry", || {
        Some(env.run(&["logs", "-o", "json"]).succeeds().stdout)
            .filter(|lines| lines.contains("Started Blixard"))
    });
    let lines = lines
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    // When journalctl ends again without an entry, the node begins anew.
    let copied = lines
        .filter(|line| line["fields"]["journal"].is_string())
        .take(4);
    let copied: Vec<_> = copied
        .map(|line| json!([line["fields"]["journal"], line["level"], line["message"]]))
        .collect();
    let expected = [
        json!(["blixard", "error", "thread 'main' panicked at src/main.rs"]),
        json!(["kernel", "error", "Out of memory: Killed process \u{fffd}"]),
        json!(["systemd", "warn", "Failed with result 'oom-kill'."]),
        json!(["systemd", "info", "Started Blixard node."]),
    ];
    assert_eq!(copied, expected);
    let third = eventually("the third start of journalctl", || {
        let calls = std::fs::read_to_string(env.path("calls")).unwrap();
        calls.lines().nth(2).map(str::to_owned)
    });
    assert!(
        third.contains(" --after-cursor=c6 _PID=1 UNIT=vms.service + "),
        "{third}"
    );
}
