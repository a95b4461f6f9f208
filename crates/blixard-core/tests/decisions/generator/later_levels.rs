//! Commands of feature levels above 1.

use blixard_core::{
    Architecture, BackupPolicy, BootMode, DefineVm, DeviceChange, FeatureLevel, Firmware,
    LoginSecret, Mebibytes, PoolChange, Revision, Topic, VmChange, VmDefinition,
};

use super::*;
use crate::notifications::add_recipient;
use crate::vm_changes::guest_report;

pub(super) fn change() -> impl Strategy<Value = Change> {
    let recipient = || prop_oneof![Just("ops"), Just("mail")];
    prop_oneof![
        8 => (1_u8..3).prop_map(|above| Change::RaiseLevel { level: (1 + above).try_into().unwrap() }),
        2 => (any_catalog_image(), firmware(), any::<bool>())
            .prop_map(|(image, firmware, cdrom)| Change::AddImageWithMode { image, mode: BootMode { firmware, cdrom } }),
        2 => (any_catalog_image(), prop_oneof![Just(Architecture::Amd64), Just(Architecture::Arm64)])
            .prop_map(|(image, architecture)| Change::AddImageFor { image, mode: BootMode::default(), architecture }),
        10 => (any_vm(), vm_change()).prop_map(|(id, change)| Change::ChangeVm { id, change }),
        3 => (any_vm(), node_id(), 0_u64..3)
            .prop_map(|(id, node, run)| Change::ReportGuest { id, node, run, report: guest_report() }),
        2 => recipient().prop_map(|name| add_recipient(name, &Topic::ALL)),
        1 => recipient().prop_map(|name| Change::RemoveRecipient(name.parse().unwrap())),
        1 => (recipient(), 0_u64..4).prop_map(|(name, number)| Change::ReportDelivery { name: name.parse().unwrap(), number }),
        1 => (node_id(), any::<bool>()).prop_map(|(node, is_full)| Change::ReportDisk { node, is_full, free_mib: 70 }),
        8 => define().prop_map(|command| Change::DefineVm(Box::new(command))),
        1 => any::<u8>().prop_map(|byte| Change::RotateLogins(LoginSecret([byte; 32]))),
        2 => (any_vm(), 0_u64..3, any::<bool>())
            .prop_map(|(id, generation, is_exclusive)| Change::ReportLogin { id, generation, is_exclusive }),
        6 => crate::disks::any_report(),
        1 => option::of(4093_u16..4096).prop_map(|vlan| crate::network::define_lan("lan", "br0", vlan)),
        1 => Just(Change::SetSubnet("10.77.0.0/16".parse().unwrap())),
        2 => (node_id(), 0_u8..3).prop_map(|(node, kind)| match kind {
            0 => crate::labels::change(node, &[], &["zone"]),
            _ => crate::labels::change(node, &[("zone", &kind.to_string())], &[]),
        }),
        1 => Just(Change::DeleteLan("lan".parse().unwrap())),
        1 => node_id().prop_map(|node| crate::network::offer(node, &["private", "lan"])),
        1 => node_id().prop_map(|node| Change::ReportHostName { node, name: "attic".to_owned() }),
        3 => (0_u8..3).prop_map(|vm| Change::CancelJobs(super::vm_id(vm))),
        1 => (node_id(), 0_u32..2).prop_map(|(node, session)| Change::ConnectClient { node, session }),
        4 => (any_vm(), node_id()).prop_map(|(id, node)| match node.0 % 3 {
            0 => crate::hosts::report_run(id, node),
            _ => crate::trash::report_halt(id, node),
        }),
        1 => node_id().prop_map(crate::backups::record_access),
        4 => crate::trash::any_change(any_vm(), node_id()),
        4 => crate::teams::any_change(any_catalog_image()),
        3 => crate::policies::any_change(),
        3 => crate::attachments::any_change(),
        5 => crate::pools::any_change(),
        3 => crate::devices::any_change(),
        2 => crate::domains::any_change(),
        14 => crate::points::any_change(),
        1 => (0_u64..3).prop_map(|mib| crate::target_limits::limit_nas(mib << 20, "22:00-06:00")),
        8 => crate::operations::any_change(any_vm(), node_id()),
        4 => crate::copies::any_report(any_vm(), node_id()),
        4 => crate::copies::any_recovery(any_vm(), node_id()),
        16 => storage::change(),
        10 => crate::moves::any_change(any_vm(), node_id()),
        6 => crate::availability::any_change(any_vm(), node_id()),
        3 => (define(), crate::points::any_source())
            .prop_map(|(vm, source)| Change::DefineVmFrom { vm: Box::new(vm), job: crate::points::id(20), source, volumes: Vec::new() }),
        1 => any_vm().prop_map(|id| Change::DeleteVmAt { id, revision: Revision([0; 16]) }),
    ]
}

