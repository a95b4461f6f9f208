//! Text output for VMs: lines and tables.

use std::collections::HashMap;

use blixard_api::{ConfinementView, ReplicaView, TransferView, UsageView, VmOptionsView, VmView};
use blixard_core::{Firmware, Power, ProtectionGap, VmDefinition, VmId};

use super::super::replicas;
use crate::support::hosts;
use crate::support::output::{self, Table};

/// Properties of a definition that [`details`] shows in words of its own. It also shows the parts of `network_cards`.
const IN_DETAILS: [&str; 15] = [
    "pool",
    "hardware.devices",
    "ha",
    "volumes",
    "replicas",
    "description",
    "labels",
    "vcpus",
    "memory",
    "disks",
    "firmware",
    "cdrom",
    "screen",
    "first_boot.files",
    "restart",
];

/// Returns the key that a property has in a file.
pub(in crate::commands) fn file_key(property: &str) -> &str {
    match property {
        "protect" => "locked",
        "placement.node" => "placement.host",
        other => other,
    }
}

/// Returns the words for a property in a table.
pub(super) fn property_words(property: &str) -> String {
    let words = match file_key(property) {
        "placement.host" => "pinned to",
        "placement.require" => "host needs",
        "placement.anti_affinity" => "anti-affinity",
        "first_boot.enabled" => "cloud-init seed",
        "first_boot.login" => "root login",
        "network_cards.model" => "network card",
        "hardware.cds" => "CD drives",
        "hardware.boot" => "boots from",
        "hardware.tpm" => "TPM",
        "hardware.uuid" => "UUID",
        "backup" => "backup schedule",
        "snapshots" => "snapshot schedule",
        "ignore_policies" => "ignores policies for",
        "rpo" => "RPO",
        "cpu" => "CPU model",
        other => other.rsplit('.').next().unwrap_or(other),
    };
    words.replace('_', " ")
}

/// Returns the value of a property with the names of hosts in place of their numbers.
pub(in crate::commands) fn value_with_names(property: &str, value: &str) -> String {
    match (property, value.parse()) {
        ("placement.node", Ok(node)) => hosts::name(node),
        ("network_cards", _) => {
            Vec::from_iter(value.split(' ').map(hosts::in_publication)).join(" ")
        }
        _ => value.to_owned(),
    }
}

/// Returns the word for the state of a VM: its phase, unless its node does not answer.
pub(in crate::commands) fn state(view: &VmView) -> &str {
    match view.unknown_since {
        Some(_) => "unknown",
        None if view.options.is_suspended
            && view.phase == blixard_core::VmPhase::Stopped.word() =>
        {
            "suspended"
        }
        None if view.options.is_paused => "paused",
        None => &view.phase,
    }
}

/// Explains the state of a VM. For an unknown state, the text begins with the phase and the age of the last report.
fn reason(view: &VmView) -> Option<String> {
    let mut parts = Vec::new();
    if let Some(at) = view.unknown_since {
        parts.push(format!("{} {} ago", view.phase, output::age(at)));
    }
    if let Some(reason) = &view.reason
        && state(view) != "suspended"
    {
        parts.push(reason.clone());
    }
    if let Some(node) = view.options.moving_to {
        parts.push(format!("moving to node {node}"));
    }
    if let Some(recovery) = &view.options.recovery {
        parts.push(recovery.clone());
    }

    if parts.is_empty() {
        return None;
    }
    Some(parts.join("; "))
}

/// Describes the state of a VM in one line. `speed` is the transfer rate of its image, in bytes per second.
pub(in crate::commands) fn progress(view: &VmView, speed: Option<u64>) -> String {
    let mut text = format!("{}{}", state(view), on_node(view));
    if let Some(transfer) = view.live.as_ref().and_then(|live| live.transfer.as_ref()) {
        text.push_str(&format!(", image {}", transfer_text(transfer)));
        if let Some(speed) = speed {
            text.push_str(&format!(", {}/s", output::bytes(speed)));
        }
    }
    if let Some(reason) = reason(view) {
        text.push_str(&format!(": {reason}"));
    }
    if view.retrying && !view.options.is_paused {
        text.push_str(" (will be retried)");
    }
    text
}

