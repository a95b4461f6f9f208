//! Moves the router into its namespaces, and keeps one thread in the host's network.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::mpsc;

use anyhow::Context;
use rustix::thread::{self, CapabilitySet, LinkNameSpaceType, UnshareFlags};
use tokio::sync::oneshot;

#[allow(unsafe_code, unreachable_pub)]
mod ioctl {
    nix::ioctl_none!(owning_user_namespace, 0xb7, 0x1);
}

type Work = Box<dyn FnOnce() + Send>;

/// Thread in the host's network namespace. A socket stays in the namespace of the thread that has created it.
pub(crate) struct HostThread(mpsc::Sender<Work>);

impl HostThread {
    /// Runs short work on the thread. The queue is bounded by the limits of the callers' sockets.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        self.0
            .send(Box::new(move || drop(sender.send(work()))))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        result.await.map_err(|_| io::ErrorKind::BrokenPipe)?
    }
}

/// Enters a new user namespace, and a new network namespace with the calling thread; or those of an earlier router. The
/// process must have no other thread. It loses all capabilities on the host.
pub(crate) fn enter(earlier: Option<BorrowedFd<'_>>) -> anyhow::Result<HostThread> {
    match earlier {
        Some(network) => {
            let owner = owner_of(network).context("find the user namespace of the last router")?;
            thread::move_into_link_name_space(owner.as_fd(), Some(LinkNameSpaceType::User))
                .context("join the user namespace of the last router")?;
        }
        None => unshare(UnshareFlags::NEWUSER).map_err(|error| refusal("user", &error))?,
    }

    // This thread starts before the calling thread changes its network namespace, and so stays in that of the host.
    let (sender, queue) = mpsc::channel::<Work>();
    let host = std::thread::Builder::new().name("host".into());
    host.spawn(move || queue.into_iter().for_each(|work| work()))
        .context("start a thread")?;

    match earlier {
        Some(network) => {
            thread::move_into_link_name_space(network, Some(LinkNameSpaceType::Network))
                .context("join the network namespace of the last router")?
        }
        None => unshare(UnshareFlags::NEWNET).map_err(|error| refusal("network", &error))?,
    }
    pass_on_capability().context("keep the capability for `ip` and `nft`")?;
    Ok(HostThread(sender))
}

/// Describes a namespace that the host refuses, with the next step.
fn refusal(kind: &str, error: &io::Error) -> anyhow::Error {
    let mut advice = "allow them in `sysctl user.max_user_namespaces`, and in RestrictNamespaces= of the service".to_owned();
    // Ubuntu creates the user namespace without its capabilities, so there the network namespace fails.
    if error.kind() == io::ErrorKind::PermissionDenied
        && let Some(profile) = blixard_hypervisor::apparmor::router_advice()
    {
        advice = format!("if AppArmor forbids them, {profile}; otherwise {advice}");
    }
    anyhow::anyhow!("{kind} namespaces are not available ({error}): {advice}")
}

/// Passes `CAP_NET_ADMIN` on to child processes, so that `ip` and `nft` can configure the namespace. The user namespace
/// maps no user to root, so they would otherwise start without capabilities.
fn pass_on_capability() -> io::Result<()> {
    let mut sets = thread::capabilities(None)?;
    sets.inheritable = CapabilitySet::NET_ADMIN;
    thread::set_capabilities(None, sets)?;
    Ok(thread::configure_capability_in_ambient_set(
        CapabilitySet::NET_ADMIN,
        true,
    )?)
}

#[allow(unsafe_code)]
fn unshare(namespace: UnshareFlags) -> io::Result<()> {
    // SAFETY: only the flag for the table of descriptors is unsafe, and the callers pass flags of namespaces.
    Ok(unsafe { thread::unshare_unsafe(namespace) }?)
}

#[allow(unsafe_code)]
fn owner_of(namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // SAFETY: the request takes no argument, and returns a new descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(ioctl::owning_user_namespace(namespace.as_raw_fd())?) })
}
