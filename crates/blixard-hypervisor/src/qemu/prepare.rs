//! Prepares a vm's folder for a run: its disk, its seed disk, its machine record, and the guard's plan.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::argv::{self, Backends};
use super::features::Features;
use super::machine::{Device, Host, Machine, Room, family};
use super::modules::{ARM_VIDEO_CARD, USB_HOST, describe_missing};
use super::point::stopped::grow_to;
use super::{AcceleratorChoice, QemuDriver, uefi};
use crate::GuestDescription;
use crate::driver::{LaunchError, step_failed};
use crate::folder::{
    AGENT_SOCKET, DISK_FILE, EVENTS_SOCKET, Folder, MONITOR_SOCKET, Origin, Plan, SEED_FILE,
};
use crate::host::{self, cgroup};
use crate::launch::{DISKS_MAX, Disk, Launch};
use crate::observed::Accelerator;
use crate::passthrough::HostDevices;
use crate::point::Place;
use crate::pools::{self, PoolFiles};
use crate::seed;
use crate::spec::{BaseDisk, DiskFormat};
use blixard_disks::overlay;
use blixard_disks::qcow2::{Flaw, Header};

/// Unit to which QEMU rounds up the size of a raw disk.
const SECTOR_BYTES: u64 = 512;

const _: () = assert!(
    DISKS_MAX == 1,
    "each disk needs a file name of its own, here and in drives.rs"
);

