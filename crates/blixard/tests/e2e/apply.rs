//! `blixard apply` with a cluster that loses its leader, and with a command that is killed.

use std::process::{Child, Stdio};

use crate::cluster::{Cluster, Plan};
use crate::program::eventually;

const VMS: usize = 50;

/// Starts `apply` of a file with VMs named `PREFIX-N`.
fn start(cluster: &Cluster, id: usize, prefix: &str, image: &str) -> Child {
    let vms: String = (0..VMS)
        .map(|n| format!("- {{name: {prefix}-{n}, image: {image}, memory: 32M}}\n"))
        .collect();
    let file = cluster.env.write(prefix, format!("vms:\n{vms}"));
    let mut command = cluster.env.command(&[
        "apply",
        "-f",
        &file,
        "--no-start",
        "--addr",
        &cluster.registry(id),
    ]);
    command.stdout(Stdio::null()).spawn().unwrap()
}

#[test]
fn exactly_the_vms_of_a_file_exist_after_kills_of_the_command_and_the_leader() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    let image = cluster
        .run(1, &["image", "list", "-o", "name"])
        .stdout
        .trim()
        .to_owned();
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    let other = leader % 3 + 1;
    let (runtime, client) = cluster.client(other);
    let count = || {
        runtime
            .block_on(client.vms(true))
            .map_or(0, |vms| vms.len())
    };
    let wait_for = |least: usize| {
        let started = std::time::Instant::now();
        // No pause between the looks, because a VM takes milliseconds.
        while count() < least {
            assert!(started.elapsed().as_secs() < 120, "fewer than {least} VMs");
        }
    };

    for round in 1..=20 {
        let mut command = start(&cluster, leader, "a", &image);
        wait_for(2 * round);
        command.kill().unwrap();
        command.wait().unwrap();
    }
    assert!(
        start(&cluster, leader, "a", &image)
            .wait()
            .unwrap()
            .success()
    );

    let mut command = start(&cluster, leader, "b", &image);
    wait_for(VMS + 5);
    cluster.kill(&[leader]);
    assert!(command.wait().unwrap().success());
    assert_eq!(
        cluster
            .run(other, &["vm", "list", "-o", "name"])
            .succeeds()
            .stdout
            .lines()
            .count(),
        2 * VMS
    );
}

/// The second command finds VMs that were missing from its list, as it can after a killed one.
#[test]
fn two_commands_apply_one_file_at_the_same_time() {
    let cluster = Cluster::with_disk(Plan::fake(3));
    let image = cluster
        .run(1, &["image", "list", "-o", "name"])
        .stdout
        .trim()
        .to_owned();
    let (runtime, client) = cluster.client(1);
    let count = || {
        runtime
            .block_on(client.vms(true))
            .map_or(0, |vms| vms.len())
    };

    let first = start(&cluster, 1, "a", &image);
    eventually("the first VM", || (count() > 0).then_some(()));
    for mut command in [start(&cluster, 1, "a", &image), first] {
        assert!(command.wait().unwrap().success());
    }
    assert_eq!(
        cluster
            .run(1, &["vm", "list", "-o", "name"])
            .succeeds()
            .stdout
            .lines()
            .count(),
        VMS
    );
}
