//! Moves this node's copy of a disk to another pool: first its file, then its snapshots. Each part is in one pool at any
//! time, so an attempt can end at any moment.

use std::convert::Infallible;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_agent::pools::folder_of;
use blixard_agent::stamps;
use blixard_consensus::runner::{DiskLock, Repeat};
use blixard_core::steps::reason_of;
use blixard_core::{CopyKind, DiskId, Relocation};
use blixard_hypervisor::control::DiskMove;
use blixard_hypervisor::pools::{PoolFolder, has_entry, pool_of};
use blixard_hypervisor::{BaseDisk, GuestError};
use tokio::sync::{SemaphorePermit, watch};
use tokio_util::sync::CancellationToken;

use super::{Attempt, Parts, PoolWorker, place_of};
use crate::context::{Context, RESERVE_BYTES};
use crate::failure::driver_error;

/// Wait after other work has needed the disk.
const INTERRUPTED_WAIT: Duration = Duration::from_millis(500);

/// Time without progress after which an attempt lets another one begin.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes that an attempt has copied of its present part.
type CopiedBytes = watch::Sender<u64>;

fn interrupted(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, reason)
}

/// Returns true if a part of a copy (its disk file or its snapshots) exists, and is not in the pool `to` yet.
fn has_to_move(part: &Path, to: &PoolFolder) -> io::Result<bool> {
    let present = pool_of(part).map_or(PoolFolder::Root, PoolFolder::At);
    Ok(has_entry(part)? && present != *to)
}

/// Keeps the permit of an attempt for as long as the attempt makes progress. Its pool may hang for ever.
async fn hold_until_stall(
    permit: SemaphorePermit<'_>,
    mut copied: watch::Receiver<u64>,
) -> Infallible {
    while let Ok(Ok(())) = tokio::time::timeout(STALL_TIMEOUT, copied.changed()).await {}
    drop(permit);
    std::future::pending().await
}

impl PoolWorker {
    /// Makes an attempt to move a disk to the pool that its definition names.
    pub async fn relocate(&self, disk: DiskId) -> io::Result<Repeat> {
        let Context {
            raft, agent, me, ..
        } = &*self.context;
        let Some(relocation) = raft.read(|state| state.relocation_of(disk, *me)) else {
            return Ok(Repeat::Later);
        };
        let mut base = None;
        if relocation.kind == CopyKind::Vm {
            let Ok(found) = agent.base_of(disk).await else {
                return Ok(Repeat::Later);
            };
            base = found;
        }

        let permit = self
            .shared
            .relocations
            .acquire()
            .await
            .map_err(io::Error::other)?;
        let (copied, watched) = watch::channel(0);
        let result = tokio::select! {
            result = self.attempt(disk, relocation, base, copied) => result,
            never = hold_until_stall(permit, watched) => match never {},
        };
        match result {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                Ok(Repeat::After(INTERRUPTED_WAIT))
            }
            result => result.map(|()| Repeat::Later),
        }
    }

    async fn attempt(
        &self,
        disk: DiskId,
        relocation: Relocation,
        base: Option<BaseDisk>,
        copied: CopiedBytes,
    ) -> io::Result<()> {
        // Snapshots and backups wait, and so does another disk of the same guest.
        let mut subjects = Vec::new();
        if let Some(vm) = relocation.vm {
            subjects.extend([DiskLock::Job(vm), DiskLock::BackgroundJob(vm)]);
        }
        subjects.push(DiskLock::Folders(disk));
        let locks = self.context.runner.locks().take(subjects).await;

        // The runner drops this future when the step has ended, which the thread would not notice otherwise.
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let worker = self.clone();
        self.context
            .blocking(move |_| {
                let _locks = locks;
                let mut attempt = Attempt {
                    to: relocation.to.clone(),
                    percent: None,
                    failure: None,
                };
                // The last failure stays visible until the new attempt makes progress.
                worker.attempts().entry(disk).or_insert(attempt.clone());
                let result = worker.move_copy(disk, &relocation, base, &cancel, &copied);
                match &result {
                    Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                        attempt.failure = Some(reason_of(error));
                        worker.attempts().insert(disk, attempt);
                    }
                    _ => drop(worker.attempts().remove(&disk)),
                }
                worker.shared.changed.notify_one();
                result
            })
            .await
    }

    fn move_copy(
        &self,
        disk: DiskId,
        relocation: &Relocation,
        base: Option<BaseDisk>,
        cancel: &CancellationToken,
        copied: &CopiedBytes,
    ) -> io::Result<()> {
        let context = &self.context;
        let Context {
            raft, me, pools, ..
        } = &**context;
        let to = raft.read(|state| folder_of(state, *me, &relocation.to));
        if let PoolFolder::Unusable(reason) = to {
            return Err(io::Error::other(reason));
        }
        let mut space = context.space_of(&[]);
        raft.read(|state| space.add(state, &relocation.to));

        // Shows the progress, and fails if the attempt has to end.
        let checkpoint = |done_bytes: u64, percent: u64| {
            copied.send_if_modified(|last| std::mem::replace(last, done_bytes) != done_bytes);
            if cancel.is_cancelled()
                || raft.read(|state| state.relocation_of(disk, *me)).as_ref() != Some(relocation)
            {
                return Err(interrupted("the disk is needed elsewhere"));
            }
            let percent = u8::try_from(percent.min(99)).ok();
            self.attempts().insert(
                disk,
                Attempt {
                    to: relocation.to.clone(),
                    percent,
                    failure: None,
                },
            );
            space.check(RESERVE_BYTES)
        };

        let parts = Parts::of(&context.vms, disk, relocation.kind);
        if has_to_move(&parts.disk, &to)? {
            pools.exists(&parts.disk)?;
            if relocation.kind == CopyKind::Replica
                && stamps::read_in(pools, &parts.folder)?.needs_its_note()
            {
                return Err(io::Error::other(
                    "its pool has returned with an old copy, so the replica waits for its next update",
                ));
            }
            let bytes = parts.disk.metadata()?.blocks() * 512;
            space.make_room(&context.trash, RESERVE_BYTES, bytes)?;
            checkpoint(0, 0)?;

            let begun = Instant::now();
            let request = DiskMove {
                disk: disk.to_string(),
                place: place_of(relocation.kind),
                vm: relocation.vm.map(|vm| vm.to_string()),
                base,
                to: to.clone(),
            };
            let moved = context.driver.move_disk(&request, &mut |done, total| {
                checkpoint(done, done.saturating_mul(100) / total.max(1))
            });
            match moved {
                Err(GuestError::NotRunning) => return Err(interrupted("the guest has ended")),
                Err(GuestError::Failed(error)) if is_end_of_guest(&error) => {
                    return Err(interrupted("the guest has ended"));
                }
                moved => moved.map_err(driver_error)?,
            }
            let took_ms = begun.elapsed().as_millis();
            tracing::info!(%disk, pool = %relocation.to, bytes, took_ms, "moved a disk to another pool");
        }

        if has_to_move(&parts.snapshots, &to)? {
            // The pool has lost the snapshots, so only their symlink is left to remove.
            if !pools.exists(&parts.snapshots)? {
                return pools.files.release(&parts.snapshots);
            }
            pools
                .files
                .move_folder(&parts.snapshots, &to, &mut |done, _| checkpoint(done, 99))?;
        }
        Ok(())
    }
}

/// Returns true for the error of a monitor whose QEMU has ended.
fn is_end_of_guest(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
    matches!(
        error.kind(),
        BrokenPipe | ConnectionRefused | ConnectionReset | UnexpectedEof
    )
}
