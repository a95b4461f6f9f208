//! USB and PCI devices of hosts that an admin has named for guests.
//!
//! ```text
//! record.rs    the records of devices
//! change.rs    names devices, records their problems, and checks definitions
//! refusal.rs   the refusals of this topic
//! ```
//!
//! Uses `cluster`, `vm`.

mod change;
mod record;
mod refusal;

pub use record::{
    Device, DeviceChange, DeviceDefinition, DeviceIds, Devices, PciAddress, PciGroup, UsbPort,
};

pub(crate) use change::{change_devices, changes_pci_devices, device_obstacle};
pub(crate) use refusal::DeviceRefusal;
