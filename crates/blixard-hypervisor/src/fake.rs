//! Driver without a hypervisor, for tests. It keeps the whole contract of a driver, executes no guest, and fails where
//! its script says so.
//!
//! Its state is on disk like that of the real driver, so it survives a restart of the process, and another process can
//! control it. A fake guest is ready at once, echoes the input on its console, obeys a stop at once, and shuts down
//! when a user types `poweroff`. Its disk has no file, and exists once a run has started in its folder. Its
//! replica is an empty file. A guest that executes nothing keeps every lease. The start of a run is not flushed.

mod console;
mod disks;
mod migration;
mod steady;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::Architecture;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use blixard_core::{DeviceDefinition, DeviceName, PciAddress};

use crate::driver::{
    Capabilities, ConsoleError, GuestControl, GuestError, LaunchError, ListError, LogError,
    RemoveError, RunControl, SettleError, StopError, VmDriver, step_failed,
};
use crate::exit::ExitRecord;
use crate::folder::{DISK_FILE, Folder, SPEC_FILE, now_ms, read_record, write_record};
use crate::guest::{GuestFacts, TunnelEnd};
use crate::launch::{Launch, Volume};
use crate::launch_check::{LaunchCheck, check_launch};
use crate::log::{self, LogChunk, LogPosition, LogSpan};
use crate::observed::{Accelerator, Confinement, ExitReason, Halt, ObservedVm, Running, VmState};
use crate::permit::LeaseTerms;
use crate::released::StoredLaunch;
use crate::root::Root;
use crate::spec::LAZY_SOCKET;
use crate::spec::PortForward;
use steady::SteadyRuns;

const SCRIPT_FILE: &str = "script.json";
const RUN_FILE: &str = "fake.json";
/// File in the root folder with the reason why this host boots no vm lazily.
const NOT_LAZY_FILE: &str = "not-lazy.json";
/// Interval at which a wait looks for changes, which can come from another process.
const CHANGE_POLL: Duration = Duration::from_millis(10);

/// Failures to simulate. Each entry names a vm by its id or its name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FakeScript {
    /// Launches that fail, with the reason to return.
    pub launch_failures: BTreeMap<String, String>,
    /// Guests that ignore a stop, so that they are forced off.
    pub ignore_stop: BTreeSet<String>,
}

/// Driver that executes no guests.
pub struct FakeDriver {
    shared: Arc<Shared>,
    architecture: Architecture,
}

struct Shared {
    root: Root,
    /// Each call that changes a vm or shows its console holds this lock.
    guests: Mutex<Guests>,
}

struct Guests {
    /// Console viewers by vm id.
    viewers: HashMap<String, Vec<UnixStream>>,
    steady: SteadyRuns,
    /// VMs that were running when they were last observed, with epoch and run.
    watched: HashMap<String, (u64, u64)>,
    /// VMs that the next `wait_change` returns.
    changed: BTreeSet<String>,
}

impl Guests {
    /// Records an observation of a VM.
    fn watch(&mut self, vm: &str, seen: Option<&ObservedVm>) {
        let run = seen.and_then(run_of);
        if self.watched.get(vm) == run.as_ref() {
            return;
        }
        match run {
            Some(run) => self.watched.insert(vm.to_owned(), run),
            None => self.watched.remove(vm),
        };
        self.changed.insert(vm.to_owned());
    }

    /// Returns the watched VMs that are not known to be still in their run.
    fn may_have_ended(&self) -> Vec<String> {
        let mut vms = Vec::new();
        for (vm, run) in &self.watched {
            if self
                .steady
                .get(vm)
                .is_none_or(|(seen, _)| run_of(seen) != Some(*run))
            {
                vms.push(vm.clone());
            }
        }
        vms
    }
}

