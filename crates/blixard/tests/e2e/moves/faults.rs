//! Moves that are interrupted, rejected, or too slow.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use blixard_lab::Cut;

use super::*;
use crate::program::{Exit, as_text};
use crate::random::{Random, number_in};

const FAULTS: u64 = 6;

#[test]
fn an_interrupted_move_leaves_one_guest_and_nothing_else() {
    let mut cluster = Cluster::in_lab(Plan::qemu(3));
    let mut random = Random::seeded(1);
    let (mut web, client) = cluster.start_writing_guest();
    let boot = web.run(BOOT_ID);
    let duration_ms = cluster.migrate("web --to 3")["duration_ms"]
        .as_u64()
        .unwrap();

    let first = random.below(FAULTS);
    for round in 0..number_in("BLIXARD_E2E_ROUNDS").map_or(FAULTS, |rounds| rounds.min(50)) {
        let from = cluster.settled_node();
        let fault = (first + round) % FAULTS;
        let to = 5 - from;
        let after = Duration::from_millis(random.below(duration_ms));
        cluster
            .line(&format!("vm migrate web --to {to} --no-wait"))
            .succeeds();
        std::thread::sleep(after);
        match fault {
            0 => drop(cluster.line("vm migrate web --cancel")),
            1..=3 => {
                let killed = [vec![from], vec![to], vec![1, 2, 3]][fault as usize - 1].clone();
                cluster.kill(&killed);
                killed.iter().for_each(|node| cluster.spawn(*node));
                killed.iter().for_each(|node| cluster.wait_ready(*node));
            }
            _ => {
                let node = if fault == 4 { from } else { to };
                cluster.cut(node, Cut::BothWays);
                std::thread::sleep(Duration::from_millis(random.below(8_000)));
                cluster.heal(node);
                // A move to a node that the leader has not heard again is rightly refused.
                cluster.wait_complete();
            }
        }
        println!(
            "fault {fault} after {after:?} of a move from node {from}: now on node {}",
            cluster.settled_node()
        );
        web = Guest::attach(&cluster, "web");
        assert_eq!(
            (web.run(BOOT_ID), web.run(LOST_WRITES)),
            (boot.clone(), String::new())
        );
        assert!(echoes(&client));
    }
    cluster.migrate(&format!("web --to {}", 5 - cluster.settled_node()));
    assert_eq!(
        (web.run(BOOT_ID), web.run(LOST_WRITES)),
        (boot, String::new())
    );
}

#[test]
fn a_guest_runs_on_when_the_new_host_rejects_its_devices() {
    let (mut lab, lan) = new_lab(Family::V4);
    let hosts = [(); 2].map(|()| lab.host(lan, Link::default()).unwrap());
    let mut cluster = Cluster::on_hosts(Plan::qemu(2), lab, &hosts);
    // The QEMU of node 2 gives each guest one more serial port. Its state is sent last.
    let folder = tempfile::Builder::new()
        .permissions(PermissionsExt::from_mode(0o755))
        .tempdir()
        .unwrap();
    let qemu = folder.path().join("qemu");
    let port = "-chardev null,id=more -device isa-serial,chardev=more,index=2";
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *-kernel*) set -- \"$@\" {port};; esac\nexec qemu-system-x86_64 \"$@\"\n"
    );
    std::fs::write(&qemu, script).unwrap();
    std::fs::set_permissions(&qemu, PermissionsExt::from_mode(0o755)).unwrap();
    cluster.spawn(1);
    cluster.spawn_with(2, &[], &[("BLIXARD_QEMU", as_text(&qemu))]);
    cluster.wait_complete();
    let (mut web, client) = cluster.start_writing_guest();

    let failure = cluster
        .line("vm migrate web --to 1")
        .ends_with(Exit::WaitFailed)
        .stderr;
    assert!(
        failure.contains("has not left node 2: node 1 rejects the guest")
            && failure.contains("serial"),
        "{failure}"
    );
    assert_eq!(
        (cluster.settled_node(), web.run(LOST_WRITES)),
        (2, String::new())
    );
    assert!(echoes(&client));
}

#[test]
fn a_move_that_cannot_converge_says_so_and_ends_with_ctrl_c() {
    let (mut lab, lan) = new_lab(Family::V4);
    let hosts = [(); 2].map(|()| {
        lab.host(
            lan,
            Link {
                rate_mbit: Some(40),
                ..Link::default()
            },
        )
        .unwrap()
    });
    let cluster = Cluster::on_hosts(Plan::qemu(2), lab, &hosts).started();
    let [mut web] = Guest::start(&cluster, ["web --node 2"]);
    cluster.line("vm set web --unset node").succeeds();
    // Memory that compresses well would cross even this link faster than a slow guest changes it.
    web.run("head -c 12582912 /dev/urandom >/tmp/c; (while :; do cat /tmp/c >/tmp/d; mv /tmp/d /tmp/c; done) </dev/null >/dev/null 2>&1 &\n:");

    let mut command = cluster.session(1, &["vm", "migrate", "web"]);
    command.sees("the move may not converge: the guest changes");
    command.ends_when_interrupted();
    assert_eq!(
        (cluster.settled_node(), web.run("echo alive").as_str()),
        (2, "alive")
    );
}
