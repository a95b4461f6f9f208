//! Converts a vm of the replicated state into the launch spec for the driver.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use anyhow::Context;
use blixard_core::{
    BootMode, ConfigFile, DiskPart, Firmware, Manifest, Mebibytes, Part, Protocol, State, Vm, VmDefinition, VmId,
};
use blixard_hypervisor as hypervisor;
use data_encoding::BASE64;
use hypervisor::{BaseDisk, Boot, Equipment, InspectError, LaunchSpec, LazyBase, PortForward, SeedFile, SpecError};

use crate::lazy::LazyDisks;
use blixard_api::ssh;
use blixard_blobs::Images;

/// Numbers that identify a launch of a vm.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaunchNumbers {
    pub(super) epoch: u64,
    pub(super) run: u64,
    pub(super) restarts: u32,
}

/// Returns the launch spec of a vm. It names the image's files in the blob store. For a vm that boots lazily from an
/// incomplete image, it names a server for the disk.
pub(super) async fn launch_spec(
    images: &Images,
    disks: &LazyDisks,
    vm: &Vm,
    definition: &VmDefinition,
    manifest: &Manifest,
    times: LaunchNumbers,
) -> anyhow::Result<LaunchSpec> {
    let is_lazy = definition.is_lazy(manifest) && !images.is_complete(manifest).await;
    let path = async |part: &Part| images.path(part.hash).await.context("find the image's file");
    let disk = async |disk: &DiskPart| {
        let format = disk_format(disk);
        if !is_lazy {
            return anyhow::Ok(BaseDisk { path: path(&disk.part).await?, format, lazy: None });
        }
        let server = disks.serve(vm.id, disk.part).context("serve the disk of the incomplete image")?;
        let patience_s = u32::try_from(disks.read_timeout().as_secs()).unwrap_or(u32::MAX);
        let lazy = LazyBase { server, virtual_bytes: disk.virtual_bytes, patience_s };
        Ok(BaseDisk { path: images.place(disk.part.hash), format, lazy: Some(lazy) })
    };
    let boot = match manifest {
        Manifest::Disk(base) => Boot::Disk(disk(base).await?),
        Manifest::Kernel { kernel, initrd, root, cmdline } => Boot::Kernel {
            kernel: path(kernel).await?,
            initrd: match initrd {
                Some(initrd) => Some(path(initrd).await?),
                None => None,
            },
            cmdline: cmdline.clone(),
            root: match root {
                Some(root) => Some(disk(root).await?),
                None => None,
            },
        },
    };
    Ok(build_spec(vm, definition, boot, times))
}

/// Rejects a vm that no driver would launch, before it is created.
///
/// # Errors
/// Fails with the name of the invalid field.
pub(crate) fn check(vm: &Vm, definition: &VmDefinition, manifest: &Manifest) -> Result<(), SpecError> {
    // The real paths are only known at the launch.
    let path = || PathBuf::from("/image");
    let disk = || BaseDisk { path: path(), format: hypervisor::DiskFormat::Raw, lazy: None };
    let boot = match manifest {
        Manifest::Disk(_) => Boot::Disk(disk()),
        Manifest::Kernel { initrd, root, cmdline, .. } => Boot::Kernel {
            kernel: path(),
            initrd: initrd.as_ref().map(|_| path()),
            cmdline: cmdline.clone(),
            root: root.as_ref().map(|_| disk()),
        },
    };
    build_spec(vm, definition, boot, LaunchNumbers { epoch: 1, run: 1, restarts: 0 }).validate()
}

fn build_spec(vm: &Vm, definition: &VmDefinition, boot: Boot, times: LaunchNumbers) -> LaunchSpec {
    let LaunchNumbers { epoch, run, restarts } = times;
    let (id, name) = (vm.id, &vm.name);
    LaunchSpec {
        vm: id.to_string(),
        name: name.to_string(),
        epoch,
        run,
        restarts,
        vcpus: definition.vcpus,
        memory_mib: definition.memory.0,
        boot,
        disk_bytes: disk_bytes(definition),
        seed: Some(hypervisor::Seed {
            hostname: name.to_string(),
            user_data: definition.first_boot.user_data.clone(),
            ssh_keys: definition.first_boot.ssh_keys.clone(),
            instance_id: id.to_string(),
            files: vm.config_files().iter().map(seed_file).collect(),
        }),
        publish: port_forwards(definition),
        mac: mac_address(id),
    }
}

