//! Moves, drains, rebalancing and suspended guests. `storage.rs` mixes moves with failovers at random.

use blixard_core::{
    Actor, AgentStep, AvailabilityChange, Change, ClientRole, DefineVm, Enforcer, GuardStep,
    HolderId, Hypervisor, LocalImage, LocalView, Mebibytes, Migration, MigrationChange,
    MigrationStage, MigrationStep, NodeId, Observed, Phase, Placement, PlannedMigration, PointId,
    Replica, RestartPolicy, RunHardware, State, UnixMs, VmDefinition, VmId, reconcile,
};
use proptest::prelude::*;

use crate::generator::{by_node, spec, vm_id};
use crate::storage::{DB, World, define, disk};

const ID: PointId = PointId([7; 8]);

pub(crate) fn begin(vm: VmId, from: u64, to: u64, is_live: bool) -> Change {
    let from = Placement {
        node: NodeId(from),
        epoch: 1,
    };
    Change::Move(MigrationChange::Begin(
        vm,
        Migration::new(ID, from, NodeId(to), is_live),
    ))
}

/// Returns the role that a client needs for a change, unless only nodes may propose it.
pub(crate) fn least_role(change: &MigrationChange) -> Option<ClientRole> {
    match change {
        MigrationChange::Begin(..)
        | MigrationChange::Step(.., MigrationStep::Cancel(_))
        | MigrationChange::Suspend(_) => Some(ClientRole::Operator),
        MigrationChange::Cordon(_) | MigrationChange::Drain(..) | MigrationChange::Uncordon(_) => {
            Some(ClientRole::Admin)
        }
        _ => None,
    }
}

pub(crate) fn any_change(
    vm: impl Strategy<Value = VmId>,
    node: impl Strategy<Value = NodeId>,
) -> impl Strategy<Value = Change> {
    (0_u8..16, vm, node, any::<u8>()).prop_map(|(kind, vm, node, byte)| {
        let id = PointId([byte; 8]);
        let from = Placement { node, epoch: 1 };
        Change::Move(match kind {
            0..3 => MigrationChange::Begin(vm, Migration::new(id, from, node, kind == 0)),
            3 => MigrationChange::Step(vm, id, MigrationStep::Cancel("asked".to_owned())),
            4 => MigrationChange::Suspend(vm),
            5 => MigrationChange::NotSuspended(vm, 1, "full".to_owned()),
            6 => MigrationChange::Cordon(node),
            7 => MigrationChange::Drain(node, byte % 2 == 0),
            8 | 9 => MigrationChange::Uncordon(node),
            10 => MigrationChange::ReportHypervisor(node, hypervisor("tcg", "10.0", "")),
            11 => MigrationChange::Vacated(id),
            _ => MigrationChange::Step(vm, id, MigrationStep::Stopped),
        })
    })
}

/// Turns a change into one that may be due.
pub(crate) fn adapt(change: &mut MigrationChange, by: &mut Actor, state: &State) {
    match (
        change,
        state.moves.active.first_key_value(),
        state.moves.departures.first_key_value(),
    ) {
        (MigrationChange::Begin(vm, migration), ..) => {
            let Some((id, at)) = state
                .vms
                .values()
                .find_map(|vm| Some((vm.id, vm.placement?)))
            else {
                return;
            };
            *vm = id;
            migration.from = at;
        }
        (MigrationChange::Step(vm, id, step), Some((moving, it)), _) => {
            *vm = *moving;
            *id = it.id;
            *by = Actor::Node(it.to);
            match it.stage {
                _ if *step != MigrationStep::Stopped => {}
                MigrationStage::Stopping => *by = Actor::Node(it.from.node),
                MigrationStage::Copying if !it.is_live => *step = MigrationStep::ShutDown,
                MigrationStage::Committed => *step = MigrationStep::Arrived(Some(80)),
                _ => {
                    *step = MigrationStep::Commit {
                        disks: Vec::new(),
                        point: None,
                    }
                }
            }
        }
        (MigrationChange::Vacated(id), _, Some((left, it))) => {
            *id = *left;
            *by = Actor::Node(it.at.node);
        }
        (MigrationChange::ReportHypervisor(node, _), ..) if state.nodes.contains_key(node) => {
            *by = Actor::Node(*node)
        }
        _ => {}
    }
}

