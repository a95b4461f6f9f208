//! Creates volumes, and gives them to running guests or takes them away.
//!
//! The machine record lists a volume before QEMU gets it, and until QEMU has closed it. So each call can be repeated.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsFd;

use super::drives::volume_node;
use super::live::resize;
use super::machine::{Device, Machine, PluggedVolume, first_lun};
use super::nodes::DiskNode;
use super::point::running;
use super::point::stopped::{create_if_missing, sync_parents};
use super::{QemuDriver, mirror, write_log};
use crate::driver::GuestError;
use crate::folder::{DISK_FILE, Folder};
use crate::launch::{VOLUMES_MAX, Volume};
use crate::point::Place;
use crate::qmp::agent::GuestGetFsinfo;
use crate::qmp::commands::{
    AddFd, AddScsiDisk, BlockdevAdd, DeviceDel, QomList, RemoveFd, ScsiDisk,
};
use crate::sessions::{agent, monitor};
use crate::spec::BaseDisk;
use blixard_disks::overlay;

/// File of a volume while it is being copied from an image.
const COPY_FILE: &str = "copy.qcow2";
const FIXED_BUS: &str = "a guest with SATA or NVMe gets and loses volumes only at its start";

impl QemuDriver {
    pub(super) fn create_empty_volume(&self, volume: &Volume) -> io::Result<()> {
        volume.validate().map_err(io::Error::other)?;
        let folder = self.root.stored(Place::Volumes, &volume.id)?;
        create_if_missing(&self.root.files, &folder, &volume.pool, volume.bytes, None)
    }

    pub(super) fn copy_image(&self, image: &BaseDisk, volume: &Volume) -> io::Result<()> {
        volume.validate().map_err(io::Error::other)?;
        let folder = self.root.stored(Place::Volumes, &volume.id)?;
        let copy = folder.path().join(COPY_FILE);
        let path = folder.path().join(DISK_FILE);
        if crate::pools::has_entry(&path)? {
            return Ok(());
        }

        folder.create()?;
        let files = &self.root.files;
        let copied = files
            .prepare(&copy, DISK_FILE, &volume.pool)
            .and_then(|real| {
                overlay::create(&real, volume.bytes, None)?;
                overlay::fill(&real, image)
            });
        if let Err(error) = copied {
            // The next attempt replaces a file that remains.
            let _ = files.release(&copy);
            return Err(error);
        }

        crate::root::rename(&copy, &path)?;
        sync_parents(&folder)
    }

    pub(super) fn plug_all(&self, vm: &str, volumes: &[Volume]) -> Result<(), GuestError> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        let folder = self.running(vm)?;
        let mut machine = match Machine::read(&folder)? {
            Some(machine)
                if machine.devices.contains(&Device::ScsiController)
                    || !machine.disk_bus.is_virtio() =>
            {
                machine
            }
            _ => {
                return Err(GuestError::NeedsRestart(
                    "an earlier release of Blixard started the vm",
                ));
            }
        };

