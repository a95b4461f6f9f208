//! `blixard inventory`: the VMs as hosts and groups for Ansible.
//!
//! Ansible evaluates templates in the variables of an inventory. So no variable contains text that users choose freely,
//! such as a label or a description. Names of groups have only letters, digits and `_`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use blixard_api::{VmView, ssh};
use clap::Args;
use serde_json::{Value, json};

use super::vm::Labels;
use crate::ssh::{arguments::DOMAIN, config};
use crate::support::connect::NodeAddress;
use crate::support::output;

/// Arguments of `blixard inventory`.
#[derive(Debug, Args)]
pub(super) struct Inventory {
    #[command(flatten)]
    labels: Labels,
    /// Print the JSON that Ansible expects from an inventory script, in place of YAML.
    #[arg(long)]
    list: bool,
}

pub(super) async fn run(node: NodeAddress, arguments: Inventory) -> anyhow::Result<()> {
    let mut vms = node
        .ask(async |client| {
            Ok(client
                .vms_with_labels(false, &arguments.labels.filters)
                .await?)
        })
        .await?;
    vms.retain(|vm| !vm.desired.deleting);

    let shared = json!({
        "ansible_user": ssh::USER,
        "ansible_ssh_common_args": format!("-F {}", config::write(&node)?),
    });
    let text = if arguments.list {
        serde_json::to_string_pretty(&for_script(&vms, shared))? + "\n"
    } else {
        serde_saphyr::to_string(&for_file(&vms, shared)).context("encode the inventory as YAML")?
    };
    output::print(text.as_bytes())
}

/// Returns a map in which each host has no variables.
fn hosts_without_variables(names: BTreeSet<&str>) -> Value {
    let hosts = names.into_iter().map(|name| (name.to_owned(), json!({})));
    Value::Object(hosts.collect())
}

fn for_file(vms: &[VmView], shared: Value) -> Value {
    let mut inventory: BTreeMap<String, Value> = groups(vms)
        .into_iter()
        .map(|(group, names)| (group, json!({ "hosts": hosts_without_variables(names) })))
        .collect();
    inventory.insert(
        "blixard".to_owned(),
        json!({ "hosts": variables(vms), "vars": shared }),
    );
    json!({ "all": { "children": inventory } })
}

fn for_script(vms: &[VmView], shared: Value) -> Value {
    let mut inventory: BTreeMap<String, Value> = groups(vms)
        .into_iter()
        .map(|(group, names)| (group, json!({ "hosts": names })))
        .collect();
    let hosts = variables(vms);
    inventory.insert(
        "blixard".to_owned(),
        json!({ "hosts": hosts.keys().collect::<Vec<_>>(), "vars": shared }),
    );
    inventory.insert("_meta".to_owned(), json!({ "hostvars": hosts }));
    json!(inventory)
}

/// Returns the variables of each host.
fn variables(vms: &[VmView]) -> BTreeMap<&str, Value> {
    let mut hosts = BTreeMap::new();
    for vm in vms {
        let variables = json!({
            "ansible_host": format!("{}{DOMAIN}", vm.name),
            "blixard_image": vm.image,
            "blixard_node": vm.node,
        });
        hosts.insert(vm.name.as_str(), variables);
    }
    hosts
}

/// Returns the hosts of each group.
fn groups(vms: &[VmView]) -> BTreeMap<String, BTreeSet<&str>> {
    let mut groups: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for vm in vms {
        let state = if vm.unknown_since.is_some() {
            "unknown"
        } else {
            &vm.phase
        };
        let labels = vm
            .options
            .labels
            .iter()
            .map(|(key, value)| match value.as_str() {
                "" => format!("label_{key}"),
                value => format!("label_{key}_{value}"),
            });
        let node = vm.node.map(|node| format!("node_{node}"));

        for group in labels.chain(node).chain([format!("state_{state}")]) {
            let group = group.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            groups.entry(group).or_default().insert(vm.name.as_str());
        }
    }
    groups
}