/// Record of a run that has not ended.
#[derive(Debug, Serialize, Deserialize)]
struct RunRecord {
    epoch: u64,
    run: u64,
    since_ms: u64,
    stop: Option<StopRecord>,
    /// True while the guest reads its base from a server.
    #[serde(default)]
    lazy: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct StopRecord {
    ordered_ms: u64,
    forced_ms: u64,
}

impl FakeDriver {
    /// Creates a fake driver that keeps its vms in `root`.
    pub fn new(root: &Path) -> io::Result<FakeDriver> {
        let root = Root::open(root)?;
        let guests = Mutex::new(Guests {
            viewers: HashMap::new(),
            steady: SteadyRuns::open(root.path())?,
            watched: HashMap::new(),
            changed: BTreeSet::new(),
        });
        Ok(FakeDriver {
            shared: Arc::new(Shared { root, guests }),
            architecture: Architecture::default(),
        })
    }

    /// Claims to run the guests of this architecture.
    #[must_use]
    pub fn with_architecture(self, architecture: Architecture) -> Self {
        Self {
            architecture,
            ..self
        }
    }

    /// Replaces the script of failures.
    pub fn set_script(&self, script: &FakeScript) -> io::Result<()> {
        write_record(&self.shared.script_path(), script)
    }

    /// Makes this driver unable to boot lazily for this reason, or able again with `None`.
    pub fn refuse_lazy(&self, why: Option<&str>) -> io::Result<()> {
        write_record(&self.shared.root.path().join(NOT_LAZY_FILE), &why)
    }

    /// Ends a run without a request, for example as if by a signal. Returns false when the vm does not run.
    pub fn end_run(&self, vm: &str, reason: ExitReason) -> io::Result<bool> {
        self.shared.end_run(&mut self.shared.lock(), vm, reason)
    }
}

impl Shared {
    fn script_path(&self) -> PathBuf {
        self.root.path().join(SCRIPT_FILE)
    }

    fn script(&self) -> io::Result<FakeScript> {
        Ok(read_record(&self.script_path())?.unwrap_or_default())
    }

    fn lock(&self) -> MutexGuard<'_, Guests> {
        let mut guests = self.guests.lock();
        guests.steady.refresh();
        guests
    }

    fn folder(&self, vm: &str) -> Option<Folder> {
        self.root.folder(vm).filter(Folder::exists)
    }

    fn observe(&self, guests: &mut Guests, vm: &str) -> Option<ObservedVm> {
        if let Some((seen, _)) = guests.steady.get(vm) {
            return Some(seen.clone());
        }
        let folder = self.folder(vm)?;
        let mut has_disk = false;
        let mut seen = ObservedVm {
            vm: vm.to_owned(),
            name: String::new(),
            epoch: 0,
            run: 0,
            restarts: 0,
            last_exit: None,
            state: interrupted(),
        };
        match folder.launch() {
            Err(error) => seen.state = damaged(error.to_string()),
            Ok(None) => {}
            Ok(Some(launch)) => {
                has_disk = !launch.disks.is_empty();
                seen.state = self.state(guests, &folder, &launch).unwrap_or_else(damaged);
                seen.name = launch.name;
                seen.epoch = launch.epoch;
                seen.run = launch.run;
                seen.restarts = launch.restarts;
            }
        }
        seen.last_exit = folder.last_exit().map(|exit| exit.reason());

        guests.steady.remember(&seen, has_disk);
        Some(seen)
    }

    /// Observes a VM, and watches it if it runs.
    fn find(&self, guests: &mut Guests, vm: &str) -> Option<ObservedVm> {
        let seen = self.observe(guests, vm);
        guests.watch(vm, seen.as_ref());
        seen
    }

    /// Ends a VM, and moves its folder to `to` or deletes it.
    fn remove(&self, vm: &str, to: Option<&Path>) -> io::Result<()> {
        self.write_disk_file(vm)?;
        let mut guests = self.lock();
        self.end_run(&mut guests, vm, ExitReason::Killed)?;
        match self.folder(vm) {
            Some(_) => self.root.remove(vm, to),
            None => Ok(()),
        }
    }

    /// Creates an empty file for the disk of a VM. A fake disk has no file otherwise, but once its folder has moved, as
    /// to the replicas, only the file shows that it holds a disk.
    fn write_disk_file(&self, vm: &str) -> io::Result<()> {
        match self.folder(vm) {
            Some(folder) if self.has_disk(&self.lock(), vm) => {
                let path = folder.path().join(DISK_FILE);
                std::fs::File::options()
                    .create(true)
                    .append(true)
                    .open(path)
                    .map(drop)
            }
            _ => Ok(()),
        }
    }

