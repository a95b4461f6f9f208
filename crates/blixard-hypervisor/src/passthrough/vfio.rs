//! Takes an IOMMU group from the drivers of the host, and gives it back.
//!
//! A file in `vfio/` of the root folder records each PCI function before it is taken. So a later process of the node
//! can give the function back. A function that an admin has bound to VFIO has no such file, and is left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use blixard_core::{PciAddress, PciGroup};

use super::pci::VFIO_DRIVER;
use super::sysfs::{ALLOW_ADVICE, HostDevices, linked_name, names_in};
use crate::folder::Folder;

/// The PCI functions that this driver has taken.
pub(crate) struct Vfio {
    host: HostDevices,
    records: PathBuf,
    /// Changes of drivers that have not ended in time. The kernel holds the lock of each such device.
    stalled: BTreeMap<PciAddress, mpsc::Receiver<io::Result<()>>>,
    rebind_time_max: Duration,
}

/// Time in which a driver has to let go of a device. NVIDIA's driver waits for as long as any process has its card open.
const REBIND_TIME_MAX: Duration = Duration::from_secs(30);

/// Binds a PCI function to a driver. If `driver` is empty, the kernel chooses the host's usual driver.
fn rebind(host: &HostDevices, address: &PciAddress, driver: &str) -> io::Result<()> {
    let path = host.pci_path(address);
    write(&path.join("driver_override"), &format!("{driver}\n"))?;

    let is_giving_back = driver.is_empty();
    let is_in_the_way = match host.driver_of(address) {
        Some(present) if present == VFIO_DRIVER => is_giving_back,
        Some(_) => !is_giving_back,
        None => false,
    };
    if is_in_the_way {
        write(&path.join("driver/unbind"), address.as_str())?;
    }
    write(&host.sys("bus/pci/drivers_probe"), address.as_str())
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
            stalled: BTreeMap::new(),
            rebind_time_max: REBIND_TIME_MAX,
        }
    }

    /// Gives a group to VFIO, unless the host or another guest uses it. Returns the file through which QEMU opens it.
    pub(crate) fn take(&mut self, named: &PciGroup) -> io::Result<PathBuf> {
        let host = &self.host.clone();
        let group = host.same_group(named)?;
        host.check_can_take(&group)?;
        host.check_group_unused(&group)?;
        if !host.sys("bus/pci/drivers").join(VFIO_DRIVER).exists() {
            let loaded = crate::devices::run("modprobe", "kmod", &[VFIO_DRIVER], "");
            loaded.map_err(|error| io::Error::other(format!("load {VFIO_DRIVER}: {error}")))?;
        }

        for address in group.functions.keys() {
            if host.is_bound_to_vfio(address) {
                continue;
            }
            Folder::new(self.records.clone()).create()?;
            File::create(self.records.join(address.as_str()))?;
            self.rebind(address, VFIO_DRIVER)?;
            if !host.is_bound_to_vfio(address) {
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

    /// Runs [`rebind`] with a time limit. No write to sysfs can be cancelled, so its thread stays until the driver lets go.
    fn rebind(&mut self, address: &PciAddress, driver: &'static str) -> io::Result<()> {
        let is_still_stalled = self
            .stalled
            .get(address)
            .is_some_and(|earlier| matches!(earlier.try_recv(), Err(mpsc::TryRecvError::Empty)));
        if !is_still_stalled {
            self.stalled.remove(address);
            let (sender, result) = mpsc::channel();
            let host = self.host.clone();
            let own = address.clone();
            let thread = std::thread::Builder::new().name("rebind".to_owned());
            thread.spawn(move || sender.send(rebind(&host, &own, driver)))?;
            if let Ok(result) = result.recv_timeout(self.rebind_time_max) {
                return result;
            }
            self.stalled.insert(address.clone(), result);
        }
        let text = format!(
            "the host's driver does not let go of {address}: end the programs that use the device, such as a desktop or nvidia-persistenced"
        );
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    }

    #[cfg(test)]
    pub(super) fn with_time_limit(self, rebind_time_max: Duration) -> Self {
        Self {
            rebind_time_max,
            ..self
        }
    }

    /// Gives all recorded functions back to the host's drivers, except those in `kept` and those that a guest has open.
    pub(crate) fn give_back(&mut self, kept: &BTreeSet<PciAddress>) -> io::Result<()> {
        for name in names_in(&self.records) {
            let Ok(address) = name.parse::<PciAddress>() else {
                continue;
            };
            if kept.contains(&address) {
                continue;
            }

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