        for volume in volumes {
            volume.validate().map_err(io::Error::other)?;
            let known = machine
                .volumes
                .iter()
                .find(|plugged| plugged.id == volume.id);
            let plugged = match known {
                Some(plugged) => plugged.clone(),
                None if !machine.disk_bus.is_virtio() => {
                    return Err(GuestError::NeedsRestart(FIXED_BUS));
                }
                None => record(&folder, &mut machine, volume)?,
            };
            self.plug_volume(&folder, &plugged, volume.bytes)?;
        }
        Ok(())
    }

    fn plug_volume(
        &self,
        folder: &Folder,
        volume: &PluggedVolume,
        bytes: u64,
    ) -> Result<(), GuestError> {
        let name = volume.node();
        if query_node(folder, volume)?.is_none() {
            let _opening = self.root.uses.open([volume.id.as_str()]);
            let path = self
                .root
                .stored(Place::Volumes, &volume.id)?
                .path()
                .join(DISK_FILE);
            let file = OpenOptions::new().read(true).write(true).open(&path);
            let file = file
                .map_err(|error| io::Error::other(format!("open {}: {error}", path.display())))?;

            let uses_io_uring = self.can_use_io_uring();
            let mut monitor = monitor(folder)?;
            let fdset_id = DiskNode::plugged_set(volume.lun);
            // An earlier call may have left the set behind. Otherwise QEMU refuses the removal, which is harmless.
            let _ = monitor.execute(&RemoveFd { fdset_id });
            monitor.execute_with_fd(&AddFd { fdset_id }, file.as_fd())?;
            monitor.execute(&BlockdevAdd {
                node: volume_node(&name, format!("/dev/fdset/{fdset_id}"), uses_io_uring),
            })?;
        }

        let (_, present_bytes) = query_node(folder, volume)?.ok_or(GuestError::NotRunning)?;
        if present_bytes < bytes {
            mirror::end_jobs(folder)?;
            // The end of a change of pool may have given the node its other name.
            let (node_name, _) = query_node(folder, volume)?.ok_or(GuestError::NotRunning)?;
            resize(&mut monitor(folder)?, node_name, bytes)?;
        }
        let (drive, _) = query_node(folder, volume)?.ok_or(GuestError::NotRunning)?;

        let mut monitor = monitor(folder)?;
        let devices = monitor.execute(&QomList {
            path: "/machine/peripheral",
        })?;
        if !devices.iter().any(|device| device.name == name) {
            monitor.execute(&AddScsiDisk {
                disk: ScsiDisk {
                    drive,
                    ..volume.device()
                },
            })?;
        }
        Ok(())
    }

    /// Returns the folder and the machine record of a running guest, and the record's entry for `volume`. Returns
    /// `None` if the guest does not run or does not have that volume.
    fn holder(
        &self,
        vm: &str,
        volume: &str,
    ) -> Result<Option<(Folder, Machine, PluggedVolume)>, GuestError> {
        let Some(folder) = self.folder(vm) else {
            return Ok(None);
        };
        if !folder.is_locked()? {
            return Ok(None);
        }
        let Some(machine) = Machine::read(&folder)? else {
            return Ok(None);
        };
        let plugged = machine
            .volumes
            .iter()
            .find(|plugged| plugged.id == volume)
            .cloned();
        Ok(plugged.map(|plugged| (folder, machine, plugged)))
    }

    pub(super) fn mounts_of(
        &self,
        vm: &str,
        volume: &str,
    ) -> Result<Option<Vec<String>>, GuestError> {
        let holder = {
            // The check for a guard takes the folder's lock for a moment, which must not disturb a launch.
            let vm_lock = self.root.vm_lock(vm);
            let _locked = vm_lock.lock();
            self.holder(vm, volume)?
        };
        let Some((folder, machine, plugged)) = holder else {
            return Ok(Some(Vec::new()));
        };
        if !machine.disk_bus.is_virtio() {
            return Ok(None);
        }

        // An agent may also be too busy to answer, or have this command turned off.
        let Ok(Some(mut agent)) = agent(&folder) else {
            return Ok(None);
        };
        let Ok(file_systems) = agent.execute(&GuestGetFsinfo {}) else {
            return Ok(None);
        };

        let lun = i64::from(plugged.lun);
        let mut mounts = Vec::new();
        for file_system in file_systems {
            if file_system
                .disk
                .iter()
                .any(|disk| disk.bus_type == "scsi" && disk.unit == lun)
            {
                mounts.push(file_system.mountpoint);
            }
        }
        Ok(Some(mounts))
    }

    pub(super) fn unplug(&self, vm: &str, volume: &str) -> Result<(), GuestError> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        let Some((folder, mut machine, plugged)) = self.holder(vm, volume)? else {
            return Ok(());
        };
        if !machine.disk_bus.is_virtio() {
            return Err(GuestError::NeedsRestart(FIXED_BUS));
        }
        mirror::end_jobs(&folder)?;

        // An error of `device_del` is ignored, because an earlier call may have removed the device. If the device
        // stays, it keeps its block node in use, and `delete_node` fails.
        let mut monitor = monitor(&folder)?;
        let _ = monitor.execute(&DeviceDel { id: plugged.node() });
        let first = DiskNode::of_volume(&plugged);
        for node in [first, first.other()] {
            write_log::delete_filter(&mut monitor, node)?;
            running::delete_node(&mut monitor, &node.name())?;
            node.close_files(&mut monitor, &folder)?;
        }
        machine.volumes.retain(|other| other.id != volume);
        Ok(machine.write(&folder)?)
    }
}

/// Adds a volume to the machine record, with the first free logical unit.
fn record(folder: &Folder, machine: &mut Machine, volume: &Volume) -> io::Result<PluggedVolume> {
    let lun = (first_lun(machine.disk_bus)..)
        .take(VOLUMES_MAX)
        .find(|lun| machine.volumes.iter().all(|other| other.lun != *lun))
        .ok_or_else(|| io::Error::other("too many volumes"))?;
    let plugged = PluggedVolume::new(volume, lun);
    machine.volumes.push(plugged.clone());
    machine.write(folder)?;
    Ok(plugged)
}

/// Asks QEMU for the name and the size in bytes of a volume's block node, if it has that node.
fn query_node(
    folder: &Folder,
    volume: &PluggedVolume,
) -> Result<Option<(String, u64)>, GuestError> {
    Ok(DiskNode::of_volume(volume).query(&mut monitor(folder)?)?)
}
