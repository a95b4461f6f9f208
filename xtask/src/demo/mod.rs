//! `cargo xtask demo`: shows the features of Blixard in a minute or two, and checks each of them.
//!
//! Three nodes on this machine form a cluster, an image is replicated, a vm boots, commands run in guests, guests talk by name,
//! a snapshot brings back an erased disk, a vm survives its host,
//! and nodes are killed. A fourth node joins and boots a vm from an image that is still
//! being fetched. Then three nodes fetch that image at once. At the end the cluster is shut down and its files are
//! removed. Each step is printed after its check. The first failure ends the demo and prints the ends of all logs.
//! `steps`, `network`, `snapshots`, `failover` and `replication` contain the steps, `progress` prints them, and [`crate::cluster`] runs the
//! nodes and cleans up.

mod dashboard;
mod failover;
mod guest_vm;
mod moves;
mod network;
mod progress;
mod replication;
mod snapshots;
mod steps;

use crate::cluster::{self, Cluster, Profile};
use crate::interrupt::Interrupt;
use crate::{guest, setup};
use anyhow::{Context, Result};
use progress::Progress;
use std::path::Path;

/// Installs missing tools, builds the program and runs the demo. With `keep`, it stops after the first part and leaves
/// the cluster running for the user.
pub fn run(keep: bool) -> Result<()> {
    setup::install_missing(setup::BOOT)?;
    println!("demo: building blixard and the guest");
    let binary = cluster::blixard(Profile::Dev).context("build blixard")?;
    guest::run(false, false)?;
    let interrupt = Interrupt::listen()?;
    let mut cluster = Cluster::new(&binary, &interrupt)?;
    let mut progress = Progress::new();
    println!(
        "demo: starting three nodes on this machine; all their files are in {}",
        cluster.dir().display()
    );
    let result = steps::create_cluster_and_vm(&mut cluster, &mut progress).and_then(|vm| {
        if keep {
            return Ok(Some(vm));
        }
        steps::use_guests(&mut cluster, &mut progress, &vm)?;
        network::run(&mut cluster, &mut progress, &vm)?;
        moves::run(&mut cluster, &mut progress)?;
        snapshots::run(&mut cluster, &mut progress)?;
        failover::run(&mut cluster, &mut progress, vm.node)?;
        steps::crashes(&mut cluster, &mut progress, &vm)?;
        replication::run(&mut cluster, &mut progress)?;
        steps::end(&mut cluster, &mut progress, &vm)?;
        Ok(None)
    });
    match result {
        Ok(None) => progress.finish(),
        Ok(Some(vm)) => {
            let link = dashboard::start(&mut cluster)?;
            steps::print_commands_to_try(&cluster, &binary, &vm)?;
            println!("\nThe dashboard, for one browser (`blixard ui` opens another):\n\n  {link}");
            cluster.keep_running();
        }
        Err(error) => {
            println!("demo: FAILED after {}", progress.elapsed());
            println!("{}", cluster.log_tails());
            println!("demo: ending all processes that it started");
            return Err(error.context("a step of the demo failed"));
        }
    }
    Ok(())
}

/// Ends the cluster that an earlier demo left running in its folder, and deletes its vms and files.
pub fn end(dir: &Path) -> Result<()> {
    cluster::remove_kept(dir)?;
    println!("demo: ended the cluster and removed {}", dir.display());
    Ok(())
}
