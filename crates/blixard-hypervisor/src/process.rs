//! Starts guards, hypervisors and the emulators of their devices. No other file of this crate starts a program.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub(crate) use blixard_disks::tool::rights::{Account, Rights};
use blixard_disks::tool::split;
pub(crate) use blixard_disks::tool::{Converter, drain, run_tool};
use nix::sys::signal::{SigSet, Signal};
use rustix::io::FdFlags;

/// Starts a guard for a vm's folder, in a new session. The guard reports on its standard output.
#[allow(unsafe_code)]
pub(crate) fn spawn_guard(
    command: &[OsString],
    dir: &Path,
    stderr: File,
    cores: Option<&[usize]>,
) -> io::Result<Child> {
    let (program, arguments) = split(command)?;
    let mut guard = Command::new(program);
    guard
        .args(arguments)
        .arg(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(stderr);
    let affinity = cores.map(|cores| {
        let mut set = rustix::thread::CpuSet::new();
        let known = cores
            .iter()
            .filter(|core| **core < rustix::thread::CpuSet::MAX_CPU);
        known.for_each(|core| set.set(*core));
        set
    });
    // SAFETY: both are plain system calls; nothing allocates or locks between fork and exec. The call happens there
    // instead of in the guard's `main`, so that a signal to this process's group can never reach the guard.
    unsafe {
        guard.pre_exec(move || {
            nix::unistd::setsid()?;
            if let Some(set) = &affinity {
                // The call fails if an admin has confined the node to other cores. The guard then keeps those.
                let _ = rustix::thread::sched_setaffinity(None, set);
            }
            Ok(())
        });
    }
    guard.spawn()
}

/// Runs a program from one of the folders in `path` to its end.
pub(crate) fn output_with_input(
    program: &str,
    arguments: &[&str],
    path: &str,
    input: File,
) -> io::Result<std::process::Output> {
    Command::new(program)
        .args(arguments)
        .env("PATH", path)
        .stdin(input)
        .output()
}

/// Replaces this process with a new run of the same program, with the same process id and arguments. Guards and their
/// guests keep running. Returns only on failure, with the error.
pub fn reexec() -> io::Error {
    let replace = |program| {
        Command::new(program)
            .args(std::env::args_os().skip(1))
            .exec()
    };
    std::env::current_exe().map_or_else(|error| error, replace)
}

/// Starts a hypervisor as a child of the guard. Its standard input is the machine monitor, and its standard output the
/// serial console. Both are sockets without a path, so no other process can connect to them and no length limit
/// applies. The hypervisor inherits `files` with their descriptor numbers.
pub(crate) fn spawn_hypervisor(
    program: &Path,
    argv: &[String],
    monitor: OwnedFd,
    serial: OwnedFd,
    files: Vec<OwnedFd>,
    rights: &Rights,
) -> io::Result<Child> {
    confined(program, files, rights)
        .args(argv)
        .stdin(monitor)
        .stdout(serial)
        .stderr(Stdio::piped())
        .spawn()
}

/// Starts the emulator of a device, confined like a hypervisor.
pub(crate) fn spawn_emulator(
    program: &Path,
    arguments: &[&str],
    files: Vec<OwnedFd>,
    rights: &Rights,
) -> io::Result<Child> {
    confined(program, files, rights)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
}

/// Returns a command with these rights and files, whose process ends with the calling thread.
#[allow(unsafe_code)]
fn confined(program: &Path, files: Vec<OwnedFd>, rights: &Rights) -> Command {
    let guard = nix::unistd::getpid();
    let rights = rights.clone();
    let mut command = Command::new(program);
    // The hypervisor's user has no access to the vm's folder. All files that it needs are already open.
    command.current_dir("/");

    // The node's environment may hold secrets, so the hypervisor does not inherit it.
    command.env_clear().env("LC_ALL", "C");
    if let Some(path) = std::env::var_os("PATH") {
        command.env("PATH", path);
    }
    // SAFETY: between fork and exec the closure makes only plain system calls (ids, capabilities, prctl, getppid,
    // sigprocmask, fcntl). Nothing allocates, and no lock is taken. The calls must happen there: the guard keeps its
    // own user, and a child does not inherit the death signal.
    unsafe {
        command.pre_exec(move || {
            rights.apply()?;
            // The guard's allocator has switched transparent huge pages off, and guests are faster with them.
            let _ = nix::sys::prctl::set_thp_disable(false);
            // Set after the change of user, which clears it.
            nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
            if nix::unistd::getppid() != guard {
                // The guard died before the death signal was set, so no signal would ever end this process.
                return Err(nix::errno::Errno::ESRCH.into());
            }
            // A host that shuts down sends these signals to every process. They are blocked, because QEMU must keep
            // running while the guard shuts the guest down. SIGKILL still ends it.
            termination_signals().thread_set_mask()?;
            for file in &files {
                rustix::io::fcntl_setfd(file.as_fd(), FdFlags::empty())?;
            }
            Ok(())
        });
    }
    command
}

/// Signals that ask a process to end.
pub(crate) fn termination_signals() -> SigSet {
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP])
}