impl QemuDriver {
    /// Prepares the folder for a run, and writes and returns the guard's plan. `earlier` is `None` for a boot.
    /// Otherwise it has the guest that continues and the place of its volumes, which is `Place::Replicas` for a guest
    /// that migrates here.
    pub(super) fn prepare(
        &self,
        folder: &Folder,
        launch: &Launch,
        earlier: Option<(&GuestDescription, Place)>,
        vfio_groups: Vec<PathBuf>,
    ) -> Result<Plan, LaunchError> {
        if let Some(needed) = launch.hardware.architecture
            && needed != self.architecture
        {
            return Err(unsuitable(format!(
                "the VM's image is for {needed}, and this node runs {} guests: see its setting `architecture`",
                self.architecture
            )));
        }

        let (origin, place) = match earlier {
            None => (Origin::Boot, Place::Volumes),
            Some((guest, Place::Replicas)) => (Origin::Host(guest.since_ms), Place::Replicas),
            Some((guest, place)) => (Origin::File(guest.memory_mib), place),
        };

        if let Some(kernel) = &launch.kernel {
            for path in std::iter::once(&kernel.path).chain(&kernel.initrd) {
                File::open(path).map_err(step_failed(format!("open {}", path.display())))?;
            }
        }
        let program = self.options.program().ok_or_else(|| {
            unsuitable(format!(
                "there is no {} on this host; install QEMU",
                self.options.qemu.display()
            ))
        })?;
        let can_have_cd =
            launch.kernel.is_none() && launch.lazy_image().is_none() && !launch.disks.is_empty();
        if launch.cdrom.is_some() && !can_have_cd {
            return Err(unsuitable(
                "a CD needs a complete disk image, and a size for the vm's own disk".into(),
            ));
        }

        for disk in &launch.disks {
            prepare_disk(&self.root.files, folder, disk)?;
        }
        for volume in &launch.volumes {
            let doing = format!("find volume {}", volume.serial);
            let own = self
                .root
                .stored(place, &volume.id)
                .map_err(step_failed(&doing))?;
            // This fails with `Prepare` if the volume's pool is not mounted, because the pool may return. A missing
            // file fails below, with `Unsuitable`.
            pools::exists(&own.path().join(DISK_FILE)).map_err(step_failed(&doing))?;
            let sized = grow_to(&own, volume.bytes);
            sized.map_err(|error| unsuitable(format!("volume {}: {error}", volume.serial)))?;
        }
        if earlier.is_none()
            && let Some(seed) = &launch.seed
        {
            seed::write(&folder.path().join(SEED_FILE), seed, launch)
                .map_err(step_failed("write the seed disk"))?;
        }

        // If QEMU does not answer, all features are assumed. The launch then reports QEMU's error.
        let features = self.features(&program).ok();
        let machine = match earlier {
            Some((guest, _)) => restore_machine(folder, launch, guest)?,
            None => Machine::new(launch, &self.host_for(launch, features.as_ref())?),
        };
        machine
            .write(folder)
            .map_err(step_failed("write machine.json"))?;

        let start = match earlier {
            None => uefi::Start::Boot {
                secure_boot: launch.hardware.secure_boot,
            },
            Some(_) => uefi::Start::Resume,
        };
        let firmware = self.prepare_firmware(folder, &program, &machine, start)?;
        let swtpm = swtpm_for(&machine)?;

        let uses_io_uring = features.as_ref().is_some_and(Features::can_use_io_uring);
        let allows_io_thread = features
            .as_ref()
            .is_some_and(|features| features.can_export_with_io_thread);
        let has_open_timeout = features
            .as_ref()
            .is_none_or(|features| features.has_open_timeout);
        let volumes = &place.folder(self.root.path());
        let backends = Backends {
            launch,
            firmware: firmware.as_ref(),
            has_vhost: crate::devices::open_vhost().is_ok(),
            kernel_dependent: features
                .as_ref()
                .map_or(&[], |features| &features.kernel_dependent),
            volumes,
            has_open_timeout,
            uses_io_uring,
            allows_io_thread,
            origin,
            uncached: earlier.map(|(guest, _)| &guest.uncached),
        };
        let command_line = argv::command_line(&machine, backends);
        let plan = Plan {
            epoch: launch.epoch,
            run: launch.run,
            program,
            argv: command_line.argv,
            files: command_line.files,
            sockets: [MONITOR_SOCKET, AGENT_SOCKET, EVENTS_SOCKET]
                .map(str::to_owned)
                .into(),
            settling: command_line.settling,
            accelerator: machine.accelerator,
            group: cgroup::create(
                self.options.cgroup_parent.as_deref(),
                &folder.with_flash(launch.clone()),
            ),
            lowest_port: launch
                .network_cards
                .iter()
                .flat_map(|card| &card.publish)
                .map(|port| port.host_port)
                .min(),
            has_machine_record: true,
            has_pause_monitor: true,
            lease: launch.lease.clone(),
            router: launch
                .network_cards
                .iter()
                .find_map(|card| card.router.clone()),
            bridge_ports: (0..launch.network_cards.len())
                .filter_map(|index| launch.bridge_port(index))
                .collect(),
            origin,
            suspends_with_host: launch.suspends_with_host,
            swtpm,
            cd_files: command_line.cd_files,
            vhost_descriptors: command_line.vhost_descriptors,
            commits_mirrors: true,
            has_write_log: true,
            vfio_groups,
        };
        folder
            .write_plan(&plan)
            .map_err(step_failed("write plan.json"))?;
        Ok(plan)
    }

    pub(super) fn firmwares(&self, program: &Path) -> Vec<uefi::Firmware> {
        uefi::search(self.architecture, program, self.firmware_folder.as_deref())
    }

