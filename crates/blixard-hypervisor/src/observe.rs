//! Derives the state of a vm from the records in its folder and the processes that they name.

use crate::confinement;
use crate::exit::ExitRecord;
use crate::folder::{Folder, GuardRecord, now_ms};
use crate::identity::boot_id;
use crate::observed::{ExitReason, ObservedVm, Running, VmState};

/// Observed vm, with the data that a driver needs to act on it.
#[derive(Clone)]
pub(crate) struct Observation {
    pub(crate) vm: ObservedVm,
    /// Record of the guard, while the guard is alive.
    pub(crate) guard: Option<GuardRecord>,
}

/// Observes a vm; returns `None` when it does not exist. `is_locked` means that the caller holds the vm's lock, so that
/// no other thread acts on it. Then an end without an exit record is recorded here, and a launch without a guard counts
/// as interrupted instead of in progress.
pub(crate) fn observe(folder: &Folder, id: &str, is_locked: bool) -> Option<Observation> {
    if !folder.exists() {
        return None;
    }
    let (name, epoch, run, restarts, result) = match folder.launch() {
        Ok(Some(launch)) => {
            let result = state(folder, launch.epoch, launch.run, is_locked);
            (
                launch.name,
                launch.epoch,
                launch.run,
                launch.restarts,
                result,
            )
        }
        // `spec.json` is written before the disk is created, so that file was lost. The disk may still be intact. The
        // vm counts as damaged, because a vm without a record would be removed.
        Ok(None) if folder.has_disk() => (
            String::new(),
            0,
            0,
            0,
            Err("spec.json: the file is missing".to_owned()),
        ),
        // The folder is created before its first record.
        Ok(None) => (String::new(), 0, 0, 0, Ok((without_guard(is_locked), None))),
        Err(error) => (String::new(), 0, 0, 0, Err(error.to_string())),
    };
    let (state, guard) = result.unwrap_or_else(|detail| (VmState::Damaged { detail }, None));
    let last_exit = folder.last_exit().map(|exit| exit.reason());
    Some(Observation {
        vm: ObservedVm {
            vm: id.to_owned(),
            name,
            epoch,
            run,
            restarts,
            last_exit,
            state,
        },
        guard,
    })
}

fn state(
    folder: &Folder,
    epoch: u64,
    run: u64,
    is_locked: bool,
) -> Result<(VmState, Option<GuardRecord>), String> {
    if let Some(state) = ended(folder, epoch, run)? {
        return Ok((state, None));
    }
    let record = folder.guard().map_err(|error| error.to_string())?;
    let Some(record) = record.filter(|record| (record.epoch, record.run) == (epoch, run)) else {
        return Ok((without_guard(is_locked), None));
    };
    if record.guard.is_alive() {
        let state = if record.ready {
            VmState::Running(running(&record))
        } else {
            VmState::Starting
        };
        return Ok((state, Some(record)));
    }
    // The guard may have written its exit record between the two checks above.
    if let Some(state) = ended(folder, epoch, run)? {
        return Ok((state, None));
    }
    let has_restarted = boot_id().is_ok_and(|boot_id| boot_id != record.guard.boot_id);
    let reason = if has_restarted {
        ExitReason::HostRestarted
    } else {
        ExitReason::GuardDied
    };
    let at_ms = now_ms();
    let exit = ExitRecord::new(
        epoch,
        run,
        reason,
        at_ms,
        at_ms.saturating_sub(record.since_ms),
    );
    if is_locked {
        // If the record cannot be written (full disk), the next observation returns the same state with a later time.
        let _ = folder.write_exit(&exit);
    }
    Ok((exit.state(), None))
}

fn ended(folder: &Folder, epoch: u64, run: u64) -> Result<Option<VmState>, String> {
    let exit = folder.exit().map_err(|error| error.to_string())?;
    let exit = exit.filter(|exit| (exit.epoch, exit.run) == (epoch, run));
    Ok(exit.map(|exit| exit.state()))
}

fn running(record: &GuardRecord) -> Running {
    Running {
        pid: record.hypervisor.pid,
        since_ms: record.since_ms,
        stopping: record.stopping,
        lazy: record.lazy,
        accelerator: record.accelerator,
        confinement: confinement::observe(record),
    }
}

fn without_guard(is_locked: bool) -> VmState {
    if !is_locked {
        return VmState::Starting;
    }
    let detail = "it was interrupted before its guard started".to_owned();
    VmState::Exited {
        reason: ExitReason::LaunchFailed { detail },
        at_ms: 0,
        ran_ms: 0,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_disk_without_a_record_counts_as_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(dir.path().to_owned());
        let state = || observe(&folder, "a", true).unwrap().vm.state;
        assert!(matches!(state(), VmState::Exited { .. }));
        std::fs::write(dir.path().join(crate::folder::DISK_FILE), "").unwrap();
        let VmState::Damaged { detail } = state() else {
            panic!("the vm would be removed, with its disk")
        };
        assert!(detail.contains("spec.json"), "{detail}");
    }
}
