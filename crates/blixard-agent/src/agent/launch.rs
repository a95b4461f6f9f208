//! Converts a VM of the replicated state into a launch for the driver.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use anyhow::Context;
use blixard_core::{
    Architecture, BootMode, ConfigFile, DiskId, DiskPart, Firmware, Manifest, Part, Protocol,
    State, Vm, VmDefinition, VmId, Volume,
};
use blixard_hypervisor as hypervisor;
use blixard_runtime::tasks::blocking;
use data_encoding::BASE64;
use hypervisor::{
    BaseDisk, Disk, InspectError, Kernel, Lan, Launch, LazyBase, NetworkCard, PortForward,
    SeedFile, SpecError,
};

use crate::lazy::LazyDisks;
use crate::login_authority;
use crate::pools;
use blixard_blobs::Images;

/// Numbers that identify a launch of a VM.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaunchNumbers {
    pub(super) epoch: u64,
    pub(super) run: u64,
    pub(super) restarts: u32,
}

/// Files of a VM's image on this host.
pub(super) struct ImageFiles {
    kernel: Option<Kernel>,
    pub(super) disk: Option<BaseDisk>,
}

/// Returns the paths that the files of an image have once it is complete.
pub(super) fn image_paths(images: &Images, manifest: &Manifest) -> ImageFiles {
    let kernel = match manifest {
        Manifest::Kernel {
            kernel,
            initrd,
            cmdline,
            ..
        } => {
            let initrd = initrd.map(|initrd| images.place(initrd.hash));
            Some(Kernel::new(images.place(kernel.hash), initrd, cmdline))
        }
        Manifest::Disk(_) => None,
    };
    let disk = manifest.disk().map(|disk| BaseDisk {
        path: images.place(disk.part.hash),
        format: disk_format(&disk),
        lazy: None,
    });
    ImageFiles { kernel, disk }
}

/// Finds the files of a VM's image in the blob store. For a VM that boots lazily from an incomplete image, it starts a
/// server for the disk.
pub(super) async fn image_files(
    images: &Images,
    disks: &LazyDisks,
    vm: VmId,
    definition: &VmDefinition,
    manifest: &Manifest,
) -> anyhow::Result<ImageFiles> {
    let is_lazy = definition.is_lazy(manifest) && !images.is_complete(manifest).await;

    let mut files = ImageFiles {
        kernel: None,
        disk: None,
    };
    if let Manifest::Kernel {
        kernel,
        initrd,
        cmdline,
        ..
    } = manifest
    {
        let initrd = match initrd {
            Some(initrd) => Some(stored_path(images, initrd).await?),
            None => None,
        };
        files.kernel = Some(Kernel::new(
            stored_path(images, kernel).await?,
            initrd,
            cmdline,
        ));
    }
    if let Some(disk) = manifest.disk() {
        files.disk = Some(if is_lazy {
            serve_lazily(images, disks, vm, &disk)?
        } else {
            BaseDisk {
                path: stored_path(images, &disk.part).await?,
                format: disk_format(&disk),
                lazy: None,
            }
        });
    }
    Ok(files)
}

async fn stored_path(images: &Images, part: &Part) -> anyhow::Result<PathBuf> {
    let path = images.path(part.hash).await;
    path.context("find the image's file")
}

/// Starts a server for the disk of an incomplete image, and describes that disk.
fn serve_lazily(
    images: &Images,
    disks: &LazyDisks,
    vm: VmId,
    disk: &DiskPart,
) -> anyhow::Result<BaseDisk> {
    let server = disks
        .serve(vm, disk.part)
        .context("serve the disk of the incomplete image")?;
    let patience_s = u32::try_from(disks.read_timeout().as_secs()).unwrap_or(u32::MAX);
    let lazy = LazyBase {
        server,
        virtual_bytes: disk.virtual_bytes,
        patience_s,
    };
    Ok(BaseDisk {
        path: images.place(disk.part.hash),
        format: disk_format(disk),
        lazy: Some(lazy),
    })
}

