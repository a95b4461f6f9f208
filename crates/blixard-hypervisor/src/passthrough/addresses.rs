//! Finds the addresses that a guest needs for its PCI devices.

use blixard_core::{PciAddress, PciGroup};

use super::sysfs::{HostDevices, attribute};

/// Window for PCI devices above 4 GiB that OVMF has by default, before its versions of 2023.
const DEFAULT_WINDOW_MIB: u64 = 32 << 10;
/// Lines of the file `resource` that describe the regions of a device.
const REGIONS: usize = 6;

/// Addresses that the PCI devices of a guest need.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PciNeeds {
    /// Size of the firmware's window for their regions, if its default is too small.
    pub(crate) window_mib: Option<u64>,
    /// Width of the addresses that their IOMMU can map, if that is known.
    pub(crate) address_bits: Option<u32>,
}

fn number(text: &str) -> Option<u64> {
    u64::from_str_radix(text.trim_start_matches("0x"), 16).ok()
}

/// Returns the size of the region in a line with its first address, its last address and its flags.
fn region_bytes(line: &str) -> Option<u64> {
    let mut numbers = line.split_whitespace().map(number);
    let first = numbers.next()??;
    let last = numbers.next()??;
    if last <= first {
        return None;
    }
    Some((last - first).saturating_add(1))
}

impl HostDevices {
    pub(crate) fn needs_of(&self, groups: &[PciGroup]) -> PciNeeds {
        let addresses = groups.iter().flat_map(PciGroup::keys);
        let mib = addresses
            .clone()
            .map(|address| self.regions_bytes(address) >> 20)
            .sum::<u64>();
        // Each region is aligned to its size, and the emulated devices need room too.
        let window_mib = mib.saturating_mul(2).checked_next_power_of_two();
        PciNeeds {
            window_mib: window_mib.filter(|mib| *mib > DEFAULT_WINDOW_MIB),
            address_bits: addresses
                .filter_map(|address| self.iommu_bits(address))
                .min(),
        }
    }

    fn regions_bytes(&self, address: &PciAddress) -> u64 {
        let text = std::fs::read_to_string(self.pci_path(address).join("resource"));
        let text = text.unwrap_or_default();
        text.lines()
            .take(REGIONS)
            .filter_map(region_bytes)
            .fold(0, u64::saturating_add)
    }

    /// Returns the address width of a device's IOMMU, if that is Intel's. Only Intel's IOMMU can have fewer address
    /// bits than the CPU. Bits 16 to 21 of its capability register hold the width minus 1.
    fn iommu_bits(&self, address: &PciAddress) -> Option<u32> {
        let text = attribute(&self.pci_path(address), "iommu/intel-iommu/cap")?;
        Some((number(&text)? >> 16 & 0x3f) as u32 + 1)
    }
}