/// Returns ` on node N`, or nothing if the VM is not placed.
pub(super) fn on_node(view: &VmView) -> String {
    match view.node {
        Some(node) => format!(" on node {node}"),
        None => String::new(),
    }
}

fn transfer_text(transfer: &TransferView) -> String {
    let TransferView {
        bytes_done,
        bytes_total,
        sources,
        failure,
    } = transfer;
    let percent = u128::from(*bytes_done) * 100 / u128::from((*bytes_total).max(1));
    let mut text = format!("{} % of {}", percent, output::bytes(*bytes_total));
    match sources {
        0 => {}
        1 => text.push_str(" from 1 node"),
        many => text.push_str(&format!(" from {many} nodes")),
    }
    if let Some(failure) = failure {
        text.push_str(&format!(" (last attempt: {failure})"));
    }
    text
}

/// Describes the result of a request.
pub(in crate::commands) fn outcome(view: &VmView) -> String {
    let name = output::clean(view.name.as_str());
    let place = on_node(view);
    match view.desired.power {
        Power::On => format!("VM {name} is running{place}\n{}", gap_note(view)),
        Power::Off if view.desired.run == 0 => {
            format!("VM {name} is created{place} and was not started\n")
        }
        Power::Off if view.options.is_suspended => format!("VM {name} is suspended{place}\n"),
        Power::Off => format!("VM {name} is stopped{place}\n"),
    }
}

/// Names the substitutes that a running guest has got from its host.
fn fallbacks(view: &VmView) -> Option<&'static str> {
    match (view.options.is_emulated, view.options.lacks_private_network) {
        (true, true) => Some("emulated, and without its private network"),
        (true, false) => Some("emulated"),
        (false, true) => Some("without its private network"),
        (false, false) => None,
    }
}

/// Returns a warning about these substitutes, with the next step.
pub(super) fn fallback_warning(view: &VmView) -> Option<String> {
    Some(format!(
        "VM {} runs {}; `blixard doctor --host {}` says why",
        view.name,
        fallbacks(view)?,
        view.node?
    ))
}

fn gap_of(view: &VmView) -> Option<&ProtectionGap> {
    view.options.protection.as_ref()?.gap.as_ref()
}

fn gap_text(gap: &ProtectionGap) -> String {
    format!("HA is at risk: {}; {}", gap.reason, gap.advice)
}

/// Returns a line that says why the HA of a VM is at risk, or nothing.
pub(super) fn gap_note(view: &VmView) -> String {
    match gap_of(view) {
        Some(gap) => output::clean(&gap_text(gap)) + "\n",
        None => String::new(),
    }
}

/// Formats all details of a VM.
pub(super) fn status(
    view: &VmView,
    definition: Option<&VmDefinition>,
    replica_status: &[ReplicaView],
) -> String {
    // The rows of the replicas replace their summary, unless the summary also counts a replica without a host.
    let has_all_replicas = replica_status.len() >= usize::from(view.options.replicas_wanted);
    let mut table = details(view);
    if !replica_status.is_empty() && has_all_replicas {
        table.remove_pair("replicas");
    }

    if let Some(definition) = definition {
        add_chosen_properties(&mut table, definition);
    }
    for (name, value) in super::backup_status::policy_rows(view) {
        table.row([&name, &value]);
    }
    replicas::add_rows(&mut table, replica_status);

    if may_need_recovery(view) {
        table.row([
            &"next",
            &format!(
                "if its host is lost, `blixard vm recover {}` continues it from a replica",
                view.name
            ),
        ]);
    }
    table.render()
}

/// Adds a row for each property that differs from its default, and that [`details`] does not show.
fn add_chosen_properties(table: &mut Table, definition: &VmDefinition) {
    let mut default = VmDefinition::new(definition.name.clone(), definition.image.clone());
    // A new VM has a balloon, so only the choice to turn it off gets a row.
    if definition.hardware.balloon.is_some() {
        default.hardware.balloon = Some(true);
    }

    for chosen in default.differences(definition) {
        if is_in_details(&chosen.property) {
            continue;
        }
        let value = match chosen.to.as_str() {
            "true" => "yes".to_owned(),
            "false" => "no".to_owned(),
            other => value_with_names(&chosen.property, other),
        };
        table.row([&property_words(&chosen.property), &value]);
    }
}

