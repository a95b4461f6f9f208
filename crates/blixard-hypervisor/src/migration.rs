//! Descriptions of a guest that moves to another host or into a file, and the marker files that show such a move.

use std::fs;
use std::io;
use std::path::Path;

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::folder::{
    ARRIVAL_FILE, DEPARTURE_FILE, Folder, MACHINE_FILE, MEMORY_FILE, SAVED_FILE, SEED_FILE,
    read_record, remove_file, write_record,
};
use crate::qmp::drives::UncachedDisks;
use crate::{Launch, Place};

/// Progress of a guest that is being sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Departure {
    /// True once so little is left that the hypervisor has paused the guest.
    pub is_paused: bool,
    /// Size of the memory.
    pub total_bytes: u64,
    /// Memory that this pass still has to send.
    pub remaining_bytes: u64,
    /// Bytes that were sent.
    pub sent_bytes: u64,
    /// Number of the pass over the memory, from 1.
    pub pass: u64,
    /// Rate at which the guest changes its memory.
    pub dirty_bytes_per_s: u64,
    /// Share of the time for which QEMU stops the guest's CPUs so that the migration converges, in percent.
    pub throttle_percent: u64,
}

/// All that another hypervisor needs to continue a guest, apart from its disks and its memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GuestDescription {
    /// Number of the guest's run.
    pub run: u64,
    /// True if the guest has a card on a TAP device of the router. Such a card has other features than a card on QEMU's
    /// user-mode network.
    pub has_tap: bool,
    pub(crate) restarts: u32,
    pub(crate) since_ms: Option<u64>,
    pub(crate) vcpus: u32,
    pub(crate) memory_mib: u64,
    /// Size of its own disk, if it has one; 0 for the size of the image.
    pub(crate) disk_bytes: Option<u64>,
    /// The machine record.
    pub(crate) machine: Value,
    /// The seed disk, compressed with zstd and in base64. The VM's definition may have changed since it was made.
    pub(crate) seed: Option<String>,
    #[serde(default, skip_serializing_if = "UncachedDisks::is_empty")]
    pub(crate) uncached: UncachedDisks,
}

/// Record of a guest whose memory is in [`MEMORY_FILE`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedGuest {
    epoch: u64,
    guest: GuestDescription,
}

impl GuestDescription {
    /// Describes the last run in a folder.
    pub(crate) fn read(folder: &Folder, uncached: UncachedDisks) -> io::Result<Self> {
        let launch = folder
            .launch()
            .map_err(io::Error::other)?
            .ok_or(io::ErrorKind::NotFound)?;
        let plan = folder.plan().map_err(io::Error::other)?;
        let guard = folder.guard().map_err(io::Error::other)?;
        let seed_file = folder.path().join(SEED_FILE);
        let mut seed = None;
        if seed_file.exists() {
            let packed = zstd::bulk::compress(&fs::read(seed_file)?, 1)?;
            seed = Some(BASE64.encode(&packed));
        }

        Ok(Self {
            run: launch.run,
            has_tap: plan.is_some_and(|plan| plan.router.is_some()),
            restarts: launch.restarts,
            since_ms: guard.map(|guard| guard.since_ms),
            vcpus: launch.vcpus,
            memory_mib: launch.memory_mib,
            disk_bytes: launch.disks.first().map(|disk| disk.bytes.unwrap_or(0)),
            machine: read_record(&folder.path().join(MACHINE_FILE))?.unwrap_or_default(),
            seed,
            uncached,
        })
    }

    /// Writes the guest's seed disk into a folder, if it has one.
    pub(crate) fn write_seed(&self, folder: &Folder) -> io::Result<()> {
        let Some(seed) = &self.seed else {
            return Ok(());
        };
        let packed = BASE64.decode(seed.as_bytes()).map_err(io::Error::other)?;
        crate::folder::replace_file(
            &folder.path().join(SEED_FILE),
            &zstd::bulk::decompress(&packed, crate::seed::SEED_BYTES)?,
        )
    }

