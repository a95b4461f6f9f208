//! Flags that choose the virtual hardware of a VM.

use blixard_core::{BootDevice, CdDrive, DeviceName, DiskBus, Mebibytes, SystemUuid, VmDefinition};
use clap::Args;
use clap::builder::BoolishValueParser;

use crate::support::values;

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct HardwareFlags {
    /// Attach the disk and the volumes to this bus: virtio, scsi, sata or nvme. The last two need no virtio driver.
    /// Default: virtio.
    #[arg(long, value_name = "BUS")]
    disk_bus: Option<DiskBus>,
    /// Give the VM a CD drive with this image, or an empty one for `none`. May be repeated.
    #[arg(long = "cd", value_name = "IMAGE", value_parser = drive)]
    cds: Vec<CdDrive>,
    /// Try this device first: disk or cd. Default: disk, and the CD while no system is installed.
    #[arg(long, value_name = "DEVICE")]
    boot: Option<BootDevice>,
    /// Set the UUID that the guest reads from SMBIOS. Default: a random one.
    #[arg(long, value_name = "UUID")]
    uuid: Option<SystemUuid>,
    /// Give the VM a TPM 2.0, until --tpm=off. Its host needs swtpm.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    tpm: Option<bool>,
    /// Boot only systems that Microsoft's keys have signed, until --secure-boot=off. It implies UEFI.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    secure_boot: Option<bool>,
    /// Run the hardware clock in the host's local time, until --local-time=off. Default: UTC.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    local_time: Option<bool>,
    /// Offer the Hyper-V enlightenments, which make Windows faster, until --hyperv=off.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    hyperv: Option<bool>,
    /// Let the guest return free memory to its host, until --balloon=off. Default for a new VM: on.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    balloon: Option<bool>,
    /// Take the memory from the host's huge pages, until --huge-pages=off.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    huge_pages: Option<bool>,
    /// Let the guest run VMs of its own with KVM, until --nested=off.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    nested: Option<bool>,
    /// Give the VM a watchdog, until --watchdog=off. If the guest enables the watchdog and then hangs, the VM counts as
    /// failed, and --restart applies.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    watchdog: Option<bool>,
    /// Pass this USB or PCI device through to the VM. `blixard device add` names devices. May be repeated.
    #[arg(long = "device", value_name = "DEVICE")]
    devices: Vec<DeviceName>,
    /// Limit the guest's disk throughput, in bytes per second, as in 100M.
    #[arg(long, value_name = "SIZE", value_parser = values::mebibytes)]
    disk_bandwidth: Option<u64>,
    /// Limit the guest's disk operations per second (IOPS).
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    disk_iops: Option<u32>,
}

fn drive(text: &str) -> Result<CdDrive, String> {
    if text == "none" {
        return Ok(CdDrive::new(None));
    }
    match text.parse() {
        Ok(image) => Ok(CdDrive::new(Some(image))),
        Err(error) => Err(format!(
            "{error}; `blixard image import --data` makes an image of a file"
        )),
    }
}

impl HardwareFlags {
    /// Sets the properties whose flags were given.
    pub(super) fn edit(&self, definition: &mut VmDefinition) {
        let hardware = &mut definition.hardware;
        if !self.cds.is_empty() {
            hardware.cds.clone_from(&self.cds);
        }
        hardware.devices.extend(self.devices.iter().cloned());
        hardware.disk_bus = self.disk_bus.unwrap_or(hardware.disk_bus);
        hardware.boot = self.boot.unwrap_or(hardware.boot);
        hardware.uuid = self.uuid.or(hardware.uuid);
        hardware.tpm = self.tpm.unwrap_or(hardware.tpm);
        hardware.secure_boot = self.secure_boot.or(hardware.secure_boot);
        hardware.local_time = self.local_time.unwrap_or(hardware.local_time);
        hardware.hyperv = self.hyperv.unwrap_or(hardware.hyperv);
        hardware.balloon = self.balloon.or(hardware.balloon);
        hardware.huge_pages = self.huge_pages.unwrap_or(hardware.huge_pages);
        hardware.nested = self.nested.or(hardware.nested);
        hardware.watchdog = self.watchdog.unwrap_or(hardware.watchdog);
        hardware.disk_bandwidth = self
            .disk_bandwidth
            .map(Mebibytes)
            .or(hardware.disk_bandwidth);
        hardware.disk_iops = self.disk_iops.or(hardware.disk_iops);
    }
}