fn is_in_details(property: &str) -> bool {
    IN_DETAILS.contains(&property)
        || property.starts_with("network_cards") && property != "network_cards.model"
}

/// Returns true if a VM has no node that answers, HA does not protect it, and one of its replicas is complete.
fn may_need_recovery(view: &VmView) -> bool {
    let options = &view.options;
    let has_no_node = view.node.is_none() || view.unknown_since.is_some();
    let is_protected = options
        .protection
        .as_ref()
        .is_some_and(|protection| protection.is_protected);
    let has_replica = options.replicas.iter().any(|copy| copy.state.is_whole());
    has_no_node && !is_protected && has_replica
}

/// Returns the details of a VM as names and values.
pub(in crate::commands) fn details(view: &VmView) -> Table {
    let mut table = Table::of_pairs();
    table.row([&"name", &view.name]);
    table.row([&"id", &view.id]);
    table.row([&"state", &progress(view, None)]);
    if let Some(health) = view.options.health {
        table.row([&"health", &health.word()]);
    }
    if let Some(warning) = fallback_warning(view) {
        table.row([&"warning", &warning]);
    }
    if let Some(since) = view.unknown_since.or(view.since) {
        table.row([&"since", &format!("{} ago", output::age(since))]);
    }

    table.row([&"desired", &desired(view)]);
    table.row([
        &"image",
        &format!("{} ({})", view.image, view.image_id.short()),
    ]);
    table.row([&"vcpus", &view.vcpus]);
    table.row([&"memory", &output::mebibytes(view.memory_mib)]);
    if let Some(size) = view.options.size_until_restart {
        table.row([
            &"until restart",
            &format!(
                "{} vcpus, {}",
                size.vcpus,
                output::mebibytes(size.memory_mib)
            ),
        ]);
    }
    table.row([&"disk", &disk_text(view)]);
    table.row([&"published", &published(view)]);
    table.row([
        &"restart",
        &format!("{}, {} in this run", view.restart, view.restarts),
    ]);

    add_optional_rows(&mut table, view);
    for file in &view.config_files {
        let state = match file.changed {
            Some(true) => " (its value has changed since)",
            _ => "",
        };
        table.row([&"config file", &format!("{}{state}", file.source)]);
    }

    if let Some(live) = &view.live {
        if let Some(last_exit) = &live.last_exit {
            table.row([&"last exit", last_exit]);
        }
        if let Some(accelerator) = &live.accelerator {
            table.row([&"accelerator", accelerator]);
        }
        if let Some(run) = &live.run {
            let mut model = run.cpu_model.as_deref().unwrap_or("host").to_owned();
            for feature in &run.cpu_features {
                model += &format!(" +{feature}");
            }
            table.row([&"CPU in use", &model]);
        }
        if let Some(pid) = live.pid {
            table.row([&"process", &pid]);
        }
        if let Some(confinement) = &live.confinement {
            table.row([&"confinement", &confinement_text(confinement)]);
            table.row([&"limits", &limits_text(confinement)]);
        }
    }
    table.row([&"created", &format!("{} ago", output::age(view.created_at))]);
    table
}

/// Lists the published ports, also those on other nodes.
fn published(view: &VmView) -> String {
    match &view.options.network {
        Some(card) => output::list(card.publish.iter().map(|port| hosts::in_publication(port))),
        None => output::list(&view.publish),
    }
}

/// Adds the rows that only some VMs have. A row with an empty value is left out.
fn add_optional_rows(table: &mut Table, view: &VmView) {
    let options = &view.options;
    let labels = options
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"));
    let snapshots = match options.snapshots {
        0 => String::new(),
        count => count.to_string(),
    };
    let volumes = options.volumes.iter().map(|volume| {
        let size = output::mebibytes(volume.size_mib);
        format!("{} ({size}, {})", volume.name, volume.state)
    });
    let replicas = replicas::copies_text(&options.replicas, options.replicas_wanted);

    let mut rows = Vec::from(network_rows(view));
    rows.extend([
        ("description", options.description.clone()),
        ("labels", output::list(labels)),
        ("devices", devices_text(options)),
        ("addresses", reported_addresses(view)),
        ("cloud-init", cloud_init_text(view).unwrap_or_default()),
        ("snapshots", snapshots),
        ("volumes", output::list(volumes)),
        ("replicas", replicas),
        ("HA", protection_text(options)),
    ]);
    rows.extend(super::equipment::rows(options));
    rows.extend(super::backup_status::rows(options));
    rows.push(("in progress", options.jobs.join(", ")));

    for (name, value) in rows {
        if !value.is_empty() {
            table.row([&name, &value]);
        }
    }
}