    fn has_disk(&self, guests: &Guests, vm: &str) -> bool {
        if let Some((_, has_disk)) = guests.steady.get(vm) {
            return *has_disk;
        }
        let Some(folder) = self.folder(vm) else {
            return false;
        };
        let has_run = [RUN_FILE, DISK_FILE]
            .iter()
            .any(|file| folder.path().join(file).exists());
        has_run && matches!(folder.launch(), Ok(Some(launch)) if !launch.disks.is_empty())
    }

    /// Runs `change`, which changes the files of a VM, under the lock. Then drops the cached state of that VM.
    fn change<T>(&self, vm: &str, change: impl FnOnce() -> T) -> T {
        let mut guests = self.lock();
        let changed = change();
        guests.steady.forget(vm);
        changed
    }

    fn state(
        &self,
        guests: &mut Guests,
        folder: &Folder,
        launch: &Launch,
    ) -> Result<VmState, String> {
        let exit = folder.exit().map_err(|error| error.to_string())?;
        if let Some(exit) = exit
            && (exit.epoch, exit.run) == (launch.epoch, launch.run)
        {
            return Ok(exit.state());
        }

        let record = run_record(folder).map_err(|error| format!("{RUN_FILE}: {error}"))?;
        let record = match record {
            Some(record) if (record.epoch, record.run) == (launch.epoch, launch.run) => record,
            _ => return Ok(interrupted()),
        };
        if let Some(stop) = &record.stop
            && stop.forced_ms <= now_ms()
        {
            let reason = ExitReason::Forced {
                timeout_ms: stop.forced_ms - stop.ordered_ms,
            };
            let exit = self
                .write_exit(guests, folder, launch, reason)
                .map_err(|error| error.to_string())?;
            return Ok(exit.state());
        }

        Ok(VmState::Running(Running {
            pid: 0,
            since_ms: record.since_ms,
            stopping: record.stop.is_some(),
            lazy: record.lazy,
            accelerator: Accelerator::Fake,
            confinement: Confinement {
                privileges: None,
                shared_user: None,
                limits: None,
                unlimited: Some("no process runs".to_owned()),
            },
        }))
    }

    fn write_exit(
        &self,
        guests: &mut Guests,
        folder: &Folder,
        launch: &Launch,
        reason: ExitReason,
    ) -> io::Result<ExitRecord> {
        let at_ms = now_ms();
        let since_ms = run_record(folder)?.map_or(at_ms, |record| record.since_ms);
        let ran_ms = at_ms.saturating_sub(since_ms);
        let exit = ExitRecord::new(launch.epoch, launch.run, reason, at_ms, ran_ms)
            .with_failure(None, folder.last_exit());
        folder.write_exit(&exit)?;
        guests.steady.forget(&launch.vm);
        for viewer in guests.viewers.remove(&launch.vm).unwrap_or_default() {
            // A viewer that has disconnected needs no shutdown.
            let _ = viewer.shutdown(Shutdown::Both);
        }
        Ok(exit)
    }

    fn end_run(&self, guests: &mut Guests, vm: &str, reason: ExitReason) -> io::Result<bool> {
        let Some(folder) = self.folder(vm) else {
            return Ok(false);
        };
        let is_running = matches!(self.observe(guests, vm), Some(seen) if is_running(&seen));
        if is_running && let Ok(Some(launch)) = folder.launch() {
            self.write_exit(guests, &folder, &launch, reason)?;
        }
        Ok(is_running)
    }

    /// Ends a run, or records the deadline of the stop if the script lets the guest ignore it.
    fn stop(
        &self,
        guests: &mut Guests,
        folder: &Folder,
        seen: &ObservedVm,
        timeout: Duration,
    ) -> io::Result<()> {
        let script = self.script()?;
        if !script.ignore_stop.contains(&seen.vm) && !script.ignore_stop.contains(&seen.name) {
            return self
                .end_run(guests, &seen.vm, ExitReason::Stopped)
                .map(drop);
        }
        let mut record = match run_record(folder)? {
            Some(record) if is_running(seen) => record,
            _ => return Ok(()),
        };

        let now_ms = now_ms();
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let stop = record.stop.get_or_insert(StopRecord {
            ordered_ms: now_ms,
            forced_ms: u64::MAX,
        });
        stop.forced_ms = stop.forced_ms.min(now_ms.saturating_add(timeout_ms));
        write_record(&folder.path().join(RUN_FILE), &record)?;
        guests.steady.forget(&seen.vm);
        Ok(())
    }
}

