//! Starts all processes of this crate. No other file does.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use rustix::io::FdFlags;
use rustix::thread::{CapabilitySet, CapabilitySets, Gid, Uid, UnshareFlags};

/// Interval at which a tool with a time limit is checked.
const TOOL_POLL: Duration = Duration::from_millis(5);
/// Maximum output of a tool that is kept. The tools in use print little.
const TOOL_OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of supplementary groups. A hypervisor needs at most one, that of /dev/kvm. The list is on the stack,
/// because nothing may allocate between fork and exec.
const ACCOUNT_GROUPS_MAX: usize = 4;
/// Id of the user and group that own no files.
const UNPRIVILEGED_ID: u32 = 65_534;

/// Starts a guard for a vm's folder, in a new session. The guard reports on its standard output.
#[allow(unsafe_code)]
pub(crate) fn spawn_guard(command: &[OsString], dir: &Path, stderr: File) -> io::Result<Child> {
    let (program, arguments) = split(command)?;
    let mut guard = Command::new(program);
    guard
        .args(arguments)
        .arg(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(stderr);
    // SAFETY: setsid is a plain system call; nothing allocates or locks between fork and exec. The call happens there
    // instead of in the guard's `main`, so that a signal to this process's group can never reach the guard.
    unsafe {
        guard.pre_exec(|| {
            nix::unistd::setsid()?;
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

/// User that a hypervisor runs as. Its group has the same id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) id: u32,
    pub(crate) groups: Vec<u32>,
}

/// Rights of a hypervisor. It has no capability except the one that is selected here, even if it runs as root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rights {
    /// User to switch to; absent means the guard's own user.
    pub(crate) account: Option<Account>,
    /// True when it may listen on ports below 1024.
    pub(crate) keeps_bind: bool,
}

impl Rights {
    /// Returns the rights of a tool that needs none.
    pub(crate) fn of_tool() -> Self {
        let account = Converter::changes_user().then(|| Account {
            id: UNPRIVILEGED_ID,
            groups: vec![],
        });
        Self {
            account,
            keeps_bind: false,
        }
    }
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
            apply_rights(&rights)?;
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

/// Gives this process the selected rights and permanently removes all others. It calls the kernel directly, for one
/// thread: only one exists between fork and exec, and the functions of the C library would take locks.
fn apply_rights(rights: &Rights) -> io::Result<()> {
    let bind = CapabilitySet::NET_BIND_SERVICE;
    let kept = if rights.keeps_bind {
        bind
    } else {
        CapabilitySet::empty()
    };
    if let Some(Account { id, groups }) = &rights.account {
        let mut list = [Gid::ROOT; ACCOUNT_GROUPS_MAX];
        let list = list
            .get_mut(..groups.len())
            .ok_or(nix::errno::Errno::EINVAL)?;
        for (slot, group) in list.iter_mut().zip(groups) {
            *slot = Gid::from_raw(*group);
        }
        rustix::thread::set_thread_groups(list)?;
        let user = Uid::from_raw(*id);
        let group = Gid::from_raw(*id);
        rustix::thread::set_thread_res_gid(group, group, group)?;
        // Without this, the change of user would clear every capability.
        rustix::thread::set_keep_capabilities(rights.keeps_bind)?;
        rustix::thread::set_thread_res_uid(user, user, user)?;
    }
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: kept,
    };
    rustix::thread::set_capabilities(None, sets)?;
    rustix::thread::clear_ambient_capability_set()?;
    if rights.keeps_bind {
        rustix::thread::configure_capability_in_ambient_set(bind, true)?;
    }
    Ok(())
}

/// Output and exit status of a tool.
pub(crate) struct ToolOutput {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

/// Runs a tool to its end, or kills it after the time limit. `input` must be short, because it is written before the
/// output is read.
pub(crate) fn run_tool(
    command: &[OsString],
    input: &[u8],
    limit: Duration,
) -> io::Result<ToolOutput> {
    let deadline = Instant::now() + limit;
    let (program, arguments) = split(command)?;
    // When QEMU quits, it drops the answers that a pipe has not taken yet. A file takes all at once.
    let mut stdout = File::from(rustix::fs::memfd_create(
        "output",
        rustix::fs::MemfdFlags::CLOEXEC,
    )?);
    let mut child = Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(stdout.try_clone()?)
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the tool has already ended, its output and status explain the failure better.
        let _ = stdin.write_all(input);
    }
    // The tool would stall on a full pipe.
    let stderr = drain(child.stderr.take());
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!(
                    "{} did not end within {} ms",
                    program.display(),
                    limit.as_millis()
                ),
            ));
        }
        std::thread::sleep(TOOL_POLL);
    };
    let mut printed = Vec::new();
    let stderr = stderr.join().unwrap_or_default();
    io::Seek::rewind(&mut stdout)?;
    stdout
        .take(TOOL_OUTPUT_BYTES_MAX)
        .read_to_end(&mut printed)?;
    Ok(ToolOutput {
        status,
        stdout: printed,
        stderr: String::from_utf8_lossy(&stderr).trim().to_owned(),
    })
}

