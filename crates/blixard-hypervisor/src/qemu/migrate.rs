//! Sends and receives running guests, by QEMU's migration over a socket pair.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use blixard_core::{Hypervisor, RunHardware, RunReport};

use super::live::recorded_launch;
use super::machine::Machine;
use super::point::{bitmaps, running};
use super::{QemuDriver, attached, cpu, mirror, uefi, usb};
use crate::Accelerator;
use crate::driver::step_failed;
use crate::folder::{
    ARRIVAL_FILE, DEPARTURE_FILE, Folder, SAVED_FILE, VARIABLES_FILE, read_record, remove_file,
    write_record,
};
use crate::migration::{self, SavedGuest};
use crate::observe::observe;
use crate::qmp::Session;
use crate::qmp::commands::{Getfd, QueryStatus};
use crate::qmp::drives::{QueryBlock, UncachedDisks};
use crate::qmp::migration::{
    AnnounceSelf, CalcDirtyRate, Migrate, MigrateCancel, MigrateContinue, MigrateIncoming,
    MigrationInfo, QueryDirtyRate, QueryMigrate, QueryVersion, STREAM_NAME, STREAM_URI,
    SetCapabilities, SetParameters,
};
use crate::sessions::monitor;
use crate::{
    Departure, GuestDescription, GuestError, Launch, LaunchError, Migrator, Place, VmState, guard,
};

/// QEMU's downtime limit at first, and at most. QEMU pauses the guest once it expects to send the remaining memory
/// within that time. The limit doubles after every `PASSES_PER_DOWNTIME` passes over the memory.
const DOWNTIME_MS_FIRST: u64 = 40;
const DOWNTIME_MS_MAX: u64 = 640;
const PASSES_PER_DOWNTIME: u64 = 4;
/// Interval at which a step of the switchover is checked.
const POLL: Duration = Duration::from_millis(2);
/// Time for which one call waits for a guest to execute.
const RESUME_TIMEOUT: Duration = Duration::from_millis(500);
/// Slowest rate at which a guest is saved, and the interval at which that is checked.
const SAVE_MIB_PER_S_MIN: u64 = 2;
const SAVE_POLL: Duration = Duration::from_millis(20);
const PRE_SWITCHOVER: &str = "pre-switchover";

fn ended_early(info: MigrationInfo) -> GuestError {
    // While the node waits for a migration, only the guard can have cancelled it. QEMU would describe that as an error
    // of its channel, so this text names the guard's reasons instead.
    let text = if info.status.starts_with("cancel") {
        format!(
            "the switchover has taken more than {} s, or the guest's lease has ended: try again later, or with --cold",
            guard::SWITCHOVER_TIMEOUT.as_secs()
        )
    } else {
        let cause = info.error_desc.unwrap_or(info.status);
        format!("QEMU has ended the migration: {}", cause.replace('\n', " "))
    };
    io::Error::other(text).into()
}

/// Gives QEMU one end of a socket pair, and returns the other.
fn connect_stream(monitor: &mut Session) -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let request = Getfd {
        fdname: STREAM_NAME,
    };
    monitor.execute_with_fd(&request, theirs.as_fd())?;
    Ok(ours)
}

/// Marks the folder of a replica as that of an arriving guest, and records the launch.
fn prepare_arrival(folder: &Folder, launch: &Launch) -> io::Result<()> {
    folder.create()?;
    if folder.lock()?.is_none() {
        return Err(io::Error::other(
            "the hypervisor of an earlier attempt still runs",
        ));
    }
    folder.clear_run()?;
    fs::write(
        folder.path().join(ARRIVAL_FILE),
        launch.arrival.as_deref().unwrap_or_default(),
    )?;
    folder.write_launch(launch)
}

/// Has the QEMU in a folder wait for a guest. Returns the socket to which the caller writes that guest.
fn listen_for_guest(folder: &Folder) -> io::Result<UnixStream> {
    let mut monitor = monitor(folder).map_err(io::Error::other)?;
    let stream = connect_stream(&mut monitor)?;
    monitor.execute(&MigrateIncoming { uri: STREAM_URI })?;
    Ok(stream)
}

/// Waits until the QEMU in a folder has loaded its guest. Fails if the migration has ended in another way.
fn await_incoming(folder: &Folder) -> Result<(), GuestError> {
    let mut monitor = monitor(folder)?;
    while monitor.execute(&QueryStatus {})?.status == "inmigrate" {
        std::thread::sleep(POLL);
    }
    let info = monitor.execute(&QueryMigrate {})?;
    if info.status != "completed" {
        return Err(ended_early(info));
    }
    Ok(())
}

