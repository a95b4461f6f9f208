//! Hosts that change their address, lose their network for a while, or sleep, during transfers and consoles.

use std::time::Instant;

use blixard_lab::{Family, Link};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::cluster::{Cluster, Plan};
use crate::guests::run_in_guest;
use crate::nat::{ANY_ADDRESS, addresses, new_lab, start_cluster};
use crate::program::{Exit, eventually};
use crate::swarm::data_file;
use crate::transfer::random_disk;
use crate::writer::{AckedWrites, Writer};

/// Size of an image. At [`LINK_MBIT`], the second half of its transfer takes three seconds.
const DISK_BYTES: u64 = 32 << 20;
const LINK_MBIT: u32 = 40;

/// Waits until the cluster reports a node as missing. Its connections have ended by then.
fn wait_until_missing(cluster: &Cluster, by: usize, id: usize) {
    eventually("the node to be reported as missing", || {
        (cluster.status(by)?["nodes"][id - 1]["state"] != "ready").then_some(())
    });
}

/// Event on a node's host. Runs the callback in the middle, and returns when the event is over.
type Event = fn(&mut Cluster, usize, &mut dyn FnMut());

fn change_address(cluster: &mut Cluster, id: usize, during: &mut dyn FnMut()) {
    let before = cluster.address(id).to_owned();
    cluster.renumber(id);
    during();
    eventually("the new address in place of the old one", || {
        let known = addresses(cluster, id)?;
        (known.contains(&json!(cluster.address(id))) && !known.contains(&json!(before)))
            .then_some(())
    });
}

fn disconnect(cluster: &mut Cluster, id: usize, during: &mut dyn FnMut()) {
    cluster.set_link_up(id, false);
    wait_until_missing(cluster, 1, id);
    during();
    cluster.set_link_up(id, true);
}

fn suspend(cluster: &mut Cluster, id: usize, during: &mut dyn FnMut()) {
    cluster.signal(id, Signal::SIGSTOP);
    wait_until_missing(cluster, 1, id);
    during();
    cluster.signal(id, Signal::SIGCONT);
}

#[test]
fn transfers_continue_after_address_changes_disconnections_and_sleep() {
    let (mut lab, internet) = new_lab(Family::V4);
    let slow = Link {
        rate_mbit: Some(LINK_MBIT),
        ..Link::default()
    };
    let hosts =
        [Link::default(), slow, Link::default()].map(|link| lab.host(internet, link).unwrap());
    let mut cluster = start_cluster(Plan::fake(3), ANY_ADDRESS, lab, &hosts);
    cluster.import_disk();
    cluster
        .run(1, &["cluster", "set", "--copies", "1"])
        .succeeds();
    let writer = Writer::start(&cluster, 1, "meanwhile");
    let events: [(&str, usize, Event); 4] = [
        ("an address change of the receiver", 2, change_address),
        ("an address change of the source", 3, change_address),
        ("a disconnection of the receiver", 2, disconnect),
        ("sleep of the receiver", 2, suspend),
    ];
    // Each event has its own transfer, because a transfer may end before the cluster has reported the event.
    for (number, (event, id, run_event)) in (0..).zip(events) {
        // The size identifies the file of an image.
        let name = format!("big-{number}");
        let bytes = DISK_BYTES + number * 4096;
        let disk = random_disk(&cluster, bytes);
        cluster
            .run(3, &["image", "import", "--name", &name, &disk])
            .succeeds();
        let before = cluster.received_bytes(2);
        cluster
            .run(
                1,
                &[
                    "vm",
                    "create",
                    &name,
                    "--image",
                    &name,
                    "--node",
                    "2",
                    "--no-lazy",
                    "--no-wait",
                ],
            )
            .succeeds();
        let received = |cluster: &Cluster| cluster.received_bytes(2) - before;
        let at_event = eventually("half of the image", || {
            Some(received(&cluster)).filter(|done| *done > bytes / 2)
        });
        assert!(at_event < bytes, "the transfer ended before {event}");
        run_event(&mut cluster, id, &mut || {});
        cluster.wait_for_vm(1, &name, "running", |vm| vm["phase"] == "running");
        let total = received(&cluster);
        println!(
            "{} KiB were received before {event}, and {} KiB in total",
            at_event >> 10,
            total >> 10
        );
        assert!(
            total < bytes + at_event,
            "the transfer started from the beginning after {event}"
        );
        let copy = data_file(&cluster, 2, bytes).unwrap();
        assert!(
            std::fs::read(copy).unwrap() == std::fs::read(disk).unwrap(),
            "the image differs after {event}"
        );
        cluster.run(1, &["vm", "delete", &name]).succeeds();
    }
    writer.wait_for_writes(3);
    let mut acked = AckedWrites::default();
    acked.add(writer.stop());
    cluster.wait_complete();
    for id in 1..=3 {
        acked.assert_kept_by(&cluster, id);
    }
}

#[test]
fn consoles_continue_after_address_changes_disconnections_and_sleep() {
    let (mut lab, internet) = new_lab(Family::V4);
    let hosts = [(); 3].map(|()| lab.host(internet, Link::default()).unwrap());
    let mut cluster = start_cluster(Plan::qemu(3), ANY_ADDRESS, lab, &hosts);
    cluster.import_tiny(1);
    cluster
        .run(
            1,
            &[
                "vm", "create", "web", "--image", "tiny", "--memory", "128M", "--node", "2",
            ],
        )
        .succeeds();
    cluster.wait_for_boots(1, "web", 1);
    let mut console = cluster.console(3, "web");
    assert_eq!(run_in_guest(&mut console, "name", "hostname"), "web");
    let events: [(&str, usize, Event); 5] = [
        ("an address change of the guest's host", 2, change_address),
        ("an address change of the user's host", 3, change_address),
        ("a disconnection of the guest's host", 2, disconnect),
        ("sleep of the guest's host", 2, suspend),
        ("sleep of the user's node", 3, suspend),
    ];
    for (number, (event, id, run_event)) in events.into_iter().enumerate() {
        console.press(format!("echo \"<\"'{number}:before, ").as_bytes());
        let begun = Instant::now();
        run_event(&mut cluster, id, &mut || console.press(b"in the middle, "));
        console.press(b"and after'\">\"\r");
        console.sees(&format!("<{number}:before, in the middle, and after>"));
        println!("the guest answered {:?} after {event}", begun.elapsed());
    }
    console.press(b"\x1d");
    console.ends_with(Exit::Success);
}
