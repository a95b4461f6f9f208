//! The import of a VM: its one command for the VM and the volumes, and the removal of its images at each kind of end.

use blixard_core::{
    Architecture, BootMode, Change, Command, DefineVm, ErrorCode, FeatureLevel, Image, Mebibytes,
    NodeId, OperationChange, OperationId, StorageReport, UnixMs, VmDefinition, VmImportStep,
    VolumeDefinition,
};

use crate::disks::raise_to;
use crate::generator::{by_node, image, vm_id};
use crate::storage::{World, disk, name};

const IMPORT: OperationId = OperationId([9; 8]);
const BOOT_DISK: u8 = 6;
const DATA_DISK: u8 = 9;
const DAY_MS: u64 = 24 * 3_600_000;

fn step(id: OperationId, step: VmImportStep) -> Change {
    Change::Operation(id, OperationChange::ImportVm(Box::new(step)))
}

fn begin(id: OperationId) -> Change {
    let vm = "mail".parse().unwrap();
    let shares_images = true;
    step(id, VmImportStep::Begin { vm, shares_images })
}

fn disk_image(index: u8) -> Image {
    image(index, index, [NodeId(1)].into())
}

fn add_disk(index: u8) -> Change {
    let add = VmImportStep::AddDisk {
        image: Box::new(disk_image(index)),
        mode: BootMode::default(),
        architecture: Architecture::default(),
    };
    step(IMPORT, add)
}

fn create(vcpus: u32) -> Change {
    let mut volume = VolumeDefinition::new(name(1), Mebibytes(4096));
    volume.image = Some(disk_image(DATA_DISK).name);
    let mut vm = VmDefinition::new("mail".parse().unwrap(), disk_image(BOOT_DISK).name);
    vm.vcpus = vcpus;
    vm.volumes.push(name(1));
    let create = VmImportStep::CreateVm {
        vm: Box::new(DefineVm::create(vm_id(1), vm)),
        volumes: vec![(disk(1), volume)],
    };
    step(IMPORT, create)
}

/// Returns one change for each step of an import.
pub(crate) fn examples() -> [Change; 3] {
    [begin(IMPORT), add_disk(BOOT_DISK), create(1)]
}

/// Returns a cluster in which a client has begun an import, and has added both disks.
fn uploaded() -> World {
    let mut world = World::new(1);
    raise_to(&mut world.state, FeatureLevel::FIFTH);
    for change in [begin(IMPORT), add_disk(BOOT_DISK), add_disk(DATA_DISK)] {
        world.ask(change).unwrap();
    }
    assert_eq!(images(&world), [BOOT_DISK, DATA_DISK]);
    world
}

fn images(world: &World) -> Vec<u8> {
    let mut disks = vec![BOOT_DISK, DATA_DISK];
    disks.retain(|index| world.state.images.contains_key(&disk_image(*index).id));
    disks
}

/// Returns the code of the import's failure. The import must have ended.
fn failure(world: &World) -> Option<ErrorCode> {
    let end = world.state.operations.get(IMPORT).unwrap().end.as_ref();
    let failure = end.expect("the import runs").failure.as_ref();
    failure.map(|failure| failure.code)
}

fn let_days_pass(world: &mut World, days: u64) {
    let at = UnixMs(days * DAY_MS);
    let nodes = world.present();
    for change in world.state.plan_operations(&nodes, &nodes, at) {
        let command = Command {
            at,
            ..by_node(1, change)
        };
        world.apply(&command).unwrap();
    }
}

#[test]
fn the_images_of_an_abandoned_import_go_after_a_week() {
    let mut world = uploaded();
    let_days_pass(&mut world, 6);
    assert_eq!(images(&world), [BOOT_DISK, DATA_DISK]);

    let_days_pass(&mut world, 8);
    assert_eq!(failure(&world), Some(ErrorCode::TimedOut));
    assert!(images(&world).is_empty());
    assert!(world.ask(add_disk(BOOT_DISK)).is_err());
}

#[test]
fn a_second_import_of_a_name_ends_the_first() {
    let mut world = uploaded();
    world.ask(begin(OperationId([3; 8]))).unwrap();
    assert_eq!(failure(&world), Some(ErrorCode::Cancelled));
    assert!(images(&world).is_empty());
}

#[test]
fn an_image_that_a_user_has_added_too_stays() {
    let mut world = uploaded();
    world.ask(Change::AddImage(disk_image(DATA_DISK))).unwrap();
    // The import adds it once more, and must not take it back.
    world.ask(add_disk(DATA_DISK)).unwrap();

    let_days_pass(&mut world, 8);
    assert_eq!(images(&world), [DATA_DISK]);
}

#[test]
fn a_refused_vm_leaves_no_volume() {
    let mut world = uploaded();
    assert!(world.ask(create(0)).is_err());
    assert!(world.state.storage.volumes.is_empty());
    world.ask(create(1)).unwrap();
}

#[test]
fn the_image_of_a_volume_goes_when_the_volume_is_filled() {
    let mut world = uploaded();
    world.ask(create(1)).unwrap();
    let cancel = Change::Operation(IMPORT, OperationChange::Cancel);
    assert!(world.ask(cancel).is_err());
    let_days_pass(&mut world, 8);
    assert_eq!(images(&world), [BOOT_DISK, DATA_DISK]);

    let id = vm_id(1);
    let node = NodeId(1);
    let place = Change::PlaceVm { id, node, epoch: 1 };
    world.apply(&by_node(1, place)).unwrap();
    assert!(world.report(node, StorageReport::VolumeMade(disk(1))));
    assert_eq!(failure(&world), None);
    assert_eq!(images(&world), [BOOT_DISK]);
}
