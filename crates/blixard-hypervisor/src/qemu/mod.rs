//! QEMU driver: prepares a vm's folder, starts a guard for it, and finds the guards of earlier processes.

mod argv;
mod attached;
mod cpu;
mod drives;
mod features;
mod growth;
pub(crate) mod guest_agent;
mod hotplug;
mod kill;
mod known;
mod launch;
mod live;
mod log_probe;
mod machine;
mod media;
mod migrate;
mod mirror;
mod modules;
mod nodes;
mod offer;
mod point;
mod prepare;
mod uefi;
mod usb;
mod volumes;
mod watch;
mod write_log;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use blixard_core::StreamId;
use blixard_core::stream::WriteLogStatus;
use parking_lot::Mutex;
use rustix::process::{WaitId, WaitIdOptions};

use crate::disk_move::DiskMove;
use crate::driver::{
    Capabilities, ConsoleError, DiskControl, GuestControl, GuestError, LaunchError, ListError,
    LogError, RemoveError, RunControl, SettleError, StopError, VmDriver,
};
use crate::folder::{CONSOLE_SOCKET, Folder, read_record, write_record};
use crate::guard;
use crate::guest::{GuestFacts, TunnelEnd};
use crate::host::{self, Probed, cgroup};
use crate::launch::{Launch, Volume};
use crate::log::{self, LogChunk, LogPosition, LogSpan};
use crate::observe::{Observation, observe};
use crate::observed::{Halt, ObservedVm, VmState};
use crate::passthrough::{HostDevices, Vfio};
use crate::permit::LeaseTerms;
use crate::point::{GuestActivity, StoredDisk, Tracking};
use crate::pools::MoveProgress;
use crate::root::Root;
use crate::spec::{BaseDisk, PortForward};
use crate::write_log::OpenStream;
use blixard_core::{Architecture, DeviceDefinition, DeviceName, PciAddress};
use blixard_disks::tool::search_path;
use features::Features;
use known::KnownGuests;
use point::{Pieces, Sink};
use watch::{GuardWatch, WatchedGuard};

/// Time limit for switching a guest to another file, which normally takes some milliseconds.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the result of the switch is checked.
const SETTLE_POLL: Duration = Duration::from_millis(20);
/// File in the root folder that caches the probe results of the host.
const PROBE_CACHE: &str = "host.json";
/// File in the root folder that caches the features of the host's QEMU.
const FEATURES_CACHE: &str = "qemu.json";
/// Path of QEMU in the RHEL family, which is in no user's `PATH`.
const LIBEXEC_QEMU: &str = "/usr/libexec/qemu-kvm";

/// Selection of the accelerator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AcceleratorChoice {
    /// KVM if it can run guests, otherwise QEMU's translator.
    #[default]
    Auto,
    /// KVM only. The launch fails without it.
    Kvm,
    /// QEMU's translator.
    Tcg,
}

/// Settings of the QEMU driver.
#[derive(Debug, Clone)]
pub struct QemuOptions {
    /// QEMU binary. A name without a slash is searched in `PATH`; the default name is also searched at the path that
    /// the RHEL family uses.
    pub qemu: PathBuf,
    /// Selection of the accelerator.
    pub accelerator: AcceleratorChoice,
    /// Parent of the vms' control groups; absent means the group that systemd delegated, if any.
    pub cgroup_parent: Option<PathBuf>,
}

impl Default for QemuOptions {
    fn default() -> QemuOptions {
        QemuOptions {
            qemu: QemuOptions::usual_name(Architecture::NATIVE),
            accelerator: AcceleratorChoice::default(),
            cgroup_parent: None,
        }
    }
}

impl QemuOptions {
    /// Returns the name of the QEMU for the guests of an architecture.
    pub fn usual_name(architecture: Architecture) -> PathBuf {
        format!("qemu-system-{}", architecture.linux_name()).into()
    }

    /// Returns the path of QEMU, or `None` if it is not installed.
    pub fn program(&self) -> Option<PathBuf> {
        find_qemu(&self.qemu, search_path)
    }
}

