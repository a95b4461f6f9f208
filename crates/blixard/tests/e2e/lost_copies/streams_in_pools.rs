//! VMs with `--rpo 0` whose pools fail, or return with the content of some seconds ago.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::bench::Bench;
use crate::disk_model::files;
use crate::program::{eventually, eventually_within};

/// After a loss of the majority, the leader waits a minute before it fences a node.
const FENCE_TIMEOUT: Duration = Duration::from_secs(150);

/// Returns the file with this name in a pool that has one disk.
fn file_in(pool: &Path, name: &str) -> Option<PathBuf> {
    files(pool).into_iter().find(|file| file.ends_with(name))
}

/// Returns the number of the last segment that the replica in a pool has got, unless one is being applied.
fn last_segment_in(pool: &Path) -> Option<u64> {
    let json = fs::read(file_in(pool, "stamp.json")?).ok()?;
    let stamp: Value = serde_json::from_slice(&json).ok()?;
    if stamp["is_changing"] == true {
        return None;
    }
    stamp["point"]["segment"].as_u64()
}

#[test]
fn a_vm_in_sync_leaves_a_failed_pool_with_every_flushed_write() {
    let bench = Bench::with_pools("--ha --rpo 0");
    bench.await_in_sync(1);
    let before_failure = bench.count("db");

    // The guest still has its open file, and writes on until it is ended.
    let unmounted = bench.unmount_pool(1);
    bench.await_vm("db", "running on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] == "running"
    });
    bench.ok("vm stop db --force");

    let old_disk = file_in(&unmounted, "disk.qcow2").unwrap();
    let last_write = bench.count_in(&old_disk, "old").unwrap();
    assert!(last_write > before_failure + 1, "{last_write}");
    // The guest may not have seen the end of its last write.
    assert!(bench.count("db") + 1 >= last_write);
}

#[test]
fn a_replica_that_returns_with_an_earlier_segment_does_not_take_over() {
    let mut bench = Bench::with_pools("--ha --rpo 0");
    bench.await_in_sync(1);
    let pool = bench.pool_path(2);
    let (saved, saved_segment) = eventually("a copy between two segments", || {
        let saved = bench.save_pool(2);
        let segment = last_segment_in(&saved)?;
        Some((saved, segment))
    });
    // The next segment fits the saved pool, and is deleted before the one after it is applied.
    eventually("two later segments", || {
        last_segment_in(&pool).filter(|segment| *segment > saved_segment + 1)
    });

    bench.kill_host(1);
    bench.kill_host(2);
    let newest = bench.count_on(1, "db");
    bench.replace_pool(2, &saved);
    bench.start_host(2);
    let decision = eventually_within(FENCE_TIMEOUT, "the leader's decision", || {
        let events = bench.run("events").stdout;
        let is_decision = |line: &&str| line.contains("fail over") || line.contains("restarts on");
        events.lines().find(is_decision).map(str::to_owned)
    });
    assert!(
        decision.contains("cannot fail over from node 1: node 2: its replica is not in sync"),
        "{decision}"
    );

    bench.start_host(1);
    bench.await_in_sync(1);
    bench.await_vm("db", "still on node 1", |vm| vm["node"] == 1);
    bench.stop_and_compare(&["db".to_owned()]);
    assert!(bench.count("db") >= newest);
}