/// Describes a run of a VM. Returns `None` if the state no longer has the VM, or a LAN that the VM uses.
pub(super) fn describe(
    state: &State,
    id: VmId,
    numbers: LaunchNumbers,
    files: ImageFiles,
) -> Option<Launch> {
    let vm = state.vms.get(&id)?;
    let size = state.size_in_run(vm, numbers.run);
    let mode = state.boot_mode(vm);
    let definition = state.definition(vm);
    let mut launch = launch_of(vm, &definition, files, mode.cdrom);

    launch.epoch = numbers.epoch;
    launch.run = numbers.run;
    launch.restarts = numbers.restarts;
    launch.vcpus = size.vcpus;
    launch.memory_mib = size.memory_mib;
    for disk in &mut launch.disks {
        disk.may_create = !state.is_disk_made(id);
        disk.pool = pools::folder_for(state, DiskId::of_vm(id));
    }
    // `launch_of` has added only the main card. Insert the cards on LANs around it, in the order of the definition.
    for (index, card) in definition.network_cards.iter().enumerate() {
        let Some(name) = card.lan() else { continue };
        let defined = state.lan(name).ok()?;
        let mut lan = Lan::new(&defined.bridge, defined.vlan);
        lan.address = card.ip;
        lan.gateway = card.gateway;
        launch
            .network_cards
            .insert(index, NetworkCard::new(card.lan_mac(id).0));
        launch.network_cards[index].lan = Some(lan);
        launch.network_cards[index].model = card.model;
    }
    launch.volumes = listed_volumes(state, id);
    launch.workload = state.is_container(vm).then(|| workload_of(state, vm));
    launch.hardware.architecture = Some(state.architecture_of_image(vm.image()));
    launch.uefi = mode.firmware == Firmware::Uefi;
    launch.screen = mode.cdrom || definition.screen;
    launch.login_authority =
        login_authority::trusted(state, vm).map(|login| login_authority::line(login, id));
    Some(launch)
}

fn workload_of(state: &State, vm: &Vm) -> hypervisor::Workload {
    let mut workload = hypervisor::Workload::default();
    workload.init_scripts = &blixard_containers::INIT_SCRIPTS;
    workload.settings = state.definition(vm).container.clone();
    for (_, volume) in state.volumes_of(vm.id) {
        let name = volume.definition.name.base();
        workload.serials.insert(name, volume.serial.clone());
    }
    workload
}

/// Describes the volumes that a VM lists, and whose files are ready.
pub(super) fn listed_volumes(state: &State, vm: VmId) -> Vec<hypervisor::Volume> {
    let mut volumes: Vec<_> = state
        .ready_volumes(vm)
        .filter(|(_, volume)| !state.is_detaching(volume))
        .collect();
    // Sort as in the definition, because a guest names its disks in the order in which it gets them.
    let listed = state
        .vms
        .get(&vm)
        .map(|vm| state.definition(vm).volumes.clone())
        .unwrap_or_default();
    volumes.sort_by_key(|(_, volume)| {
        listed
            .iter()
            .position(|name| *name == volume.definition.name)
    });
    volumes
        .into_iter()
        .map(|volume| volume_of(state, volume))
        .collect()
}

pub(super) fn volume_of(state: &State, (id, volume): (DiskId, &Volume)) -> hypervisor::Volume {
    let bytes = volume.definition.size.0 << 20;
    let mut described = hypervisor::Volume::new(id.to_string(), volume.serial.as_str(), bytes);
    described.pool = pools::folder_for(state, id);
    described
}

/// Rejects a VM that no driver would launch, before it is created.
///
/// # Errors
/// Fails with the name of the invalid field.
pub fn check(vm: &Vm, definition: &VmDefinition, manifest: &Manifest) -> Result<(), SpecError> {
    // The real paths are only known at the launch.
    let path = PathBuf::from("/image");
    let disk = manifest.disk().map(|disk| BaseDisk {
        path: path.clone(),
        format: disk_format(&disk),
        lazy: None,
    });
    let kernel = match manifest {
        Manifest::Disk(_) => None,
        Manifest::Kernel {
            initrd, cmdline, ..
        } => Some(Kernel::new(
            path.clone(),
            initrd.as_ref().map(|_| path.clone()),
            cmdline,
        )),
    };
    launch_of(vm, definition, ImageFiles { kernel, disk }, false).validate()
}

/// Returns the parts of a launch that are known before the VM is in the state.
fn launch_of(vm: &Vm, definition: &VmDefinition, files: ImageFiles, is_cdrom: bool) -> Launch {
    let id = vm.id;
    let name = &vm.name;
    let mut launch = Launch::new(
        id.to_string(),
        name.to_string(),
        definition.vcpus,
        definition.memory.0,
    );
    let wanted = &definition.hardware;
    launch.hardware = blixard_hypervisor::LaunchHardware::of(wanted);
    launch.uuid = match wanted.uuid {
        Some(uuid) => Some(uuid.0),
        None => Some(system_uuid(id)),
    };
    launch.kernel = files.kernel;

    let (base, cdrom) = if is_cdrom {
        (None, files.disk)
    } else {
        (files.disk, None)
    };
    launch.cdrom = cdrom;
    if base.is_some() || disk_bytes(definition).is_some() {
        launch.disks.push(Disk::new(base, disk_bytes(definition)));
    }

    let mut card = NetworkCard::new(main_mac(id, definition).0);
    card.publish = port_forwards(definition);
    card.model = definition.card().model;
    launch.network_cards.push(card);

    launch.seed = definition.first_boot.enabled.then(|| hypervisor::Seed {
        hostname: name.base().to_string(),
        user_data: definition.first_boot.user_data.clone(),
        ssh_keys: definition.first_boot.ssh_keys.clone(),
        instance_id: id.to_string(),
        files: seed_files(vm.config_files(), definition),
    });
    launch
}

