//! Last step of a restore: replaces all disks and firmware files of a VM, or none of them.
//!
//! The new files are complete before a record commits the restore. After a crash, that record lets the next use of the
//! VM finish the renames. The replaced files end in [`Place::SetAside`], in one folder for each disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::folder::{
    DISK_FILE, Folder, now_ms, read_record, remove_file, replace_file, write_record,
};
use crate::point::{FirmwareFile, FirmwareFiles, Place};
use crate::pools::has_entry;
use crate::root::{Root, rename};
use crate::stamp_file::STAMP_FILE;

/// File in which a restore builds a new disk.
pub(crate) const RESTORED_FILE: &str = "restored.qcow2";
/// Beginning of the name of a folder in [`Place::SetAside`] with the disks that a restore has replaced.
pub const REPLACED_PREFIX: &str = "replaced-";
const COMMIT_FILE: &str = "restore.json";
/// Subfolder of the VM's folder that collects the replaced files.
const REPLACED_FOLDER: &str = "replaced";
/// Position of the length and the offset of the level-one table in a qcow2 header.
const L1_FIELDS_AT: u64 = 36;
/// Entries of that table for the largest disk, with a margin.
const L1_ENTRIES_MAX: usize = 1 << 22;

/// Record of a restore whose new files are complete.
#[derive(Serialize, Deserialize)]
struct Commit {
    /// Ids of the volumes that it replaces.
    volumes: Vec<String>,
    /// Names of the firmware files that the point has.
    firmware: Vec<String>,
}

fn staged(folder: &Folder, file: FirmwareFile) -> PathBuf {
    folder.path().join(format!("restored-{}", file.name()))
}

/// Returns false for a qcow2 file that is known to have no content of its own, as that of a new volume.
fn may_have_content(path: &Path) -> bool {
    match read_l1_table(path) {
        Some(table) => !crate::point::is_zeros(&table),
        None => true,
    }
}

/// Reads the level-one table of a qcow2 file, if the header describes a plausible table.
fn read_l1_table(path: &Path) -> Option<Vec<u8>> {
    let file = File::open(path).ok()?;
    let mut entries = [0; 4];
    let mut offset = [0; 8];
    file.read_exact_at(&mut entries, L1_FIELDS_AT).ok()?;
    file.read_exact_at(&mut offset, L1_FIELDS_AT + 4).ok()?;
    let entries = u32::from_be_bytes(entries) as usize;
    if !(1..=L1_ENTRIES_MAX).contains(&entries) {
        return None;
    }

    let mut table = vec![0; entries * 8];
    file.read_exact_at(&mut table, u64::from_be_bytes(offset))
        .ok()?;
    Some(table)
}

impl Root {
    /// Commits a restore whose disks are in [`RESTORED_FILE`] of their folders. The caller holds the VM's lock.
    pub(crate) fn commit_restore(
        &self,
        folder: &Folder,
        volumes: Vec<String>,
        firmware: &FirmwareFiles,
    ) -> io::Result<()> {
        for (file, content) in firmware {
            replace_file(&staged(folder, *file), content)?;
        }
        let firmware = firmware.keys().map(|file| file.name().to_owned()).collect();
        write_record(
            &folder.path().join(COMMIT_FILE),
            &Commit { volumes, firmware },
        )
    }

    /// Finishes the restore of a VM, if one is committed. It can be repeated. The caller holds the VM's lock.
    pub(crate) fn finish_restore(&self, vm: &str) -> io::Result<()> {
        let Some(folder) = self.folder(vm) else {
            return Ok(());
        };
        let record = folder.path().join(COMMIT_FILE);
        let Some(Commit { volumes, firmware }) = read_record(&record)? else {
            return Ok(());
        };

        let replaced = folder.path().join(REPLACED_FOLDER);
        for file in FirmwareFile::ALL {
            let path = folder.path().join(file.name());
            let new = staged(&folder, *file);
            let is_in_point = firmware.iter().any(|name| name == file.name());
            if is_in_point && !new.exists() {
                // An interrupted call has renamed this file already.
                continue;
            }
            if path.exists() {
                rename(&path, &replaced.join(vm).join(file.name()))?;
            }
            if is_in_point {
                rename(&new, &path)?;
            }
        }
        for volume in &volumes {
            self.replace_disk(
                &self.stored(Place::Volumes, volume)?,
                &replaced.join(volume),
            )?;
        }
        self.replace_disk(&folder, &replaced.join(vm))?;
        folder.mark_disk()?;

        if replaced.exists() {
            let name = format!("{REPLACED_PREFIX}{vm}-{}", now_ms());
            rename(&replaced, &Place::SetAside.folder(self.path()).join(name))?;
        }
        // The removal must be durable. If the record came back after a power loss, the next call would set aside
        // firmware files that a later run has created.
        remove_file(&record)?;
        File::open(folder.path())?.sync_all()
    }