/// Records that a running guest reads the file of its base, which must exist.
fn settle(guests: &mut Guests, folder: &Folder, seen: &ObservedVm) -> io::Result<()> {
    let launch = folder.launch().ok().flatten();
    let mut record = match run_record(folder)? {
        Some(record) if record.lazy && is_running(seen) => record,
        _ => return Ok(()),
    };
    let Some(base) = launch.as_ref().and_then(Launch::lazy_image) else {
        return Ok(());
    };

    drop(File::open(&base.path)?);
    record.lazy = false;
    write_record(&folder.path().join(RUN_FILE), &record)?;
    guests.steady.forget(&seen.vm);
    Ok(())
}

fn run_record(folder: &Folder) -> io::Result<Option<RunRecord>> {
    read_record(&folder.path().join(RUN_FILE))
}

/// Writes a record atomically, without a flush: no fake guest has data that a power loss could cost.
fn write_unflushed(path: &Path, record: &impl Serialize) -> io::Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, serde_json::to_vec(record)?)?;
    std::fs::rename(temporary, path)
}

/// Connects to the server of a base, like a hypervisor does.
fn connect_to_base(server: &Path) -> io::Result<()> {
    let dir = File::open(server)?;
    let fd = std::os::fd::AsRawFd::as_raw_fd(&dir);
    UnixStream::connect(format!("/proc/self/fd/{fd}/{LAZY_SOCKET}")).map(drop)
}

fn is_running(seen: &ObservedVm) -> bool {
    matches!(seen.state, VmState::Running(_))
}

/// Returns the epoch and the run of a VM that runs.
fn run_of(seen: &ObservedVm) -> Option<(u64, u64)> {
    is_running(seen).then_some((seen.epoch, seen.run))
}

fn damaged(detail: String) -> VmState {
    VmState::Damaged { detail }
}

fn interrupted() -> VmState {
    let detail = "it was interrupted".to_owned();
    VmState::Exited {
        reason: ExitReason::LaunchFailed { detail },
        at_ms: 0,
        ran_ms: 0,
    }
}

impl VmDriver for FakeDriver {}

impl RunControl for FakeDriver {
    fn start(&self, launch: &Launch) -> Result<(), LaunchError> {
        launch.validate()?;
        let shared = &self.shared;
        let mut guests = shared.lock();
        if let Some(seen) = shared.observe(&mut guests, &launch.vm) {
            match check_launch(&seen, launch)? {
                LaunchCheck::RunsAlready => return Ok(()),
                LaunchCheck::MayStart | LaunchCheck::Starting => {}
            }
        }

        let folder = shared
            .root
            .folder(&launch.vm)
            .ok_or_else(|| LaunchError::Unsuitable {
                detail: format!("{} is not a vm id", launch.vm),
            })?;
        folder
            .create()
            .map_err(step_failed("create the folder of the vm"))?;
        write_unflushed(&folder.path().join(SPEC_FILE), &StoredLaunch::new(launch))
            .map_err(step_failed("write spec.json"))?;
        guests.steady.forget(&launch.vm);
        folder
            .clear_run()
            .map_err(step_failed("delete the files of the last run"))?;

        if launch.disks.iter().any(|disk| !disk.may_create) && !shared.has_disk(&guests, &launch.vm)
        {
            let error = LaunchError::missing_disk(&folder.path().join(DISK_FILE));
            let reason = ExitReason::LaunchFailed {
                detail: error.to_string(),
            };
            shared
                .write_exit(&mut guests, &folder, launch, reason)
                .map_err(step_failed("write exit.json"))?;
            return Err(error);
        }

        let script = shared.script().map_err(step_failed("read the script"))?;
        let failures = &script.launch_failures;
        if let Some(detail) = failures
            .get(&launch.vm)
            .or(failures.get(&launch.name))
            .cloned()
        {
            let reason = ExitReason::LaunchFailed {
                detail: detail.clone(),
            };
            shared
                .write_exit(&mut guests, &folder, launch, reason)
                .map_err(step_failed("write exit.json"))?;
            return Err(LaunchError::Hypervisor { detail });
        }

        let lazy = launch.lazy_image().and_then(|base| base.lazy.as_ref());
        if let Some(lazy) = lazy {
            connect_to_base(&lazy.server)
                .map_err(step_failed("connect to the server of the base"))?;
        }
        let since_ms = now_ms();
        let lazy = lazy.is_some();
        let record = RunRecord {
            epoch: launch.epoch,
            run: launch.run,
            since_ms,
            stop: None,
            lazy,
        };
        write_unflushed(&folder.path().join(RUN_FILE), &record)
            .map_err(step_failed("write the record of the run"))?;

        let banner = format!(
            "fake guest {}, epoch {}, run {}\r\n",
            launch.name, launch.epoch, launch.run
        );
        let banner = format!("{banner}blixard-guest: ready\r\n");
        Shared::output(&mut guests, &folder, &launch.vm, banner.as_bytes())
            .map_err(step_failed("write the console log"))
    }