/// Runs vms with QEMU, each under a guard of its own. Only one driver at a time may use a root folder.
pub struct QemuDriver {
    root: Root,
    guard_command: Vec<OsString>,
    options: QemuOptions,
    /// Architecture of the guests.
    architecture: Architecture,
    /// Folder with UEFI firmware, in place of the usual ones.
    firmware_folder: Option<PathBuf>,
    /// Last probe results of the host. A caller holds the lock while it probes, so that the others wait for its
    /// results.
    probed: Mutex<Option<Probed>>,
    /// Last known features of QEMU.
    features: Mutex<Option<Features>>,
    /// Cached abilities of QEMU, with the features of the binary that has reported them.
    offered: Mutex<Option<(Features, blixard_core::Hypervisor)>>,
    /// The `swtpm` that has passed its test.
    tested_tpm: Mutex<Option<features::Program>>,
    /// Types of devices that QEMU had when it was last asked.
    known_devices: Mutex<BTreeSet<String>>,
    /// Guards that are children of this process and must be reaped when they end.
    children: Mutex<Vec<Child>>,
    watch: GuardWatch,
    known: KnownGuests,
    /// Points of running guests that are being read.
    point_slots: point::Slots,
    write_watches: point::WriteWatches,
    /// A launch holds the lock until its QEMU has the devices, so that they do not go back to the host meanwhile.
    vfio: Mutex<Vfio>,
}

impl QemuDriver {
    /// Creates a driver that keeps its vms in `root`. `guard_command` is a command that passes its further arguments to
    /// [`guard::run`], such as the path of this program and `guard`.
    pub fn new(
        root: &Path,
        guard_command: Vec<OsString>,
        options: QemuOptions,
    ) -> io::Result<QemuDriver> {
        let root = Root::open(root)?;
        Ok(QemuDriver {
            vfio: Mutex::new(Vfio::new(HostDevices::default(), root.path())),
            root,
            guard_command,
            options,
            architecture: Architecture::NATIVE,
            firmware_folder: None,
            probed: Mutex::new(None),
            features: Mutex::new(None),
            offered: Mutex::new(None),
            tested_tpm: Mutex::new(None),
            known_devices: Mutex::default(),
            children: Mutex::new(vec![]),
            watch: GuardWatch::new()?,
            known: KnownGuests::new(),
            point_slots: point::Slots::default(),
            write_watches: point::WriteWatches::default(),
        })
    }

    /// Makes the driver run guests of this architecture. The options must name a QEMU for it. Guests of another
    /// architecture than the host's are emulated.
    #[must_use]
    pub fn with_architecture(self, architecture: Architecture) -> Self {
        Self {
            architecture,
            ..self
        }
    }

    /// Takes UEFI firmware only from this folder, if one is given. The folder must have QEMU's firmware descriptors, or
    /// the files of OVMF.
    #[must_use]
    pub fn with_firmware_folder(self, firmware_folder: Option<PathBuf>) -> Self {
        Self {
            firmware_folder,
            ..self
        }
    }

    /// Tests whether KVM runs guests here. The inner result is the reason if it does not. The first call after a
    /// restart of the host takes a second or two.
    pub fn kvm(&self) -> io::Result<Result<(), String>> {
        Ok(self.probed()?.kvm)
    }

    fn probed(&self) -> io::Result<Probed> {
        let asked_at = Instant::now();
        let mut probed = self.probed.lock();
        let cache = self.root.path().join(PROBE_CACHE);
        let found = host::probe_accelerator(&self.guard_command, &cache, probed.take(), asked_at)?;
        let mut found = probed.insert(found).clone();
        if self.architecture != Architecture::NATIVE {
            found.kvm = Err(format!("its processor is no {}", self.architecture));
            found.tsc_khz = None;
        }
        Ok(found)
    }

