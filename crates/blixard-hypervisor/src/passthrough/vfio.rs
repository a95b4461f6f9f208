//! Takes an IOMMU group from the drivers of the host, and gives it back.
//!
//! A file in `vfio/` of the root folder records each function before it is taken. So a later process gives it back, and
//! leaves those alone that an admin has given to VFIO.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use blixard_core::{PciAddress, PciGroup};

use super::pci::VFIO_DRIVER;
use super::sysfs::{ALLOW_ADVICE, HostDevices, linked_name, names_in};
use crate::folder::Folder;

/// The PCI functions that this driver has taken.
pub(crate) struct Vfio {
    host: HostDevices,
    records: PathBuf,
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    let written = fs::write(path, text);
    written.map_err(|error| io::Error::other(format!("write {}: {error}", path.display())))
}

impl Vfio {
    pub(crate) fn new(host: HostDevices, root: &Path) -> Self {
        Self {
            host,
            records: root.join("vfio"),
        }
    }

    /// Gives a group to VFIO, unless the host or another guest uses it. Returns the file through which QEMU opens it.
    pub(crate) fn take(&self, named: &PciGroup) -> io::Result<PathBuf> {
        let host = &self.host;
        let group = host.same_group(named)?;
        host.check_can_take(&group)?;
        host.check_group_unused(&group)?;
        if !host.sys("bus/pci/drivers").join(VFIO_DRIVER).exists() {
            let loaded = crate::devices::run("modprobe", "kmod", &[VFIO_DRIVER], "");
            loaded.map_err(|error| io::Error::other(format!("load {VFIO_DRIVER}: {error}")))?;
        }

        for address in group.functions.keys() {
            if host.driver_of(address).as_deref() == Some(VFIO_DRIVER) {
                continue;
            }
            Folder::new(self.records.clone()).create()?;
            File::create(self.records.join(address.as_str()))?;
            self.rebind(address, VFIO_DRIVER)?;
            if host.driver_of(address).as_deref() != Some(VFIO_DRIVER) {
                return Err(io::Error::other(format!(
                    "{VFIO_DRIVER} refuses {address}: see the host's `dmesg`"
                )));
            }
        }

        let file = host.dev("vfio").join(&group.number);
        match File::open(&file) {
            Ok(_) => Ok(file),
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Err(io::Error::other(
                "another guest still has it, until that guest is stopped or restarted",
            )),
            Err(error) => Err(io::Error::other(format!(
                "open {} ({error}): {ALLOW_ADVICE}",
                file.display()
            ))),
        }
    }

    /// Gives a function to a driver. Without a name, the kernel chooses one.
    fn rebind(&self, address: &PciAddress, driver: &str) -> io::Result<()> {
        let path = self.host.pci_path(address);
        write(&path.join("driver_override"), &format!("{driver}\n"))?;
        let present = self.host.driver_of(address);
        let is_in_the_way = present.is_some_and(|it| (it == VFIO_DRIVER) == driver.is_empty());
        if is_in_the_way {
            write(&path.join("driver/unbind"), address.as_str())?;
        }
        write(&self.host.sys("bus/pci/drivers_probe"), address.as_str())
    }

    /// Gives all recorded functions back, except these and those that a guest has.
    pub(crate) fn give_back(&self, kept: &BTreeSet<PciAddress>) -> io::Result<()> {
        let recorded = names_in(&self.records)
            .into_iter()
            .filter_map(|it| it.parse().ok());
        for address in recorded.filter(|it| !kept.contains(it)) {
            let path = self.host.pci_path(&address);
            if let Some(number) = linked_name(&path, "iommu_group") {
                // The kernel would wait until the guest lets go of the device.
                let opened = File::open(self.host.dev("vfio").join(number)).map(drop);
                if opened.is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy) {
                    continue;
                }
                self.rebind(&address, "")?;
            }
            fs::remove_file(self.records.join(address.as_str()))?;
        }
        Ok(())
    }
}
