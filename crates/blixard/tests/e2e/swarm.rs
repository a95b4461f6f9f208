//! An image in transfer to many nodes, while one source dies, another has a damaged copy, and a receiver dies as well.

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::program::{as_text, eventually};

const NODES: usize = 8;
/// Size of the image. Over the limited links, its transfer is long enough for all events of the test.
const DISK_BYTES: usize = 64 << 20;

fn holders(cluster: &Cluster, through: usize) -> Option<Vec<usize>> {
    let image = cluster.ask(through, &["image", "show", "big"])?;
    Some(
        image["holders"]
            .as_array()?
            .iter()
            .filter_map(Value::as_u64)
            .map(|id| id as usize)
            .collect(),
    )
}

/// Returns a node's file with a disk of this size. All other files in the folder are far smaller.
pub(crate) fn data_file(cluster: &Cluster, id: usize, disk_bytes: u64) -> Option<PathBuf> {
    let files = std::fs::read_dir(cluster.data_dir(id).join("images/data"))
        .ok()?
        .flatten();
    let sized = files.filter_map(|file| Some((file.metadata().ok()?.len(), file.path())));
    let whole = sized.filter(|(bytes, path)| {
        *bytes == disk_bytes && path.extension().is_some_and(|kind| kind == "data")
    });
    whole.map(|(_, path)| path).next()
}

/// Flips a bit in each MiB of a read-only file.
fn damage(path: &Path) {
    std::fs::set_permissions(path, Permissions::from_mode(0o644)).unwrap();
    let file = File::options().read(true).write(true).open(path).unwrap();
    for at in (0..DISK_BYTES as u64)
        .step_by(1 << 20)
        .map(|mib| mib + 4321)
    {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
    }
    std::fs::set_permissions(path, Permissions::from_mode(0o444)).unwrap();
}

/// Returns the bytes of the image that a node has received, or `None` if no transfer to it runs.
fn bytes_done(cluster: &Cluster, through: usize, id: usize) -> Option<u64> {
    let nodes = cluster.ask(through, &["transfer", "list"])?;
    let node = nodes.as_array()?.iter().find(|node| node["node"] == id)?;
    node["transfers"].as_array()?.first()?["bytes_done"].as_u64()
}

#[test]
fn image_reaches_eight_nodes_despite_dead_and_damaged_sources() {
    let mut cluster = Cluster::start(Plan::fake(NODES));
    cluster
        .run(1, &["cluster", "set", "--copies", "3"])
        .succeeds();
    let path = cluster.env.path("random.raw");
    let mut content = vec![0; DISK_BYTES];
    std::io::Read::read_exact(&mut File::open("/dev/urandom").unwrap(), &mut content).unwrap();
    // Signature of a boot sector.
    content[510..512].copy_from_slice(&[0x55, 0xaa]);
    std::fs::write(&path, &content).unwrap();
    cluster
        .run(1, &["image", "import", "--name", "big", as_text(&path)])
        .succeeds();
    std::fs::remove_file(&path).unwrap();
    let first = eventually("three holders", || {
        holders(&cluster, 1).filter(|holders| holders.len() == 3)
    });
    let others: Vec<usize> = first.iter().copied().filter(|id| *id != 1).collect();
    let damaged_source = others[0];
    let killed_source = others[1];
    let receivers: Vec<usize> = (1..=NODES).filter(|id| !first.contains(id)).collect();
    let through = receivers[0];
    for holder in &first {
        cluster
            .run(
                1,
                &[
                    "transfer",
                    "limit",
                    "--up",
                    "8MiB/s",
                    "--node",
                    &holder.to_string(),
                ],
            )
            .succeeds();
    }
    damage(&data_file(&cluster, damaged_source, DISK_BYTES as u64).unwrap());

    let settings = ["cluster", "set", "--copies", &NODES.to_string()];
    cluster.run(1, &settings).succeeds();
    let killed_receiver = receivers[1];
    let progress = || bytes_done(&cluster, through, killed_receiver).filter(|done| *done > 0);
    let done = eventually("a transfer in progress", progress);
    assert!(
        done < DISK_BYTES as u64,
        "the transfer was too fast for this test"
    );
    cluster.kill(&[killed_source, killed_receiver]);
    cluster.spawn(killed_receiver);
    eventually("all receivers to have the image", || {
        let holders = holders(&cluster, through)?;
        receivers
            .iter()
            .all(|id| holders.contains(id))
            .then_some(())
    });
    cluster.spawn(killed_source);
    cluster.wait_ready(killed_source);
    for id in receivers.iter().chain([&killed_source, &1]) {
        let found = std::fs::read(data_file(&cluster, *id, DISK_BYTES as u64).unwrap()).unwrap();
        assert!(found == content, "the image on node {id} differs");
    }
    // The node with the damaged copy finds the damage by a verification, and fetches the content again.
    let verified = cluster.run(
        through,
        &[
            "image",
            "verify",
            "big",
            "--node",
            &damaged_source.to_string(),
        ],
    );
    assert!(verified.stdout.contains("damaged"), "{verified:?}");
    eventually("an intact copy in place of the damaged one", || {
        let path = data_file(&cluster, damaged_source, DISK_BYTES as u64)?;
        (std::fs::read(path).ok()? == content).then_some(())
    });
}
