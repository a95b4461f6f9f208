//! Step of the demo in which guests on two nodes talk by name.

use super::guest_vm::Vm;
use super::progress::Progress;
use super::steps::{FIRST_NODE, IMAGE, MEMORY};
use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};

const VM: &str = "client";

pub(super) fn run(cluster: &mut Cluster, progress: &mut Progress, server: &Vm) -> Result<()> {
    let node = cluster
        .ids()
        .into_iter()
        .find(|id| *id != server.node)
        .context("no other node")?
        .to_string();
    let name = server.name;
    let fetch = format!("wget -qO- http://{}.internal/", server.name);
    let page = cluster.ask(
        FIRST_NODE,
        &[
            "run", IMAGE, "--name", VM, "--memory", MEMORY, "--node", &node, "--", &fetch,
        ],
    )?;
    ensure!(
        page.contains(&format!("hello from {name}")),
        "`{fetch}` has printed {page:?}"
    );
    progress.step_done(&format!(
        "vm {VM} on node {node} ran `{fetch}`, and got {:?} from node {}",
        page.trim(),
        server.node
    ));
    progress.show_output(&cluster.ask(FIRST_NODE, &["net", "explain", VM, &format!("{name}:80")])?);
    cluster.ask(FIRST_NODE, &["vm", "delete", VM]).map(drop)
}
