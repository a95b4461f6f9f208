//! Options for the network cards of a machine.

use blixard_core::CardModel;

use super::super::features::VIRTIO_CARD;
use super::{Builder, forward_rule};
use crate::Accelerator;
use crate::devices::{FIRST_VHOST_FD, TAP_FD};

impl Builder<'_> {
    /// Turns off the features of all virtio cards that another host may lack.
    pub(super) fn portable_cards(&mut self) {
        if self.machine.has_portable_cards {
            for property in self.backends.kernel_dependent {
                self.option("global", format!("{VIRTIO_CARD}.{property}=off"));
            }
        }
    }

    pub(super) fn card(&mut self, index: usize, mac: [u8; 6], model: CardModel) {
        let backend = self.card_backend(index, model);
        self.option("netdev", backend);

        let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
        // Guests never boot over the network, and the boot ROM of the card would only slow the firmware down.
        let rom = if self.machine.is_microvm() {
            ""
        } else {
            ",romfile="
        };
        let properties = format!(",netdev=net{index},mac={mac}{rom}");
        match model {
            CardModel::Virtio => self.virtio("net", &properties),
            _ => self.option("device", format!("e1000e{properties}")),
        }
    }

    fn card_backend(&mut self, index: usize, model: CardModel) -> String {
        let launch = self.backends.launch;
        let card = launch.network_cards.get(index);
        let tap = match launch.bridge_port(index) {
            Some(port) => port.descriptor,
            None if card.is_some_and(|card| card.router.is_some()) => TAP_FD,
            None => {
                let ports = card.into_iter().flat_map(|card| &card.publish);
                let rules: String = ports
                    .map(|port| format!(",hostfwd={}", forward_rule(port)))
                    .collect();
                return format!("user,id=net{index}{rules}");
            }
        };

        let mut backend = format!("tap,id=net{index},fd={tap}");
        // Cards that are not portable belong to a guest that an earlier release has started. Such a guest may use a
        // feature that this kernel's vhost-net lacks.
        if self.backends.has_vhost
            && self.machine.has_portable_cards
            && self.machine.accelerator == Accelerator::Kvm
            && model == CardModel::Virtio
        {
            let descriptor = FIRST_VHOST_FD + self.vhost_descriptors.len() as i32;
            self.vhost_descriptors.push(descriptor);
            backend += &format!(",vhost=on,vhostfd={descriptor}");
        }
        backend
    }
}
