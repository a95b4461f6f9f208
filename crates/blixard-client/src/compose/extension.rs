//! Translates `x-blixard`, which has the properties of a VM that Compose lacks. Docker ignores that key.

use std::collections::BTreeMap;

use blixard_core::{BackupPolicy, DomainRoute, Mebibytes, NodeId};

use super::findings::Translated;
use super::model::Model;
use super::reader::Reader;
use super::service::Service;
use super::tree::Node;
use crate::hosts::publication_with_number;

pub(super) const KEY: &str = "x-blixard";
pub(super) const SIZE: &str = "a size with a unit, such as 512M or 20G";
pub(super) const NUMBER: &str = "a whole number";
pub(super) const POOL: &str = "the name of a pool";
const TIME: &str = "a time from 0s to 24h, such as 30s or 5m";
const SCHEDULE: &str = "a schedule, such as daily or 6h";

/// Applies the top-level `x-blixard`, and then that of the service.
pub(super) fn translate(
    reader: &mut Reader<'_>,
    model: &Model,
    service: &mut Service,
    node: &Node,
) -> Translated {
    for extension in [model.root.get(KEY), node.get(KEY)].into_iter().flatten() {
        for (key, value) in extension.fields()? {
            reader.findings.keep(translate_key(service, key, value));
        }
    }

    let card = service.definition.card_mut();
    if !card.isolate {
        // Only a rule for another project has an effect without isolation.
        card.allow.retain(|rule| rule.names_project());
    }
    let has_ports = !card.publish.is_empty();
    if has_ports && service.definition.ha && service.publish_on.is_none() {
        reader.findings.note(node.finding(
            "the ports move to another host in a failover; `publish_on: all` in `x-blixard` opens them on all hosts",
        ));
    }
    Ok(())
}

fn translate_key(service: &mut Service, key: &str, node: &Node) -> Translated {
    let vm = &mut service.definition;
    match key {
        "memory" => vm.memory = node.parse(SIZE)?,
        "vcpus" => vm.vcpus = node.parse(NUMBER)?,
        "cpu" => vm.cpu = Some(node.parse("a CPU model, such as host or cluster")?),
        "disk" => vm.set_disk_size(node.parse::<Mebibytes>(SIZE)?),
        "volume_size" => service.volume_size = Some(node.parse(SIZE)?),
        "pool" => vm.pool = node.parse(POOL)?,

        "ha" => vm.ha = node.boolean()?,
        "replicas" => vm.replicas = node.parse(NUMBER)?,
        "rpo" => vm.rpo = node.parse(TIME)?,
        "max_loss" => vm.max_loss = Some(node.parse(TIME)?),
        "priority" => vm.priority = node.parse("a number from -128 to 127")?,
        "backup" => vm.backup = Some(backup(node)?),
        "snapshots" => {
            vm.snapshots = Some(node.parse("a schedule with a count, such as hourly:24")?)
        }
        "locked" => vm.protect = node.boolean()?,
        "start_delay" => vm.start_delay = Some(node.parse(TIME)?),

        "host" => service.host = Some(node.text()?.to_owned()),
        "require" => vm.placement.require.extend(pairs(node)?),
        "anti_affinity" => vm.placement.anti_affinity = Some(node.text()?.to_owned()),
        "labels" => vm.labels.extend(pairs(node)?),

        "publish_on" => service.publish_on = Some(node.text()?.to_owned()),
        "domains" => {
            for item in node.items()? {
                // Only the cluster knows the names of hosts, so this checks the rest.
                let text = item.text()?;
                let numbered = publication_with_number(text, |_| Ok::<_, String>(NodeId(1)));
                if let Err(reason) = numbered.and_then(|text| text.parse::<DomainRoute>()) {
                    return Err(item.finding(reason));
                }
                service.domains.push(text.to_owned());
            }
        }
        "isolate" => vm.card_mut().isolate = node.boolean()?,
        "outbound" => vm.card_mut().outbound = node.parse("all, internet or none")?,
        "allow" => {
            for item in node.items()? {
                let rule = item.parse("a rule, such as proxy:80")?;
                if !vm.card().allow.contains(&rule) {
                    vm.card_mut().allow.push(rule);
                }
            }
        }
        _ => return Err(node.unknown_key(key, "`x-blixard`")),
    }
    Ok(())
}

fn pairs(node: &Node) -> Translated<BTreeMap<String, String>> {
    let entries = node.entries()?.iter();
    entries
        .map(|(key, value)| Ok((key.clone(), value.text()?.to_owned())))
        .collect()
}

/// Reads the name of a target, or a mapping with `target` and a schedule.
fn backup(node: &Node) -> Translated<BackupPolicy> {
    const TARGET: &str = "the name of a backup target";
    if node.text().is_ok() {
        return Ok(BackupPolicy::new(node.parse(TARGET)?));
    }

    let mut policy = BackupPolicy::new(node.require("target")?.parse(TARGET)?);
    for (key, value) in node.fields()? {
        match key {
            "target" => {}
            "every" => policy.every = value.parse(SCHEDULE)?,
            "keep" => policy.keep = value.parse("a retention, such as 7d,4w")?,
            "verify" => policy.verify = Some(value.parse(SCHEDULE)?),
            _ => return Err(value.unknown_key(key, "`backup`")),
        }
    }
    Ok(policy)
}
