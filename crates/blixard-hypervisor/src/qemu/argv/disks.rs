//! Options for the disks, volumes and CD drives of a machine.

use blixard_core::DiskBus;
use blixard_core::limits::CDS_MAX;

use super::super::drives::{cd_device, cd_node, disk_node};
use super::{Builder, IO_THREAD};
use crate::qmp::drives::UncachedDisks;

/// Ports of a SATA controller. Disks get additional controllers, because the machine's built-in controller has the CD
/// drives.
const SATA_PORTS: usize = 6;

impl Builder<'_> {
    /// Adds the thread that serves the virtio disks. A microvm gets one only with KVM.
    pub(super) fn io_thread(&mut self) {
        if self.has_io_thread() {
            self.option("object", IO_THREAD);
        }
    }

    fn has_io_thread(&self) -> bool {
        let is_possible =
            !self.machine.is_microvm() || self.machine.accelerator == crate::Accelerator::Kvm;
        self.backends.allows_io_thread && is_possible && self.machine.disk_bus.is_virtio()
    }

    /// Returns the properties for the thread and the queues of a virtio device. Each kind of device has its own name for
    /// the number of queues.
    fn parallel(&self, queues_property: &str) -> String {
        let mut properties = String::new();
        if self.has_io_thread() {
            properties += ",iothread=io0";
        }
        if let Some(count) = self.machine.disk_queues {
            properties += &format!(",{queues_property}={count}");
        }
        properties
    }

    /// Returns the property that keeps the write cache of a disk off, if its guest has turned the cache off.
    fn cache_property(&self, is_uncached: impl FnOnce(&UncachedDisks) -> bool) -> &'static str {
        if self.backends.uncached.is_some_and(is_uncached) {
            return ",write-cache=off";
        }
        ""
    }

    pub(super) fn own_disk(&mut self, index: usize, is_boot_disk: bool) {
        let name = disk_node(index);
        let disk = self.backends.launch.disks.get(index);
        for node in self.drives.disk(
            &name,
            disk.and_then(|disk| disk.base.as_ref()),
            self.backends.has_open_timeout,
        ) {
            self.blockdev(&node);
        }

        let position = if self.machine.boots_cd_first {
            CDS_MAX + 1
        } else {
            0
        };
        let boot = if is_boot_disk {
            format!(",bootindex={position}")
        } else {
            String::new()
        };

        let cache = self.cache_property(|disks| disks.has_own_disk);
        match self.machine.disk_bus {
            DiskBus::Virtio => self.virtio(
                "blk",
                &format!(",drive={name}{boot}{cache}{}", self.parallel("num-queues")),
            ),
            DiskBus::Scsi => self.option(
                "device",
                format!("scsi-hd,drive={name},scsi-id=0,lun=0{boot}{cache}"),
            ),
            // No volume can have this serial number.
            _ => self.emulated_disk(&name, "DISK0", &boot),
        }
    }

    /// Adds a disk on SATA or NVMe, with the controller that it needs.
    fn emulated_disk(&mut self, node: &str, serial: &str, boot: &str) {
        let properties = format!("id={node},drive={node},serial={serial}{boot}");
        if self.machine.disk_bus == DiskBus::Nvme {
            return self.option("device", format!("nvme,{properties}"));
        }
        let controller = self.sata_disks / SATA_PORTS;
        let port = self.sata_disks % SATA_PORTS;
        if port == 0 {
            self.option("device", format!("ich9-ahci,id=sata{controller}"));
        }
        // Guests discard unused blocks only on a disk that does not rotate.
        self.option(
            "device",
            format!("ide-hd,bus=sata{controller}.{port},rotation_rate=1,{properties}"),
        );
        self.sata_disks += 1;
    }

    pub(super) fn scsi_controller(&mut self) {
        self.virtio("scsi", &self.parallel("num_queues"));
        if self.machine.disk_bus.is_virtio() {
            self.volumes();
        }
    }

    pub(super) fn volumes(&mut self) {
        let serials = short_serials(
            self.machine
                .volumes
                .iter()
                .map(|volume| volume.serial.as_str()),
        );
        for (volume, serial) in self.machine.volumes.iter().zip(serials) {
            let node = self
                .drives
                .volume(&volume.node(), &self.backends.volumes.join(&volume.id));
            self.blockdev(&node);
            if self.machine.disk_bus.is_virtio() {
                let cache = self.cache_property(|disks| disks.volumes.contains(&volume.node()));
                self.option("device", volume.device().argument() + cache);
            } else {
                self.emulated_disk(&volume.node(), &serial, "");
            }
        }
    }

    pub(super) fn cd_drive(&mut self, index: usize) {
        let image = self
            .backends
            .launch
            .cd_drives()
            .into_iter()
            .nth(index)
            .flatten();
        let position = self.drives.files.len() as u32;
        self.cd_files.push(image.is_some().then_some(position));

        // The disks are on the first target of the SCSI controller.
        let place = self.pc_or_arm("bus=ide.", "scsi-id=1,lun=");
        let mut device = format!(
            "{},id={},{place}{index},bootindex={}",
            self.pc_or_arm("ide-cd", "scsi-cd"),
            cd_device(index),
            index + 1
        );
        if let Some(image) = image {
            let name = cd_node(index, &image.path);
            let node = self.drives.image(&image).named(&name);
            self.blockdev(&node);
            device += &format!(",drive={name}");
        }
        self.option("device", device);
    }
}

/// Cuts serial numbers to the 20 characters of SATA and NVMe. Linux drops a disk whose serial number equals that of
/// another disk. So after a collision, the short form keeps the beginning and the end of the number. If that collides
/// too, it ends with the disk's position.
fn short_serials<'a>(serials: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut short: Vec<String> = Vec::new();
    for (position, serial) in serials.enumerate() {
        let end = serial
            .get(serial.len().saturating_sub(10)..)
            .unwrap_or_default();
        // No name of a volume has an underscore or a capital letter, so the last two forms cannot equal the name of
        // another volume.
        let choices = [
            format!("{serial:.20}"),
            format!("{serial:.9}_{end}"),
            format!("{serial:.17}N{position}"),
        ];
        short.extend(choices.into_iter().find(|choice| !short.contains(choice)));
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_serial_numbers_stay_distinct() {
        let serials = [
            "windows-server-2022-disk1",
            "windows-server-2022-disk2",
            "windows-server-2022-a-2022-disk2",
            "data",
        ];
        let expected = [
            "windows-server-2022-",
            "windows-s_2022-disk2",
            "windows-server-20N2",
            "data",
        ];
        assert_eq!(short_serials(serials.into_iter()), expected);
    }
}