    fn stop(&self, vm: &str, timeout: Duration) -> Result<(), StopError> {
        let shared = &self.shared;
        let mut guests = shared.lock();
        let (Some(folder), Some(seen)) = (shared.folder(vm), shared.observe(&mut guests, vm))
        else {
            return Err(StopError::unknown(vm));
        };
        shared
            .stop(&mut guests, &folder, &seen, timeout)
            .map_err(|source| StopError::Guard {
                doing: format!("stop vm {vm}"),
                source,
            })
    }

    fn kill(&self, vm: &str) -> Result<(), StopError> {
        let shared = &self.shared;
        shared.folder(vm).ok_or_else(|| StopError::unknown(vm))?;
        shared
            .end_run(&mut shared.lock(), vm, ExitReason::Killed)
            .map(drop)
            .map_err(|source| StopError::Guard {
                doing: format!("kill vm {vm}"),
                source,
            })
    }

    fn settle(&self, vm: &str) -> Result<(), SettleError> {
        let shared = &self.shared;
        let mut guests = shared.lock();
        let (Some(folder), Some(seen)) = (shared.folder(vm), shared.observe(&mut guests, vm))
        else {
            return Err(SettleError::Unknown { vm: vm.to_owned() });
        };
        settle(&mut guests, &folder, &seen).map_err(|source| SettleError::Guard {
            doing: format!("settle vm {vm}"),
            source,
        })
    }

    fn list(&self) -> Result<Vec<ObservedVm>, ListError> {
        let shared = &self.shared;
        let vms = shared.root.vms();
        let vms = vms.map_err(|source| ListError {
            root: shared.root.path().display().to_string(),
            source,
        })?;
        let mut guests = shared.lock();
        let found = vms.iter().filter_map(|vm| shared.find(&mut guests, vm));
        Ok(found.collect())
    }

    fn find(&self, vm: &str) -> Option<ObservedVm> {
        self.shared.find(&mut self.shared.lock(), vm)
    }

    fn remove(&self, vm: &str) -> Result<(), RemoveError> {
        self.shared.remove(vm, None).map_err(RemoveError::Files)
    }

    fn remove_to(&self, vm: &str, to: &Path) -> Result<(), RemoveError> {
        self.shared.remove(vm, Some(to)).map_err(RemoveError::Files)
    }

    fn wait_change(&self, timeout: Duration) -> BTreeSet<String> {
        let begun = Instant::now();
        loop {
            let mut guests = self.shared.lock();
            for vm in guests.may_have_ended() {
                self.shared.find(&mut guests, &vm);
            }
            let left = timeout.saturating_sub(begun.elapsed());
            if !guests.changed.is_empty() || left.is_zero() {
                return std::mem::take(&mut guests.changed);
            }

            // Without running VMs there is no end to poll for. Many VMs are polled less often.
            let poll = match guests.watched.len() as u64 {
                0 => left,
                count => CHANGE_POLL.max(Duration::from_micros(100 * count)),
            };
            drop(guests);
            std::thread::sleep(poll);
        }
    }

