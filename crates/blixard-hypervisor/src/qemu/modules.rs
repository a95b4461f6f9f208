//! Devices that distributions ship as modules of QEMU, in packages of their own.

use std::io;

use super::QemuDriver;
use super::features::ask;
use crate::qmp::commands::QomListTypes;
use crate::qmp::{Request, answer_in};

/// The video card of ARM guests.
pub(super) const ARM_VIDEO_CARD: &str = "virtio-gpu-pci";
/// The device through which a guest gets a USB device of its host.
pub(super) const USB_HOST: &str = "usb-host";

/// Modules, each with the end of the name that its package has in Fedora and in the RHEL family.
const PACKAGES: [(&str, &str); 2] = [
    (ARM_VIDEO_CARD, "device-display-virtio-gpu-pci"),
    (USB_HOST, "device-usb-host"),
];

/// Says that QEMU lacks a device, with the next step.
pub(super) fn describe_missing(device: &str) -> String {
    let advice = match PACKAGES.iter().find(|(name, _)| *name == device) {
        Some((_, package)) => format!("install qemu-kvm-{package}, or on Fedora qemu-{package}"),
        None => "install another build of QEMU".to_owned(),
    };
    format!("the host's QEMU lacks the device {device}: {advice}")
}

/// Returns the device that QEMU does not know, if its error is about one.
pub(super) fn missing_in(error: &str) -> Option<&str> {
    let (before, _) = error.split_once("' is not a valid device model name")?;
    before.rsplit('\'').next()
}

impl QemuDriver {
    /// Returns true if QEMU has a device. Only the presence of a device is cached: installing a module does not change
    /// QEMU's binary, so nothing else would show that a missing device has been added.
    fn has_device(&self, device: &str) -> io::Result<bool> {
        let mut known = self.known_devices.lock();
        if !known.contains(device) {
            let program = self.options.program().ok_or(io::ErrorKind::NotFound)?;
            let request = Request::named(&QomListTypes {
                implements: "device",
            });
            let types = ask(&program, &[], &[request], answer_in::<QomListTypes>)?;
            *known = types.into_iter().map(|kind| kind.name).collect();
        }
        Ok(known.contains(device))
    }

    /// Returns true if QEMU says that it lacks a device. If QEMU does not answer, a launch reports its own error.
    pub(super) fn lacks_device(&self, device: &str) -> bool {
        matches!(self.has_device(device), Ok(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_about_an_unknown_device_names_its_package() {
        let error =
            "qemu-kvm: -device virtio-gpu-pci: 'virtio-gpu-pci' is not a valid device model name";
        let advice = missing_in(error).map(describe_missing).unwrap_or_default();
        assert!(
            advice.contains("qemu-kvm-device-display-virtio-gpu-pci"),
            "{advice}"
        );
        assert_eq!(missing_in("could not open 'disk'"), None);
    }
}