    /// Gives a folder its restored disk, unless it has that already, and moves the earlier one to `replaced`.
    fn replace_disk(&self, folder: &Folder, replaced: &Path) -> io::Result<()> {
        let new = folder.path().join(RESTORED_FILE);
        let disk = folder.path().join(DISK_FILE);
        if !has_entry(&new)? {
            return Ok(());
        }
        self.files.tidy(folder.path())?;
        // The stamp goes first, because it must never describe the restored disk.
        let stamp = folder.path().join(STAMP_FILE);
        if has_entry(&stamp)? {
            rename(&stamp, &replaced.join(STAMP_FILE))?;
        }
        if has_entry(&disk)? && may_have_content(&disk) {
            rename(&disk, &replaced.join(DISK_FILE))?;
        }
        self.files.release(&disk)?;
        rename(&new, &disk)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    /// Returns a root in which the restore of the VM `a` with the volume `b` is committed.
    fn committed(path: &Path) -> Root {
        let root = Root::open(path).unwrap();
        let own = root.folder("a").unwrap();
        for folder in [&own, &root.stored(Place::Volumes, "b").unwrap()] {
            folder.create().unwrap();
            fs::write(folder.path().join(DISK_FILE), "old").unwrap();
            fs::write(folder.path().join(RESTORED_FILE), "new").unwrap();
        }
        for file in FirmwareFile::ALL {
            fs::write(own.path().join(file.name()), "old").unwrap();
        }
        let firmware = [(FirmwareFile::Variables, b"new".to_vec())].into();
        root.commit_restore(&own, vec!["b".to_owned()], &firmware)
            .unwrap();
        root
    }

    #[test]
    fn a_restore_that_ends_between_two_renames_is_finished_at_the_next_start() {
        let renames = [
            ("a/uefi-vars.fd", "a/replaced/a/uefi-vars.fd"),
            ("a/restored-uefi-vars.fd", "a/uefi-vars.fd"),
            ("a/tpm-state", "a/replaced/a/tpm-state"),
            ("volumes/b/disk.qcow2", "a/replaced/b/disk.qcow2"),
            ("volumes/b/restored.qcow2", "volumes/b/disk.qcow2"),
            ("a/disk.qcow2", "a/replaced/a/disk.qcow2"),
            ("a/restored.qcow2", "a/disk.qcow2"),
        ];
        for done in 0..=renames.len() {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            drop(committed(dir.path()));
            for (from, to) in &renames[..done] {
                rename(&path(from), &path(to)).unwrap();
            }

            Root::open(dir.path()).unwrap();

            let read = |path: PathBuf| fs::read_to_string(path).ok();
            for file in ["a/disk.qcow2", "volumes/b/disk.qcow2", "a/uefi-vars.fd"] {
                assert_eq!(read(path(file)).unwrap(), "new", "{file} after {done}");
            }
            assert_eq!(read(path("a/tpm-state")), None);
            let aside = fs::read_dir(path("set-aside")).unwrap().next().unwrap();
            let aside = aside.unwrap().path();
            for file in [
                "a/disk.qcow2",
                "b/disk.qcow2",
                "a/uefi-vars.fd",
                "a/tpm-state",
            ] {
                assert_eq!(
                    read(aside.join(file)).unwrap(),
                    "old",
                    "{file} after {done}"
                );
            }
        }
    }

    #[test]
    fn a_disk_without_content_is_not_kept() {
        let dir = tempfile::tempdir().unwrap();
        let root = committed(dir.path());
        let volume = dir.path().join("volumes/b").join(DISK_FILE);
        blixard_disks::overlay::create(&volume, 1 << 30, None).unwrap();

        root.finish_restore("a").unwrap();

        let aside = fs::read_dir(dir.path().join("set-aside")).unwrap().next();
        let aside = aside.unwrap().unwrap().path();
        assert!(aside.join("a").exists() && !aside.join("b").exists());
    }
}