pub(crate) fn hypervisor(accelerator: &str, version: &str, processor: &str) -> Hypervisor {
    let mut it = Hypervisor::default();
    it.accelerator = accelerator.into();
    it.version = version.into();
    it.processor = processor.into();
    let known = ["10.0", "7.2"]
        .into_iter()
        .skip_while(|known| *known != version);
    it.machine_types = known
        .map(|known| format!("pc-q35-{known}"))
        .chain(["microvm".to_owned()])
        .collect();
    it.cpu_models = ["Nehalem", processor].map(str::to_owned).into();
    it
}

impl World {
    pub(crate) fn has_hypervisor(&mut self, node: u64, it: Hypervisor) {
        self.apply(&by_node(
            node,
            Change::Move(MigrationChange::ReportHypervisor(NodeId(node), it)),
        ))
        .unwrap();
    }

    /// Reads a cluster. Each line is a node of 4096 MiB, with the memory of each running VM. After a slash comes its
    /// group of anti-affinity, which is set afterwards; `!` pins it. The VMs are named a, b, c and so on.
    pub(crate) fn of(text: &str) -> Self {
        let mut world = Self::new(text.lines().count() as u8);
        let all = (1..)
            .zip(text.lines())
            .flat_map(|(node, line)| line.split_whitespace().skip(1).map(move |vm| (node, vm)));
        let all = Vec::from_iter((1..).zip(all));
        for (number, (node, vm)) in all.iter().copied() {
            let mut definition = VmDefinition::new(
                char::from(b'a' - 1 + number).to_string().parse().unwrap(),
                "image-0".parse().unwrap(),
            );
            definition.memory = Mebibytes(vm.split(['/', '!']).next().unwrap().parse().unwrap());
            definition.placement.node = Some(NodeId(node));
            let mut create = DefineVm::create(vm_id(number), definition);
            create.start = true;
            world.ask(Change::DefineVm(Box::new(create))).unwrap();
        }
        world.settle();
        for node in 1..=text.lines().count() as u64 {
            world.has_hypervisor(node, hypervisor("tcg", "10.0", ""));
            world
                .apply(&by_node(
                    node,
                    Change::ReportCopy {
                        image: spec(0).image,
                        node: NodeId(node),
                        present: true,
                    },
                ))
                .unwrap();
        }
        for (number, (node, vm)) in all {
            let observed = Observed {
                epoch: 1,
                run: 1,
                phase: Phase::Running,
                since: UnixMs(1),
                restarts: 0,
            };
            world
                .apply(&by_node(
                    node,
                    Change::ReportVm {
                        id: vm_id(number),
                        node: NodeId(node),
                        observed,
                    },
                ))
                .unwrap();
            let group = vm.split_once('/').map(|(_, group)| group.to_owned());
            world
                .edit(number, |definition| {
                    definition.placement.node = vm.contains('!').then_some(NodeId(node));
                    definition.placement.anti_affinity = group;
                })
                .unwrap();
        }
        world
    }

    fn step(&mut self, node: u64, step: MigrationStep) -> bool {
        self.apply(&by_node(
            node,
            Change::Move(MigrationChange::Step(vm_id(1), ID, step)),
        ))
        .is_ok()
    }

    fn nodes_of_vms(&self) -> Vec<u64> {
        self.state
            .vms
            .values()
            .map(|vm| vm.placement.unwrap().node.0)
            .collect()
    }
}

fn text(plan: &[PlannedMigration]) -> Vec<String> {
    let line = |item: &PlannedMigration| {
        let to = item.to.map_or("stays".to_owned(), |to| format!("to {to}"));
        let more = item
            .mode
            .iter()
            .map(ToString::to_string)
            .chain(item.reason.clone())
            .chain(item.obstacle.clone().map(|obstacle| obstacle.reason));
        more.fold(format!("{} {} {to}", item.kind, item.name), |line, more| {
            format!("{line}: {more}")
        })
    };
    plan.iter().map(line).collect()
}

#[test]
fn a_rebalancing_makes_few_moves_and_gives_their_reasons() {
    let cases: [(&str, &[&str]); 7] = [
        ("1: 1024 1024\n2: 1024 1024\n3: 1024", &[]),
        ("1: 3072\n2:", &[]),
        ("1: 1024! 1024!\n2:", &[]),
        (
            "1: 512 512 1024 2048\n2:",
            &["VM d to 2: live: node 1 is 100 % full, and node 2 0 %"],
        ),
        (
            "1: 1024 1024 1024\n2:\n3:",
            &[
                "VM a to 2: live: node 1 is 75 % full, and node 2 0 %",
                "VM b to 3: live: node 1 is 50 % full, and node 3 0 %",
            ],
        ),
        (
            "1: 1024/db 512/db\n2: 1024",
            &["VM b to 2: live: runs a of the same anti-affinity group db"],
        ),
        (
            "1: 512/db 512/db\n2: 512/db",
            &[
                "VM a stays: runs b of the same anti-affinity group db: node 2: runs c of the same anti-affinity group db",
                "VM b stays: runs a of the same anti-affinity group db: node 2: runs c of the same anti-affinity group db",
            ],
        ),
    ];
    for (cluster, expected) in cases {
        let world = World::of(cluster);
        assert_eq!(
            text(&world.state.plan_rebalancing(&world.present())),
            expected,
            "{cluster}"
        );
    }
}

