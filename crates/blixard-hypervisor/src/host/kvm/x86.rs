//! Test guests for x86-64, and their processor.

use kvm_bindings::{KVM_MAX_CPUID_ENTRIES, kvm_regs, kvm_segment};
use kvm_ioctls::{Cap, Kvm, VcpuFd, VmFd};

use super::context;

/// Next step on a host without the device.
pub(super) const ADVICE: &str = "turn on virtualisation (VT-x or AMD-V) in the host's firmware or, where the host is a VM \
                                 itself, nested virtualisation";

/// Test guests: name, code, and expected letters.
pub(super) const STAGES: [(&str, &[u8], &[u8]); 2] = [
    ("instructions", INSTRUCTIONS, b"pcd"),
    ("speed", SPEED, b"ab"),
];

/// Instructions that hardware executes and an interpreter in the kernel does not: SSE2, popcnt, cmpxchg16b.
const INSTRUCTIONS: &[u8] = &[
    0x66, 0x0f, 0xef, 0xc0, // pxor xmm0, xmm0
    0x66, 0x0f, 0xfe, 0xc0, // paddd xmm0, xmm0
    0xf3, 0x0f, 0xb8, 0xc1, // popcnt eax, ecx
    0xb0, b'p', 0xe6, 0xe9, // write p
    0x31, 0xc0, 0x31, 0xd2, 0x31, 0xdb, 0x31, 0xc9, // clear eax, edx, ebx, ecx
    0xf0, 0x48, 0x0f, 0xc7, 0x0c, 0x25, 0, 0x90, 0, 0, // lock cmpxchg16b [0x9000]
    0xb0, b'c', 0xe6, 0xe9, // write c
    0x48, 0xd1, 0xe0, 0x48, 0x0f, 0xaf, 0xc0, // shl rax, 1; imul rax, rax
    0xb0, b'd', 0xe6, 0xe9, 0xe6, 0xea, // write d; finish
];

/// Loop of 32 Mi iterations: 10 to 40 ms on hardware, seconds to minutes when each instruction is interpreted.
const SPEED: &[u8] = &[
    0xb0, b'a', 0xe6, 0xe9, // write a
    0xb9, 0, 0, 0, 2, // mov ecx, 0x2000000
    0xff, 0xc9, 0x75, 0xfc, // dec ecx; jnz back
    0xb0, b'b', 0xe6, 0xe9, 0xe6, 0xea, // write b; finish
];

/// Fills the guest's memory: page tables that map the first 2 MiB to themselves, a descriptor table, and the code at
/// 0x7000.
pub(super) fn load(memory: &mut [u8], code: &[u8]) {
    let mut put = |at: usize, value: u64| memory[at..at + 8].copy_from_slice(&value.to_le_bytes());
    put(0x2000, 0x3007);
    put(0x3000, 0x4007);
    put(0x4000, 0x87);
    put(0x5008, 0x00af_9b00_0000_ffff);
    put(0x5010, 0x00cf_9300_0000_ffff);
    memory[0x7000..0x7000 + code.len()].copy_from_slice(code);
}

/// Creates a processor that begins with the code.
pub(super) fn create(kvm: &Kvm, vm: &VmFd) -> Result<VcpuFd, String> {
    for capability in [
        Cap::UserMemory,
        Cap::Irqchip,
        Cap::ExtCpuid,
        Cap::SetTssAddr,
    ] {
        if !kvm.check_extension(capability) {
            return Err(format!("KVM lacks {capability:?}"));
        }
    }
    vm.set_tss_address(0xfffb_d000)
        .map_err(context("set the task state address"))?;
    vm.create_irq_chip()
        .map_err(context("create an interrupt controller"))?;
    let vcpu = vm.create_vcpu(0).map_err(context("create a processor"))?;
    let cpuid = kvm
        .get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)
        .map_err(context("ask for processor features"))?;
    vcpu.set_cpuid2(&cpuid)
        .map_err(context("set processor features"))?;
    enter_long_mode(&vcpu).map_err(context("set registers"))?;
    Ok(vcpu)
}

fn enter_long_mode(vcpu: &VcpuFd) -> Result<(), kvm_ioctls::Error> {
    let code = kvm_segment {
        limit: 0xffff_ffff,
        selector: 8,
        type_: 11,
        present: 1,
        s: 1,
        l: 1,
        g: 1,
        ..Default::default()
    };
    let data = kvm_segment {
        selector: 16,
        type_: 3,
        db: 1,
        l: 0,
        ..code
    };
    let mut registers = vcpu.get_sregs()?;
    registers.cs = code;
    for segment in [
        &mut registers.ds,
        &mut registers.es,
        &mut registers.fs,
        &mut registers.gs,
        &mut registers.ss,
    ] {
        *segment = data;
    }
    registers.gdt.base = 0x5000;
    registers.gdt.limit = 0x17;
    registers.cr3 = 0x2000;
    registers.cr4 = 0x620; // PAE, and SSE for the operating system
    registers.cr0 = 0x8005_0033; // paging, protection, native floating point
    registers.efer = 0x500; // long mode, enabled and active
    vcpu.set_sregs(&registers)?;
    vcpu.set_regs(&kvm_regs {
        rip: 0x7000,
        rsp: 0x8ff0,
        rflags: 2,
        ..Default::default()
    })
}