/// Waits until the status of the migration is none of these. Fails at the end of the session's time.
fn await_other_than(monitor: &mut Session, statuses: &[&str]) -> io::Result<MigrationInfo> {
    loop {
        let info = monitor.execute(&QueryMigrate {})?;
        if !statuses.contains(&info.status.as_str())
            && monitor.execute(&QueryStatus {})?.status != "finish-migrate"
        {
            return Ok(info);
        }
        std::thread::sleep(POLL);
    }
}

fn uncached_disks(monitor: &mut Session) -> io::Result<UncachedDisks> {
    monitor.execute(&QueryBlock {}).map(UncachedDisks::among)
}

/// Fails if the guest has turned off a write cache that the QEMU on the other host has on.
fn check_write_caches(folder: &Folder, monitor: &mut Session) -> io::Result<()> {
    let told: Option<UncachedDisks> = read_record(&folder.path().join(DEPARTURE_FILE))?;
    if told.unwrap_or_default().includes(&uncached_disks(monitor)?) {
        return Ok(());
    }
    Err(io::Error::other(
        "the guest has turned off the write cache of a disk meanwhile: try again",
    ))
}

fn machine_of(folder: &Folder) -> Result<Machine, GuestError> {
    Machine::read(folder)?.ok_or(GuestError::NeedsRestart(
        "an earlier release of Blixard has started its guest",
    ))
}

impl QemuDriver {
    /// Ends a guest that waits in the folder of a replica. The caller holds the VM's lock.
    pub(super) fn abandon_locked(&self, vm: &str) -> io::Result<()> {
        let folder = self.root.stored(Place::Replicas, vm)?;
        if !folder.path().join(ARRIVAL_FILE).exists() {
            return Ok(());
        }
        self.end_run(&folder, vm)?;
        self.reap();
        self.remove_group(&folder);
        migration::clear_arrival(&folder, &self.root.files)
    }

    pub(super) fn read_run_report(&self, vm: &str) -> Result<RunReport, GuestError> {
        let folder = self.folder(vm).ok_or(GuestError::NotRunning)?;
        let plan = folder.plan().map_err(io::Error::other)?;
        let plan = plan.ok_or(GuestError::NotRunning)?;
        let mut report = RunReport::default();
        report.is_emulated = plan.accelerator == Accelerator::Tcg;
        report.has_user_network = plan.router.is_none();
        let Some(machine) = Machine::read(&folder)? else {
            return Ok(report);
        };

        let model = cpu::model_in(&machine.cpu);
        if model != cpu::HOST {
            report.cpu_model = Some(model.to_owned());
        }
        report.cpu_features = cpu::features_in(&machine.cpu, true);
        if report.is_emulated {
            report.disabled_features = cpu::features_in(&machine.cpu, false);
        }
        if machine.has_uefi {
            let variables = crate::folder::read_firmware_file(&folder.path().join(VARIABLES_FILE))?;
            report.uefi_bytes = Some(variables.len() as u64);
            report.needs_large_uefi = uefi::needs_large_firmware(&variables);
        }
        Ok(report)
    }
}

impl Migrator for QemuDriver {
    fn hypervisor(&self) -> io::Result<Hypervisor> {
        self.query_hypervisor()
    }

    fn describe(&self, vm: &str) -> Result<(RunHardware, GuestDescription), GuestError> {
        let folder = self.running(vm)?;
        let machine = machine_of(&folder)?;
        attached::check_none(&machine)?;
        usb::check_no_host_devices(&folder, &machine)?;
        let mut monitor = monitor(&folder)?;
        let version = monitor.execute(&QueryVersion {})?;
        machine.check_writes_are_tracked(version.misses_emulated_writes())?;

        let mut hardware = RunHardware::default();
        hardware.version = version.series();
        hardware.cpu_model = Some(cpu::model_in(&machine.cpu).to_owned());
        hardware.accelerator = machine.accelerator.to_string();
        hardware.machine_type = Some(machine.machine_type);
        let uncached = uncached_disks(&mut monitor)?;
        Ok((hardware, GuestDescription::read(&folder, uncached)?))
    }