/// Returns the rows about the network cards. A row with nothing to say has an empty value.
fn network_rows(view: &VmView) -> [(&'static str, String); 5] {
    let options = &view.options;
    let lans = options.lans.iter().map(|card| {
        let address = card.ip.as_deref().unwrap_or("dhcp");
        format!("{} ({address}, {})", card.network, card.mac)
    });

    let mut network = String::new();
    let mut isolated = String::new();
    let mut outbound = String::new();
    if let Some(card) = &options.network {
        network = format!("{}, {}.internal", card.address, view.name);
        if card.isolate {
            isolated = match &card.allow[..] {
                [] => "from all VMs".to_owned(),
                rules => format!("except {}", rules.join(", ")),
            };
        }
        if card.outbound != "all" {
            outbound = card.outbound.clone();
        }
    }
    [
        ("network", network),
        ("MAC address", options.mac.clone().unwrap_or_default()),
        ("LAN", output::list(lans)),
        ("isolated", isolated),
        ("outbound", outbound),
    ]
}

fn devices_text(options: &VmOptionsView) -> String {
    let mut devices = Vec::new();
    if options.boot_mode.firmware == Firmware::Uefi {
        devices.push("UEFI");
    }
    if options.boot_mode.cdrom {
        devices.push("CD");
    }
    if options.screen {
        devices.push("screen");
    }
    devices.join(", ")
}

/// Lists the addresses that the guest reports, except its address in the private network, which has its own row.
fn reported_addresses(view: &VmView) -> String {
    let card = view.options.network.as_ref();
    let private = card.map(|card| card.address.to_string());
    let reported = view.guest.iter().flat_map(|guest| &guest.addresses);
    output::list(reported.filter(|address| Some(address.to_string()) != private))
}

fn cloud_init_text(view: &VmView) -> Option<String> {
    let progress = view.guest.as_ref()?.cloud_init.as_ref()?;
    let stage = if progress.is_finished {
        "finished"
    } else {
        "running"
    };
    Some(match &progress.error {
        Some(error) => format!("{stage}, first error: {error}"),
        None => stage.to_owned(),
    })
}

fn protection_text(options: &VmOptionsView) -> String {
    let Some(protection) = &options.protection else {
        return String::new();
    };
    match &protection.gap {
        Some(gap) => format!("at risk: {}; {}", gap.reason, gap.advice),
        None => "active".to_owned(),
    }
}

fn confinement_text(confinement: &ConfinementView) -> String {
    let Some(privileges) = &confinement.privileges else {
        return "none: there is no process".to_owned();
    };
    let user = match (&confinement.shared_user, privileges.user) {
        (None, user) => format!("own user {user}"),
        (Some(why), 0) => format!("root ({why})"),
        (Some(why), user) => format!("shared user {user} ({why})"),
    };
    let capabilities = match privileges.capabilities.as_slice() {
        [] => "no capabilities".to_owned(),
        some => format!("capabilities {}", some.join(", ")),
    };
    let gains = if privileges.no_new_privileges {
        "no new privileges"
    } else {
        "may gain privileges"
    };
    let filter = if privileges.system_call_filter {
        "system call filter"
    } else {
        "no system call filter"
    };
    format!("{user}, {capabilities}, {gains}, {filter}")
}

fn limits_text(confinement: &ConfinementView) -> String {
    match (confinement.memory_mib, confinement.processors) {
        (Some(memory_mib), Some(processors)) => {
            format!(
                "memory {}, {processors} processors",
                output::mebibytes(memory_mib)
            )
        }
        _ => format!(
            "none: {}",
            confinement
                .unlimited
                .as_deref()
                .unwrap_or("no reason was given")
        ),
    }
}

fn desired(view: &VmView) -> &'static str {
    match view.desired.power {
        _ if view.desired.deleting => "deleted",
        Power::On => "on",
        Power::Off => "off",
    }
}

