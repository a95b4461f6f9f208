//! Step of the demo in which a running guest moves to another node.

use super::progress::Progress;
use super::steps::{FIRST_NODE, IMAGE, MEMORY};
use crate::cluster::Cluster;
use anyhow::{Result, ensure};

const VM: &str = "editor";
const DATA: &str = "an unsaved text";

pub(super) fn run(cluster: &mut Cluster, progress: &mut Progress) -> Result<()> {
    let write = format!("echo {DATA} >/tmp/draft");
    cluster.ask(
        FIRST_NODE,
        &[
            "run", IMAGE, "--name", VM, "--memory", MEMORY, "--disk", "64M", "--", &write,
        ],
    )?;
    let moved = cluster.ask(FIRST_NODE, &["vm", "migrate", VM])?;
    let found = cluster.ask(FIRST_NODE, &["vm", "exec", VM, "--", "cat /tmp/draft"])?;
    ensure!(
        found.trim() == DATA,
        "after its move, vm {VM} has {found:?}"
    );
    progress.step_done(&format!(
        "`vm migrate {VM}` moved a running guest, which still has \"{DATA}\" in its memory"
    ));
    progress.show_output(&moved);
    cluster.ask(FIRST_NODE, &["vm", "delete", VM]).map(drop)
}
