//! `cargo xtask access`: uses a Debian guest as a new user would, through a node that does not run it.
//!
//! The tests of the workspace have only a tiny guest, without cloud-init and an ssh server.

use crate::cluster::{self, Cluster, JoinMode, Profile};
use crate::interrupt::Interrupt;
use crate::{guest, process, setup};
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// Commands of a user, with their checks.
const SCRIPT: &str = include_str!("access.sh");

/// Runs the test.
pub fn run() -> Result<()> {
    setup::install_missing(&[setup::BOOT, &[setup::Tool::Ssh]].concat())?;
    let (binary, image, started) =
        (cluster::blixard(Profile::Dev)?, guest::cloud::image(guest::cloud::RELEASE, &[])?.disk, Instant::now());
    let mut cluster = start_cluster(&binary, &image, &Interrupt::listen()?)?;
    let blixard = cluster.command_to(1, &[]);
    let mut shell = Command::new("sh");
    shell.args(["-euc", SCRIPT]).current_dir(cluster.dir());
    shell.envs(blixard.get_envs().filter_map(|(name, value)| Some((name, value?))));
    shell.env("BLIXARD_NODE_ADDR", cluster.registry(1)).env("PROGRAM", &binary);
    let status = shell.status().with_context(|| format!("start {}", process::shown(&shell)))?;
    ensure!(status.success(), "a check failed\n{}", cluster.log_tails());
    println!("access: passed in {} s", started.elapsed().as_secs());
    cluster.shut_down()
}

/// Starts nodes 1 and 2. Node 2 has the image `debian`.
fn start_cluster(binary: &Path, image: &Path, interrupt: &Interrupt) -> Result<Cluster> {
    let mut cluster = Cluster::new(binary, interrupt)?;
    cluster.set("BLIXARD_CLUSTER_COPIES", "1");
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    cluster.start(2, &JoinMode::Peer(1))?;
    cluster.wait_for("node 2", |cluster| cluster.ask(2, &["cluster", "status"]))?;
    cluster.ask(2, &["image", "import", "--name", "debian", &image.display().to_string()])?;
    Ok(cluster)
}