fn disk_text(view: &VmView) -> String {
    if view.disk_mib == 0 {
        "none".to_owned()
    } else {
        output::mebibytes(view.disk_mib)
    }
}

/// Resources that VMs use now.
pub(in crate::commands) type Usage = HashMap<VmId, UsageView>;

pub(in crate::commands) fn by_vm(usage: Vec<UsageView>) -> Usage {
    usage.into_iter().map(|view| (view.vm, view)).collect()
}

/// Returns the address of a VM in the private network, or else the first one that its guest reports.
fn address(view: &VmView) -> Option<String> {
    match &view.options.network {
        Some(card) => Some(card.address.to_string()),
        None => Some(view.guest.as_ref()?.addresses.first()?.to_string()),
    }
}

/// Explains the state of a VM, or else the risk to its HA, and names the substitutes that its guest has got.
fn reason_column(view: &VmView) -> String {
    let mut parts = Vec::new();
    if let Some(reason) = reason(view) {
        parts.push(reason);
    } else if let Some(gap) = gap_of(view) {
        parts.push(gap.reason.clone());
    }
    if let Some(fallbacks) = fallbacks(view) {
        parts.push(fallbacks.to_owned());
    }
    parts.join("; ")
}

/// Formats the CPU time, the memory and the disk space that a VM uses. An unknown amount is empty.
fn usage_columns(used: Option<&UsageView>) -> [String; 3] {
    let Some(used) = used else {
        return Default::default();
    };
    let cpu = match used.cpu_permille {
        Some(permille) => format!("{}%", (permille + 5) / 10),
        None => String::new(),
    };
    let memory = used.memory_bytes.map(output::bytes).unwrap_or_default();
    [cpu, memory, output::bytes(used.disk_bytes)]
}

/// Returns a table with one row for each VM.
pub(in crate::commands) fn table(vms: &[VmView], usage: &Usage) -> Table {
    let mut table = Table::new(&[
        "NAME", "STATE", "HOST", "HA", "IMAGE", "VCPUS", "CPU-USE", "MEMORY", "MEM-USE", "DISK",
        "DISK-USE", "PORTS", "AGE", "ADDRESS", "REASON",
    ]);
    table.may_drop(&[
        "DISK-USE", "DISK", "VCPUS", "AGE", "IMAGE", "CPU-USE", "MEM-USE", "MEMORY", "PORTS",
    ]);
    for vm in vms {
        let ha = match &vm.options.protection {
            Some(protection) if protection.is_protected => "active",
            Some(_) => "at risk",
            None => "",
        };
        let [cpu_use, memory_use, disk_use] = usage_columns(usage.get(&vm.id));
        table.row([
            &vm.name,
            &state(vm),
            &hosts::names(&vm.node),
            &ha,
            &vm.image,
            &vm.vcpus,
            &cpu_use,
            &output::mebibytes(vm.memory_mib),
            &memory_use,
            &disk_text(vm),
            &disk_use,
            &published(vm),
            &output::age(vm.created_at),
            &address(vm).unwrap_or_default(),
            &reason_column(vm),
        ]);
    }

    if vms.iter().all(|vm| vm.options.protection.is_none()) {
        table.remove("HA");
    }
    if usage.is_empty() {
        for column in ["CPU-USE", "MEM-USE", "DISK-USE"] {
            table.remove(column);
        }
    }
    table
}

#[cfg(test)]
pub(in crate::commands) mod tests {
    use blixard_api::{LiveView, PrivilegesView};
    use blixard_core::{Desired, ImageId, NodeId, UnixMs, VmId};

    use super::*;

