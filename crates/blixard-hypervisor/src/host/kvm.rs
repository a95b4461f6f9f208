//! Tests whether /dev/kvm can run guests. Some hosts offer a paravirtual KVM that interprets instructions: its device
//! opens, answers and creates machines, but is too slow or incomplete. So the test runs two guests of a few
//! instructions. Each has a process of its own with a limit of CPU time, because a virtual processor in an endless loop ends
//! only with its process.

use std::alloc::{Layout, alloc_zeroed};
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitCode;
use std::time::Duration;

use kvm_bindings::{KVM_MAX_CPUID_ENTRIES, kvm_regs, kvm_segment, kvm_userspace_memory_region};
use kvm_ioctls::{Cap, Kvm, VcpuExit, VcpuFd};
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use nix::unistd::{Gid, Group};
use serde::{Deserialize, Serialize};

use crate::process;

/// First argument of the guard command that runs a test guest instead of a guard. The name of the guest follows.
pub(crate) const PROBE_ARGUMENT: &str = "--probe-kvm";
/// Device file of KVM.
const DEVICE: &str = "/dev/kvm";
/// CPU time of one test guest. A real processor needs some 20 ms. Wall time would condemn a host that is only busy.
const CPU_TIME_MAX: Duration = Duration::from_secs(2);
/// Signal that ends a guest at that limit.
const TOO_SLOW: Signal = Signal::SIGVTALRM;
/// Attempts of a guest that is too slow. If the host is a VM, the time for which it stalls may count as CPU time.
const ATTEMPTS: usize = 2;
/// Wall time after which a test ends without a result.
const STAGE_TIMEOUT: Duration = Duration::from_secs(30);
const MEMORY_BYTES: usize = 2 << 20;
/// Maximum number of exits of a test guest. It has some twenty instructions, so more exits mean that it does not run
/// properly.
const EXITS_MAX: usize = 64;
/// Port to which a guest writes a letter at each step.
const OUTPUT_PORT: u16 = 0xe9;
/// Port to which a guest writes when it has finished.
const DONE_PORT: u16 = 0xea;

/// Test guests: name, code, and expected letters.
const STAGES: [(&str, &[u8], &[u8]); 2] = [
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

/// Identity of the device file. It changes when the kernel module is loaded again or the permissions change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Device {
    inode: u64,
    changed_s: i64,
    changed_ns: i64,
}

/// Opens the device, which takes microseconds. The error is the reason why this process cannot.
pub(crate) fn open() -> Result<Device, String> {
    Kvm::new().map_err(|error| {
        let group = std::fs::metadata(DEVICE).ok().map(|meta| meta.gid());
        closed(error.errno(), &error.to_string(), group)
    })?;
    let meta = std::fs::metadata(DEVICE)
        .map_err(|error| format!("read the metadata of {DEVICE}: {error}"))?;
    Ok(Device {
        inode: meta.ino(),
        changed_s: meta.ctime(),
        changed_ns: meta.ctime_nsec(),
    })
}

/// Returns the reason why the device does not open. For a permission error it names the group that has access; `group`
/// is the id of the device's group.
fn closed(errno: i32, error: &str, group: Option<u32>) -> String {
    // Membership in root's group could allow too much elsewhere.
    let group = group.filter(|group| errno == nix::libc::EACCES && *group != 0);
    let group = group.and_then(|group| Group::from_gid(Gid::from_raw(group)).ok().flatten());
    match group {
        Some(Group { name, .. }) => format!(
            "open {DEVICE}: {error}: it belongs to the group {name}; add this user with `usermod -aG {name} USER`, then log in again"
        ),
        None => format!("open {DEVICE}: {error}"),
    }
}

/// Runs both guests. The inner result is the reason why KVM is unusable, if it is; the outer error means that the
/// guests could not be tested.
pub(crate) fn probe(guard_command: &[OsString]) -> io::Result<Result<(), String>> {
    for (name, ..) in STAGES {
        let mut command = guard_command.to_vec();
        command.extend([PROBE_ARGUMENT.into(), name.into()]);
        if let Err(detail) = probe_stage(&command)? {
            return Ok(Err(format!("{name} probe: {detail}")));
        }
    }
    Ok(Ok(()))
}

fn probe_stage(command: &[OsString]) -> io::Result<Result<(), String>> {
    for _ in 0..ATTEMPTS {
        let output = process::run_tool(command, &[], STAGE_TIMEOUT)?;
        match output.status.signal() {
            None if output.status.success() => return Ok(Ok(())),
            Some(signal) if signal == TOO_SLOW as i32 => {}
            Some(nix::libc::SIGKILL) => return Err(io::Error::other("the test of KVM was killed")),
            _ => return Ok(Err(format!("{} ({})", output.stderr, output.status))),
        }
    }
    Ok(Err(
        "this KVM interprets instructions, and is slower than emulation".to_owned(),
    ))
}

/// Returns the next step on a host where KVM does not work.
pub(crate) fn advice() -> &'static str {
    if !std::path::Path::new(DEVICE).exists() {
        "turn on virtualisation (VT-x or AMD-V) in the host's firmware or, where the host is a VM itself, nested \
         virtualisation"
    } else if open().is_err() {
        "give the node permission to open /dev/kvm"
    } else {
        "see `dmesg`, and end other hypervisors on this host; where the host is a VM itself, ask its provider for nested \
         virtualisation"
    }
}

/// Has the kernel end this process when it has used the CPU time of a test guest.
fn limit_cpu_time() -> nix::Result<Timer> {
    let event = SigEvent::new(SigevNotify::SigevSignal {
        signal: TOO_SLOW,
        si_value: 0,
    });
    let mut timer = Timer::new(ClockId::CLOCK_PROCESS_CPUTIME_ID, event)?;
    timer.set(
        Expiration::OneShot(CPU_TIME_MAX.into()),
        TimerSetTimeFlags::empty(),
    )?;
    Ok(timer)
}