    /// Returns the features of this host's QEMU.
    fn features(&self, program: &Path) -> io::Result<Features> {
        let mut features = self.features.lock();
        let cache = self.root.path().join(FEATURES_CACHE);
        // An unreadable cache counts as none.
        let known = features
            .take()
            .or_else(|| read_record(&cache).ok().flatten());
        let found = Features::of(program, known.clone())?;
        if known.as_ref() != Some(&found) {
            write_record(&cache, &found)?;
        }
        Ok(features.insert(found).clone())
    }

    fn can_use_io_uring(&self) -> bool {
        let features = self
            .options
            .program()
            .and_then(|program| self.features(&program).ok());
        features.is_some_and(|features| features.can_use_io_uring())
    }

    fn folder(&self, vm: &str) -> Option<Folder> {
        self.root.folder(vm).filter(Folder::exists)
    }

    /// Ends a VM, and moves its folder to `to` or deletes it.
    fn remove_folder(&self, vm: &str, to: Option<&Path>) -> Result<(), RemoveError> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        let Some(folder) = self.folder(vm) else {
            return Ok(());
        };
        self.kill_locked(vm)?;
        self.reap();
        if let Ok(Some(plan)) = folder.plan()
            && let Ok(group) = plan.group
        {
            cgroup::remove(&group).map_err(RemoveError::Files)?;
        }
        self.root.remove(vm, to).map_err(RemoveError::Files)?;
        self.watch.note_change(vm);
        Ok(())
    }

    fn observe(&self, vm: &str) -> Option<Observation> {
        let folder = self.root.folder(vm)?;
        self.known.observe(vm, &folder, || {
            self.reap();
            let vm_lock = self.root.vm_lock(vm);
            // This does not wait for a launch in progress. Such a vm is reported as starting.
            let locked = vm_lock.try_lock();
            observe(&folder, vm, locked.is_some())
        })
    }

    /// Reaps the guards of this process that have ended. Until then the kernel keeps their process ids.
    fn reap(&self) {
        // One system call tells whether any child of this process has ended. `NOWAIT` does not reap that child, which
        // may belong to other code.
        let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        if matches!(rustix::process::waitid(WaitId::All, peek), Ok(None)) {
            return;
        }
        let mut children = self.children.lock();
        children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }

    /// Removes the control group of a run that has ended. A group that stays is empty, and the next run here uses it.
    fn remove_group(&self, folder: &Folder) {
        if let Ok(Some(plan)) = folder.plan()
            && let Ok(group) = plan.group
        {
            let _ = cgroup::remove(&group);
        }
    }
}

/// Finds QEMU with `find`. The default name is also searched at the path that the RHEL family uses.
fn find_qemu(wanted: &Path, find: fn(&Path) -> Option<PathBuf>) -> Option<PathBuf> {
    match find(wanted) {
        None if wanted == QemuOptions::default().qemu => find(Path::new(LIBEXEC_QEMU)),
        found => found,
    }
}

impl VmDriver for QemuDriver {}

impl RunControl for QemuDriver {
    fn start(&self, launch: &Launch) -> Result<(), LaunchError> {
        launch.validate()?;
        let vm_lock = self.root.vm_lock(&launch.vm);
        let _locked = vm_lock.lock();
        let result = self.launch_locked(launch);
        self.watch.note_change(&launch.vm);
        result
    }

    fn stop(&self, vm: &str, timeout: Duration) -> Result<(), StopError> {
        let folder = self.folder(vm).ok_or_else(|| StopError::unknown(vm))?;
        let seen = self.observe(vm).ok_or_else(|| StopError::unknown(vm))?;
        if seen.guard.is_none() {
            return Ok(());
        }
        match guard::request_stop(&folder, timeout) {
            Ok(()) => Ok(()),
            // The vm may have ended after the first check.
            Err(_) if self.observe(vm).is_none_or(|seen| seen.guard.is_none()) => Ok(()),
            Err(source) => Err(StopError::Guard {
                doing: format!("stop vm {vm}"),
                source,
            }),
        }
    }