/// A tool that reads a file of unknown origin. It is killed when this value is dropped.
pub(crate) struct Converter {
    child: Child,
    stderr: Option<std::thread::JoinHandle<Vec<u8>>>,
}

impl Converter {
    /// Returns true when tools run as another user than this process.
    pub(crate) fn changes_user() -> bool {
        rustix::process::geteuid().is_root()
    }

    /// Starts a tool without privileges and, where the kernel allows a new namespace, without a network.
    #[allow(unsafe_code)]
    pub(crate) fn start(
        program: &str,
        arguments: &[&str],
        input: File,
        output: OwnedFd,
    ) -> io::Result<Self> {
        let rights = Rights::of_tool();
        let namespaces = UnshareFlags::NEWNET
            | if rights.account.is_some() {
                UnshareFlags::empty()
            } else {
                UnshareFlags::NEWUSER
            };
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir("/")
            .stdin(input)
            .stdout(output)
            .stderr(Stdio::piped());
        command
            .env_clear()
            .env("LC_ALL", "C")
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        // QEMU allocates a buffer for each request. By default, glibc would return its pages to the kernel each time.
        command.env(
            "GLIBC_TUNABLES",
            "glibc.malloc.mmap_threshold=4194304:glibc.malloc.trim_threshold=16777216",
        );
        // SAFETY: between fork and exec the closure makes only plain system calls, in a process of one thread.
        unsafe {
            command.pre_exec(move || {
                // Containers and some distributions forbid new namespaces.
                let _ = rustix::thread::unshare_unsafe(namespaces);
                apply_rights(&rights)?;
                nix::sys::prctl::set_no_new_privs()?;
                Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)
            });
        }
        let failed =
            |error| io::Error::other(format!("start {program}: {error}; install it on this host"));
        let mut child = command.spawn().map_err(failed)?;
        Ok(Self {
            stderr: Some(drain(child.stderr.take())),
            child,
        })
    }

    pub(crate) fn is_running(&mut self) -> io::Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    /// Waits for the end of the tool. The inner error is the first line of its messages.
    pub(crate) fn finish(mut self) -> io::Result<Result<(), String>> {
        let status = self.child.wait()?;
        let stderr = self
            .stderr
            .take()
            .and_then(|reader| reader.join().ok())
            .unwrap_or_default();
        let first = String::from_utf8_lossy(&stderr)
            .trim()
            .lines()
            .next()
            .map(str::to_owned);
        Ok(if status.success() {
            Ok(())
        } else {
            Err(first.unwrap_or_else(|| status.to_string()))
        })
    }
}

impl Drop for Converter {
    fn drop(&mut self) {
        // The tool may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reads a pipe to its end on a thread, which returns the first part.
pub(crate) fn drain(pipe: Option<impl Read + Send + 'static>) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut kept = vec![];
        if let Some(mut pipe) = pipe {
            // A pipe breaks only when the tool dies, and the exit status reports that better.
            let _ = pipe
                .by_ref()
                .take(TOOL_OUTPUT_BYTES_MAX)
                .read_to_end(&mut kept);
            let _ = io::copy(&mut pipe, &mut io::sink());
        }
        kept
    })
}

fn split(command: &[OsString]) -> io::Result<(&Path, &[OsString])> {
    let (program, arguments) = command
        .split_first()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the command is empty"))?;
    Ok((Path::new(program), arguments))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_tool_that_does_not_wait_for_its_reader_loses_no_output() {
        let command =
            ["dd", "if=/dev/zero", "bs=1M", "count=1", "oflag=nonblock"].map(OsString::from);
        assert_eq!(
            run_tool(&command, &[], Duration::from_secs(60))
                .unwrap()
                .stdout
                .len(),
            1 << 20
        );
    }

    #[test]
    fn converters_have_no_privileges_and_no_network() {
        let (shown, output) = io::pipe().unwrap();
        let files = ["/proc/self/status", "/proc/self/net/fib_trie"];
        let tool = Converter::start(
            "cat",
            &files,
            File::open("/dev/null").unwrap(),
            output.into(),
        )
        .unwrap();
        let shown = io::read_to_string(shown).unwrap();
        tool.finish().unwrap().unwrap();
        assert!(
            shown.contains("CapEff:\t0000000000000000") && shown.contains("NoNewPrivs:\t1"),
            "{shown}"
        );
        assert!(
            !shown.contains("Uid:\t0") && !shown.contains("127.0.0.1"),
            "{shown}"
        );
    }
}