/// Adapts a change to the state, as a well-behaved user or node would request it.
pub(super) fn adapt(change: &mut Change, by: &mut Actor, state: &State) {
    let first = nearest(&state.nodes, NodeId(1));
    match change {
        Change::RaiseLevel { level } => {
            *level = state.level.next().unwrap_or(FeatureLevel::LATEST);
            *by = Actor::Node(first);
        }
        Change::ChangeVm { id, .. } => *id = nearest(&state.vms, *id),
        Change::ReportGuest { id, node, run, .. } => {
            *id = state
                .vms
                .values()
                .find(|vm| vm.phase() == blixard_core::VmPhase::Running)
                .map_or(*id, |vm| vm.id);
            let vm = state.vms.get(id);
            *node = vm
                .and_then(|vm| vm.placement)
                .map_or(first, |placed| placed.node);
            *run = vm
                .and_then(|vm| vm.observed.as_ref())
                .map_or(*run, |observed| observed.run);
            *by = Actor::Node(*node);
        }
        Change::Attachment(id, _) => {
            let running = state
                .vms
                .values()
                .find(|vm| vm.phase() == blixard_core::VmPhase::Running);
            *id = running.map_or(*id, |vm| vm.id);
        }
        Change::CancelJobs(id) => {
            let has_jobs = |vm: &&blixard_core::VmId| !state.points_of(**vm).jobs.is_empty();
            *id = *state.vms.keys().find(has_jobs).unwrap_or(id);
        }
        Change::Pool(PoolChange::Report(node, ..) | PoolChange::Locate(node, _))
        | Change::Device(DeviceChange::Report(node, _)) => *by = Actor::Node(*node),
        Change::ReportDelivery { .. } => *by = Actor::Node(first),
        Change::ReportDisk { node, .. }
        | Change::ReportHostName { node, .. }
        | Change::ReportNetworks { node, .. } => {
            *node = nearest(&state.nodes, *node);
            *by = Actor::Node(*node);
        }
        Change::ReportVmDisk {
            disk, node, epoch, ..
        } => *by = crate::disks::adapt_report(disk, node, epoch, state),
        Change::ReportLogin { id, generation, .. } => {
            *id = nearest(&state.vms, *id);
            *generation = state
                .current_login()
                .map_or(*generation, |current| current.number);
        }
        Change::DefineVm(command) if !command.is_new => {
            command.id = nearest(&state.vms, command.id);
            if let Some(vm) = state.vms.get(&command.id) {
                command.definition.image = state.definition(vm).image.clone();
            }
        }
        Change::DeleteVmAt { id, revision } => {
            *id = nearest(&state.vms, *id);
            *revision = state
                .vms
                .get(id)
                .map_or(*revision, |vm| state.definition(vm).revision());
        }
        Change::SetReplicas { .. } | Change::FailOver(_) | Change::ReportStorage { .. } => {
            storage::adapt(change, by, state);
        }
        Change::Availability(change) => {
            crate::availability::adapt(change, state);
            *by = Actor::Node(first);
        }
        Change::Operation(id, change) => crate::operations::adapt(id, change, by, state),
        Change::ReportStamp(node, report) => crate::copies::adapt_report(node, report, by, state),
        Change::Move(change) => crate::moves::adapt(change, by, state),
        _ => crate::points::adapt(change, by, state),
    }
}

