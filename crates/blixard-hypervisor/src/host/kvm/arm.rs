//! The test guest for ARM64, and its processor. No KVM for ARM64 interprets instructions, so there is no test of speed.

use kvm_bindings::kvm_vcpu_init;
use kvm_ioctls::{Kvm, VcpuFd, VmFd};

use super::context;

/// Next step on a host without the device.
pub(super) const ADVICE: &str = "use a kernel with KVM, and firmware that starts it in the mode for hypervisors (EL2); most VMs \
                                 of clouds lack that mode";

/// Test guests: name, code, and expected letters.
pub(super) const STAGES: [(&str, &[u8], &[u8]); 1] = [("instructions", INSTRUCTIONS, b"a")];

const INSTRUCTIONS: &[u8] = &[
    0x01, 0x00, 0xa2, 0xd2, // mov x1, 0x10000000
    0x20, 0x0c, 0x80, 0x52, // mov w0, 'a'
    0x20, 0x00, 0x00, 0x39, // strb w0, [x1]: write a
    0x20, 0x04, 0x00, 0x39, // strb w0, [x1, 1]: finish
];

/// Puts the code at address 0, where a new processor begins.
pub(super) fn load(memory: &mut [u8], code: &[u8]) {
    memory[..code.len()].copy_from_slice(code);
}

pub(super) fn create(_: &Kvm, vm: &VmFd) -> Result<VcpuFd, String> {
    let vcpu = vm.create_vcpu(0).map_err(context("create a processor"))?;
    let mut kind = kvm_vcpu_init::default();
    vm.get_preferred_target(&mut kind)
        .map_err(context("ask for the kind of processor"))?;
    vcpu.vcpu_init(&kind)
        .map_err(context("set up the processor"))?;
    Ok(vcpu)
}