#[test]
fn a_host_that_has_returned_without_capacity_is_the_fullest() {
    let mut world = World::of("1: 1024\n2: 1024");
    let shrunk = world.state.nodes.get_mut(&NodeId(2)).unwrap();
    shrunk.capacity.physical.vcpus = 0;

    let plan = text(&world.state.plan_rebalancing(&world.present()));
    assert_eq!(plan.len(), 1, "{plan:?}");
    assert!(plan[0].starts_with("VM b to 1: "), "{plan:?}");
}

#[test]
fn a_drain_moves_two_vms_at_a_time_and_names_what_stays() {
    let mut world = World::of("1: 512 2048 512 512!\n2: 3072\n3: 1024");
    let pinned = "VM d stays: it is pinned to its node: run `blixard vm set d --unset node` first";
    let plan = |world: &World| text(&world.state.plan_drain(NodeId(1), false, &world.present()));
    assert_eq!(
        plan(&world),
        [
            "VM b to 3: live",
            "VM a to 2: live",
            "VM c to 3: live",
            pinned,
            "image image-1 to 2",
            "image image-2 to 2"
        ]
    );

    world
        .ask(Change::Move(MigrationChange::Drain(NodeId(1), false)))
        .unwrap();
    world.lead();
    world.lead();
    assert_eq!(world.state.moves.active.len(), 2);
    world.settle();
    assert_eq!(
        (world.nodes_of_vms(), plan(&world)[0].as_str()),
        (vec![2, 3, 3, 1, 2, 3], pinned)
    );
    assert!(
        world
            .begin_move(1, 1, true)
            .unwrap_err()
            .to_string()
            .contains("node 1: is cordoned")
    );
}

#[test]
fn a_drain_moves_volumes_and_replicas_and_orders_the_last_images() {
    let mut world = World::with_replica();
    world.ask(define(2, 100, 0)).unwrap();
    world
        .edit(1, |vm| vm.volumes.push(crate::storage::name(2)))
        .unwrap();
    world.settle();
    world.edit(1, |vm| drop(vm.volumes.pop())).unwrap();
    world.settle();
    [1, 2].into_iter().for_each(|node| {
        drop(
            world
                .ask(Change::Move(MigrationChange::Drain(NodeId(node), true)))
                .unwrap(),
        )
    });
    world.lead();
    assert_eq!(
        world.replicas_of(DB),
        [(2, Replica::Whole), (3, Replica::Copying)]
    );
    world.settle();
    assert_eq!(world.replicas_of(DB), [(3, Replica::Whole)]);
    assert!(world.state.storage.volumes[&disk(2)].node.unwrap().0 > 2);
    assert!(
        world
            .state
            .images
            .values()
            .all(|image| image.wanted.iter().any(|node| node.0 > 2))
    );
}

#[test]
fn a_drain_tries_a_move_three_times_and_the_last_time_cold() {
    let mut world = World::of("1: 512\n2:");
    world
        .ask(Change::Move(MigrationChange::Drain(NodeId(1), true)))
        .unwrap();
    for is_live in [true, true, false] {
        world.lead();
        let migration = world.state.moves.active[&vm_id(1)];
        assert_eq!(migration.is_live, is_live);
        let cancel = MigrationChange::Step(
            vm_id(1),
            migration.id,
            MigrationStep::Cancel("no room".to_owned()),
        );
        world.apply(&by_node(2, Change::Move(cancel))).unwrap();
    }
    world.settle();
    assert_eq!(
        text(&world.state.plan_drain(NodeId(1), true, &world.present()))[0],
        "VM a stays: its move was cancelled: no room"
    );
}