    fn send(&self, vm: &str, guest: &GuestDescription) -> Result<UnixStream, GuestError> {
        self.with_guest(vm, |folder| {
            if GuestDescription::read(folder, guest.uncached.clone())? != *guest {
                return Err(
                    io::Error::other("the guest has restarted or changed meanwhile").into(),
                );
            }
            mirror::end(folder)?;
            write_record(&folder.path().join(DEPARTURE_FILE), &guest.uncached)?;

            let mut monitor = monitor(folder)?;
            monitor.execute(&SetCapabilities::new(true))?;
            monitor.execute(&SetParameters::new(DOWNTIME_MS_FIRST))?;
            // The estimate only gives an early warning.
            let _ = monitor.execute(&CalcDirtyRate { calc_time: 1 });
            let stream = connect_stream(&mut monitor)?;
            monitor.execute(&Migrate { uri: STREAM_URI })?;
            Ok(stream)
        })
    }

    fn departure(&self, vm: &str) -> Result<Departure, GuestError> {
        let mut monitor = monitor(&self.folder(vm).ok_or(GuestError::NotRunning)?)?;
        let info = monitor.execute(&QueryMigrate {})?;
        if !["setup", "active", PRE_SWITCHOVER].contains(&info.status.as_str()) {
            return Err(ended_early(info));
        }

        let ram = &info.ram;
        let is_paused = info.status == PRE_SWITCHOVER;
        let mut dirty_bytes_per_s = ram.dirty_pages_rate.saturating_mul(ram.page_size);
        if !is_paused
            && dirty_bytes_per_s == 0
            && let Ok(estimate) = monitor.execute(&QueryDirtyRate {})
            && let Some(mib_per_s) = estimate.dirty_rate
        {
            dirty_bytes_per_s = mib_per_s.saturating_mul(1 << 20);
        }

        let doublings = (ram.dirty_sync_count / PASSES_PER_DOWNTIME).min(8);
        if !is_paused && doublings > 0 {
            monitor.execute(&SetParameters::new(
                DOWNTIME_MS_MAX.min(DOWNTIME_MS_FIRST << doublings),
            ))?;
        }
        Ok(Departure {
            is_paused,
            total_bytes: ram.total,
            remaining_bytes: ram.remaining,
            sent_bytes: ram.transferred,
            pass: ram.dirty_sync_count,
            dirty_bytes_per_s,
            throttle_percent: info.cpu_throttle_percentage,
        })
    }

    fn complete(&self, vm: &str) -> Result<Duration, GuestError> {
        self.with_guest(vm, |folder| {
            // The switchover closes the disks. QEMU cannot do that while the point of another replica reads them.
            running::end_all(folder)?;
            // From here on, the guard must not resume the guest, which may soon execute on the other host.
            guard::request_hold(folder, true)?;

            let mut monitor = monitor(folder)?;
            check_write_caches(folder, &mut monitor)?;
            let continued = monitor.execute(&MigrateContinue {
                state: PRE_SWITCHOVER,
            });
            let info = await_other_than(&mut monitor, &[PRE_SWITCHOVER, "device", "active"])?;
            let is_complete = continued.is_ok()
                && info.status == "completed"
                && monitor.execute(&QueryStatus {})?.status == "postmigrate";
            if !is_complete {
                return Err(ended_early(info));
            }
            Ok(Duration::from_millis(info.downtime))
        })
    }

    fn stay(&self, vm: &str, epoch: u64) -> Result<(), GuestError> {
        let Some(folder) = self.folder(vm) else {
            return Ok(());
        };
        let mark = folder.path().join(DEPARTURE_FILE);
        if !mark.exists() {
            return Ok(());
        }

        let resumed = self.with_guest(vm, |folder| {
            if recorded_launch(folder)?.epoch != epoch {
                return Ok(());
            }
            let mut monitor = monitor(folder)?;
            monitor.execute(&MigrateCancel {})?;
            await_other_than(
                &mut monitor,
                &["setup", "active", PRE_SWITCHOVER, "device", "cancelling"],
            )?;
            guard::request_hold(folder, false)?;
            // The destination may have announced the guest's cards to the LAN already, so the switches must learn again
            // that the guest is here.
            monitor.execute(&AnnounceSelf {
                initial: 50,
                max: 550,
                rounds: 5,
                step: 100,
            })?;
            Ok(())
        });
        match resumed {
            Ok(()) | Err(GuestError::NotRunning) => Ok(remove_file(&mark).map(drop)?),
            failed => failed,
        }
    }

