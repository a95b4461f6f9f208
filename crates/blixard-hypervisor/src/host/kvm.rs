//! Tests whether /dev/kvm can run guests. Some hosts offer a paravirtual KVM that interprets instructions: its device
//! opens, answers and creates machines, but is too slow or incomplete. So the test runs guests of a few
//! instructions. Each has a process of its own with a limit of CPU time, because a virtual processor in an endless loop ends
//! only with its process.

#[cfg_attr(target_arch = "aarch64", path = "kvm/arm.rs")]
#[cfg_attr(target_arch = "x86_64", path = "kvm/x86.rs")]
mod processor;

use std::alloc::{Layout, alloc_zeroed};
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitCode;
use std::time::Duration;

use kvm_bindings::kvm_userspace_memory_region;
use kvm_ioctls::{Kvm, VcpuExit, VcpuFd};
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use nix::unistd::{Gid, Group};
use serde::{Deserialize, Serialize};

use crate::process;
use processor::STAGES;

/// First argument of the guard command that runs a test guest instead of a guard. The name of the guest follows.
pub(crate) const PROBE_ARGUMENT: &str = "--probe-kvm";
/// Device file of KVM.
const DEVICE: &str = "/dev/kvm";
/// CPU time limit of one test guest. A real processor needs some 20 ms. A limit on wall time would also fail a host
/// that is only busy.
const CPU_TIME_MAX: Duration = Duration::from_secs(2);
/// Signal that ends a guest at that limit.
const TOO_SLOW: Signal = Signal::SIGVTALRM;
/// Attempts of a guest that is too slow. If the host is a VM, the time for which it stalls may count as CPU time.
const ATTEMPTS: usize = 2;
/// Wall time after which a test ends without a result.
const STAGE_TIMEOUT: Duration = Duration::from_secs(30);
const MEMORY_BYTES: usize = 2 << 20;
const PAGE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of exits of a test guest. It has some twenty instructions, so more exits mean that it does not run
/// properly.
const EXITS_MAX: usize = 64;
/// Port to which a guest writes a letter at each step.
const OUTPUT_PORT: u16 = 0xe9;
/// Port to which a guest writes when it has finished.
const DONE_PORT: u16 = 0xea;
/// MMIO addresses that replace these two ports on ARM, which has no I/O ports.
const OUTPUT_ADDRESS: u64 = 0x1000_0000;
const DONE_ADDRESS: u64 = OUTPUT_ADDRESS + 1;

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
    if errno == nix::libc::EACCES
        && let Some(group) = group
        && group != 0
        && let Ok(Some(Group { name, .. })) = Group::from_gid(Gid::from_raw(group))
    {
        return format!(
            "open {DEVICE}: {error}: it belongs to the group {name}; add this user with `usermod -aG {name} USER`, then log in again"
        );
    }
    format!("open {DEVICE}: {error}")
}

/// Runs all test guests. The inner result is the reason why KVM is unusable, if it is; the outer error means that the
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

/// Returns advice for the admin of a host where KVM does not work.
pub(crate) fn advice() -> &'static str {
    if !std::path::Path::new(DEVICE).exists() {
        processor::ADVICE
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

fn context(doing: &'static str) -> impl Fn(kvm_ioctls::Error) -> String {
    move |error| format!("{doing}: {error}")
}

/// Runs `code` in 64-bit mode until it has finished, and compares the letters that it wrote.
fn run_guest(code: &[u8], expected: &[u8]) -> Result<(), String> {
    let kvm = Kvm::new().map_err(context("open /dev/kvm"))?;
    let vm = kvm.create_vm().map_err(context("create a machine"))?;
    let memory = guest_memory()?;
    processor::load(memory, code);
    let region = kvm_userspace_memory_region {
        slot: 0,
        guest_phys_addr: 0,
        memory_size: MEMORY_BYTES as u64,
        userspace_addr: memory.as_ptr() as u64,
        flags: 0,
    };
    set_memory(&vm, region).map_err(context("set its memory"))?;
    let mut vcpu = processor::create(&kvm, &vm)?;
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

#[allow(unsafe_code)]
fn guest_memory() -> Result<&'static mut [u8], String> {
    let layout =
        Layout::from_size_align(MEMORY_BYTES, PAGE_BYTES_MAX).map_err(|error| error.to_string())?;
    // SAFETY: the size of the layout is above zero. The pointer is checked before use, covers MEMORY_BYTES zeroed
    // bytes, is never freed, and no other reference to it exists.
    let memory = unsafe {
        let start = alloc_zeroed(layout);
        if start.is_null() {
            return Err("out of memory".into());
        }
        std::slice::from_raw_parts_mut(start, MEMORY_BYTES)
    };
    Ok(memory)
}

fn run_to_end(vcpu: &mut VcpuFd) -> Result<Vec<u8>, String> {
    let mut output = vec![];
    for _ in 0..EXITS_MAX {
        match vcpu.run() {
            Ok(
                VcpuExit::IoOut(OUTPUT_PORT, bytes) | VcpuExit::MmioWrite(OUTPUT_ADDRESS, bytes),
            ) => output.extend_from_slice(bytes),
            Ok(VcpuExit::IoOut(DONE_PORT, _) | VcpuExit::MmioWrite(DONE_ADDRESS, _)) => {
                return Ok(output);
            }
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