    /// Returns a VM in a phase of its first run.
    pub(crate) fn view(phase: &str) -> VmView {
        VmView {
            id: VmId([1; 16]),
            name: "web".parse().expect("a good name"),
            image: "tiny".parse().expect("a good name"),
            image_id: ImageId([2; 32]),
            vcpus: 1,
            memory_mib: 256,
            disk_mib: 0,
            publish: vec![],
            restart: blixard_core::RestartPolicy::Never,
            node: Some(NodeId(2)),
            epoch: 1,
            desired: Desired {
                power: Power::On,
                run: 1,
                stop_timeout_ms: 30_000,
                deleting: false,
            },
            phase: phase.to_owned(),
            unknown_since: None,
            observed_run: 1,
            reason: None,
            retrying: false,
            restarts: 0,
            since: None,
            created_at: UnixMs(0),
            config_files: vec![],
            live: None,
            options: Default::default(),
            guest: None,
        }
    }

    #[test]
    fn confinement_text_names_missing_restrictions() {
        let privileges = PrivilegesView {
            user: 2_100_000_007,
            group: 2_100_000_007,
            groups: vec![],
            capabilities: vec![],
            no_new_privileges: true,
            system_call_filter: true,
        };
        let full = ConfinementView {
            privileges: Some(privileges.clone()),
            shared_user: None,
            memory_mib: Some(512),
            processors: Some(3),
            unlimited: None,
        };
        assert_eq!(
            confinement_text(&full),
            "own user 2100000007, no capabilities, no new privileges, system call filter"
        );
        assert_eq!(limits_text(&full), "memory 512 MiB, 3 processors");
        let capabilities = vec!["net_bind_service".to_owned()];
        let open = PrivilegesView {
            user: 1000,
            capabilities,
            no_new_privileges: false,
            system_call_filter: false,
            ..privileges
        };
        let poor = ConfinementView {
            privileges: Some(open),
            shared_user: Some("the node is not root".to_owned()),
            memory_mib: None,
            processors: None,
            unlimited: Some("no control group".to_owned()),
        };
        assert_eq!(
            confinement_text(&poor),
            "shared user 1000 (the node is not root), capabilities net_bind_service, may gain privileges, \
             no system call filter"
        );
        assert_eq!(limits_text(&poor), "none: no control group");
        assert_eq!(
            confinement_text(&ConfinementView::default()),
            "none: there is no process"
        );
    }

    #[test]
    fn progress_includes_the_image_transfer() {
        let transfer = TransferView {
            bytes_done: 512 << 20,
            bytes_total: 2 << 30,
            sources: 2,
            failure: None,
        };
        let fetching = |transfer| VmView {
            live: Some(LiveView {
                transfer: Some(transfer),
                ..LiveView::default()
            }),
            ..view("preparing")
        };
        assert_eq!(
            progress(&fetching(transfer.clone()), Some(40 << 20)),
            "preparing on node 2, image 25 % of 2 GiB from 2 nodes, 40 MiB/s"
        );
        let failed = TransferView {
            sources: 0,
            failure: Some("node 1 is gone".to_owned()),
            ..transfer
        };
        assert!(
            progress(&fetching(failed), None)
                .ends_with("25 % of 2 GiB (last attempt: node 1 is gone)")
        );
        let nothing = TransferView {
            bytes_done: 0,
            bytes_total: 0,
            sources: 1,
            failure: None,
        };
        assert!(progress(&fetching(nothing), None).contains("0 % of 0 B from 1 node"));
    }

    #[test]
    fn reasons_are_shown_without_control_characters() {
        let failed = VmView {
            reason: Some("qemu: \x1b[31mno\n".to_owned()),
            retrying: true,
            ..view("failed")
        };
        assert!(progress(&failed, None).ends_with("(will be retried)"));
        for text in [
            status(&failed, None, &[]),
            table(&[failed], &Usage::new()).render(),
        ] {
            assert!(
                text.contains("qemu: \\u{1b}[31mno") && !text.contains('\x1b'),
                "{text}"
            );
        }
    }

    #[test]
    fn each_result_has_its_own_text() {
        assert_eq!(outcome(&view("running")), "VM web is running on node 2\n");
        let off = |run| {
            let on = view("stopped");
            VmView {
                desired: Desired {
                    power: Power::Off,
                    run,
                    ..on.desired
                },
                ..on
            }
        };
        assert_eq!(outcome(&off(1)), "VM web is stopped on node 2\n");
        assert_eq!(
            outcome(&VmView {
                node: None,
                ..off(0)
            }),
            "VM web is created and was not started\n"
        );
    }
}
