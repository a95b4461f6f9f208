//! Allows only one guard per vm and host.
//!
//! The lock in the vm's folder does not exclude a guard that runs in a copy of the folder: in a restored backup, for
//! example, while the folder that it replaces was only moved away. A guard therefore also binds an abstract socket with
//! the vm's id in the name. The kernel frees the name when the guard ends for any reason.

use std::cell::OnceCell;
use std::io;
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::time::{Duration, Instant};

use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, UnixAddr, UnixCredentials, connect, getsockopt, socket,
    sockopt::PeerCredentials,
};
use nix::unistd::geteuid;

use super::context;

/// Name of this step in errors.
const CLAIM_STEP: &str = "claim the vm on this host";
/// Time for the vm's last guard to end. A guard whose folder was deleted, to restore a backup, notices that within 5 s.
pub(super) const LAST_GUARD_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between two attempts to bind the name.
const BIND_POLL: Duration = Duration::from_millis(10);
/// Maximum number of connections that are dropped at once. Every user of the host can open them.
const DROPPED_MAX: usize = 100;

/// Right to run a vm on this host, as long as this value lives. Without a socket, only the lock in the vm's folder
/// excludes other guards.
pub(super) struct Claim {
    name: String,
    listener: OnceCell<UnixListener>,
}

impl Claim {
    /// Returns a claim that does not hold the name yet; `maintain` binds the name once it is free. This is for an
    /// incoming migration: the source may be another node on this host, whose guard still holds the name.
    pub(super) fn when_free(vm: &str) -> Claim {
        Claim {
            name: format!("blixard-vm-{vm}"),
            listener: OnceCell::new(),
        }
    }

    /// Takes the claim. Fails when another guard of this user or of root still holds it after the time limit.
    pub(super) fn take(vm: &str, timeout: Duration) -> Result<Claim, String> {
        let name = Self::when_free(vm).name;
        let address = SocketAddr::from_abstract_name(&name).map_err(context(CLAIM_STEP))?;
        let deadline = Instant::now() + timeout;
        let bound = loop {
            match UnixListener::bind_addr(&address) {
                Err(error)
                    if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline =>
                {
                    std::thread::sleep(BIND_POLL);
                }
                bound => break bound,
            }
        };

        if let Ok(listener) = &bound {
            listener
                .set_nonblocking(true)
                .map_err(context(CLAIM_STEP))?;
        } else if let Ok(guard) = listening_at(&name)
            && [0, geteuid().as_raw()].contains(&guard.uid())
        {
            return Err(format!(
                "the vm already runs on this host, from another folder: process {0} is its guard. Shut that guest down \
                 first, with `kill {0}`",
                guard.pid()
            ));
        }
        // If another user holds the name, the guard continues without it. Every user of the host can bind the name, and
        // must not be able to keep the vm from starting.
        Ok(Claim {
            name,
            listener: bound.map(OnceCell::from).unwrap_or_default(),
        })
    }

    /// Binds the name if it has become free. Drops the connections of guards that asked for the holder, before they fill
    /// the queue.
    pub(super) fn maintain(&self) {
        if self.listener.get().is_none()
            && let Ok(address) = SocketAddr::from_abstract_name(&self.name)
            && let Ok(listener) = UnixListener::bind_addr(&address)
            && listener.set_nonblocking(true).is_ok()
        {
            self.listener.get_or_init(|| listener);
        }

        let Some(listener) = self.listener.get() else {
            return;
        };
        for _ in 0..DROPPED_MAX {
            if listener.accept().is_err() {
                break;
            }
        }
    }
}

/// Returns the process that listens at an abstract name. Does not wait when its queue is full.
fn listening_at(name: &str) -> nix::Result<UnixCredentials> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    connect(
        socket.as_raw_fd(),
        &UnixAddr::new_abstract(name.as_bytes())?,
    )?;
    getsockopt(&socket, PeerCredentials)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_vm_has_at_most_one_guard_on_a_host() {
        let own = std::process::id();
        // Test runs on the same host must not share the id.
        let vm = format!("{own:x}");
        let first = Claim::take(&vm, Duration::ZERO).unwrap();
        let refused = Claim::take(&vm, Duration::ZERO).err().unwrap();
        assert!(refused.contains(&format!("`kill {own}`")), "{refused}");
        first.maintain();
        std::thread::scope(|scope| {
            let next = scope.spawn(|| Claim::take(&vm, Duration::from_secs(60)).map(drop));
            drop(first);
            assert_eq!(next.join().unwrap(), Ok(()));
        });
    }
}
