//! Finds the PCI devices of this host, and their IOMMU groups.

use std::io;
use std::path::{Path, PathBuf};

use blixard_core::{DeviceIds, PciAddress, PciGroup};
use rustix::fs::Access;

use super::sysfs::{ALLOW_ADVICE, FoundDevice, HostDevices, attribute, linked_name, names_in};

pub(super) const VFIO_DRIVER: &str = "vfio-pci";

/// Beginnings of the class codes of all bridges, and of those that only lead to another bus.
const BRIDGE: &str = "0x06";
const BUS_BRIDGE: &str = "0x0604";

/// Kinds of devices, by the beginnings of their class codes.
const KINDS: &[(&str, &str)] = &[
    ("0x0106", "SATA controller"),
    ("0x0108", "NVMe controller"),
    ("0x01", "disk controller"),
    ("0x02", "network card"),
    ("0x03", "video card"),
    ("0x04", "sound or video device"),
    ("0x0c03", "USB controller"),
    ("0x12", "accelerator"),
];

/// Files with the names of products, in the families of Debian and of Red Hat.
const NAME_FILES: [&str; 2] = ["usr/share/misc/pci.ids", "usr/share/hwdata/pci.ids"];

/// IOMMU group as the host has it now.
pub(super) struct IommuGroup {
    /// The kernel's number, which may change with each boot.
    pub(super) number: String,
    pub(super) functions: PciGroup,
}

impl HostDevices {
    pub(super) fn pci_path(&self, address: &PciAddress) -> PathBuf {
        self.sys("bus/pci/devices").join(address.as_str())
    }

    pub(super) fn driver_of(&self, address: &PciAddress) -> Option<String> {
        linked_name(&self.pci_path(address), "driver")
    }

    pub(super) fn is_bound_to_vfio(&self, address: &PciAddress) -> bool {
        self.driver_of(address).as_deref() == Some(VFIO_DRIVER)
    }

    fn ids_of(&self, address: &PciAddress) -> Option<DeviceIds> {
        ids_in(&self.pci_path(address))
    }

    /// Describes a device whose PCI domain has five digits, as unusable. Intel's Volume Management Device (VMD) creates
    /// such domains for its drives. Returns `None` for a bridge.
    fn behind_vmd(&self, name: &str) -> Option<FoundDevice> {
        let path = self.sys("bus/pci/devices").join(name);
        if attribute(&path, "class")?.starts_with(BRIDGE) {
            return None;
        }
        Some(FoundDevice {
            pci: None,
            port: None,
            ids: ids_in(&path)?,
            serial: None,
            description: format!("device {name}"),
            obstacle: Some(
                "it is behind Intel VMD, which does not let a guest have it: turn VMD off in the host's firmware".to_owned(),
            ),
        })
    }

    fn class_of(&self, address: &PciAddress) -> String {
        attribute(&self.pci_path(address), "class").unwrap_or_default()
    }

    pub(super) fn check_iommu(&self) -> io::Result<()> {
        if !names_in(&self.sys("kernel/iommu_groups")).is_empty() {
            return Ok(());
        }
        Err(io::Error::other(
            "the host has no IOMMU: turn on VT-d or AMD-Vi in its firmware, and on Intel add intel_iommu=on to the \
             kernel's arguments",
        ))
    }

    /// Returns the IOMMU group of a device. Fails if the group has a member that the host needs.
    pub(super) fn group_of(&self, address: &PciAddress) -> io::Result<IommuGroup> {
        let path = self.pci_path(address);
        if !path.exists() {
            return Err(io::Error::other(format!(
                "the host has no PCI device {address}"
            )));
        }
        if self.class_of(address).starts_with(BRIDGE) {
            return Err(io::Error::other(format!(
                "{address} is a bridge: choose a device behind it"
            )));
        }
        self.check_iommu()?;
        let number = linked_name(&path, "iommu_group");
        let number =
            number.ok_or_else(|| io::Error::other(format!("{address} is in no IOMMU group")))?;

        let mut functions = PciGroup::new();
        for name in names_in(&path.join("iommu_group/devices")) {
            let member: PciAddress = name.parse().map_err(|_| needed_by_host(&name))?;
            let class = self.class_of(&member);
            if class.starts_with(BRIDGE) {
                // VFIO accepts a bridge without a driver, such as AMD's dummy host bridge, and the bridges to other buses.
                if !class.starts_with(BUS_BRIDGE) && self.driver_of(&member).is_some() {
                    return Err(needed_by_host(&name));
                }
                continue;
            }
            let ids = self.ids_of(&member).ok_or_else(|| needed_by_host(&name))?;
            functions.insert(member, ids);
        }
        Ok(IommuGroup { number, functions })
    }