    fn kill(&self, vm: &str) -> Result<(), StopError> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        self.kill_locked(vm)
    }

    fn settle(&self, vm: &str) -> Result<(), SettleError> {
        let unknown = || SettleError::Unknown { vm: vm.to_owned() };
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        let folder = self.folder(vm).ok_or_else(unknown)?;
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut is_requested = false;
        loop {
            // A vm that has ended, or already reads the file, needs no switch.
            let record = match observe(&folder, vm, true).ok_or_else(unknown)?.guard {
                Some(record) if record.lazy => record,
                _ => return Ok(()),
            };
            if !is_requested {
                guard::request_settle(&folder).map_err(|source| SettleError::Guard {
                    doing: format!("settle vm {vm}"),
                    source,
                })?;
                is_requested = true;
                continue;
            }
            if let Some(detail) = record.unsettled {
                return Err(SettleError::Hypervisor { detail });
            }
            if Instant::now() >= deadline {
                let detail = format!("it has not answered within {} s", SETTLE_TIMEOUT.as_secs());
                return Err(SettleError::Hypervisor { detail });
            }
            std::thread::sleep(SETTLE_POLL);
        }
    }

    fn list(&self) -> Result<Vec<ObservedVm>, ListError> {
        let vms = self.root.vms().map_err(|source| ListError {
            root: self.root.path().display().to_string(),
            source,
        })?;
        self.watch.keep_only(&vms);
        self.write_watches.close_ended();
        Ok(vms.iter().filter_map(|vm| self.find(vm)).collect())
    }

    fn find(&self, vm: &str) -> Option<ObservedVm> {
        let seen = self.observe(vm);
        let guard = seen.as_ref().and_then(|seen| {
            Some(WatchedGuard {
                identity: seen.guard.as_ref()?.guard.clone(),
                handle: self.known.guard_of(seen),
            })
        });
        self.watch.set(vm, guard);
        Some(seen?.vm)
    }

    fn remove(&self, vm: &str) -> Result<(), RemoveError> {
        self.remove_folder(vm, None)
    }

    fn remove_to(&self, vm: &str, to: &Path) -> Result<(), RemoveError> {
        self.remove_folder(vm, Some(to))
    }

    fn wait_change(&self, timeout: Duration) -> BTreeSet<String> {
        self.watch.wait(&self.known, timeout)
    }

    fn halt(&self, vm: &str) -> Option<Halt> {
        self.root.folder(vm)?.halt()
    }

    fn run_report(&self, vm: &str) -> Result<blixard_core::RunReport, GuestError> {
        self.read_run_report(vm)
    }

    fn capabilities(&self) -> Capabilities {
        // A QEMU that is missing or does not answer counts as able. The launch hits the same error and reports it.
        let mut lazy_boot = Ok(());
        if let Some(program) = self.options.program()
            && let Ok(features) = self.features(&program)
            && !features.can_boot_lazily()
        {
            lazy_boot = Err(format!(
                "{} cannot safely switch a running guest to another file; QEMU 7.0 and later can",
                program.display()
            ));
        }
        Capabilities { lazy_boot }
    }

    fn enforce_lease(&self, vm: &str, epoch: u64, terms: &LeaseTerms) -> Result<(), GuestError> {
        self.enforce_running(vm, epoch, terms)
    }

    fn release_lease(&self, vm: &str, number: u64) -> Result<(), GuestError> {
        self.release_running(vm, number)
    }
}

impl GuestControl for QemuDriver {
    fn adjust(
        &self,
        vm: &str,
        publish: &[PortForward],
        disk_bytes: Option<u64>,
    ) -> Result<(), GuestError> {
        self.adjust_running(vm, publish, disk_bytes)
    }

    fn grow(&self, vm: &str, vcpus: u32, memory_mib: u64) -> Result<(), GuestError> {
        self.grow_running(vm, vcpus, memory_mib)
    }

    fn tunnel(&self, vm: &str, end: TunnelEnd) -> Result<OwnedFd, GuestError> {
        self.open_tunnel(vm, end)
    }

