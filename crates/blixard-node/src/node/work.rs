//! Gives each step of the runner to the part of the node that carries it out.

use std::io;
use std::panic::AssertUnwindSafe;

use blixard_consensus::runner::{Attempt, Repeat};
use blixard_core::steps::NodeStep;
use blixard_storage::{Runner, Storage};
use futures::FutureExt;

use crate::api::handlers::image::download;
use crate::api::handlers::operation::import;
use crate::api::state::Server;

/// Runs the steps that the state gives to this node. Never returns.
pub(super) async fn run(runner: Runner, storage: Storage, server: Server) {
    storage.recover().await;
    runner.catch_up().await;
    download::remove_ended(&server);

    let worker = storage.clone();
    let start = move |step, failures| -> Attempt {
        let attempt = attempt(worker.clone(), server.clone(), step, failures);
        // Each attempt starts from the state and the files, so one that has panicked can be repeated.
        let caught = AssertUnwindSafe(attempt).catch_unwind();
        let panicked = |_| Err(io::Error::other("the task has panicked"));
        caught
            .map(move |result| result.unwrap_or_else(panicked))
            .boxed()
    };
    runner.run(|state| storage.tasks(state), start).await;
}

async fn attempt(
    storage: Storage,
    server: Server,
    step: NodeStep,
    failures: u32,
) -> io::Result<Repeat> {
    // Each kind has a future of its own size. Most steps only wait, and must not take the memory of the largest.
    match step {
        NodeStep::Job(vm, id) => storage.attempt_job(vm, id, failures).boxed().await,
        NodeStep::Schedules => storage.begin_due_job().boxed().await,
        NodeStep::Disk(step) => storage.attempt_disk_step(step, failures).boxed().await,
        NodeStep::Moves(vm) => storage.follow_migration(vm).boxed().await,
        NodeStep::Attachments(vm) => storage.attachments.update(vm).boxed().await,
        NodeStep::Relocate(disk) => storage.pools.relocate(disk).boxed().await,
        NodeStep::Stamp(disk) => storage.update_stamp(disk).boxed().await,
        NodeStep::Lossless(vm) => storage.attempt_lossless(vm).boxed().await,
        NodeStep::Import(id) => import::attempt(&server, id).boxed().await,
    }
}
