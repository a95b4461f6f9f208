//! Compares two definitions, and says when each difference takes effect.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::card::{CardDefinition, Network};
use super::hardware::CardModel;
use super::property::{Applies, Property};
use super::text::Text;
use super::{DiskDefinition, FirstBoot, PlacementRules, VmDefinition};

/// Property in which two definitions differ.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Difference {
    /// Path of the property in the definition, such as `memory` or `placement.node`.
    pub property: String,
    /// Old value, for people. User data appears as its length and hash.
    pub from: String,
    /// New value, in the same form.
    pub to: String,
    /// Time at which the change takes effect.
    pub applies: Applies,
    /// Consequence of the change for this VM that the user may not expect.
    pub note: Option<String>,
}

impl VmDefinition {
    /// Returns the properties in which `new` differs from this definition, with the time at which each change takes
    /// effect for a VM that has been started. The order of ports, keys and files makes no difference.
    pub fn differences(&self, new: &Self) -> Vec<Difference> {
        let shrinks = self.disks.len() > new.disks.len()
            || self
                .disks
                .iter()
                .zip(&new.disks)
                .any(|(old, new)| new.size < old.size);

        let mut differences = Vec::new();
        for (old, new) in self.properties().into_iter().zip(new.properties()) {
            if old.items == new.items {
                continue;
            }
            differences.push(Difference {
                property: old.path.to_owned(),
                applies: if old.path == "disks" && shrinks {
                    Applies::Never
                } else {
                    old.applies
                },
                from: old.text(),
                to: new.text(),
                note: None,
            });
        }
        differences
    }

    fn properties(&self) -> Vec<Property> {
        use Applies::{Never, NextPlacement, NextStart, Now};

        // These patterns have no `..`, so that a new field cannot be left out.
        let Self {
            name,
            image,
            description,
            labels,
            vcpus,
            memory,
            disks,
            network_cards,
            firmware,
            cdrom,
            screen,
            lazy,
            first_boot:
                FirstBoot {
                    user_data,
                    ssh_keys,
                    files,
                    inline_files,
                    login,
                    enabled,
                },
            placement:
                PlacementRules {
                    node,
                    require,
                    anti_affinity,
                    strategy,
                },
            restart,
            protect,
            backup,
            volumes,
            replicas,
            rpo,
            ha,
            priority,
            max_loss: _,
            cpu,
            on_host_shutdown,
            hardware,
            snapshots,
            ignore_policies,
            pool,
            container,
            start_delay,
        } = self;
        let models = network_cards
            .iter()
            .filter(|card| card.model != CardModel::Virtio)
            .map(|card| in_network(card.model, card));
        let disks = disks.iter().map(|DiskDefinition { size }| size);
        let CardDefinition {
            network: _,
            publish,
            isolate,
            allow,
            outbound,
            ip: _,
            gateway: _,
            mac: _,
            model: _,
            domains,
        } = self.card();
        let ports = if publish.is_empty() {
            "no ports".to_owned()
        } else {
            sorted(publish).join(" ")
        };
        let networks = network_cards
            .iter()
            .map(|card| card.network.as_ref().unwrap_or(&Network::User));

        let mut properties = vec![
            Property::new("name", Now, [name]),
            Property::new("image", Never, [image]),
            Property::new(
                "description",
                Now,
                Some(description).filter(|text| !text.is_empty()),
            ),
            Property::new("labels", Now, pairs(labels)),
            Property::new("vcpus", NextStart, [vcpus]),
            Property::new("memory", NextStart, [memory]),
            Property::new("disks", Now, disks),
            Property::new("pool", Now, [pool]),
            Property::new("network_cards", Now, [ports]),
            Property::new("network_cards.network", NextStart, networks),
            Property::new(
                "network_cards.ip",
                NextStart,
                of_cards(network_cards, |card| card.ip),
            ),
            Property::new(
                "network_cards.gateway",
                NextStart,
                of_cards(network_cards, |card| card.gateway),
            ),
            Property::new(
                "network_cards.mac",
                NextStart,
                of_cards(network_cards, |card| card.mac),
            ),
            Property::new("network_cards.model", NextStart, models),
            Property::new("network_cards.isolate", Now, [isolate]),
            Property::new("network_cards.allow", Now, sorted(allow)),
            Property::new("network_cards.outbound", Now, [outbound]),
            Property::new("network_cards.domains", Now, sorted(domains)),
            Property::new("firmware", NextStart, firmware),
            Property::new("cdrom", Never, [cdrom]),
            Property::new("screen", NextStart, [screen]),
            Property::new("lazy", NextStart, lazy),
            Property::new("first_boot.user_data", Applies::FirstBoot, user_data)
                .summarized(user_data.as_ref().map_or(0, String::len), "byte"),
            Property::new("first_boot.ssh_keys", Applies::FirstBoot, sorted(ssh_keys))
                .summarized(ssh_keys.len(), "key"),
            Property::new("first_boot.files", Applies::FirstBoot, sorted(files)),
            Property::new(
                "first_boot.inline_files",
                Applies::FirstBoot,
                self.first_boot.inline_files_hash(),
            )
            .summarized(inline_files.len(), "file"),
            Property::new("first_boot.login", Never, [login]),
            Property::new("first_boot.enabled", NextStart, [enabled]),
            Property::new("placement.node", NextPlacement, node),
            Property::new("placement.require", NextPlacement, pairs(require)),
            Property::new("placement.anti_affinity", NextPlacement, anti_affinity),
            Property::new("placement.strategy", NextPlacement, [strategy.text()]),
            Property::new("restart", Now, [restart]),
            Property::new("protect", Now, [protect]),
            Property::new("backup", Now, backup),
            Property::new("snapshots", Now, snapshots),
            Property::new("ignore_policies", Now, ignore_policies),
            Property::new("volumes", Now, sorted(volumes)),
            Property::new("replicas", Now, [replicas]),
            Property::new("rpo", Now, [rpo]),
            Property::new("ha", Now, [ha]),
            Property::new("priority", Now, [priority]),
            Property::new("max_loss", Now, [self.max_loss()]),
            Property::new("cpu", NextStart, cpu),
            Property::new("on_host_shutdown", NextStart, [on_host_shutdown]),
            Property::new("start_delay", Now, start_delay),
        ];
        properties.extend(hardware.properties());
        properties.extend(container.properties());
        properties
    }
}

fn of_cards<T: fmt::Display>(
    cards: &[CardDefinition],
    value: fn(&CardDefinition) -> Option<T>,
) -> Vec<String> {
    cards
        .iter()
        .filter_map(|card| Some(in_network(value(card)?, card)))
        .collect()
}

fn in_network(value: impl fmt::Display, card: &CardDefinition) -> String {
    card.lan()
        .map_or_else(|| value.to_string(), |lan| format!("{value} in {lan}"))
}

fn pairs(labels: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    labels.iter().map(|(key, value)| format!("{key}={value}"))
}

fn sorted(items: &[impl ToString]) -> Vec<String> {
    let mut texts: Vec<String> = items.iter().map(ToString::to_string).collect();
    texts.sort();
    texts
}