    /// Prepares the VM's UEFI variables, and returns the code of its firmware.
    fn prepare_firmware(
        &self,
        folder: &Folder,
        program: &Path,
        machine: &Machine,
        start: uefi::Start,
    ) -> Result<Option<BaseDisk>, LaunchError> {
        if !machine.has_uefi {
            return Ok(None);
        }
        let firmwares = self.firmwares(program);
        match uefi::prepare(folder.path(), &firmwares, machine.has_secure_boot, start) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                Err(unsuitable(format!("prepare the UEFI firmware: {error}")))
            }
            prepared => prepared
                .map(Some)
                .map_err(step_failed("prepare the UEFI firmware")),
        }
    }

    pub(super) fn accelerator(&self, probed: &host::Probed) -> Result<Accelerator, LaunchError> {
        match (self.options.accelerator, &probed.kvm) {
            (AcceleratorChoice::Tcg, _) | (AcceleratorChoice::Auto, Err(_)) => Ok(Accelerator::Tcg),
            (AcceleratorChoice::Auto | AcceleratorChoice::Kvm, Ok(())) => Ok(Accelerator::Kvm),
            (AcceleratorChoice::Kvm, Err(reason)) => Err(unsuitable(format!(
                "KVM is required by the settings but does not work here: {reason}"
            ))),
        }
    }

    fn host_for(&self, launch: &Launch, features: Option<&Features>) -> Result<Host, LaunchError> {
        let probed = self
            .probed()
            .map_err(step_failed("probe the accelerators of this host"))?;
        let accelerator = self.accelerator(&probed)?;
        // If these facts cannot be read, the guest still starts, but cannot grow while it runs.
        let room = match (
            host::probe(Path::new("/")),
            fs::read_to_string("/proc/cpuinfo"),
        ) {
            (Ok(sizes), Ok(cpuinfo)) => Room::on_host(sizes.cores, sizes.memory_mib, &cpuinfo),
            _ => Room::default(),
        };

        let lacks_video_card = self.architecture.is_arm() && self.lacks_device(ARM_VIDEO_CARD);
        if lacks_video_card && launch.screen {
            return Err(failed(
                "give the guest a screen",
                describe_missing(ARM_VIDEO_CARD),
            ));
        }
        let has_only_usb_devices =
            launch.hardware.has_host_devices && launch.hardware.pci_groups.is_empty();
        if has_only_usb_devices && self.lacks_device(USB_HOST) {
            return Err(failed(
                "give the guest a USB device",
                describe_missing(USB_HOST),
            ));
        }

        Ok(Host {
            lacks_video_card,
            emulated_arm_cpu: features.and_then(|features| features.emulated_arm_cpu.clone()),
            pci_needs: HostDevices::default().needs_of(&launch.hardware.pci_groups),
            architecture: self.architecture,
            accelerator,
            tsc_khz: probed.tsc_khz,
            pc_type: features
                .map_or(family(self.architecture), |features| &features.pc_type)
                .to_owned(),
            has_microvm: features.is_none_or(|features| features.has_microvm),
            has_vnc: features.is_none_or(|features| features.has_vnc),
            misses_emulated_writes: features
                .is_some_and(|features| features.misses_emulated_writes),
            has_faulty_bmi2: features.is_some_and(|features| features.has_faulty_bmi2),
            room,
            cpu_aliases: features
                .map(|features| features.cpu_aliases.clone())
                .unwrap_or_default(),
        })
    }
}

/// Returns the program for the TPM, if the machine has a TPM.
fn swtpm_for(machine: &Machine) -> Result<Option<PathBuf>, LaunchError> {
    if !machine.devices.contains(&Device::Tpm) {
        return Ok(None);
    }
    match crate::tpm::program() {
        Some(program) => Ok(Some(program)),
        None => Err(unsuitable(
            "the VM has a TPM, and this host has no swtpm; install the package swtpm".into(),
        )),
    }
}

/// Returns the hardware of a guest that has run before, and writes its seed disk.
fn restore_machine(
    folder: &Folder,
    launch: &Launch,
    guest: &GuestDescription,
) -> Result<Machine, LaunchError> {
    let machine = serde_json::from_value::<Machine>(guest.machine.clone()).map_err(|error| {
        unsuitable(format!(
            "this release cannot read the guest's hardware ({error}): upgrade the node"
        ))
    })?;

    for plugged in &machine.volumes {
        if !launch.volumes.iter().any(|volume| volume.id == plugged.id) {
            let reason = format!(
                "the guest has volume {}, and its VM does not",
                plugged.serial
            );
            return Err(failed("continue the guest", reason));
        }
    }
    let has_router = launch
        .network_cards
        .iter()
        .any(|card| card.router.is_some());
    if guest.has_tap != has_router {
        let reason =
            "only one of the guest and this host has the private network: see `blixard doctor`";
        return Err(failed("continue the guest", reason));
    }

    guest
        .write_seed(folder)
        .map_err(step_failed("write the seed disk"))?;
    Ok(machine)
}

