//! Nodes with a wrong clock.

use std::process::Command;

use crate::cluster::{Cluster, Plan};
use crate::doctor::finding_about;
use crate::program::{DOCTOR_FOUND_FAILURE, Exit, eventually};

/// Clock of a node that the test can set while the node runs.
pub(crate) struct Clock {
    library: String,
    file: String,
}

impl Clock {
    /// Replaces the C library's wall clock by that of `libfaketime`. The monotonic clock is unchanged.
    pub(crate) fn set(cluster: &Cluster, ahead: &str) -> Self {
        let output = Command::new("faketime").args(["-f", "+0s", "env"]).output();
        let output = String::from_utf8(
            output
                .expect("faketime is installed by `cargo xtask setup`")
                .stdout,
        )
        .unwrap();
        let library = output
            .lines()
            .find_map(|line| line.strip_prefix("LD_PRELOAD="))
            .unwrap()
            .to_owned();
        Self {
            library,
            file: cluster.env.write("clock", ahead),
        }
    }

    pub(crate) fn environment(&self) -> [(&str, &str); 4] {
        [
            ("LD_PRELOAD", &self.library),
            ("FAKETIME_TIMESTAMP_FILE", &self.file),
            ("FAKETIME_NO_CACHE", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ]
    }
}

#[test]
fn node_with_a_wrong_clock_is_reported_and_cannot_write_documents() {
    let mut cluster = Cluster::planned(Plan::fake(3));
    let clock = Clock::set(&cluster, "+3600s\n");
    let environment = clock.environment();
    for id in 1..=3 {
        cluster.spawn_with(id, &[], if id == 3 { &environment } else { &[] });
        cluster.wait_ready(id);
    }
    cluster.wait_complete();
    let (severity, text) = finding_about(
        &cluster
            .run(1, &["doctor", "-o", "json"])
            .ends_with(DOCTOR_FOUND_FAILURE),
        "clock",
    );
    assert!(
        severity == "failure" && text.starts_with("the clock of node 3 is 3"),
        "{text}"
    );
    assert!(text.contains(" s ahead of this one"), "{text}");
    let (severity, text) = finding_about(
        &cluster
            .run(3, &["doctor", "-o", "json"])
            .ends_with(DOCTOR_FOUND_FAILURE),
        "clock",
    );
    assert!(
        severity == "failure" && text.contains(" s ahead of most others"),
        "{text}"
    );

    let value = cluster.env.write("value", "early");
    let set = |id: usize, key: &str| cluster.run(id, &["doc", "set", "config", key, &value]);
    eventually("the node to notice its wrong clock", || {
        let refused = set(3, "early");
        (refused.has_exit(Exit::Conflict)
            && refused
                .stderr
                .contains("s ahead of those of the other nodes"))
        .then_some(())
    });
    set(1, "timely").succeeds();
    cluster.env.write("clock", "+0s\n");
    // The node accepts writes as soon as its clock is right.
    set(3, "right").succeeds();
}

#[test]
fn entries_written_with_a_fast_clock_can_be_replaced() {
    let mut cluster = Cluster::planned(Plan::fake(2));
    let clock = Clock::set(&cluster, "+86400s\n");
    cluster.spawn_with(1, &[], &clock.environment());
    cluster.wait_ready(1);
    let write = |cluster: &Cluster, id: usize, key: &str, value: &str| {
        let file = cluster.env.write("value", value);
        cluster.run(id, &["doc", "set", "config", key, &file])
    };
    for key in ["kept", "replaced"] {
        write(&cluster, 1, key, "of tomorrow").succeeds();
    }
    cluster.env.write("clock", "+0s\n");
    cluster.spawn(2);
    cluster.wait_ready(2);
    let get = |id: usize, key: &str| cluster.run(id, &["doc", "get", "config", key]).stdout;
    eventually("the entry at the other node", || {
        (get(2, "kept") == "of tomorrow").then_some(())
    });
    eventually("a write of the same key by the other node", || {
        write(&cluster, 2, "replaced", "of today")
            .is_success()
            .then_some(())
    });
    eventually("the later value", || {
        (get(1, "replaced") == "of today").then_some(())
    });
    write(&cluster, 1, "replaced", "once more").succeeds();
}

#[test]
fn node_with_a_slow_clock_keeps_the_entries_of_others() {
    let mut cluster = Cluster::start(Plan::fake(2));
    let value = cluster.env.write("value", "of another");
    cluster
        .run(2, &["doc", "set", "config", "key", &value])
        .succeeds();
    let get = |cluster: &Cluster| cluster.run(1, &["doc", "get", "config", "key"]).stdout;
    eventually("the value at the first node", || {
        (get(&cluster) == "of another").then_some(())
    });
    cluster
        .run(1, &["cluster", "remove", "2", "--force"])
        .succeeds();
    cluster.kill(&[1]);
    let clock = Clock::set(&cluster, "-300000000s\n");
    cluster.spawn_with(1, &[], &clock.environment());
    cluster.wait_ready(1);
    // Creating a document makes the node check all of its documents.
    cluster.run(1, &["doc", "create", "another"]).succeeds();
    cluster.env.write("clock", "+0s\n");
    cluster
        .run(1, &["doc", "set", "another", "key", &value])
        .succeeds();
    assert_eq!(get(&cluster), "of another");
}