pub(super) fn port_forwards(definition: &VmDefinition) -> Vec<PortForward> {
    let publish = definition.ports().map(|port| PortForward {
        host_addr: port
            .host_address
            .unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
        host_port: port.host_port,
        guest_port: port.guest_port,
        protocol: match port.protocol {
            Protocol::Tcp => hypervisor::Protocol::Tcp,
            Protocol::Udp => hypervisor::Protocol::Udp,
        },
    });
    publish.collect()
}

pub(super) fn disk_bytes(definition: &VmDefinition) -> Option<u64> {
    definition.disks.first().map(|disk| disk.size.0 << 20)
}

/// Finds out how a complete and inspected image boots, and on which architecture.
///
/// # Errors
/// The inner error is the refusal of an image that cannot boot.
pub async fn boot_mode_of(
    images: &Images,
    manifest: &Manifest,
) -> anyhow::Result<Result<(BootMode, Architecture), InspectError>> {
    let disk = match manifest {
        Manifest::Disk(disk) => disk,
        Manifest::Kernel { kernel, .. } => {
            let path = images.path(kernel.hash).await?;
            let found = blocking(move || hypervisor::kernel_architecture(&path)).await?;
            return Ok(found.map(|architecture| (BootMode::default(), architecture)));
        }
    };
    let path = images.path(disk.part.hash).await?;
    let format = disk_format(disk);
    let needs =
        blocking(move || hypervisor::inspect_boot(&path, format, "qemu-img".as_ref())).await?;
    Ok(needs.map(|needs| {
        let firmware = if needs.uefi {
            Firmware::Uefi
        } else {
            Firmware::Bios
        };
        let cdrom = needs.cdrom;
        (BootMode { firmware, cdrom }, needs.architecture)
    }))
}

pub(super) fn disk_format(disk: &DiskPart) -> hypervisor::DiskFormat {
    match disk.format {
        blixard_core::DiskFormat::Raw => hypervisor::DiskFormat::Raw,
        blixard_core::DiskFormat::Qcow2 => hypervisor::DiskFormat::Qcow2,
    }
}

/// Returns the files from documents, and the inline files of the definition.
fn seed_files(from_documents: &[ConfigFile], definition: &VmDefinition) -> Vec<SeedFile> {
    let inline = &definition.first_boot.inline_files;
    from_documents
        .iter()
        .map(|file| (&file.source.path, &file.content[..]))
        .chain(inline.iter().map(|(path, text)| (path, text.as_bytes())))
        .map(|(path, content)| SeedFile {
            path: path.to_string(),
            content_base64: BASE64.encode(content),
        })
        .collect()
}

/// Returns the hardware address of the card outside of LANs. The default is QEMU's prefix and three bytes of a hash of
/// the VM's id.
pub fn main_mac(id: VmId, definition: &VmDefinition) -> blixard_core::MacAddress {
    let hash = blake3::hash(&id.0);
    let [a, b, c, ..] = *hash.as_bytes();
    let default = blixard_core::MacAddress([0x52, 0x54, 0x00, a, b, c]);
    definition.card().mac.unwrap_or(default)
}

/// Returns the UUID that a VM's guest reads from SMBIOS: the VM's id, with the bits that mark a random UUID.
fn system_uuid(id: VmId) -> [u8; 16] {
    let mut uuid = id.0;
    uuid[6] = uuid[6] & 0x0f | 0x40;
    uuid[8] = uuid[8] & 0x3f | 0x80;
    // cloud-init takes a UUID that begins with "ec2", in either byte order, for one of Amazon's cloud.
    for at in [0, 3] {
        if uuid[at] == 0xec {
            uuid[at] = 0xed;
        }
    }
    uuid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_uuid_looks_like_one_of_ec2() {
        let uuid = system_uuid(VmId([
            0xec, 0x21, 0x23, 0xec, 5, 6, 0xff, 8, 0xff, 10, 11, 12, 13, 14, 15, 16,
        ]));
        assert_eq!(
            uuid,
            [
                0xed, 0x21, 0x23, 0xed, 5, 6, 0x4f, 8, 0xbf, 10, 11, 12, 13, 14, 15, 16
            ]
        );
    }

    #[test]
    fn definitions_allow_as_many_processors_as_drivers() {
        assert_eq!(hypervisor::VCPUS_MAX, blixard_core::limits::NEW_VCPUS_MAX);
    }
}
