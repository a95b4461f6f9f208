//! Reads the bytes that the guests of this host have sent and received, from the kernel's counters of their taps.
//!
//! A guest has one tap in the router's namespace, and one on the host for each card on a LAN. A guest on QEMU's
//! user-mode network has no tap, and so no counters.

use std::collections::BTreeMap;

use blixard_core::VmId;
use blixard_hypervisor::router::{bridge_ports, lacks_tap};
use blixard_runtime::traffic::{self, Traffic};
use nix::sys::socket::{getsockopt, sockopt};

use super::{GuestNetwork, RouterStatus};

impl GuestNetwork {
    /// Returns the traffic of each guest of this host that has a tap. It blocks.
    pub fn traffic_of_guests(&self) -> BTreeMap<VmId, Traffic> {
        let addresses: Vec<_> = self.inner.raft.read(|state| {
            let vms = state.vms_on(self.inner.me);
            vms.map(|vm| (vm.id, state.network.address(vm.id)))
                .collect()
        });
        let of_host = traffic::of_devices(std::process::id());
        let of_router = match self.status().router_process() {
            Some(router) => traffic::of_devices(router),
            None => BTreeMap::new(),
        };

        let mut guests = BTreeMap::new();
        for (vm, address) in addresses {
            let mut taps = Vec::new();
            if let Some(address) = address
                && !lacks_tap(&self.inner.vms, vm)
            {
                taps.extend(of_router.get(&blixard_router::tap_name(address)));
            }
            for port in bridge_ports(&self.inner.vms, vm).unwrap_or_default() {
                taps.extend(of_host.get(port.tap()));
            }
            if taps.is_empty() {
                continue;
            }

            // A tap receives what its guest sends.
            let total: Traffic = taps.into_iter().sum();
            let of_guest = Traffic {
                sent_bytes: total.received_bytes,
                received_bytes: total.sent_bytes,
            };
            guests.insert(vm, of_guest);
        }
        guests
    }
}

impl RouterStatus {
    /// Returns the id of the router's process, whose main thread is in the namespace of the taps.
    fn router_process(&self) -> Option<u32> {
        let connection = self.watched.as_ref()?.get_ref();
        let peer = getsockopt(connection, sockopt::PeerCredentials).ok()?;
        u32::try_from(peer.pid()).ok()
    }
}