pub(super) fn port_forwards(definition: &VmDefinition) -> Vec<PortForward> {
    let publish = definition.ports().map(|port| PortForward {
        host_addr: port.host_address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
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

/// Returns a vm, its definition with the size that it has in a run, and its equipment.
pub(super) fn in_run(state: &State, id: VmId, run: u64) -> Option<(Vm, VmDefinition, Equipment)> {
    let vm = state.vms.get(&id)?.clone();
    let (size, mode) = (state.size_in_run(&vm, run), state.boot_mode(&vm));
    let mut definition = state.definition(&vm).into_owned();
    (definition.vcpus, definition.memory) = (size.vcpus, Mebibytes(size.memory_mib));
    let mut equipment = Equipment::default();
    equipment.uefi = mode.firmware == Firmware::Uefi;
    equipment.cdrom = mode.cdrom;
    equipment.screen = mode.cdrom || definition.screen;
    equipment.uuid = Some(system_uuid(id));
    equipment.login_authority = login_authority(state, &vm).map(|authority| authority.public_key().to_string());
    Some((vm, definition, equipment))
}

/// Returns the key that signs logins to a vm's guest, unless its user has turned them off.
pub(crate) fn login_authority(state: &State, vm: &Vm) -> Option<ssh::Key> {
    let secret = state.documents_secret.as_ref().filter(|_| state.definition(vm).first_boot.login)?;
    Some(ssh::Key::of_authority(&[&secret.0[..], &vm.id.0].concat()))
}

/// Finds out how a complete and inspected image boots.
///
/// # Errors
/// The inner error is the refusal of an image that cannot boot.
pub(crate) async fn boot_mode_of(
    images: &Images,
    manifest: &Manifest,
) -> anyhow::Result<Result<BootMode, InspectError>> {
    let Manifest::Disk(disk) = manifest else { return Ok(Ok(BootMode::default())) };
    let (path, format) = (images.path(disk.part.hash).await?, disk_format(disk));
    let needs =
        blixard_runtime::tasks::blocking(move || hypervisor::inspect_boot(&path, format, "qemu-img".as_ref())).await?;
    Ok(needs.map(|needs| BootMode {
        firmware: if needs.uefi { Firmware::Uefi } else { Firmware::Bios },
        cdrom: needs.cdrom,
    }))
}

fn disk_format(disk: &DiskPart) -> hypervisor::DiskFormat {
    match disk.format {
        blixard_core::DiskFormat::Raw => hypervisor::DiskFormat::Raw,
        blixard_core::DiskFormat::Qcow2 => hypervisor::DiskFormat::Qcow2,
    }
}

fn seed_file(file: &ConfigFile) -> SeedFile {
    SeedFile { path: file.source.path.to_string(), content_base64: BASE64.encode(&file.content) }
}

/// Returns a fixed hardware address for the vm: QEMU's prefix and three bytes of a hash of the vm's id.
fn mac_address(id: VmId) -> [u8; 6] {
    let hash = blake3::hash(&id.0);
    let [a, b, c, ..] = *hash.as_bytes();
    [0x52, 0x54, 0x00, a, b, c]
}

/// Returns the UUID that a VM's guest reads from SMBIOS: the VM's id, with the bits that mark a random UUID.
fn system_uuid(id: VmId) -> [u8; 16] {
    let mut uuid = id.0;
    uuid[6] = uuid[6] & 0x0f | 0x40;
    uuid[8] = uuid[8] & 0x3f | 0x80;
    // cloud-init takes a UUID that begins with "ec2", in either byte order, for one of Amazon's cloud.
    for at in [0, 3] {
        uuid[at] += u8::from(uuid[at] == 0xec);
    }
    uuid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_uuid_looks_like_one_of_ec2() {
        let uuid = system_uuid(VmId([0xec, 0x21, 0x23, 0xec, 5, 6, 0xff, 8, 0xff, 10, 11, 12, 13, 14, 15, 16]));
        assert_eq!(uuid, [0xed, 0x21, 0x23, 0xed, 5, 6, 0x4f, 8, 0xbf, 10, 11, 12, 13, 14, 15, 16]);
    }

    #[test]
    fn definitions_allow_as_many_processors_as_drivers() {
        assert_eq!(hypervisor::VCPUS_MAX, blixard_core::limits::NEW_VCPUS_MAX);
    }
}