    /// Returns a launch with the sizes that the guest has.
    pub(crate) fn adapt(&self, launch: &Launch) -> Launch {
        let mut launch = Launch {
            vcpus: self.vcpus,
            memory_mib: self.memory_mib,
            ..launch.clone()
        };
        match self.disk_bytes {
            None => launch.disks.clear(),
            Some(bytes) => {
                for disk in &mut launch.disks {
                    disk.bytes = if bytes > 0 { Some(bytes) } else { None };
                }
            }
        }
        launch
    }
}

impl SavedGuest {
    /// Records that the memory in a folder is complete.
    pub(crate) fn write(folder: &Folder, epoch: u64, uncached: UncachedDisks) -> io::Result<()> {
        let guest = GuestDescription {
            since_ms: None,
            ..GuestDescription::read(folder, uncached)?
        };
        write_record(&folder.path().join(SAVED_FILE), &Self { epoch, guest })
    }

    /// Returns the saved guest that a launch has to continue. A launch that boots deletes any other saved guest.
    ///
    /// A guest that was saved at the shutdown of its host continues only in a launch with the same epoch, run and
    /// number of restarts. It gets one attempt: after a failed resume, the next launch boots.
    pub(crate) fn for_launch(
        folder: &Folder,
        launch: &Launch,
    ) -> io::Result<Option<GuestDescription>> {
        let saved: Option<Self> = read_record(&folder.path().join(SAVED_FILE)).ok().flatten();
        match saved {
            Some(saved) if saved.is_for(folder, launch) => Ok(Some(saved.guest)),
            _ if launch.resumes_run.is_some() => Ok(None),
            _ => Self::discard(folder).map(|()| None),
        }
    }

    fn is_for(&self, folder: &Folder, launch: &Launch) -> bool {
        if self.epoch != launch.epoch {
            return false;
        }
        if let Some(run) = launch.resumes_run {
            return self.guest.run == run;
        }
        if (self.guest.run, self.guest.restarts) != (launch.run, launch.restarts) {
            return false;
        }
        let was_tried = folder
            .last_exit()
            .is_some_and(|exit| !exit.reason().is_intended());
        !was_tried
    }

    /// Deletes the saved guest durably. It must not continue once its disks may have changed.
    pub(crate) fn discard(folder: &Folder) -> io::Result<()> {
        if remove_file(&folder.path().join(SAVED_FILE))? {
            fs::File::open(folder.path())?.sync_all()?;
        }
        remove_file(&folder.path().join(MEMORY_FILE)).map(drop)
    }
}

/// Returns true if the guest in a folder has come by the migration that `launch.arrival` names.
pub(crate) fn has_arrived(folder: &Folder, launch: &Launch) -> bool {
    launch.arrival.is_some()
        && fs::read_to_string(folder.path().join(ARRIVAL_FILE)).ok() == launch.arrival
}

/// Implements [`Migrator::unfinished`](crate::Migrator::unfinished) for the root folder of a driver.
pub(crate) fn unfinished(root: &Path) -> io::Result<Vec<String>> {
    let replicas = fs::read_dir(Place::Replicas.folder(root))
        .into_iter()
        .flatten()
        .flatten();
    let arriving = replicas.filter(|entry| entry.path().join(ARRIVAL_FILE).exists());
    let departing = fs::read_dir(root)?.flatten().filter(|entry| {
        [DEPARTURE_FILE, MEMORY_FILE]
            .iter()
            .any(|file| entry.path().join(file).exists())
    });
    Ok(departing
        .chain(arriving)
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect())
}

/// Deletes the files that an incoming migration has added to the folder of a replica, or the whole folder if it has no
/// disk. The guard of the incoming guest must have ended.
pub(crate) fn clear_arrival(folder: &Folder, files: &crate::pools::PoolFiles) -> io::Result<()> {
    if !crate::pools::has_entry(&folder.path().join(crate::folder::DISK_FILE))? {
        return files.release(folder.path());
    }
    remove_file(&folder.path().join(SEED_FILE))?;
    folder.clear_run()
}
