//! Two hosts and a small third one that only votes.

use crate::cluster::{Cluster, Plan};
use crate::program::{Exit, eventually};

#[test]
fn witness_keeps_the_quorum_and_stores_nothing() {
    let mut cluster = Cluster::planned(Plan::fake(3));
    cluster.spawn(1);
    cluster.wait_ready(1);
    cluster.spawn(2);
    cluster.wait_ready(2);
    let is_advised = || {
        cluster
            .run(1, &["cluster", "status"])
            .stdout
            .contains("blixard node --witness")
    };
    eventually("the advice to add a witness", || is_advised().then_some(()));
    cluster.spawn_with(3, &["--witness"], &[]);
    cluster.wait_complete();
    assert!(
        !cluster
            .run(1, &["cluster", "status"])
            .succeeds()
            .stdout
            .contains("--witness")
    );
    cluster.import_disk();
    let disk = cluster.env.write(
        "other.raw",
        [&[0; 510][..], &[0x55, 0xaa], &[1; (1 << 20) - 512]].concat(),
    );
    let refused = cluster
        .run(3, &["image", "import", "--name", "other", &disk])
        .ends_with(Exit::Conflict);
    assert!(refused.stderr.contains("is a witness"), "{refused:?}");
    let on_witness = [
        "vm",
        "create",
        "there",
        "--image",
        "disk",
        "--node",
        "3",
        "--timeout",
        "1s",
    ];
    cluster.run(1, &on_witness).ends_with(Exit::WaitFailed);
    cluster.run(1, &["vm", "delete", "there"]).succeeds();
    cluster.kill(&[1]);
    eventually("a write without node 1", || {
        cluster
            .run(2, &["cluster", "token", "create"])
            .is_success()
            .then_some(())
    });
    let image = cluster.ask(2, &["image", "show", "disk"]).unwrap();
    assert!(
        !image["wanted"].as_array().unwrap().contains(&3.into()),
        "{image}"
    );
    assert!(
        !image["holders"].as_array().unwrap().contains(&3.into()),
        "{image}"
    );
}