#[test]
fn the_log_decides_between_a_commit_and_a_cancellation() {
    let cancel = || MigrationStep::Cancel("late".to_owned());
    for is_committed in [true, false] {
        let mut world = World::of("1: 512\n2: 3072\n3:");
        world.ask(begin(vm_id(1), 1, 2, true)).unwrap();
        assert_eq!(world.state.used_on(NodeId(2)).memory_mib, 3584);
        assert!(
            world
                .edit(1, |vm| vm.vcpus = 2)
                .unwrap_err()
                .to_string()
                .contains("vm migrate a --cancel")
        );
        let commit = || MigrationStep::Commit {
            disks: vec![DB],
            point: Some((ID, UnixMs(1))),
        };
        assert!(!world.step(2, commit()), "the new node has no disk yet");
        assert!(world.report(
            NodeId(2),
            blixard_core::StorageReport::Copied {
                disks: vec![DB],
                is_whole: true
            }
        ));
        assert!(!world.step(3, commit()));

        let order = if is_committed {
            [(2, commit()), (1, cancel())]
        } else {
            [(1, cancel()), (2, commit())]
        };
        assert_eq!(
            order.map(|(node, step)| world.step(node, step)),
            [true, false]
        );
        assert_eq!(world.nodes_of_vms(), [1 + u64::from(is_committed), 2]);
    }
}

#[test]
fn no_guest_starts_on_the_old_node_while_the_new_one_may_commit() {
    let mut world = World::of("1: 512\n2:");
    world.ask(begin(vm_id(1), 1, 2, true)).unwrap();
    let mut local = LocalView::default();
    local.images.insert(spec(0).image, LocalImage::Complete);
    let state = blixard_core::LocalVmState::Exited {
        clean: false,
        requested: false,
        reason: "killed".into(),
        at: UnixMs(1),
        ran_ms: 1,
    };
    local.vms.insert(
        vm_id(1),
        blixard_core::LocalVm {
            epoch: 1,
            run: 1,
            restarts: 0,
            state,
            for_ms: 600_000,
        },
    );
    local.disks.insert(DB);
    let actions = |state: &State| reconcile(NodeId(1), state, &local, UnixMs(900_000)).actions;
    let launches = |state: &State| {
        actions(state)
            .iter()
            .any(|action| matches!(action, AgentStep::Launch { .. }))
    };

    let cancel = Change::Move(MigrationChange::Step(
        vm_id(1),
        ID,
        MigrationStep::Cancel("its guest has ended".to_owned()),
    ));
    assert!(
        !launches(&world.state)
            && actions(&world.state).contains(&AgentStep::Propose(cancel.clone()))
    );
    world.apply(&by_node(1, cancel)).unwrap();
    assert!(launches(&world.state));
}

#[test]
fn only_the_holder_of_the_lease_hands_a_protected_vm_over() {
    let mut world = World::of("1: 512\n2:");
    let vm = vm_id(1);
    let node = NodeId(1);
    let [original, copy] = [1, 2].map(|byte| Some(HolderId([byte; 16])));
    let decide = |world: &mut World, change| {
        world
            .apply(&by_node(1, Change::Availability(change)))
            .unwrap()
    };
    let set_holder = |world: &mut World, holder| {
        let epoch = world.state.availability.leases[&node].epoch;
        decide(
            world,
            AvailabilityChange::SetHolder {
                node,
                epoch,
                holder,
                length_ms: 5_000,
            },
        );
    };
    world
        .edit(1, |vm| {
            vm.ha = true;
            vm.restart = RestartPolicy::Always;
        })
        .unwrap();
    decide(&mut world, AvailabilityChange::Protect(vm));
    set_holder(&mut world, original);
    let number = world.state.availability.protections[&vm].number;
    decide(
        &mut world,
        AvailabilityChange::Enforced {
            vm,
            at: Placement { node, epoch: 1 },
            number,
        },
    );
    world.ask(begin(vm, 1, 2, false)).unwrap();
    world
        .apply(&by_node(
            2,
            Change::Move(MigrationChange::Step(vm, ID, MigrationStep::ShutDown)),
        ))
        .unwrap();

    let has_stopped = |holder| {
        let plan = reconcile(
            node,
            &world.state,
            &LocalView {
                holder,
                ..LocalView::default()
            },
            UnixMs(1),
        );
        plan.actions
            .contains(&AgentStep::Propose(Change::Move(MigrationChange::Step(
                vm,
                ID,
                MigrationStep::Stopped,
            ))))
    };
    assert_eq!(
        [original, copy, None].map(has_stopped),
        [true, false, false]
    );
    set_holder(&mut world, copy);
    assert!(
        world.state.moves.ended[&vm]
            .failure
            .as_ref()
            .unwrap()
            .contains("another holder")
    );
}