    fn receive(
        &self,
        launch: &Launch,
        guest: &GuestDescription,
    ) -> Result<UnixStream, LaunchError> {
        let launch = &Launch {
            run: guest.run,
            restarts: guest.restarts,
            ..guest.adapt(launch)
        };
        launch.validate()?;
        let vm_lock = self.root.vm_lock(&launch.vm);
        let _locked = vm_lock.lock();

        let folder = self
            .root
            .stored(Place::Replicas, &launch.vm)
            .map_err(step_failed("find the replica"))?;
        prepare_arrival(&folder, launch)
            .map_err(step_failed("prepare the folder of the replica"))?;
        self.start_run(&folder, launch, Some((guest, Place::Replicas)))?;
        listen_for_guest(&folder).map_err(step_failed("prepare QEMU for the guest"))
    }

    fn await_loaded(&self, vm: &str) -> Result<(), GuestError> {
        let folder = self.root.stored(Place::Replicas, vm)?;
        let Err(failure) = await_incoming(&folder) else {
            return Ok(());
        };

        // A QEMU that rejects the guest prints the reason, and ends.
        if let Ok(Some(record)) = folder.guard()
            && let Some(guard) = record.guard.open()
        {
            guard.wait(RESUME_TIMEOUT);
        }
        match folder.exit() {
            Ok(Some(exit)) => {
                let reason = exit.reason().to_string().replace('\n', " ");
                Err(io::Error::other(reason).into())
            }
            _ => Err(failure),
        }
    }

    fn take_over(&self, vm: &str, tracking: Option<(&str, &str)>) -> Result<bool, GuestError> {
        self.with_guest(vm, |folder| {
            let mut monitor = monitor(folder)?;
            let mark = folder.path().join(ARRIVAL_FILE);
            if let Some((receiver, point)) = tracking
                && mark.exists()
            {
                // An error is ignored: without the bitmap, the receiver compares the disks.
                let _ = bitmaps::begin(&mut monitor, receiver, point);
            }
            remove_file(&mark)?;
            guard::request_hold(folder, false)?;

            let deadline = Instant::now() + RESUME_TIMEOUT;
            while ["paused", "prelaunch"]
                .contains(&monitor.execute(&QueryStatus {})?.status.as_str())
            {
                if Instant::now() >= deadline {
                    return Ok(false);
                }
                std::thread::sleep(POLL);
            }
            Ok(true)
        })
    }

    fn abandon(&self, vm: &str) -> io::Result<()> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        self.abandon_locked(vm)
    }

    fn suspend(&self, vm: &str) -> Result<(), GuestError> {
        let folder = self.folder(vm).ok_or(GuestError::NotRunning)?;
        let saved_file = folder.path().join(SAVED_FILE);
        let waited = self.with_guest(vm, |folder| {
            let machine = machine_of(folder)?;
            attached::check_none(&machine)?;
            usb::check_no_host_devices(folder, &machine)?;
            let limit = guard::LAUNCH_TIMEOUT
                + Duration::from_secs(machine.memory_mib / SAVE_MIB_PER_S_MIN);
            mirror::end_jobs(folder)?;
            guard::request_suspend(folder)?;

            let begun = Instant::now();
            while let Some(seen) = observe(folder, vm, true)
                && matches!(seen.vm.state, VmState::Running(_))
            {
                if let Some(reason) = seen.guard.and_then(|record| record.unsuspended) {
                    return Err(io::Error::other(reason).into());
                }
                if begun.elapsed() > limit && !saved_file.exists() {
                    monitor(folder)?.execute(&MigrateCancel {})?;
                    return Err(io::Error::other(format!(
                        "it has taken more than {} s",
                        limit.as_secs()
                    ))
                    .into());
                }
                std::thread::sleep(SAVE_POLL);
            }

            // The guard holds its lock until its exit record is on the disk, and a resume needs that lock.
            if let Ok(Some(record)) = folder.guard()
                && let Some(guard) = record.guard.open()
            {
                guard.wait(guard::LAUNCH_TIMEOUT);
            }
            match folder.exit() {
                Ok(Some(exit)) => {
                    Err(io::Error::other(format!("the guest has ended: {}", exit.reason())).into())
                }
                _ => Err(GuestError::NotRunning),
            }
        });
        // A suspend ends the run, so the closure returns an error even after a success. Only the guard's record of the
        // saved guest shows the result.
        if saved_file.exists() { Ok(()) } else { waited }
    }

    fn discard_memory(&self, vm: &str) -> io::Result<()> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        match self.folder(vm) {
            Some(folder) => SavedGuest::discard(&folder),
            None => Ok(()),
        }
    }

    fn unfinished(&self) -> io::Result<Vec<String>> {
        migration::unfinished(self.root.path())
    }
}
