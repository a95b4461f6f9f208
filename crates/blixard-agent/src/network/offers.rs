//! Reports to the scheduler which networks this host can give to guests, and keeps guests on their bridges.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{Actor, Change, Command, LanDefinition, LanName, Network, VmId};
use blixard_hypervisor::bridge::{Links, Problem};
use blixard_hypervisor::router::bridge_ports;
use blixard_runtime::{backoff, clock, tasks};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{GuestNetwork, RETRY_WAIT_MAX, RETRY_WAIT_MIN, ROUND_WAIT_MIN};

/// Wait after a change of the host's devices. A bridge is made in several steps, and containers come and go all the time.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// LAN as this host sees it.
#[derive(Debug, Clone)]
pub struct LanStatus {
    /// Its definition.
    pub lan: LanDefinition,
    /// True if the host has a device with the name of the bridge.
    pub is_present: bool,
    /// The problems of a bridge that guests can be connected to, or the reason why they cannot.
    pub usable: Result<Vec<Problem>, Problem>,
}

impl GuestNetwork {
    /// Examines the bridge of each LAN.
    pub async fn lans(&self) -> io::Result<Vec<LanStatus>> {
        let defined = self.inner.raft.read(|state| state.lans.defined.clone());
        if defined.is_empty() {
            return Ok(Vec::new());
        }
        let examined = tasks::blocking(move || {
            let links = Links::read()?;
            let mut statuses = Vec::new();
            for lan in defined.into_values() {
                let is_present = links.has(&lan.bridge);
                let checked = links.check(&lan.bridge, lan.vlan);
                let usable = checked.map(|()| links.problems(&lan.bridge, lan.vlan));
                statuses.push(LanStatus {
                    lan,
                    is_present,
                    usable,
                });
            }
            Ok(statuses)
        });
        examined.await.map_err(io::Error::other)?
    }

    /// Follows the LANs of the state, and the devices of the host.
    pub(super) async fn keep_offers(&self) {
        let mut applied = self.inner.raft.watch();
        let mut can_route = self.inner.can_route.subscribe();
        // The LANs that the last survey covered. `None` forces a new survey, as after a change of the host's devices.
        let mut surveyed = None;
        let mut usable = BTreeSet::new();
        let mut events = None;
        let mut failures = 0;
        loop {
            applied.notice();
            let defined = self.inner.raft.read(|state| state.lans.defined.clone());
            let round = async {
                if surveyed.as_ref() != Some(&defined) {
                    // The subscription comes first, so that no change after the survey is missed.
                    events = if defined.is_empty() {
                        None
                    } else {
                        Some(subscribe()?)
                    };
                    usable = self.survey(defined.clone()).await?;
                    surveyed = Some(defined);
                }
                let can_route = *can_route.borrow_and_update();
                self.report(usable.clone(), can_route).await
            };
            failures = match round.await {
                Ok(()) => 0,
                Err(error) if failures == 0 => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to report the networks of this host; retrying"
                    );
                    1
                }
                Err(_) => failures + 1,
            };

            tokio::time::sleep(ROUND_WAIT_MIN).await;
            tokio::select! {
                () = applied.changed() => {}
                _ = can_route.changed() => {}
                () = devices_changed(events.as_deref()) => {
                    surveyed = None;
                    tokio::time::sleep(SETTLE_TIME).await;
                }
                () = tokio::time::sleep(backoff::after(failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX)), if failures > 0 => {}
            }
        }
    }

    /// Returns the LANs that guests can join here, and connects running guests again that have lost their bridge.
    async fn survey(
        &self,
        defined: BTreeMap<LanName, LanDefinition>,
    ) -> anyhow::Result<BTreeSet<Network>> {
        if defined.is_empty() {
            return Ok(BTreeSet::new());
        }
        let guests: Vec<VmId> = self.inner.raft.read(|state| {
            state
                .vms_on(self.inner.me)
                .filter(|vm| state.definition(vm).lan_cards().next().is_some())
                .map(|vm| vm.id)
                .collect()
        });
        let vms = self.inner.vms.clone();
        tasks::blocking(move || {
            let links = Links::read()?;
            for vm in guests {
                match bridge_ports(&vms, vm).and_then(|ports| links.reconnect(ports)) {
                    Ok(0) => {}
                    Ok(cards) => {
                        tracing::info!(%vm, cards, "connected a guest to its bridge again")
                    }
                    Err(error) => {
                        tracing::warn!(%vm, %error, "failed to connect a guest to its bridge again")
                    }
                }
            }
            let usable = defined
                .into_values()
                .filter(|lan| links.check(&lan.bridge, lan.vlan).is_ok());
            Ok(usable.map(|lan| Network::Lan(lan.name)).collect())
        })
        .await?
    }

    async fn report(
        &self,
        mut networks: BTreeSet<Network>,
        can_route: Option<bool>,
    ) -> anyhow::Result<()> {
        let node = self.inner.me;
        let raft = &self.inner.raft;
        // Until the router has been tried, the last report holds. A node without real guests has no router, and takes
        // every VM.
        let offers_private = can_route.unwrap_or_else(|| {
            raft.read(|state| {
                state.lans.is_offered(node, &Network::Private)
                    || (self.inner.router.is_none() && state.needs_routers())
            })
        });
        if offers_private {
            networks.insert(Network::Private);
        }

        let is_known = raft.read(|state| match state.lans.offered.get(&node) {
            Some(known) => *known == networks,
            None => networks.is_empty(),
        });
        if is_known {
            return Ok(());
        }
        let change = Change::ReportNetworks { node, networks };
        raft.propose(&Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(node),
            change,
        })
        .await??;
        Ok(())
    }
}

/// Opens a socket on which the kernel announces each change of a network device.
fn subscribe() -> io::Result<Arc<AsyncFd<OwnedFd>>> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let events = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        flags,
        SockProtocol::NetlinkRoute,
    )?;
    bind(
        events.as_raw_fd(),
        &NetlinkAddr::new(0, nix::libc::RTMGRP_LINK as u32),
    )?;
    blixard_router::devices::watch(events)
}

async fn devices_changed(events: Option<&AsyncFd<OwnedFd>>) {
    let Some(events) = events else {
        return std::future::pending().await;
    };
    // An error says that announcements were lost, which means a change too.
    let _ = events
        .async_io(Interest::READABLE, |socket| {
            Ok(recv(socket.as_raw_fd(), &mut [0], MsgFlags::empty())?)
        })
        .await;
}
