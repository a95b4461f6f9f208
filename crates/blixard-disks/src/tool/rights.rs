//! Takes the privileges of a process away, between fork and exec.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::sys::signal::Signal;
use rustix::thread::{CapabilitySet, CapabilitySets, Gid, Uid, UnshareFlags};

use super::{Converter, UNPRIVILEGED_ID};

/// Maximum number of supplementary groups. A hypervisor needs at most one, that of /dev/kvm. The list is on the stack,
/// because nothing may allocate between fork and exec.
const ACCOUNT_GROUPS_MAX: usize = 4;

/// User that a process runs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    /// Id of the user, and of its group.
    pub id: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
}

/// Rights of a process. It has no capability except the one that is selected here, even if it runs as root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rights {
    /// User to switch to; absent means the parent's own user.
    pub account: Option<Account>,
    /// True when it may listen on ports below 1024.
    pub keeps_bind: bool,
}

impl Rights {
    /// Returns the rights of a tool that needs none.
    pub fn of_tool() -> Self {
        let account = Converter::changes_user().then(|| Account {
            id: UNPRIVILEGED_ID,
            groups: vec![],
        });
        Self {
            account,
            keeps_bind: false,
        }
    }

    /// Gives this process the selected rights and permanently removes all others. It calls the kernel directly, for one
    /// thread: only one exists between fork and exec, and the functions of the C library would take locks.
    pub fn apply(&self) -> io::Result<()> {
        let bind = CapabilitySet::NET_BIND_SERVICE;
        let kept = if self.keeps_bind {
            bind
        } else {
            CapabilitySet::empty()
        };
        if let Some(Account { id, groups }) = &self.account {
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
            rustix::thread::set_keep_capabilities(self.keeps_bind)?;
            rustix::thread::set_thread_res_uid(user, user, user)?;
        }
        let sets = CapabilitySets {
            effective: kept,
            permitted: kept,
            inheritable: kept,
        };
        rustix::thread::set_capabilities(None, sets)?;
        rustix::thread::clear_ambient_capability_set()?;
        if self.keeps_bind {
            rustix::thread::configure_capability_in_ambient_set(bind, true)?;
        }
        Ok(())
    }
}

/// Lets a command run without privileges and, where the kernel allows a new namespace, without a network.
#[allow(unsafe_code)]
pub(super) fn confine(command: &mut Command) {
    let rights = Rights::of_tool();
    let namespaces = match rights.account {
        Some(_) => UnshareFlags::NEWNET,
        None => UnshareFlags::NEWNET | UnshareFlags::NEWUSER,
    };
    // SAFETY: between fork and exec the closure makes only plain system calls, in a process of one thread.
    unsafe {
        command.pre_exec(move || {
            // Containers and some distributions forbid new namespaces.
            let _ = rustix::thread::unshare_unsafe(namespaces);
            rights.apply()?;
            nix::sys::prctl::set_no_new_privs()?;
            Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)
        });
    }
}
