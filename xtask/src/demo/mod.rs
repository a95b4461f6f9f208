//! `cargo xtask demo`: shows Blixard in about a minute, and checks each step.
//!
//! Three nodes on this machine form a cluster, a VM boots, a guest moves live, and a VM survives its host. The long demo
//! adds logins, the guests' network, a snapshot, crashes of nodes, and a VM that boots while its image is fetched.
//! At the end the cluster is shut down and its files are removed. Each step is printed after its check. The first
//! failure ends the demo and prints the ends of all logs. [`crate::cluster`] runs the nodes and cleans up.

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
use anyhow::{Context, Error, Result};
use guest_vm::Vm;
use progress::Progress;
use std::path::{Path, PathBuf};
use std::thread;

/// Extent of the demo.
#[derive(Debug, Clone, Copy)]
pub enum Length {
    /// A cluster, a boot, a live move and a failover.
    Short,
    /// All steps.
    Long,
}

/// Runs the demo, and removes its cluster.
pub fn run(length: Length) -> Result<()> {
    let (mut cluster, _) = prepare()?;
    let mut progress = Progress::new();
    let result = match length {
        Length::Short => short_story(&mut cluster, &mut progress),
        Length::Long => long_story(&mut cluster, &mut progress),
    };
    result.map_err(|error| report_failure(&cluster, &progress, error))?;
    progress.finish();
    Ok(())
}

/// Starts a cluster with a VM, and leaves it running for the user.
pub fn keep() -> Result<()> {
    let (mut cluster, binary) = prepare()?;
    let mut progress = Progress::new();
    let vm = steps::create_cluster_and_vm(&mut cluster, &mut progress)
        .map_err(|error| report_failure(&cluster, &progress, error))?;

    let link = dashboard::start(&mut cluster)?;
    steps::print_commands_to_try(&cluster, &binary, &vm)?;
    println!("\nThe dashboard, for one browser (`blixard ui` opens another):\n\n  {link}");
    cluster.keep_running();
    Ok(())
}

/// Installs missing tools, and builds the guest and the program. Returns a cluster without nodes, and the program.
fn prepare() -> Result<(Cluster, PathBuf)> {
    println!("demo: building blixard and the guest");
    // The guest mostly waits for downloads, so it is built beside the program.
    let binary = thread::scope(|scope| {
        let program = scope.spawn(|| cluster::blixard(Profile::Dev).context("build blixard"));
        let guest = setup::install_missing(setup::BOOT).and_then(|()| guest::run(false, false));
        if let Err(error) = &guest {
            println!("demo: {error:#}\ndemo: the build of blixard goes on, for the next try");
        }
        guest.and(program.join().expect("the build does not panic"))
    })?;

    let cluster = Cluster::new(&binary, &Interrupt::listen()?)?;
    println!(
        "demo: starting three nodes on this machine; all their files are in {}",
        cluster.dir().display()
    );
    Ok((cluster, binary))
}

fn short_story(cluster: &mut Cluster, progress: &mut Progress) -> Result<()> {
    let vm = steps::create_cluster_and_vm(cluster, progress)?;
    moves::run(cluster, progress)?;
    failover::run(cluster, progress, vm.node)?;
    steps::delete_vms(cluster, progress, &[&vm])?;
    steps::shut_down(cluster, progress)
}

fn long_story(cluster: &mut Cluster, progress: &mut Progress) -> Result<()> {
    let vm = steps::create_cluster_and_vm(cluster, progress)?;
    steps::use_guests(cluster, progress, &vm)?;
    network::run(cluster, progress, &vm)?;
    moves::run(cluster, progress)?;
    snapshots::run(cluster, progress)?;
    failover::run(cluster, progress, vm.node)?;
    steps::crashes(cluster, progress, &vm)?;
    replication::run(cluster, progress)?;

    steps::stop_vm(cluster, progress, &vm)?;
    let running_vm = Vm::read(cluster, steps::FIRST_NODE, steps::SPARE)?;
    steps::delete_vms(cluster, progress, &[&vm, &running_vm])?;
    steps::shut_down(cluster, progress)
}

/// Prints the ends of the logs, and returns the error of the demo.
fn report_failure(cluster: &Cluster, progress: &Progress, error: Error) -> Error {
    println!("demo: FAILED after {}", progress.elapsed());
    println!("{}", cluster.log_tails());
    println!("demo: ending all processes that it started");
    error.context("a step of the demo failed")
}

/// Ends the cluster that an earlier demo left running in its folder, and deletes its vms and files.
pub fn end(dir: &Path) -> Result<()> {
    cluster::remove_kept(dir)?;
    println!("demo: ended the cluster and removed {}", dir.display());
    Ok(())
}
