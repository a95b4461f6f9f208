//! Translates `networks` and `network_mode`.
//!
//! All VMs are in the one private network. A network of Compose becomes a label, and each service admits only the VMs
//! that share one of its labels. So a new service changes no other, and two projects can share an external network.

use blixard_core::Outbound;

use super::findings::Translated;
use super::model::Model;
use super::names;
use super::reader::Reader;
use super::service::Service;
use super::tree::Node;

const DEFAULT: &str = "default";
/// Value of the label of a network.
const MEMBER: &str = "member";
const ASSIGNS_ADDRESSES: &str =
    "the private network assigns the addresses; use the name of the service";

/// A top-level network.
struct Network {
    /// Name that Docker would give it.
    name: String,
    is_internal: bool,
}

pub(super) fn translate(
    reader: &mut Reader<'_>,
    model: &Model,
    service: &mut Service,
    node: &Node,
) -> Translated {
    service.definition.card_mut().isolate = true;
    if let Some(mode) = node.get("network_mode") {
        match mode.text()? {
            "" | "bridge" | DEFAULT => {}
            "none" => {
                service.definition.card_mut().outbound = Outbound::None;
                return Ok(());
            }
            _ => {
                let reason = "each service has a network card of its own; publish its `ports`";
                return Err(mode.unsupported("network_mode", reason));
            }
        }
    }

    let mut joined = Vec::new();
    if let Some(networks) = node.get("networks") {
        for (name, options) in networks.entries()? {
            if name != DEFAULT && model.declared("networks", name).is_none() {
                let refusal = options.finding("the top-level `networks` lack this network");
                reader.findings.refuse(refusal);
            }
            for (key, value) in options.fields()? {
                let translated = translate_option(reader, service, key, value);
                reader.findings.keep(translated);
            }
            joined.push(name.as_str());
        }
    }
    if joined.is_empty() {
        joined.push(DEFAULT);
    }

    let definition = &mut service.definition;
    definition.card_mut().outbound = Outbound::None;
    for name in joined {
        let network = Network::read(reader, model, name)?;
        let label = names::network_label(&network.name);
        let rule = format!("{label}={MEMBER}").parse();
        if definition.labels.insert(label, MEMBER.to_owned()).is_none() {
            let rule = rule.expect("a label is a valid rule");
            definition.card_mut().allow.push(rule);
        }
        if !network.is_internal {
            definition.card_mut().outbound = Outbound::All;
        }
    }
    Ok(())
}

/// Translates a key of a service's entry for one network.
fn translate_option(
    reader: &mut Reader<'_>,
    service: &mut Service,
    key: &str,
    node: &Node,
) -> Translated {
    let reason = match key {
        "aliases" => {
            service.aliases.extend(node.texts()?);
            format!("other VMs use the name {}", service.definition.name)
        }
        "gw_priority" | "interface_name" | "priority" => "the VM has one network card".to_owned(),
        "ipv4_address" | "ipv6_address" | "link_local_ips" | "mac_address" => {
            return Err(node.unsupported(key, ASSIGNS_ADDRESSES));
        }
        _ => return Err(node.unknown_key(key, "the network of a service")),
    };
    reader.findings.note(node.ignored(key, &reason));
    Ok(())
}

impl Network {
    fn read(reader: &mut Reader<'_>, model: &Model, key: &str) -> Translated<Self> {
        let mut network = Self {
            name: format!("{}_{key}", model.name),
            is_internal: false,
        };
        let Some(declared) = model.declared("networks", key) else {
            return Ok(network);
        };
        network.name = model.docker_name(key, declared)?.name;
        for (key, value) in declared.fields()? {
            let translated = network.translate_key(reader, key, value);
            reader.findings.keep(translated);
        }
        Ok(network)
    }

    fn translate_key(&mut self, reader: &mut Reader<'_>, key: &str, node: &Node) -> Translated {
        match key {
            "external" | "name" => {}
            "internal" => self.is_internal = node.boolean()?,
            "driver" if matches!(node.text()?, "bridge" | "overlay") => {}
            "driver" => return Err(node.unsupported(key, "services are in the private network")),
            "attachable" | "driver_opts" | "enable_ipv4" | "enable_ipv6" | "ipam" | "labels" => {
                let note = node.ignored(key, "services are in the private network");
                reader.findings.note(note);
            }
            _ => return Err(node.unknown_key(key, "a network")),
        }
        Ok(())
    }
}
