//! Tests real KVM, AppArmor and a node without root, on any machine.
//!
//! QEMU emulates AMD's virtualisation, so a Debian kernel under emulation has a real and slow `/dev/kvm`.
//! No guest has UEFI: QEMU 10.0 and 11.1 abort in `cpu_interrupt` when the emulated host runs one.

use super::Host;
use crate::cluster::{self, Profile};
use crate::qemus::Qemu;
use crate::scenarios::containers;
use crate::{dist, guest, workspace_root};
use anyhow::Result;
use std::fs;

const PACKAGES: &[&str] = &[
    "apparmor",
    "iproute2",
    "nftables",
    "ovmf",
    "qemu-system-x86",
    "qemu-utils",
    "swtpm",
];
/// Processor of the host. QEMU announces the features that it cannot emulate: `vme`, which each named model needs, and a
/// defence. With a newer model, Linux would use such features.
pub(super) const CPU: &str = "Westmere,vendor=AuthenticAMD,family=23,model=1,vme=on,x2apic=on,svm=on,npt=on,ibpb=on,rdrand=on,x-force-features=on";
/// Makes Linux take its time stamp counter for one of 16 GHz, and hides the clocks that would correct this. Time then
/// passes several times slower, in step with the emulated processor, so the deadlines of the nodes hold.
pub(super) const SLOW_CLOCK: &str =
    "tsc_early_khz=16000000 tsc=reliable nohpet pmtmr=0 no_timer_check";

/// Runs `kvm.sh` in such a host.
pub(crate) fn run() -> Result<()> {
    let host = Host {
        name: "kvm",
        release: "trixie",
        packages: PACKAGES,
        script: include_str!("kvm.sh"),
        qemu: Qemu::NEWEST.install()?.join("qemu-system-x86_64"),
        arguments: &["-cpu", CPU, "-smp", "3", "-m", "5G", "-no-reboot"],
        kernel_arguments: SLOW_CLOCK,
    };
    host.run(|files| {
        fs::copy(guest::initrd_with_agent()?, files.join("initrd"))?;
        fs::copy(guest::folder().join(guest::KERNEL), files.join("vmlinuz"))?;
        fs::write(files.join("cmdline"), blixard_lab::QUICK_BOOT)?;
        containers::write_parts(&files.join("container"))?;
        dist::package::write_test_deb(
            &workspace_root(),
            &cluster::blixard(Profile::Dev)?,
            &files.join("new.deb"),
        )
    })
}
