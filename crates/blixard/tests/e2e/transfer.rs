//! An image in transfer to the node that needs it, while that node or its sources are killed.

use std::io::Write;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::program::{as_text, eventually};

/// Size of the image. Its transfer is long enough to be interrupted.
const DISK_BYTES: u64 = 128 << 20;
/// Amount that is verified and counted together. A crash may lose this much.
const PIECE_BYTES: u64 = 16 << 20;

/// Creates a raw disk of random bytes, which cannot be compressed.
pub(crate) fn random_disk(cluster: &Cluster, bytes: u64) -> String {
    let path = cluster.env.path("random.raw");
    let mut file = std::fs::File::create(&path).unwrap();
    let mut random = std::fs::File::open("/dev/urandom").unwrap();
    std::io::copy(&mut std::io::Read::take(&mut random, bytes), &mut file).unwrap();
    // Signature of a boot sector.
    std::os::unix::fs::FileExt::write_all_at(&file, &[0x55, 0xaa], 510).unwrap();
    file.flush().unwrap();
    as_text(&path).to_owned()
}

/// Returns a function that reads the vm's status through a node, with a client that stays connected.
fn status_reader(cluster: &Cluster, id: usize) -> impl Fn() -> Option<Value> + use<> {
    let (runtime, client) = cluster.client(id);
    let name = "web".parse().unwrap();
    move || {
        let view = runtime.block_on(client.vm(&name)).ok()?;
        Some(serde_json::to_value(view).unwrap())
    }
}

fn bytes_done(vm: &Value) -> Option<u64> {
    vm["live"]["transfer"]["bytes_done"].as_u64()
}

#[test]
fn transfer_resumes_after_its_receiver_is_killed() {
    let mut cluster = Cluster::start(Plan::qemu(3));
    cluster
        .run(1, &["cluster", "set", "--copies", "1"])
        .succeeds();
    let disk = random_disk(&cluster, DISK_BYTES);
    cluster
        .run(1, &["image", "import", "--name", "big", &disk])
        .succeeds();
    std::fs::remove_file(disk).unwrap();
    let status = status_reader(&cluster, 3);
    let create = [
        "vm",
        "create",
        "web",
        "--image",
        "big",
        "--memory",
        "128M",
        "--node",
        "2",
        "--no-lazy",
        "--no-wait",
    ];
    cluster.run(1, &create).succeeds();
    let before = eventually("a transfer in progress", || {
        bytes_done(&status()?).filter(|done| *done >= 2 * PIECE_BYTES)
    });
    assert!(
        before < DISK_BYTES,
        "the transfer was too fast for this test"
    );
    cluster.kill(&[2]);
    // The only source is stopped, so the target has only what it had before the kill.
    cluster.signal(1, Signal::SIGSTOP);
    cluster.spawn(2);
    // The first answer may come before the node has checked its files.
    let after = eventually("the bytes from before the kill", || {
        let done = bytes_done(&status()?)?;
        (done + PIECE_BYTES >= before).then_some(done)
    });
    println!(
        "{} MiB were fetched before the kill, and {} MiB were left after the restart",
        before >> 20,
        after >> 20
    );
    assert!(after < DISK_BYTES, "the transfer had ended before the kill");
    cluster.signal(1, Signal::SIGCONT);
    let running = cluster.wait_for_vm(3, "web", "running", |vm| vm["phase"] == "running");
    assert_eq!(running["node"], 2);
    let image = cluster.ask(3, &["image", "show", "big"]).unwrap();
    assert_eq!(image["holders"], serde_json::json!([1, 2]));
    cluster.run(3, &["vm", "delete", "web"]).succeeds();
}

/// Returns the leader, which has the image, then the node that fetches it, then the third node.
fn node_roles(cluster: &Cluster) -> (usize, usize, usize) {
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    let others: Vec<usize> = (1..=3).filter(|id| *id != leader).collect();
    (leader, others[0], others[1])
}