fn failed(doing: &str, reason: impl Into<String>) -> LaunchError {
    LaunchError::Prepare {
        doing: doing.to_owned(),
        source: io::Error::other(reason.into()),
    }
}

fn unsuitable(detail: String) -> LaunchError {
    LaunchError::Unsuitable { detail }
}

/// Creates the vm's disk on its first run. On later runs it checks the disk, and grows it to the wanted size.
fn prepare_disk(files: &PoolFiles, folder: &Folder, disk: &Disk) -> Result<(), LaunchError> {
    let path = &folder.path().join(DISK_FILE);
    let base = disk.base.as_ref();
    let base_bytes = match base {
        Some(base) => base_bytes(base)?,
        None => 0,
    };
    let disk_bytes = disk
        .bytes
        .unwrap_or(base_bytes)
        .next_multiple_of(SECTOR_BYTES);
    if disk_bytes < base_bytes {
        return Err(unsuitable(format!(
            "a disk of {disk_bytes} bytes is smaller than its image, which has {base_bytes}"
        )));
    }

    if !pools::exists(path).map_err(step_failed("find the disk"))? {
        if !disk.may_create
            || folder.has_disk()
            || folder
                .is_disk_marked()
                .map_err(step_failed("find disk.made"))?
        {
            return Err(LaunchError::missing_disk(path));
        }
        files
            .create(path, &disk.pool, |real| {
                overlay::create(real, disk_bytes, base)
            })
            .map_err(step_failed("create the disk"))?;
        return folder.mark_disk().map_err(step_failed("write disk.made"));
    }

    let header = read_header(path).map_err(|error| prepare_error("read the disk", error))?;
    // The folder of the images can change, but the image itself must not: the overlay would then show a mixture of two
    // images.
    let had = header
        .backing_name
        .as_deref()
        .and_then(|had| file_name(Path::new(had)));
    let wanted = base.and_then(|base| file_name(&base.path));
    if had != wanted {
        return Err(unsuitable(format!(
            "the disk was made on top of {}, and cannot be used on top of {}; delete the vm and create it anew",
            had.as_deref().unwrap_or("no image"),
            wanted.as_deref().unwrap_or("no image")
        )));
    }

    if header.virtual_bytes < disk_bytes {
        return overlay::grow(path, disk_bytes).map_err(step_failed("grow the disk"));
    }
    if header.virtual_bytes > disk_bytes {
        return Err(unsuitable(format!(
            "the disk was made with {} bytes and cannot be changed to {disk_bytes}",
            header.virtual_bytes
        )));
    }
    Ok(())
}

fn file_name(path: &Path) -> Option<String> {
    Some(path.file_name()?.to_string_lossy().into_owned())
}

/// Returns the size of the disk in a base image.
fn base_bytes(base: &BaseDisk) -> Result<u64, LaunchError> {
    let doing = format!("read the image {}", base.path.display());
    if let Some(lazy) = &base.lazy {
        return Ok(lazy.virtual_bytes.next_multiple_of(SECTOR_BYTES));
    }
    match base.format {
        DiskFormat::Qcow2 => read_header(&base.path)
            .map(|header| header.virtual_bytes)
            .map_err(|error| prepare_error(&doing, error)),
        DiskFormat::Raw => fs::metadata(&base.path)
            .map(|meta| meta.len().next_multiple_of(SECTOR_BYTES))
            .map_err(|source| LaunchError::Prepare { doing, source }),
    }
}

fn read_header(path: &Path) -> Result<Header, Flaw> {
    Header::read(&mut File::open(path)?)
}

fn prepare_error(doing: &str, error: Flaw) -> LaunchError {
    match error {
        Flaw::Read(source) => LaunchError::Prepare {
            doing: doing.to_owned(),
            source,
        },
        Flaw::Refused(detail) => unsuitable(format!("{doing}: {detail}")),
    }
}
