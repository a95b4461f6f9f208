//! Text output for vms: lines and tables.

use std::collections::HashMap;

use blixard_api::{ConfinementView, ReplicaView, TransferView, UsageView, VmView, VolumeView};
use blixard_core::{Firmware, Power, ProtectionGap, VmDefinition, VmId};

use super::super::replica;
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

/// Returns the key under which a property appears in the file of a VM's definition.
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
pub(crate) fn state(view: &VmView) -> &str {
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

/// Says why HA is at risk, and what to do.
fn gap_text(gap: &ProtectionGap) -> String {
    output::sentence(format!("{}; {}", gap.reason, gap.advice))
}

/// Explains the state of a VM. If the state is unknown, the text begins with the phase and the age of the last report.
fn reason(view: &VmView) -> Option<String> {
    let last_report = view
        .unknown_since
        .map(|at| format!("{} {} ago", view.phase, output::age(at)));
    let reason = view.reason.clone().filter(|_| state(view) != "suspended");
    let moving = view
        .options
        .moving_to
        .map(|node| format!("moving to {}", hosts::mention(node)));
    last_report
        .into_iter()
        .chain(reason.map(output::sentence))
        .chain(moving)
        .chain(view.options.recovery.as_ref().map(output::sentence))
        .reduce(|report, reason| format!("{report}; {reason}"))
}

/// Describes the state of a vm in one line. `speed` is the transfer rate of its image, in bytes per second.
pub(crate) fn progress(view: &VmView, speed: Option<u64>) -> String {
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

/// Returns ` on ` and the VM's host, or an empty string if the VM is not placed.
pub(super) fn on_node(view: &VmView) -> String {
    view.node
        .map_or_else(String::new, |node| format!(" on {}", hosts::mention(node)))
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
        1 => text.push_str(" from 1 host"),
        many => text.push_str(&format!(" from {many} hosts")),
    }
    if let Some(failure) = failure {
        text.push_str(&format!(" (last attempt: {})", output::sentence(failure)));
    }
    text
}

/// Describes the result of a request.
pub(crate) fn outcome(view: &VmView) -> String {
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

/// Names the fallbacks with which a guest runs because its host lacks something: emulation, or no private network.
fn fallbacks(view: &VmView) -> Option<&'static str> {
    match (view.options.is_emulated, view.options.lacks_private_network) {
        (true, true) => Some("emulated, and without its private network"),
        (true, false) => Some("emulated"),
        (false, true) => Some("without its private network"),
        (false, false) => None,
    }
}

/// Returns a warning about a guest's fallbacks, with the next step.
pub(super) fn fallback_warning(view: &VmView) -> Option<String> {
    Some(format!(
        "VM {} runs {}; `blixard doctor --host {}` says why",
        view.name,
        fallbacks(view)?,
        hosts::name(view.node?)
    ))
}

fn gap_of(view: &VmView) -> Option<&ProtectionGap> {
    view.options.protection.as_ref()?.gap.as_ref()
}

/// Returns a line that says why the HA of a VM is at risk, or nothing.
pub(super) fn gap_note(view: &VmView) -> String {
    match gap_of(view) {
        Some(gap) => format!("HA is at risk: {}\n", gap_text(gap)),
        None => String::new(),
    }
}

/// Formats all details of a vm.
pub(super) fn status(
    view: &VmView,
    definition: Option<&VmDefinition>,
    replica_status: &[ReplicaView],
) -> String {
    // The rows of the single replicas replace the summary row. The summary stays if a wanted replica has no host,
    // because no other row says so.
    let has_all_replicas = replica_status.len() >= usize::from(view.options.replicas_wanted);
    let mut table = details(view);
    if !replica_status.is_empty() && has_all_replicas {
        table.remove_pair("replicas");
    }
    if let Some(definition) = definition {
        let mut default = VmDefinition::new(definition.name.clone(), definition.image.clone());
        // Each property that differs from `default` gets a row. A new VM has a balloon, so only its absence gets a row.
        default.hardware.balloon = definition.hardware.balloon.map(|_| true);
        let is_shown = |property: &str| {
            IN_DETAILS.contains(&property)
                || property.starts_with("network_cards") && property != "network_cards.model"
        };
        for chosen in default.differences(definition) {
            let value = match chosen.to.as_str() {
                _ if is_shown(&chosen.property) => continue,
                "true" => "yes".to_owned(),
                "false" => "no".to_owned(),
                other => value_with_names(&chosen.property, other),
            };
            table.row([&property_words(&chosen.property), &value]);
        }
    }
    for (name, value) in super::backup_status::policy_rows(view) {
        table.row([&name, &value]);
    }
    replica::add_rows(&mut table, replica_status);
    if (view.node.is_none() || view.unknown_since.is_some())
        && !view
            .options
            .protection
            .as_ref()
            .is_some_and(|protection| protection.is_protected)
        && view
            .options
            .replicas
            .iter()
            .any(|replica| replica.state.is_whole())
    {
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

/// Returns the details of a vm as names and values.
pub(crate) fn details(view: &VmView) -> Table {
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
    optional_rows(&mut table, view);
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
    view.options.network.as_ref().map_or_else(
        || output::list(&view.publish),
        |card| output::list(card.publish.iter().map(|port| hosts::in_publication(port))),
    )
}

fn optional_rows(table: &mut Table, view: &VmView) {
    let options = &view.options;
    let mode = view.options.boot_mode;
    let labels: Vec<String> = options
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let devices = [
        (mode.firmware == Firmware::Uefi, "UEFI"),
        (mode.cdrom, "CD"),
        (options.screen, "screen"),
    ];
    let devices: Vec<&str> = devices
        .into_iter()
        .filter_map(|(has, device)| has.then_some(device))
        .collect();
    let cloud_init = view
        .guest
        .as_ref()
        .and_then(|guest| guest.cloud_init.as_ref())
        .map(|progress| {
            let stage = if progress.is_finished {
                "finished"
            } else {
                "running"
            };
            progress.error.as_ref().map_or(stage.to_owned(), |error| {
                format!("{stage}, first error: {error}")
            })
        });
    let private = options
        .network
        .as_ref()
        .map(|card| card.address.to_string());
    let reported = view.guest.iter().flat_map(|guest| &guest.addresses);
    let addresses = output::list(reported.filter(|address| Some(address.to_string()) != private));
    let volume = |volume: &VolumeView| {
        format!(
            "{} ({}, {})",
            volume.name,
            output::mebibytes(volume.size_mib),
            volume.state
        )
    };
    let protection = options
        .protection
        .as_ref()
        .map(|protection| match &protection.gap {
            Some(gap) => format!("at risk: {}", gap_text(gap)),
            None => "active".to_owned(),
        });
    let card = options.network.as_ref();
    let allowed = card
        .filter(|card| card.isolate)
        .map(|card| match &card.allow[..] {
            [] => "from all VMs".to_owned(),
            rules => format!("except {}", rules.join(", ")),
        });
    let domains = card.iter().flat_map(|card| &card.domains);
    let domains = domains.map(|route| hosts::in_publication(route));
    let lans = options.lans.iter().map(|lan| {
        format!(
            "{} ({}, {})",
            lan.network,
            lan.ip.as_deref().unwrap_or("dhcp"),
            lan.mac
        )
    });
    for (name, value) in [
        (
            "network",
            card.map(|card| format!("{}, {}.internal", card.address, view.name))
                .unwrap_or_default(),
        ),
        ("MAC address", options.mac.clone().unwrap_or_default()),
        ("LAN", Vec::from_iter(lans).join(", ")),
        ("domains", Vec::from_iter(domains).join(", ")),
        ("isolated", allowed.unwrap_or_default()),
        (
            "outbound",
            card.map(|card| card.outbound.clone())
                .filter(|project| project != "all")
                .unwrap_or_default(),
        ),
        ("description", options.description.clone()),
        ("labels", labels.join(", ")),
        ("devices", devices.join(", ")),
        ("addresses", addresses),
        ("cloud-init", cloud_init.unwrap_or_default()),
        (
            "snapshots",
            Some(options.snapshots)
                .filter(|count| *count > 0)
                .map(|count| count.to_string())
                .unwrap_or_default(),
        ),
        (
            "volumes",
            Vec::from_iter(options.volumes.iter().map(volume)).join(", "),
        ),
        (
            "replicas",
            replica::copies_text(&options.replicas, options.replicas_wanted),
        ),
        ("HA", protection.unwrap_or_default()),
    ]
    .into_iter()
    .chain(super::equipment::rows(options))
    .chain(super::backup_status::rows(options))
    .chain([("in progress", options.jobs.join(", "))])
    {
        if !value.is_empty() {
            table.row([&name, &value]);
        }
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
                "memory {}, {processors} CPUs",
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
pub(crate) type Usage = HashMap<VmId, UsageView>;

pub(crate) fn by_vm(usage: Vec<UsageView>) -> Usage {
    usage.into_iter().map(|view| (view.vm, view)).collect()
}

/// Returns the address of a VM in the private network, or else the first one that its guest reports.
fn address(view: &VmView) -> Option<String> {
    match &view.options.network {
        Some(card) => Some(card.address.to_string()),
        None => Some(view.guest.as_ref()?.addresses.first()?.to_string()),
    }
}

/// Returns a table with one row for each vm.
pub(crate) fn table(vms: &[VmView], usage: &Usage) -> Table {
    let mut table = Table::new(&[
        "NAME", "STATE", "HOST", "HA", "IMAGE", "VCPUS", "CPU-USE", "MEMORY", "MEM-USE", "DISK",
        "DISK-USE", "PORTS", "AGE", "ADDRESS", "REASON",
    ]);
    table.may_drop(&[
        "DISK-USE", "DISK", "VCPUS", "AGE", "IMAGE", "CPU-USE", "MEM-USE", "MEMORY", "PORTS",
    ]);
    for vm in vms {
        let used = usage.get(&vm.id);
        table.row([
            &vm.name,
            &state(vm),
            &hosts::names(&vm.node),
            &vm.options.protection.as_ref().map_or("", |protection| {
                if protection.is_protected {
                    "active"
                } else {
                    "at risk"
                }
            }),
            &vm.image,
            &vm.vcpus,
            &used
                .and_then(|usage| usage.cpu_permille)
                .map_or_else(String::new, |permille| format!("{}%", (permille + 5) / 10)),
            &output::mebibytes(vm.memory_mib),
            &used
                .and_then(|usage| usage.memory_bytes)
                .map_or_else(String::new, output::bytes),
            &disk_text(vm),
            &used.map_or_else(String::new, |usage| output::bytes(usage.disk_bytes)),
            &published(vm),
            &output::age(vm.created_at),
            &address(vm).unwrap_or_default(),
            &reason(vm)
                .or_else(|| Some(output::sentence(&gap_of(vm)?.reason)))
                .into_iter()
                .chain(fallbacks(vm).map(str::to_owned))
                .reduce(|reason, fallbacks| format!("{reason}; {fallbacks}"))
                .unwrap_or_default(),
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
pub(crate) mod tests {
    use blixard_api::{LiveView, PrivilegesView};
    use blixard_core::{Desired, ImageId, NodeId, UnixMs, VmId};

    use super::*;

    /// Returns a vm in a phase of its first run.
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
        assert_eq!(limits_text(&full), "memory 512 MiB, 3 CPUs");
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
            "preparing on node 2, image 25 % of 2 GiB from 2 hosts, 40 MiB/s"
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
        assert!(progress(&fetching(nothing), None).contains("0 % of 0 B from 1 host"));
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