/// Creates a vm that waits for the image, waits until at least one piece has arrived, and returns the number of bytes.
fn start_fetch(
    cluster: &Cluster,
    target: usize,
    through: usize,
    status: impl Fn() -> Option<Value>,
) -> u64 {
    let node = target.to_string();
    let create = [
        "vm",
        "create",
        "web",
        "--image",
        "big",
        "--node",
        &node,
        "--no-lazy",
        "--no-wait",
    ];
    cluster.run(through, &create).succeeds();
    let done = eventually("a transfer in progress", || {
        bytes_done(&status()?).filter(|done| *done >= PIECE_BYTES)
    });
    assert!(done < DISK_BYTES, "the transfer was too fast for this test");
    done
}

#[test]
fn transfer_waits_for_its_only_source_and_resumes() {
    let mut cluster = Cluster::start(Plan::fake(3));
    let (source, target, third) = node_roles(&cluster);
    cluster
        .run(source, &["cluster", "set", "--copies", "1"])
        .succeeds();
    let disk = random_disk(&cluster, DISK_BYTES);
    cluster
        .run(source, &["image", "import", "--name", "big", &disk])
        .succeeds();
    let status = status_reader(&cluster, third);
    let before = start_fetch(&cluster, target, third, &status);
    cluster.kill(&[source]);
    let waiting = eventually("the reason for the failed transfer", || {
        let reason = "image big could not be fetched: no source delivers the image: ";
        status().filter(|vm| {
            vm["reason"]
                .as_str()
                .is_some_and(|found| found.starts_with(reason))
        })
    });
    assert_eq!(
        (&waiting["phase"], &waiting["retrying"]),
        (&"failed".into(), &true.into()),
        "{waiting}"
    );
    assert_eq!(waiting["node"].as_u64(), Some(target as u64), "{waiting}");
    let kept = bytes_done(&waiting).unwrap();
    println!(
        "{} MiB were fetched when the source died, and {} MiB were left afterwards",
        before >> 20,
        kept >> 20
    );
    assert!(
        kept + PIECE_BYTES >= before && kept < DISK_BYTES,
        "{waiting}"
    );
    let image = eventually("the only holder to be reported as unreachable", || {
        let image = cluster.ask(third, &["image", "show", "big"])?;
        (image["unreachable"] == serde_json::json!([source])).then_some(image)
    });
    assert_eq!(image["holders"], serde_json::json!([source]));
    let list = cluster.run(third, &["image", "list"]).succeeds().stdout;
    assert!(list.contains(&format!("{source} (unreachable)")), "{list}");

    cluster.spawn(source);
    let running = cluster.wait_for_vm(third, "web", "running", |vm| vm["phase"] == "running");
    assert_eq!(running["reason"], Value::Null, "{running}");
    let image = cluster.ask(third, &["image", "show", "big"]).unwrap();
    assert_eq!(image["holders"].as_array().unwrap().len(), 2);
    assert_eq!(image["unreachable"], serde_json::json!([]));
}

#[test]
fn transfer_continues_from_another_source_when_one_dies() {
    let mut cluster = Cluster::start(Plan::fake(3));
    let (leader, target, third) = node_roles(&cluster);
    cluster
        .run(leader, &["cluster", "set", "--copies", "1"])
        .succeeds();
    let disk = random_disk(&cluster, DISK_BYTES);
    // The image is imported at both nodes, so the third has no reason to fetch it yet.
    for holder in [leader, third] {
        cluster
            .run(holder, &["image", "import", "--name", "big", &disk])
            .succeeds();
    }
    let status = status_reader(&cluster, third);
    eventually("two holders", || {
        let image = cluster.ask(third, &["image", "show", "big"])?;
        (image["holders"].as_array()?.len() == 2).then_some(())
    });
    let before = start_fetch(&cluster, target, third, &status);
    cluster.kill(&[leader]);
    // The rest arrives without the dead node.
    let running = cluster.wait_for_vm(third, "web", "running", |vm| vm["phase"] == "running");
    assert_eq!(running["node"].as_u64(), Some(target as u64));
    println!(
        "the killed source had sent {} of {} MiB",
        before >> 20,
        DISK_BYTES >> 20
    );
    let other = eventually("another leader", || {
        cluster
            .leader_seen_by(third)
            .filter(|other| *other != leader)
    });
    println!("leaders: node {leader}, then node {other}");
}
