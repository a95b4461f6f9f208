//! Carries tunnels on a node, limits their number, and tells the client why one was cut.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use blixard_api::Fault;
use blixard_api::headers::TUNNEL_UPGRADE;
use blixard_core::VmId;
use blixard_hypervisor::{GuestError, TunnelEnd};
use blixard_transport::tunnel::{Broken, Cut, Progress, Socket, Stream, carry};
use http::{StatusCode, header};
use hyper::upgrade::OnUpgrade;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::faults::VmFault;
use crate::api::state::peer_socket;
use blixard_agent::agent::Agent;

/// Most tunnels of a node, to its own guests and to other nodes: half of the files that a hypervisor may open.
const TUNNELS_MAX: usize = 2048;
/// Time that a guard needs to notice the exit of its hypervisor, after the hypervisor's sockets have closed.
const EXIT_TIME: Duration = Duration::from_millis(250);

/// Returns true for a request that opens a tunnel.
pub(crate) fn is_tunnel(request: &Request) -> bool {
    request
        .headers()
        .get(header::UPGRADE)
        .is_some_and(|value| value == TUNNEL_UPGRADE)
}

pub(crate) fn require_tunnel(request: &Request) -> Result<(), Fault> {
    if !is_tunnel(request) {
        let problem =
            format!("a request for a tunnel needs the header `Upgrade: {TUNNEL_UPGRADE}`");
        return Err(Fault::bad_request(problem));
    }
    Ok(())
}

/// Returns the response after which a tunnel begins.
pub(crate) fn accepted() -> Response {
    let headers = [
        (header::CONNECTION, "upgrade"),
        (header::UPGRADE, TUNNEL_UPGRADE),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Tunnels of this node.
pub(crate) struct Tunnels {
    slots: Arc<Semaphore>,
    slots_max: usize,
    /// Locks of the VMs to which a tunnel is being opened.
    opening: Mutex<BTreeMap<VmId, Weak<tokio::sync::Mutex<()>>>>,
}

/// Permit for one tunnel.
pub(crate) struct TunnelSlot {
    _permit: OwnedSemaphorePermit,
}

impl Default for Tunnels {
    fn default() -> Self {
        // Tunnels must leave descriptors for the Raft log and for images.
        let files_max = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let slots_max =
            usize::try_from(files_max / 2).map_or(TUNNELS_MAX, |half| half.min(TUNNELS_MAX));
        Self {
            slots: Arc::new(Semaphore::new(slots_max)),
            slots_max,
            opening: Mutex::default(),
        }
    }
}

impl Tunnels {
    /// Takes a slot for one more tunnel. If none is free, the fault names the limit that was reached.
    pub(crate) fn slot(&self) -> Result<TunnelSlot, Fault> {
        match self.slots.clone().try_acquire_owned() {
            Ok(permit) => Ok(TunnelSlot { _permit: permit }),
            Err(_) if self.slots_max < TUNNELS_MAX => Err(VmFault::OpenFileLimitReached {
                tunnels: self.slots_max,
            }
            .into()),
            Err(_) => Err(VmFault::TunnelLimitReached { limit: TUNNELS_MAX }.into()),
        }
    }

    /// Returns a socket into a guest. A hypervisor opens one such socket at a time, so further requests for the VM wait
    /// here. That wait takes no thread, and does not count against the time limit of the hypervisor's monitor.
    pub(crate) async fn connect(
        &self,
        agent: &Agent,
        vm: VmId,
        end: TunnelEnd,
    ) -> Result<OwnedFd, GuestError> {
        let lock = {
            let mut opening = self.opening.lock();
            opening.retain(|_, lock| lock.strong_count() > 0);
            let lock = opening.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
            opening.insert(vm, Arc::downgrade(&lock));
            lock
        };
        let _locked = lock.lock().await;
        agent.tunnel(vm, end).await
    }
}

impl TunnelSlot {
    /// Carries a tunnel between a client and a guest of this node.
    pub(crate) async fn serve(
        self,
        client: OnUpgrade,
        guest: OwnedFd,
        agent: Agent,
        vm: VmId,
    ) -> anyhow::Result<()> {
        let guest = TcpStream::from(guest);
        // Only a tunnel into QEMU's user-mode network has its peer on the host.
        let addresses = match (guest.local_addr(), guest.peer_addr()) {
            (Ok(own), Ok(peer)) if peer.ip().is_loopback() => Some((own, peer)),
            _ => None,
        };
        let guest = Socket::new(guest.into())?;
        let mut client = Stream::new(client.await?);

        let progress = Progress::default();
        let has_stopped = || async {
            // The guard needs a moment to notice an exit. That wait is skipped if the guest has never answered: a
            // client that waits for a guest to boot must learn of each refusal at once.
            if progress.has_guest_answered() {
                tokio::time::sleep(EXIT_TIME).await;
            }
            !agent.is_running(vm).await
        };
        // QEMU's user-mode network shows each end of the guest's connection as a regular end of file, even a reset. But
        // only after a regular end does QEMU keep its socket open until the client has ended too. So a socket that is
        // closed earlier means a reset.
        let check_end = async {
            let is_open = addresses.and_then(|(own, peer)| peer_socket::is_open(own, peer));
            match is_open {
                Some(true) => Ok(()),
                Some(false) if !progress.has_client_ended() => {
                    Err(io::ErrorKind::ConnectionReset.into())
                }
                _ if has_stopped().await => Err(Cut::VmStopped.into()),
                _ => Ok(()),
            }
        };

        let carried = carry(&mut client, guest, &progress, check_end).await;
        if let Err(Broken::Guest(error)) = &carried {
            let cut = match Cut::of(error) {
                Some(cut) => cut,
                None if has_stopped().await => Cut::VmStopped,
                None if progress.has_guest_answered() => Cut::Reset,
                None => Cut::Refused,
            };
            client.cut(cut);
        }
        Ok(carried?)
    }

    /// Carries a tunnel between a client and the VM's node.
    pub(crate) async fn forward(self, client: OnUpgrade, node: OnUpgrade) -> anyhow::Result<()> {
        let node = Stream::new(node.await?);
        let mut client = Stream::new(client.await?);
        let carried = carry(
            &mut client,
            node,
            &Progress::default(),
            std::future::ready(Ok(())),
        )
        .await;
        if let Err(Broken::Guest(error)) = &carried {
            client.cut(Cut::of(error).unwrap_or(Cut::NodeLost));
        }
        Ok(carried?)
    }
}
