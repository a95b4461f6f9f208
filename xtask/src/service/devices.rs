//! Tests USB and PCI passthrough and a pool with the packaged service, in an emulated host with KVM and an IOMMU.

use super::Host;
use super::kvm::{CPU, SLOW_CLOCK};
use crate::cluster::{self, Profile};
use crate::qemus::Qemu;
use crate::{dist, guest, workspace_root};
use anyhow::Result;
use std::fs;

const PACKAGES: &[&str] = &[
    "iproute2",
    "linux-image-amd64",
    "nftables",
    "qemu-system-x86",
    "qemu-utils",
];

/// The devices of the host. Its third serial port leads to QEMU's monitor, so the script can unplug the stick.
const DEVICES: &str = "\
    -device intel-iommu,intremap=on,caching-mode=on \
    -blockdev file,node-name=nvme,filename=check/nvme.raw -blockdev file,node-name=stick,filename=check/stick.raw \
    -device pcie-root-port,id=root1,chassis=1,addr=0x10 -device nvme,bus=root1,serial=NVME-1,drive=nvme \
    -device qemu-xhci,id=usb,addr=0x11 -device usb-storage,id=stick,bus=usb.0,serial=STICK-1,drive=stick \
    -chardev socket,id=wire,path=monitor.sock,server=on,wait=off -device isa-serial,chardev=wire,index=2 \
    -chardev socket,id=monitor,path=monitor.sock -qmp chardev:monitor";

/// Runs `devices.sh` in such a host.
pub(crate) fn run() -> Result<()> {
    let mut arguments = vec!["-cpu", CPU, "-smp", "3", "-m", "3G", "-no-reboot"];
    // The general kernel starts the chipset's watchdog, which does not follow the slow clock.
    arguments.extend(["-action", "watchdog=none"]);
    arguments.extend(DEVICES.split_whitespace());
    let host = Host {
        name: "devices",
        release: "trixie",
        packages: PACKAGES,
        script: include_str!("devices.sh"),
        qemu: Qemu::NEWEST.install()?.join("qemu-system-x86_64"),
        arguments: &arguments,
        kernel_arguments: &format!(
            "{SLOW_CLOCK} intel_iommu=on vfio_iommu_type1.allow_unsafe_interrupts=1"
        ),
    };
    host.run(|files| {
        for name in ["nvme", "stick"] {
            let mut content = format!("this-is-{name}").into_bytes();
            content.resize(1 << 20, 0);
            fs::write(files.join(format!("{name}.raw")), content)?;
        }
        guest::run(false, false)?;
        fs::copy(guest::busybox()?, files.join("busybox"))?;
        let program = cluster::blixard(Profile::Dev)?;
        dist::package::write_test_deb(&workspace_root(), &program, &files.join("new.deb"))
    })
}