    fn halt(&self, _vm: &str) -> Option<Halt> {
        None
    }

    fn run_report(&self, _vm: &str) -> Result<blixard_core::RunReport, GuestError> {
        Err(GuestError::Unsupported)
    }

    fn capabilities(&self) -> Capabilities {
        let lazy_boot =
            match read_record::<Option<String>>(&self.shared.root.path().join(NOT_LAZY_FILE)) {
                Ok(Some(Some(reason))) => Err(reason),
                Ok(_) => Ok(()),
                Err(error) => Err(error.to_string()),
            };
        Capabilities { lazy_boot }
    }

    fn enforce_lease(&self, vm: &str, epoch: u64, _: &LeaseTerms) -> Result<(), GuestError> {
        match self.shared.observe(&mut self.shared.lock(), vm) {
            Some(seen) if is_running(&seen) && seen.epoch == epoch => Ok(()),
            _ => Err(GuestError::NotRunning),
        }
    }

    fn release_lease(&self, _vm: &str, _number: u64) -> Result<(), GuestError> {
        Ok(())
    }
}

impl GuestControl for FakeDriver {
    fn adjust(
        &self,
        _vm: &str,
        _publish: &[PortForward],
        _disk_bytes: Option<u64>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn grow(&self, _vm: &str, _vcpus: u32, _memory_mib: u64) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn tunnel(&self, _vm: &str, _end: TunnelEnd) -> Result<OwnedFd, GuestError> {
        Err(GuestError::Unsupported)
    }

    fn guest_facts(&self, _vm: &str) -> Result<Option<GuestFacts>, GuestError> {
        Ok(None)
    }

    fn change_cds(&self, _vm: &str, cds: &[Option<crate::BaseDisk>]) -> Result<(), GuestError> {
        if cds.is_empty() {
            Ok(())
        } else {
            Err(GuestError::Unsupported)
        }
    }

    fn limit_disks(&self, _vm: &str, limits: crate::DiskLimits) -> Result<(), GuestError> {
        if limits == crate::DiskLimits::default() {
            Ok(())
        } else {
            Err(GuestError::Unsupported)
        }
    }

    fn plug_volumes(&self, _vm: &str, _volumes: &[Volume]) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn volume_mounts(&self, _vm: &str, _volume: &str) -> Result<Option<Vec<String>>, GuestError> {
        Ok(Some(Vec::new()))
    }

    fn unplug_volume(&self, _vm: &str, _volume: &str) -> Result<(), GuestError> {
        Ok(())
    }

    fn attach_served(&self, _vm: &str, _disks: &crate::ServedDisks) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn detach_served(&self, _vm: &str, _kept_serials: &[String]) -> Result<(), GuestError> {
        Ok(())
    }

    fn set_usb_devices(
        &self,
        _: &str,
        _: &[DeviceDefinition],
    ) -> Result<BTreeMap<DeviceName, String>, GuestError> {
        Ok(BTreeMap::new())
    }

    fn return_pci_devices(&self, _: &BTreeSet<PciAddress>) -> io::Result<()> {
        Ok(())
    }

    fn console(&self, vm: &str) -> Result<UnixStream, ConsoleError> {
        self.shared.open_console(vm)
    }

    fn log_span(&self, vm: &str) -> Result<LogSpan, LogError> {
        let folder = self
            .shared
            .folder(vm)
            .ok_or_else(|| LogError::Unknown { vm: vm.to_owned() })?;
        log::span(folder.path()).map_err(LogError::Read)
    }

    fn log_file(&self, vm: &str) -> Option<PathBuf> {
        log::newest_file(self.shared.root.folder(vm)?.path())
    }

    fn read_log(
        &self,
        vm: &str,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<LogChunk, LogError> {
        let folder = self
            .shared
            .folder(vm)
            .ok_or_else(|| LogError::Unknown { vm: vm.to_owned() })?;
        log::read(folder.path(), from, bytes_max).map_err(LogError::Read)
    }

    fn migrator(&self) -> &dyn crate::Migrator {
        self
    }
}
