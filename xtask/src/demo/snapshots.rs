//! Step of the demo that breaks a guest, and brings it back from a snapshot.

use super::progress::Progress;
use super::steps::{FIRST_NODE, IMAGE, MEMORY};
use crate::cluster::Cluster;
use anyhow::{Result, ensure};

const VM: &str = "db";
const DATA: &str = "42 orders";

pub(super) fn run(cluster: &mut Cluster, progress: &mut Progress) -> Result<()> {
    let write = format!("printf '{DATA}' | dd of=/dev/vda conv=fsync");
    cluster.ask(
        FIRST_NODE,
        &[
            "run", IMAGE, "--name", VM, "--memory", MEMORY, "--disk", "64M", "--", &write,
        ],
    )?;
    let made = cluster.ask(FIRST_NODE, &["vm", "snapshot", "create", VM, "before"])?;
    progress.step_done(&format!(
        "vm {VM} wrote \"{DATA}\" to its disk, and got a snapshot while it ran"
    ));
    progress.show_output(&made);

    let read = |cluster: &Cluster| {
        cluster.ask(
            FIRST_NODE,
            &["vm", "exec", VM, "--", "head -c 512 /dev/vda | tr -d '\\0'"],
        )
    };
    cluster.ask(
        FIRST_NODE,
        &[
            "vm",
            "exec",
            VM,
            "--",
            "dd if=/dev/zero of=/dev/vda bs=1M count=4 conv=fsync",
        ],
    )?;
    let erased = read(cluster)?;
    ensure!(erased.is_empty(), "the erased disk has {erased:?}");

    for command in [
        &["stop", VM][..],
        &["snapshot", "restore", VM, "before"],
        &["start", VM],
    ] {
        cluster.ask(FIRST_NODE, &[&["vm"], command].concat())?;
    }
    let restored = read(cluster)?;
    ensure!(restored == DATA, "the restored disk has {restored:?}");
    progress.step_done(&format!(
        "its guest erased the disk; after `vm snapshot restore` it reads \"{DATA}\" again"
    ));
    cluster.ask(FIRST_NODE, &["vm", "delete", VM]).map(drop)
}