fn firmware() -> impl Strategy<Value = Firmware> {
    prop_oneof![Just(Firmware::Bios), Just(Firmware::Uefi)]
}

fn rarely<T: std::fmt::Debug>(value: impl Strategy<Value = T>) -> impl Strategy<Value = Option<T>> {
    option::weighted(0.2, value)
}

/// Takes its values from a spec, so that some are out of their limits.
fn vm_change() -> impl Strategy<Value = VmChange> {
    let label = prop_oneof![9 => Just("a".to_owned()), 1 => Just("a=b".to_owned())];
    let labels = btree_map(label, option::of(Just("b".to_owned())), 0..2);
    let description = prop_oneof![4 => Just("sells".to_owned()), 1 => Just("\n".to_owned())];
    let devices = (
        rarely(firmware()),
        rarely(any::<bool>()),
        rarely(any::<bool>()),
        rarely(any::<bool>()),
    );
    let takes = proptest::array::uniform5(proptest::bool::weighted(0.3));
    (
        any_spec(),
        takes,
        rarely(1_u8..8),
        rarely(80_u16..83),
        labels,
        rarely(description),
        devices,
    )
        .prop_map(
            |(
                spec,
                [vcpus, memory, disk, ports, restart],
                name,
                unpublish,
                labels,
                description,
                devices,
            )| {
                let mut change = VmChange::default();
                change.name = name.map(|number| format!("vm-{number}").parse().unwrap());
                change.vcpus = vcpus.then_some(spec.vcpus);
                change.memory_mib = memory.then_some(spec.memory_mib);
                change.disk_mib = disk.then_some(spec.disk_mib);
                change.restart = restart.then_some(spec.restart);
                change.publish = if ports { spec.publish } else { Vec::new() };
                change.unpublish = unpublish.into_iter().collect();
                change.labels = labels;
                change.description = description;
                (change.firmware, change.cdrom, change.screen, change.login) = devices;
                change
            },
        )
}

fn define() -> impl Strategy<Value = DefineVm> {
    let flags = proptest::array::uniform3(any::<bool>());
    let revision = option::weighted(0.1, Just(Revision([0; 16])));
    (
        any_vm(),
        1_u8..8,
        0_u8..4,
        any_spec(),
        vm_change(),
        flags,
        revision,
    )
        .prop_map(
            |(id, name_number, image, spec, change, [is_new, start, protect], revision)| {
                let project = if name_number == 7 { ".shop" } else { "" };
                let name = format!("vm-{name_number}{project}").parse().unwrap();
                let image = format!("image-{image}").parse().unwrap();
                let mut definition = VmDefinition::new(name, image);
                definition.memory = Mebibytes(spec.memory_mib);
                definition.protect = protect && start;
                definition.ha = !protect;
                if name_number == 6 {
                    definition.pool = crate::pools::fast();
                    definition.hardware.devices.extend("stick".parse().ok());
                }
                definition.backup =
                    (protect && !is_new).then(|| BackupPolicy::new(crate::points::nas()));
                definition.placement.node = spec.node;
                definition.placement.require = spec.require;
                definition.placement.anti_affinity = spec.anti_affinity;
                definition.placement.strategy = spec.strategy;
                definition
                    .volumes
                    .extend((protect && !start).then(|| crate::storage::name(1)));
                let _ = change.edit(&mut definition);

                let mut command = if is_new {
                    DefineVm::create(id, definition)
                } else {
                    DefineVm::change(id, definition)
                };
                command.start = start;
                command.revision = revision;
                command
            },
        )
}