    fn guest_facts(&self, vm: &str) -> Result<Option<GuestFacts>, GuestError> {
        self.ask_guest(vm)
    }

    fn change_cds(&self, vm: &str, cds: &[Option<BaseDisk>]) -> Result<(), GuestError> {
        self.with_guest(vm, |folder| media::change_cds(folder, cds))
    }

    fn limit_disks(&self, vm: &str, limits: crate::DiskLimits) -> Result<(), GuestError> {
        self.with_guest(vm, |folder| media::limit_disks(folder, limits))
    }

    fn plug_volumes(&self, vm: &str, volumes: &[Volume]) -> Result<(), GuestError> {
        self.plug_all(vm, volumes)
    }

    fn volume_mounts(&self, vm: &str, volume: &str) -> Result<Option<Vec<String>>, GuestError> {
        self.mounts_of(vm, volume)
    }

    fn unplug_volume(&self, vm: &str, volume: &str) -> Result<(), GuestError> {
        self.unplug(vm, volume)
    }

    fn attach_served(&self, vm: &str, disks: &crate::ServedDisks) -> Result<(), GuestError> {
        self.with_guest(vm, |folder| attached::attach(folder, disks))
    }

    fn detach_served(&self, vm: &str, kept_serials: &[String]) -> Result<(), GuestError> {
        match self.with_guest(vm, |folder| attached::detach_others(folder, kept_serials)) {
            Err(GuestError::NotRunning) => Ok(()),
            detached => detached,
        }
    }

    fn set_usb_devices(
        &self,
        vm: &str,
        devices: &[DeviceDefinition],
    ) -> Result<BTreeMap<DeviceName, String>, GuestError> {
        // Most guests have never had a USB device, and need no lock for that.
        if devices.is_empty()
            && self
                .folder(vm)
                .is_none_or(|folder| !usb::may_have_devices(&folder))
        {
            return Ok(BTreeMap::new());
        }
        self.with_guest(vm, |folder| usb::set_devices(folder, devices))
    }

    fn usb_obstacle(&self) -> Option<String> {
        self.lacks_device(modules::USB_HOST)
            .then(|| modules::describe_missing(modules::USB_HOST))
    }

    fn return_pci_devices(&self, kept: &BTreeSet<PciAddress>) -> io::Result<()> {
        self.vfio.lock().give_back(kept)
    }

    fn console(&self, vm: &str) -> Result<UnixStream, ConsoleError> {
        let unknown = || ConsoleError::Unknown { vm: vm.to_owned() };
        let folder = self.folder(vm).ok_or_else(unknown)?;
        match self.observe(vm).ok_or_else(unknown)?.vm.state {
            VmState::Running(_) => folder
                .connect(CONSOLE_SOCKET)
                .map_err(ConsoleError::Connect),
            _ => Err(ConsoleError::NotRunning),
        }
    }

    fn log_span(&self, vm: &str) -> Result<LogSpan, LogError> {
        let folder = self
            .folder(vm)
            .ok_or_else(|| LogError::Unknown { vm: vm.to_owned() })?;
        log::span(folder.path()).map_err(LogError::Read)
    }

    fn log_file(&self, vm: &str) -> Option<PathBuf> {
        log::newest_file(self.root.folder(vm)?.path())
    }

    fn read_log(
        &self,
        vm: &str,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<LogChunk, LogError> {
        let folder = self
            .folder(vm)
            .ok_or_else(|| LogError::Unknown { vm: vm.to_owned() })?;
        log::read(folder.path(), from, bytes_max).map_err(LogError::Read)
    }

    fn migrator(&self) -> &dyn crate::Migrator {
        self
    }
}

impl DiskControl for QemuDriver {
    fn has_disk(&self, vm: &str) -> bool {
        self.root.folder(vm).is_some_and(|folder| folder.has_disk())
    }

    fn create_volume(&self, volume: &Volume) -> Result<(), GuestError> {
        Ok(self.create_empty_volume(volume)?)
    }

