//! Counts the instructions of a node in user space, with the CPU's counters.
//!
//! This calls `perf_event_open` itself, because `perf stat` cannot follow new threads without following new
//! processes. It would count the QEMU that a node starts for a migration.

use anyhow::{Context, Result, ensure};
use nix::libc;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{FromRawFd, RawFd};

/// An event of perf_event_open(2).
#[derive(Debug, Clone, Copy)]
struct Event {
    kind: u32,
    config: u64,
}

const INSTRUCTIONS: Event = Event { kind: 0, config: 1 };
const INHERIT: u64 = 1 << 1;
const EXCLUDE_KERNEL: u64 = 1 << 5;
const EXCLUDE_HYPERVISOR: u64 = 1 << 6;
/// Limits [`INHERIT`] to threads. It needs Linux 5.13.
const INHERIT_THREAD: u64 = 1 << 35;
/// Makes a read return the count, the time for which it was wanted, and the time for which the CPU has counted.
const FORMAT_WITH_TIMES: u64 = 0b11;
const FLAG_CLOSE_ON_EXEC: libc::c_ulong = 1 << 3;

/// The first version of `struct perf_event_attr`, which every kernel accepts.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    kind: u32,
    size: u32,
    config: u64,
    sample_period: u64,
    sample_type: u64,
    read_format: u64,
    flags: u64,
    wakeup_events: u32,
    breakpoint_type: u32,
    breakpoint_address: u64,
}

/// Running counters, one for each thread that existed at the start. Each includes the threads that its thread starts.
pub(super) struct Counters(Vec<File>);

impl Counters {
    /// Begins to count the instructions of a process. Fails on a machine without counters, as most VMs are.
    pub(super) fn of_instructions(pid: u32) -> Result<Self> {
        let mut counters = Vec::new();
        for thread in threads(pid)? {
            match open(INSTRUCTIONS, thread) {
                Ok(counter) => counters.push(counter),
                // The thread has ended since it was listed.
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                Err(error) => return Err(error).context("open the CPU's counter"),
            }
        }
        Ok(Self(counters))
    }

    /// Returns the count since the start.
    pub(super) fn read(&self) -> Result<u64> {
        let mut total = 0;
        for mut counter in &self.0 {
            let mut words = [[0; 8]; 3];
            counter
                .read_exact(words.as_flattened_mut())
                .context("read the CPU's counter")?;
            let [count, wanted_ns, counted_ns] = words.map(u64::from_ne_bytes);
            ensure!(
                counted_ns >= wanted_ns - wanted_ns / 100,
                "the CPU has counted for only {counted_ns} of {wanted_ns} ns: end other users of its counters, \
                 and keep the benchmark on one kind of core with taskset"
            );
            total += count;
        }
        Ok(total)
    }
}

/// Returns the ids of a process's threads.
pub(super) fn threads(pid: u32) -> Result<Vec<libc::pid_t>> {
    let folder = format!("/proc/{pid}/task");
    let mut threads = Vec::new();
    for entry in fs::read_dir(&folder).with_context(|| format!("list {folder}"))? {
        threads.push(entry?.file_name().to_string_lossy().parse()?);
    }
    Ok(threads)
}

// Neither nix nor rustix has this system call.
#[allow(unsafe_code)]
fn open(event: Event, thread: libc::pid_t) -> io::Result<File> {
    let attributes = Attributes {
        kind: event.kind,
        size: size_of::<Attributes>() as u32,
        config: event.config,
        read_format: FORMAT_WITH_TIMES,
        flags: INHERIT | INHERIT_THREAD | EXCLUDE_KERNEL | EXCLUDE_HYPERVISOR,
        ..Attributes::default()
    };
    let any_cpu: libc::c_int = -1;
    let no_group: libc::c_int = -1;

    // SAFETY: the pointer is valid during the call, and `size` tells the kernel how much it may read.
    let descriptor = unsafe {
        libc::syscall(
            libc::SYS_perf_event_open,
            &raw const attributes,
            thread,
            any_cpu,
            no_group,
            FLAG_CLOSE_ON_EXEC,
        )
    };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { File::from_raw_fd(descriptor as RawFd) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::hint::black_box;
    use std::process::Command;

    /// The kernel counts this event itself, so every machine has it.
    const PAGE_FAULTS: Event = Event { kind: 1, config: 2 };

    #[test]
    fn new_threads_are_counted_and_new_processes_are_not() {
        let this_thread = nix::unistd::gettid().as_raw();
        let counters = Counters(vec![open(PAGE_FAULTS, this_thread).unwrap()]);

        // These are 64 faults even with huge pages.
        let before = counters.read().unwrap();
        let filling = std::thread::spawn(|| drop(black_box(vec![1_u8; 128 << 20])));
        filling.join().unwrap();
        let with_thread = counters.read().unwrap();
        assert!(with_thread >= before + 64, "{before}, then {with_thread}");

        // The start of each program takes dozens of faults.
        let script = "for n in $(seq 50); do env true; done";
        let status = Command::new("sh").args(["-c", script]).status().unwrap();
        assert!(status.success());
        let faults = counters.read().unwrap() - with_thread;
        assert!(faults < 500, "{faults}");
    }
}
