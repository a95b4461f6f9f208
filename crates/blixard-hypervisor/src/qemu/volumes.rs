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
use super::point::stopped::create_if_missing;
use super::{QemuDriver, mirror};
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
        // The next attempt replaces a file that remains.
        copied.inspect_err(|_| drop(files.release(&copy)))?;
        crate::root::rename(&copy, &path)?;
        folder
            .path()
            .ancestors()
            .skip(1)
            .take(2)
            .try_for_each(|parent| std::fs::File::open(parent)?.sync_all())
    }

    pub(super) fn plug_all(&self, vm: &str, volumes: &[Volume]) -> Result<(), GuestError> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        let folder = self.running(vm)?;
        let machine = Machine::read(&folder)?
            .filter(|it| it.devices.contains(&Device::ScsiController) || !it.disk_bus.is_virtio());
        let mut machine = machine.ok_or(GuestError::NeedsRestart(
            "an earlier release of Blixard started the vm",
        ))?;

        for volume in volumes {
            volume.validate().map_err(io::Error::other)?;
            let plugged = match machine
                .volumes
                .iter()
                .find(|plugged| plugged.id == volume.id)
            {
                Some(plugged) => plugged.clone(),
                None if !machine.disk_bus.is_virtio() => {
                    return Err(GuestError::NeedsRestart(FIXED_BUS));
                }
                None => {
                    let mut luns = (first_lun(machine.disk_bus)..).take(VOLUMES_MAX);
                    let lun =
                        luns.find(|lun| machine.volumes.iter().all(|other| other.lun != *lun));
                    let plugged = PluggedVolume::new(
                        volume,
                        lun.ok_or_else(|| io::Error::other("too many volumes"))?,
                    );
                    machine.volumes.push(plugged.clone());
                    machine.write(&folder)?;
                    plugged
                }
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
        let present =
            || Ok::<_, GuestError>(DiskNode::of_volume(volume).query(&mut monitor(folder)?)?);
        if present()?.is_none() {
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
            // QEMU refuses this unless an earlier call has left the set behind.
            let _ = monitor.execute(&RemoveFd { fdset_id });
            monitor.execute_with_fd(&AddFd { fdset_id }, file.as_fd())?;
            monitor.execute(&BlockdevAdd {
                node: volume_node(&name, format!("/dev/fdset/{fdset_id}"), uses_io_uring),
            })?;
        }
        let node = || present()?.ok_or(GuestError::NotRunning);
        let (_, present_bytes) = node()?;
        if present_bytes < bytes {
            mirror::end_jobs(folder)?;
            let (node_name, _) = node()?;
            resize(&mut monitor(folder)?, node_name, bytes)?;
        }
        let (drive, _) = node()?;

        let mut monitor = monitor(folder)?;
        if !monitor
            .execute(&QomList {
                path: "/machine/peripheral",
            })?
            .iter()
            .any(|device| device.name == name)
        {
            monitor.execute(&AddScsiDisk {
                disk: ScsiDisk {
                    drive,
                    ..volume.device()
                },
            })?;
        }
        Ok(())
    }

    /// Returns the folder and the record of a running guest, with a volume that it has.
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
        let all = agent(&folder)
            .ok()
            .flatten()
            .and_then(|mut agent| agent.execute(&GuestGetFsinfo {}).ok());
        Ok(all.map(|all| {
            let on_it = all.into_iter().filter(|file_system| {
                file_system
                    .disk
                    .iter()
                    .any(|disk| disk.bus_type == "scsi" && disk.unit == i64::from(plugged.lun))
            });
            on_it.map(|file_system| file_system.mountpoint).collect()
        }))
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

        // QEMU refuses to remove what an earlier call has removed. A device that stays keeps its node, which is an error.
        let mut monitor = monitor(&folder)?;
        let _ = monitor.execute(&DeviceDel { id: plugged.node() });
        let first = DiskNode::of_volume(&plugged);
        for node in [first, first.other()] {
            running::delete_node(&mut monitor, &node.name())?;
            node.close_files(&mut monitor, &folder)?;
        }
        machine.volumes.retain(|other| other.id != volume);
        Ok(machine.write(&folder)?)
    }
}