    fn copy_to_volume(&self, image: &BaseDisk, volume: &Volume) -> Result<(), GuestError> {
        Ok(self.copy_image(image, volume)?)
    }

    fn read_point(
        &self,
        launch: &Launch,
        tracking: Option<&Tracking>,
        sink: Sink<'_>,
    ) -> Result<GuestActivity, GuestError> {
        self.read_any_point(launch, tracking, sink)
    }

    fn read_stored(
        &self,
        disk: &StoredDisk,
        tracking: Option<&Tracking>,
        sink: Sink<'_>,
    ) -> Result<(), GuestError> {
        Ok(self.read_stored_disk(disk, tracking, sink)?)
    }

    fn write_stored(&self, disk: &StoredDisk, content: Pieces<'_>) -> Result<(), GuestError> {
        Ok(self.write_stored_disk(disk, content)?)
    }

    fn promote(&self, id: &str, vm: Option<&Launch>) -> Result<(), GuestError> {
        self.promote_replica(id, vm)?;
        self.watch.note_change(id);
        Ok(())
    }

    fn demote(&self, id: &str, is_vm: bool) -> Result<(), GuestError> {
        if is_vm && let Some(folder) = self.folder(id) {
            self.remove_group(&folder);
        }
        self.root.demote(id, is_vm)?;
        self.watch.note_change(id);
        Ok(())
    }

    fn changed_bytes(&self, vm: &str, receiver: &str, mark: &str) -> Option<u64> {
        let folder = self.running(vm).ok()?;
        let mut monitor = crate::sessions::monitor(&folder).ok()?;
        point::bitmaps::marked_bytes(&mut monitor, receiver, mark)
    }

    fn is_unchanged(&self, vm: &str, receiver: &str, mark: &str) -> bool {
        match self.root.folder(vm) {
            Some(folder) => self.write_watches.is_unchanged(&folder, receiver, mark),
            None => false,
        }
    }

    fn open_stream(&self, launch: &Launch, stream: StreamId) -> Result<OpenStream, GuestError> {
        self.open_write_stream(launch, stream)
    }

    fn take_checkpoint(
        &self,
        launch: &Launch,
        tracking: &Tracking,
    ) -> Result<Option<Vec<u8>>, GuestError> {
        self.take_checkpoint_of(launch, tracking)
    }

    fn write_log_status(&self, vm: &str) -> Result<WriteLogStatus, GuestError> {
        self.status_of_write_log(vm)
    }

    fn release_stream(&self, vm: &str, stream: StreamId) -> Result<(), GuestError> {
        self.release_write_stream(vm, stream)
    }

    fn stop_logging(&self, vm: &str) -> Result<(), GuestError> {
        self.remove_write_log(vm)
    }

    fn move_disk(&self, request: &DiskMove, progress: MoveProgress<'_>) -> Result<(), GuestError> {
        self.move_any_disk(request, progress)
    }

    fn end_disk_moves(&self) -> Result<(), GuestError> {
        self.end_all_idle_mirrors()
    }

    fn end_point(&self, vm: &str) -> Result<(), GuestError> {
        self.end_earlier_points(vm)
    }

    fn restore_point(&self, launch: &Launch, pieces: Pieces<'_>) -> Result<(), GuestError> {
        let restored = self.restore_stopped(launch, pieces);
        self.watch.note_change(&launch.vm);
        Ok(restored?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn qemu_is_found_at_the_path_of_the_rhel_family() {
        let default = QemuOptions::default().qemu;
        let only_there = |path: &Path| (path == Path::new(LIBEXEC_QEMU)).then(|| path.to_owned());
        assert_eq!(find_qemu(&default, only_there), Some(LIBEXEC_QEMU.into()));
        assert_eq!(
            find_qemu(Path::new("/opt/qemu"), only_there),
            None,
            "the settings name another one"
        );
        assert_eq!(
            find_qemu(&default, |path: &Path| Some(path.to_owned())),
            Some(default.clone())
        );
    }
}
