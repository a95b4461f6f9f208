//! Creates volumes, and gives them to running guests or takes them away.
//!
//! The machine record lists a volume before QEMU gets it, and until QEMU has closed it. So each call can be repeated.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsFd;
use std::sync::PoisonError;

use super::QemuDriver;
use super::drives::volume_node;
use super::live::resize;
use super::machine::{Device, Machine, PluggedVolume, first_lun};
use super::point::running;
use super::point::stopped::create_if_missing;
use crate::driver::GuestError;
use crate::folder::{DISK_FILE, FIRST_FILE_FD, Folder};
use crate::launch::{VOLUMES_MAX, Volume};
use crate::point::Place;
use crate::qmp::agent::GuestGetFsinfo;
use crate::qmp::commands::{
    AddFd, AddScsiDisk, BlockdevAdd, DeviceDel, QomList, QueryNamedBlockNodes, RemoveFd,
};
use crate::sessions::{agent, monitor};
use crate::spec::BaseDisk;
use blixard_disks::overlay;

/// Descriptor set of the first volume that a running guest gets. Those of points are below it.
const FIRST_SET: u32 = 2000;
/// File of a volume while it is being copied from an image.
const COPY_FILE: &str = "copy.qcow2";
const FIXED_BUS: &str = "a guest with SATA or NVMe gets and loses volumes only at its start";

impl QemuDriver {
    pub(super) fn create_empty_volume(&self, volume: &Volume) -> io::Result<()> {
        volume.validate().map_err(io::Error::other)?;
        create_if_missing(
            &self.root.stored(Place::Volumes, &volume.id)?,
            volume.bytes,
            None,
        )
    }

    pub(super) fn copy_image(&self, image: &BaseDisk, volume: &Volume) -> io::Result<()> {
        volume.validate().map_err(io::Error::other)?;
        let folder = self.root.stored(Place::Volumes, &volume.id)?;
        let copy = folder.path().join(COPY_FILE);
        let path = folder.path().join(DISK_FILE);
        if path.try_exists()? {
            return Ok(());
        }
        folder.create()?;
        let copied =
            overlay::create(&copy, volume.bytes, None).and_then(|()| overlay::fill(&copy, image));
        // The next attempt replaces a file that remains.
        copied.inspect_err(|_| drop(std::fs::remove_file(&copy)))?;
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
        let _locked = vm_lock.lock().unwrap_or_else(PoisonError::into_inner);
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
        let size = || {
            let nodes = monitor(folder)?.execute(&QueryNamedBlockNodes { flat: true })?;
            Ok::<_, GuestError>(
                nodes
                    .into_iter()
                    .find(|node| node.node_name == name)
                    .map(|node| node.image.virtual_size),
            )
        };

        if size()?.is_none() {
            let path = self
                .root
                .stored(Place::Volumes, &volume.id)?
                .path()
                .join(DISK_FILE);
            let file = OpenOptions::new().read(true).write(true).open(&path);
            let file = file
                .map_err(|error| io::Error::other(format!("open {}: {error}", path.display())))?;

            let features = self
                .options
                .program()
                .and_then(|program| self.features(&program).ok());
            let uses_io_uring = features.is_some_and(|features| features.can_use_io_uring());
            let mut monitor = monitor(folder)?;
            let fdset_id = FIRST_SET + u32::from(volume.lun);
            // QEMU refuses this unless an earlier call has left the set behind.
            let _ = monitor.execute(&RemoveFd { fdset_id });
            monitor.execute_with_fd(&AddFd { fdset_id }, file.as_fd())?;
            monitor.execute(&BlockdevAdd {
                node: volume_node(&name, format!("/dev/fdset/{fdset_id}"), uses_io_uring),
            })?;
        }
        if size()? < Some(bytes) {
            running::end_all(folder)?;
            resize(&mut monitor(folder)?, name.clone(), bytes)?;
        }

        let mut monitor = monitor(folder)?;
        if !monitor
            .execute(&QomList {
                path: "/machine/peripheral",
            })?
            .iter()
            .any(|device| device.name == name)
        {
            monitor.execute(&AddScsiDisk {
                disk: volume.device(),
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
            let _locked = vm_lock.lock().unwrap_or_else(PoisonError::into_inner);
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
        let _locked = vm_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((folder, mut machine, plugged)) = self.holder(vm, volume)? else {
            return Ok(());
        };
        if !machine.disk_bus.is_virtio() {
            return Err(GuestError::NeedsRestart(FIXED_BUS));
        }
        running::end_all(&folder)?;

        // QEMU refuses to remove what an earlier call has removed. A device that stays keeps its node, which is an error.
        let mut monitor = monitor(&folder)?;
        let _ = monitor.execute(&DeviceDel { id: plugged.node() });
        running::delete_node(&mut monitor, &plugged.node())?;

        // A volume that the guest has had from its start is in the set with the number of its descriptor.
        // Its folder was that of a replica then, if the guest has moved here.
        let path = std::path::Path::new(volume).join(DISK_FILE);
        let inherited = folder.plan().map_err(io::Error::other)?.and_then(|plan| {
            (FIRST_FILE_FD as u32..)
                .zip(plan.files)
                .find(|(_, file)| file.path.ends_with(&path))
                .map(|(fd, _)| fd)
        });
        for fdset_id in inherited
            .into_iter()
            .chain([FIRST_SET + u32::from(plugged.lun)])
        {
            let _ = monitor.execute(&RemoveFd { fdset_id });
        }

        machine.volumes.retain(|other| other.id != volume);
        Ok(machine.write(&folder)?)
    }
}
