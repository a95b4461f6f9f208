//! Takes from the proxy process all that it does not need: its user, its capabilities, the host's network and files, and
//! most system calls. Afterwards the process can use only the descriptors that it has or is passed.

use std::fs::{self, Permissions};
use std::io;
use std::mem::offset_of;
use std::os::unix::fs::PermissionsExt;

use anyhow::Context;
use nix::libc;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::io::Errno;
use rustix::thread::{self, CapabilitySet, CapabilitySets, UnshareFlags};

/// The user and the group that own no files, by convention.
const UNPRIVILEGED_ID: u32 = 65_534;

/// The value of `AUDIT_ARCH_*` for this program. Other architectures number their system calls differently.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: u32 = 0xc000_00b7;

/// No call of this list takes a path, creates or connects a socket, starts a program, or sends a signal.
const ALLOWED_CALLS: &[libc::c_long] = &[
    // Descriptors.
    libc::SYS_accept4,
    libc::SYS_close,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_fcntl,
    libc::SYS_fstat,
    libc::SYS_getpeername,
    libc::SYS_getsockopt,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
    libc::SYS_write,
    libc::SYS_writev,
    // Memory.
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    // Threads.
    libc::SYS_clone,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
    // Time and randomness.
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_getrandom,
    libc::SYS_gettimeofday,
    libc::SYS_nanosleep,
];

/// Enters new namespaces and drops all privileges. The process must have no other thread, and be in its folder.
pub(crate) fn drop_privileges() -> anyhow::Result<()> {
    enter_deleted_folder().context("create its empty root")?;
    if Uid::effective().is_root() {
        leave_root().with_context(|| {
            format!("become user {UNPRIVILEGED_ID}, which needs CAP_SETUID and CAP_SETGID")
        })?;
    }
    unshare(UnshareFlags::NEWUSER | UnshareFlags::NEWNET).map_err(refusal)?;

    // The packaged service forbids both calls. The filter of system calls then keeps the process from all files.
    match unshare(UnshareFlags::NEWNS).and_then(|()| rustix::process::chroot(".")) {
        Ok(()) | Err(Errno::PERM) => {}
        Err(error) => return Err(error).context("enter its empty root"),
    }

    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    thread::set_capabilities(None, none).context("drop its capabilities")?;
    nix::sys::prctl::set_no_new_privs().context("set no_new_privs")?;
    // This keeps the keys out of core dumps and from debuggers. It comes last, because a change of the user resets it.
    nix::sys::prctl::set_dumpable(false).context("forbid core dumps")
}

/// Makes a deleted folder the working directory. No process can create a file there.
fn enter_deleted_folder() -> io::Result<()> {
    let path = std::path::absolute(format!("root-{}", std::process::id()))?;
    fs::create_dir_all(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o555))?;
    std::env::set_current_dir(&path)?;
    fs::remove_dir(&path)
}

/// Changes the user, but keeps the capabilities: some hosts refuse a user namespace without them. The process loses them
/// when it enters that namespace.
fn leave_root() -> io::Result<()> {
    let capabilities = thread::capabilities(None)?;
    let user = Uid::from_raw(UNPRIVILEGED_ID);
    let group = Gid::from_raw(UNPRIVILEGED_ID);
    thread::set_keep_capabilities(true)?;
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    Ok(thread::set_capabilities(None, capabilities)?)
}

/// Describes namespaces that the host refuses, with the next step.
fn refusal(error: Errno) -> anyhow::Error {
    let mut advice = "allow them in `sysctl user.max_user_namespaces`, and in RestrictNamespaces= of the service".to_owned();
    if let Some(profile) = blixard_hypervisor::apparmor::router_advice() {
        advice = format!("if AppArmor forbids them, {profile}; otherwise {advice}");
    }
    anyhow::anyhow!("user and network namespaces are not available ({error}): {advice}")
}

#[allow(unsafe_code)]
fn unshare(namespaces: UnshareFlags) -> Result<(), Errno> {
    // SAFETY: only the flag for the table of descriptors is unsafe, and the callers pass flags of namespaces.
    unsafe { thread::unshare_unsafe(namespaces) }
}

/// Makes all other system calls than the allowed ones fail, in all threads.
#[allow(unsafe_code)]
pub(crate) fn filter_system_calls() -> io::Result<()> {
    let mut instructions = filter();
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    // SAFETY: no safe wrapper has this call. The kernel only reads the program, which lives until the call returns.
    let result = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            libc::SECCOMP_FILTER_FLAG_TSYNC,
            &raw const program,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn filter() -> Vec<libc::sock_filter> {
    let allow = statement(libc::BPF_RET, libc::SECCOMP_RET_ALLOW);
    // After ENOSYS, the C library falls back to an older call, such as from `clone3` to `clone`.
    let deny = statement(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32);

    let mut program = vec![
        load(offset_of!(libc::seccomp_data, arch)),
        libc::sock_filter {
            jt: 1,
            ..statement(libc::BPF_JMP | libc::BPF_JEQ, ARCHITECTURE)
        },
        deny,
        load(offset_of!(libc::seccomp_data, nr)),
    ];
    for &call in ALLOWED_CALLS {
        program.extend([skip_unless(call as u32, 1), allow]);
    }

    // Of all requests of `ioctl`, only the one that makes a socket non-blocking. Both architectures are little-endian.
    let second_argument = offset_of!(libc::seccomp_data, args) + size_of::<u64>();
    program.extend([
        skip_unless(libc::SYS_ioctl as u32, 3),
        load(second_argument),
        skip_unless(libc::FIONBIO as u32, 1),
        allow,
        deny,
    ]);
    program
}

fn statement(code: u32, operand: u32) -> libc::sock_filter {
    libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k: operand,
    }
}

/// Loads 32 bits of the description of the system call.
fn load(offset: usize) -> libc::sock_filter {
    statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32)
}

/// Skips some instructions, unless the loaded value equals `value`.
fn skip_unless(value: u32, instructions: u8) -> libc::sock_filter {
    libc::sock_filter {
        jf: instructions,
        ..statement(libc::BPF_JMP | libc::BPF_JEQ, value)
    }
}