    /// Returns the present IOMMU group of a named device. Fails if its members differ from `named`, which was recorded
    /// when the device got its name.
    pub(super) fn same_group(&self, named: &PciGroup) -> io::Result<IommuGroup> {
        let first = named
            .keys()
            .next()
            .ok_or_else(|| io::Error::other("the group is empty"))?;
        let group = self.group_of(first)?;
        if group.functions != *named {
            return Err(io::Error::other(format!(
                "the hardware at {first} has changed since it was named: name it again with `blixard device add`"
            )));
        }
        Ok(group)
    }

    pub(super) fn check_group_unused(&self, group: &IommuGroup) -> io::Result<()> {
        for address in group.functions.keys() {
            let checked = self.check_unused(&self.pci_path(address));
            checked.map_err(|error| io::Error::other(format!("{address}: {error}")))?;
        }
        Ok(())
    }

    /// Checks that this process may change the drivers of devices.
    pub(super) fn check_can_bind(&self) -> io::Result<()> {
        rustix::fs::access(self.sys("bus/pci/drivers_probe"), Access::WRITE_OK).map_err(|error| {
            io::Error::other(format!(
                "the node may not change the drivers of devices ({error}): {ALLOW_ADVICE}"
            ))
        })
    }

    /// Checks that this process may change drivers, unless an admin has given the whole group to VFIO.
    pub(super) fn check_can_take(&self, group: &IommuGroup) -> io::Result<()> {
        if group
            .functions
            .keys()
            .all(|address| self.is_bound_to_vfio(address))
        {
            return Ok(());
        }
        self.check_can_bind()
    }

    pub(super) fn list_pci(&self) -> Vec<FoundDevice> {
        let product_list = NAME_FILES
            .iter()
            .find_map(|file| std::fs::read_to_string(self.root.join(file)).ok());
        names_in(&self.sys("bus/pci/devices"))
            .iter()
            .filter_map(|name| self.describe_pci(name, product_list.as_deref()))
            .collect()
    }

    /// Describes a device by its name in sysfs, unless it is a bridge.
    fn describe_pci(&self, name: &str, product_list: Option<&str>) -> Option<FoundDevice> {
        let Ok(address) = name.parse::<PciAddress>() else {
            return self.behind_vmd(name);
        };
        let class = self.class_of(&address);
        if class.starts_with(BRIDGE) {
            return None;
        }
        let ids = self.ids_of(&address)?;

        let mut description = kind_of(&class).to_owned();
        if let Some(list) = product_list
            && let Some(product) = product_name(list, &ids)
        {
            description += &format!(" {product}");
        }
        if attribute(&self.pci_path(&address), "boot_vga").as_deref() == Some("1") {
            description += " (the host's boot display: the host loses its screen)";
        }

        let checked = self.group_of(&address).and_then(|group| {
            self.check_can_take(&group)?;
            self.check_group_unused(&group)
        });
        Some(FoundDevice {
            pci: Some(address),
            port: None,
            ids,
            serial: None,
            description,
            obstacle: checked.err().map(|error| error.to_string()),
        })
    }
}

fn needed_by_host(member: &str) -> io::Error {
    io::Error::other(format!(
        "its IOMMU group also has {member}, which the host needs: put the card into another slot"
    ))
}

fn kind_of(class: &str) -> &'static str {
    match KINDS.iter().find(|(code, _)| class.starts_with(code)) {
        Some((_, kind)) => kind,
        None => "device",
    }
}

fn ids_in(device: &Path) -> Option<DeviceIds> {
    let [vendor, product] = ["vendor", "device"].map(|name| attribute(device, name));
    format!("{}:{}", vendor?, product?)
        .replace("0x", "")
        .parse()
        .ok()
}

/// Finds a product in a list in which each vendor begins a line, and its products follow after a tab.
fn product_name<'a>(list: &'a str, ids: &DeviceIds) -> Option<&'a str> {
    let (vendor, product) = ids.as_str().split_once(':')?;
    let lines = list
        .lines()
        .skip_while(|line| !line.starts_with(vendor))
        .skip(1);
    let mut own = lines.take_while(|line| line.starts_with(['\t', '#']));
    own.find_map(|line| line.strip_prefix('\t')?.strip_prefix(product))
        .map(str::trim)
}