#[test]
fn other_hardware_is_refused_with_the_way_out() {
    let mut world = World::of("1: 512\n2:");
    world.has_hypervisor(1, hypervisor("kvm", "10.0", "EPYC"));
    let cases = [
        (
            ("tcg", "10.0", "EPYC"),
            "pc-q35-10.0",
            "host",
            "runs guests with tcg, and this one has kvm",
        ),
        (
            ("kvm", "7.2", "EPYC"),
            "pc-q35-10.0",
            "host",
            "has QEMU 7.2, which lacks the guest's machine type pc-q35-10.0",
        ),
        (
            ("kvm", "7.2", "EPYC"),
            "microvm",
            "host",
            "a microvm of QEMU 10.0 cannot continue there",
        ),
        (
            ("kvm", "10.0", "IvyBridge"),
            "microvm",
            "host",
            "has another processor (IvyBridge); `blixard vm set a --cpu cluster`",
        ),
        (
            ("kvm", "10.0", "IvyBridge"),
            "microvm",
            "EPYC",
            "cannot run the CPU model EPYC",
        ),
        (("kvm", "10.0", "EPYC"), "microvm", "host", ""),
        (("kvm", "7.2", "IvyBridge"), "pc-q35-7.2", "Nehalem", ""),
    ];
    for ((accelerator, version, processor), machine_type, cpu_model, expected) in cases {
        world.has_hypervisor(2, hypervisor(accelerator, version, processor));
        let mut run = RunHardware::default();
        run.accelerator = "kvm".into();
        run.version = "10.0".into();
        run.machine_type = Some(machine_type.into());
        run.cpu_model = Some(cpu_model.into());
        let plan = |is_cold| {
            world.state.plan_move(
                &world.state.vms[&vm_id(1)],
                None,
                is_cold,
                &world.present(),
                Some(&run),
            )
        };
        let reason = plan(false)
            .err()
            .map(|obstacle| obstacle.reason)
            .unwrap_or_default();
        assert!(
            reason.contains(expected) && reason.contains("--cold") != expected.is_empty(),
            "{reason}"
        );
        assert!(plan(true).is_ok());
    }

    world
        .edit(1, |vm| vm.cpu = Some("Cluster".parse().unwrap()))
        .unwrap();
    let definition = world.state.definition(&world.state.vms[&vm_id(1)]);
    assert_eq!(
        world.state.cpu_model_on(NodeId(1), &definition).as_deref(),
        Some("Nehalem")
    );
    assert_eq!(world.state.shared_machine_type().unwrap(), "pc-q35-7.2");
}

#[test]
fn a_guest_that_has_yet_to_release_a_volume_is_not_suspended() {
    let mut world = World::with_replica();
    crate::disks::raise_to(&mut world.state, blixard_core::FeatureLevel::FIFTH);
    world.edit(1, |vm| vm.volumes.clear()).unwrap();

    let refusal = world.ask(Change::Move(MigrationChange::Suspend(vm_id(1))));

    let refusal = refusal.unwrap_err().to_string();
    assert!(refusal.contains("has yet to release volume"), "{refusal}");
}

#[test]
fn a_suspended_vm_keeps_its_hardware_until_it_is_stopped() {
    let mut world = World::of("1: 512\n2:");
    world
        .ask(Change::Move(MigrationChange::Suspend(vm_id(1))))
        .unwrap();
    assert!(
        world
            .edit(1, |vm| vm.memory = Mebibytes(256))
            .unwrap_err()
            .to_string()
            .contains("vm resume a")
    );
    assert!(
        world
            .begin_move(1, 2, false)
            .unwrap_err()
            .to_string()
            .contains("it is suspended")
    );
    world
        .ask(Change::StopVm {
            id: vm_id(1),
            timeout_ms: 0,
        })
        .unwrap();
    world.edit(1, |vm| vm.memory = Mebibytes(256)).unwrap();
}

#[test]
fn neither_a_lease_nor_a_full_disk_resumes_a_held_guest() {
    let mut arrived = Enforcer::held(Some(1));
    arrived.renew(9_000);
    assert_eq!(arrived.steps(0), []);
    arrived.end_hold();
    assert_eq!(
        arrived.steps(0),
        [GuardStep::SetTimer(Some(9_000)), GuardStep::Resume]
    );

    let mut leaving = Enforcer::new(None);
    leaving.hold();
    leaving.retry_write();
    assert_eq!(leaving.steps(0), []);
    leaving.end_hold();
    assert_eq!(leaving.steps(0), [GuardStep::Resume]);
}
