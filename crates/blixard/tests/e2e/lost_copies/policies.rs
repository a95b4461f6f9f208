//! A VM that has its HA, backups and snapshots only from a policy.

use serde_json::Value;

use super::bench::{Bench, FIRST_COUNT};
use crate::program::eventually;

/// Returns the ids of a list of snapshots or backups.
fn ids(bench: &Bench, list: &str) -> Vec<String> {
    let listed = bench.ok(&format!("{list} db -o name"));
    let mut ids = Vec::from_iter(listed.lines().map(str::to_owned));
    ids.sort();
    ids
}

/// Waits until the first item of a list has expired, and two others are left.
fn await_rotation(bench: &Bench, list: &str) {
    let first = eventually(list, || ids(bench, list).pop());
    eventually("the retention", || {
        let ids = ids(bench, list);
        (ids.len() == 2 && !ids.contains(&first)).then_some(())
    });
}

#[test]
fn a_policy_saves_a_vm_and_a_removed_label_deletes_no_copy() {
    let mut bench = Bench::start();
    let folder = bench.cluster.env.path("backups");
    std::fs::create_dir(&folder).unwrap();
    bench.ok(&format!(
        "backup target add nas {} --no-encryption",
        folder.display()
    ));
    bench.ok(
        "policy add prod --label env=prod --ha --backup nas --every 10s --keep 2 --snapshots 10s:2",
    );
    bench.create("db", "--label env=prod");
    bench.await_protection("db");
    await_rotation(&bench, "vm snapshot list");
    await_rotation(&bench, "backup list");

    bench.kill_host(1);
    bench.await_vm("db", "on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] == "running"
    });
    assert!(bench.count("db") > FIRST_COUNT);
    bench.start_host(1);
    bench.await_protection("db");
    await_rotation(&bench, "backup list");

    bench.ok("vm set db --remove-label env");
    let is_idle = |vm: &Value| vm["options"]["jobs"].as_array().unwrap().is_empty();
    let vm = bench.await_vm("db", "idle", is_idle);
    assert_eq!(vm["options"]["protection"], Value::Null);
    assert_eq!(vm["options"]["next_backup_at"], Value::Null);
    assert!(bench.ok("vm show db").contains("from a former policy"));
    let snapshots = ids(&bench, "vm snapshot list");
    let backups = ids(&bench, "backup list");
    assert!(!snapshots.is_empty() && backups.len() >= 2);

    // The guest counts once a second, so a whole period of both schedules passes.
    let count = bench.count("db");
    eventually("the next period", || {
        (bench.count("db") > count + 11).then_some(())
    });
    assert!(
        ids(&bench, "vm snapshot list")
            .iter()
            .filter(|id| snapshots.contains(id))
            .eq(&snapshots)
    );
    assert_eq!(ids(&bench, "backup list"), backups);
    bench.await_vm("db", "copied", |vm| {
        vm["options"]["replicas"][0]["state"] == "whole"
    });

    bench.ok("vm set db --replicas 0");
    bench.await_vm("db", "without replicas", |vm| {
        vm["options"]["replicas"].as_array().unwrap().is_empty()
    });
}