/// Runs one test guest, as the main function of its process.
pub(crate) fn run_stage(stage: Option<&OsStr>) -> ExitCode {
    let known = STAGES
        .iter()
        .find(|(name, ..)| stage == Some(OsStr::new(name)));
    let result = match known {
        Some((_, code, expected)) => run_guest(code, expected),
        None => Err("there is no such probe".to_owned()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(detail) => {
            // The exit code reports the failure even if this text is lost.
            let _ = std::io::stderr().write_all(detail.as_bytes());
            ExitCode::FAILURE
        }
    }
}

/// Runs `code` in 64-bit mode until it has finished, and compares the letters that it wrote.
fn run_guest(code: &[u8], expected: &[u8]) -> Result<(), String> {
    let context = |doing: &'static str| move |error: kvm_ioctls::Error| format!("{doing}: {error}");
    let kvm = Kvm::new().map_err(context("open /dev/kvm"))?;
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
    let vm = kvm.create_vm().map_err(context("create a machine"))?;
    let memory = guest_memory(code)?;
    let region = kvm_userspace_memory_region {
        slot: 0,
        guest_phys_addr: 0,
        memory_size: MEMORY_BYTES as u64,
        userspace_addr: memory.as_ptr() as u64,
        flags: 0,
    };
    set_memory(&vm, region).map_err(context("set its memory"))?;
    vm.set_tss_address(0xfffb_d000)
        .map_err(context("set the task state address"))?;
    vm.create_irq_chip()
        .map_err(context("create an interrupt controller"))?;
    let mut vcpu = vm.create_vcpu(0).map_err(context("create a processor"))?;
    let cpuid = kvm
        .get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)
        .map_err(context("ask for processor features"))?;
    vcpu.set_cpuid2(&cpuid)
        .map_err(context("set processor features"))?;
    enter_long_mode(&vcpu).map_err(context("set registers"))?;
    let _timer = limit_cpu_time().map_err(|error| format!("set a timer: {error}"))?;
    let output = run_to_end(&mut vcpu)?;
    if output == expected {
        Ok(())
    } else {
        Err(format!(
            "the guest wrote {:?}",
            String::from_utf8_lossy(&output)
        ))
    }
}

#[allow(unsafe_code)]
fn set_memory(
    vm: &kvm_ioctls::VmFd,
    region: kvm_userspace_memory_region,
) -> Result<(), kvm_ioctls::Error> {
    // SAFETY: the region is memory of exactly this size and page alignment. It is leaked, so it outlives the machine,
    // and after this call only the guest reads or writes it.
    unsafe { vm.set_user_memory_region(region) }
}

/// Creates the guest's memory: page tables that map the first 2 MiB to themselves, a descriptor table, and the code at
/// 0x7000.
#[allow(unsafe_code)]
fn guest_memory(code: &[u8]) -> Result<&'static mut [u8], String> {
    let layout = Layout::from_size_align(MEMORY_BYTES, 4096).map_err(|error| error.to_string())?;
    // SAFETY: the size of the layout is above zero. The pointer is checked before use, covers MEMORY_BYTES zeroed
    // bytes, is never freed, and no other reference to it exists.
    let memory = unsafe {
        let start = alloc_zeroed(layout);
        if start.is_null() {
            return Err("out of memory".into());
        }
        std::slice::from_raw_parts_mut(start, MEMORY_BYTES)
    };
    let mut put = |at: usize, value: u64| memory[at..at + 8].copy_from_slice(&value.to_le_bytes());
    put(0x2000, 0x3007);
    put(0x3000, 0x4007);
    put(0x4000, 0x87);
    put(0x5008, 0x00af_9b00_0000_ffff);
    put(0x5010, 0x00cf_9300_0000_ffff);
    memory[0x7000..0x7000 + code.len()].copy_from_slice(code);
    Ok(memory)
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

fn run_to_end(vcpu: &mut VcpuFd) -> Result<Vec<u8>, String> {
    let mut output = vec![];
    for _ in 0..EXITS_MAX {
        match vcpu.run() {
            Ok(VcpuExit::IoOut(OUTPUT_PORT, bytes)) => output.extend_from_slice(bytes),
            Ok(VcpuExit::IoOut(DONE_PORT, _)) => return Ok(output),
            Ok(other) => return Err(format!("unexpected exit of the guest: {other:?}")),
            Err(error)
                if error.errno() == nix::libc::EINTR || error.errno() == nix::libc::EAGAIN => {}
            Err(error) => return Err(format!("run the guest: {error}")),
        }
    }
    Err("the guest exits too often".into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_the_cpu_time_of_a_guest_counts_against_kvm() {
        let stage = |script: &str| probe_stage(&["sh", "-c", script].map(OsString::from));
        // This process stands for one on a host that stalls.
        assert_eq!(stage("sleep 2.5").unwrap(), Ok(()));
        assert!(
            stage("kill -VTALRM $$")
                .unwrap()
                .unwrap_err()
                .contains("slower")
        );
        assert!(stage("kill -KILL $$").is_err(), "no result");
    }

    #[test]
    fn the_group_that_may_open_the_device_is_named() {
        let group = Group::from_name("tty")
            .unwrap()
            .expect("every Linux has this group")
            .gid
            .as_raw();
        let denied = nix::libc::EACCES;
        let missing = nix::libc::ENOENT;
        assert!(closed(denied, "denied", Some(group)).contains("usermod -aG tty USER"));
        for (errno, group) in [(denied, Some(0)), (denied, None), (missing, Some(group))] {
            assert_eq!(closed(errno, "no", group), "open /dev/kvm: no");
        }
    }
}
