//! Launches a run: checks that the launch is current, prepares the folder, starts a guard, and reads its report.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::process::{Child, ChildStdout};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout};

use super::QemuDriver;
use crate::Place;
use crate::driver::{LaunchError, step_failed};
use crate::exit::ExitRecord;
use crate::folder::Plan;
use crate::folder::{Folder, now_ms};
use crate::guard::{LAUNCH_TIMEOUT, Report, launch_timeout};
use crate::host::cores;
use crate::identity::ProcessIdentity;
use crate::launch::Launch;
use crate::launch_check::{LaunchCheck, check_launch};
use crate::migration::SavedGuest;
use crate::observe::observe;
use crate::observed::ExitReason;
use crate::process;

/// Additional time for the guard's report, after the time limit that the guard gives the hypervisor.
const REPORT_MARGIN: Duration = Duration::from_secs(10);
/// Maximum length of a report: one line, which may include the end of the hypervisor's standard error.
const REPORT_BYTES_MAX: usize = 64 * 1024;
/// Time for the last run's hypervisor to end after its guard has died. Normally the kernel kills it at once.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a launch of an earlier process is checked.
const ADOPT_POLL: Duration = Duration::from_millis(20);

/// Returns the saved guest that a launch continues, or `None` for a boot. Fails if the launch has to resume a run whose
/// saved guest is missing.
fn saved_guest(
    folder: &Folder,
    launch: &Launch,
) -> Result<Option<crate::GuestDescription>, LaunchError> {
    match SavedGuest::for_launch(folder, launch) {
        Ok(None) if launch.resumes_run.is_some() => {
            let next_step = format!("`blixard vm restart {}` boots it", launch.name);
            Err(LaunchError::Unsuitable {
                detail: format!("the guest's memory was not saved, or is lost: {next_step}"),
            })
        }
        read => read.map_err(step_failed("read the saved guest")),
    }
}

impl QemuDriver {
    /// Launches a run. The caller holds the vm's lock.
    pub(super) fn launch_locked(&self, launch: &Launch) -> Result<(), LaunchError> {
        self.root
            .finish_restore(&launch.vm)
            .map_err(step_failed("finish the last restore"))?;
        let folder = self
            .root
            .folder(&launch.vm)
            .ok_or_else(|| LaunchError::Unsuitable {
                detail: format!("{} is not a vm id", launch.vm),
            })?;
        self.reap();
        if self.is_running_already(&folder, launch)? {
            return Ok(());
        }

        // This needs the record of the last run, which `clear_run` deletes.
        end_leftover(&folder).map_err(|detail| LaunchError::Hypervisor { detail })?;
        folder
            .create()
            .map_err(step_failed("create the folder of the vm"))?;
        // The new launch is recorded first, so that the remaining files of the last run no longer count.
        folder
            .write_launch(launch)
            .map_err(step_failed("write spec.json"))?;
        folder.mark_disk().map_err(step_failed("write disk.made"))?;
        folder
            .clear_run()
            .map_err(step_failed("delete the files of the last run"))?;

        let result = self.boot_or_resume(&folder, launch);
        if let Err(error) = &result {
            self.record_failure(&folder, launch, error);
        }
        result
    }

    /// Continues the saved guest in a folder if the launch is for that guest, and boots a new guest otherwise.
    fn boot_or_resume(&self, folder: &Folder, launch: &Launch) -> Result<(), LaunchError> {
        let Some(guest) = saved_guest(folder, launch)? else {
            return self.start_run(folder, launch, None);
        };
        let launch = guest.adapt(launch);
        folder
            .write_launch(&launch)
            .map_err(step_failed("write spec.json"))?;
        self.start_run(folder, &launch, Some((&guest, Place::Volumes)))
    }

    fn is_running_already(&self, folder: &Folder, launch: &Launch) -> Result<bool, LaunchError> {
        let deadline = Instant::now() + LAUNCH_TIMEOUT;
        while let Some(seen) = observe(folder, &launch.vm, true).map(|seen| seen.vm) {
            match check_launch(&seen, launch)? {
                LaunchCheck::RunsAlready => return Ok(true),
                LaunchCheck::MayStart => return Ok(false),
                // An earlier process started this launch, and its guard will soon record the result.
                LaunchCheck::Starting if Instant::now() < deadline => {
                    std::thread::sleep(ADOPT_POLL)
                }
                LaunchCheck::Starting => {
                    return Err(LaunchError::AnotherRun {
                        epoch: seen.epoch,
                        run: seen.run,
                    });
                }
            }
        }
        Ok(false)
    }

    /// Prepares a run, and starts its guard. The disks and devices are reserved until QEMU has opened them. `earlier`
    /// is the guest that the run continues, with the place of its volumes; it is `None` for a boot.
    pub(super) fn start_run(
        &self,
        folder: &Folder,
        launch: &Launch,
        earlier: Option<(&crate::GuestDescription, Place)>,
    ) -> Result<(), LaunchError> {
        let _opening = self.root.uses.open(launch.disk_ids());
        let groups = &launch.hardware.pci_groups;
        if groups.is_empty() {
            let plan = self.prepare(folder, launch, earlier, Vec::new())?;
            return self.start_guard(folder, &plan);
        }

        let mut vfio = self.vfio.lock();
        let files = groups.iter().map(|group| vfio.take(group));
        let files = files
            .collect::<io::Result<_>>()
            .map_err(step_failed("take a PCI device from the host"))?;
        let plan = self.prepare(folder, launch, earlier, files)?;
        self.start_guard(folder, &plan)
    }

    fn start_guard(&self, folder: &Folder, plan: &Plan) -> Result<(), LaunchError> {
        let stderr = folder
            .create_guard_stderr()
            .map_err(|error| guard_failed("open guard.stderr", error))?;
        let cores = match plan.accelerator {
            crate::Accelerator::Kvm => cores::of_one_kind(cores::CORES.as_ref()),
            _ => None,
        };
        let mut guard =
            process::spawn_guard(&self.guard_command, folder.path(), stderr, cores.as_deref())
                .map_err(|error| guard_failed("start the guard", error))?;

        let report = match guard.stdout.take() {
            Some(stdout) => read_report(stdout, plan),
            None => Err(io::ErrorKind::BrokenPipe.into()),
        };
        let outcome = match report {
            Ok(Report::Running) => Ok(()),
            Ok(Report::Failed(detail)) => Err(explain(detail)),
            Err(error) => Err(format!(
                "read the report of the guard: {error} {}",
                folder.guard_stderr()
            )),
        };
        match outcome {
            Ok(()) => {
                self.children.lock().push(guard);
                Ok(())
            }
            Err(detail) => {
                end_guard(folder, guard);
                Err(LaunchError::Hypervisor {
                    detail: detail.trim().to_owned(),
                })
            }
        }
    }

    /// Records the reason of a failed launch, unless the guard has done so.
    fn record_failure(&self, folder: &Folder, launch: &Launch, error: &LaunchError) {
        if let Ok(Some(exit)) = folder.exit()
            && (exit.epoch, exit.run) == (launch.epoch, launch.run)
        {
            return;
        }

        let mut detail = error.to_string();
        if let Some(source) = std::error::Error::source(error) {
            detail += &format!(": {source}");
        }
        let reason = ExitReason::LaunchFailed { detail };
        let exit = ExitRecord::new(launch.epoch, launch.run, reason, now_ms(), 0);
        // A failed write is ignored, because the caller gets the error anyway.
        let _ = folder.write_exit(&exit);
    }
}

fn guard_failed(doing: &str, error: io::Error) -> LaunchError {
    LaunchError::Hypervisor {
        detail: format!("{doing}: {error}"),
    }
}

/// Ends the hypervisor of the last run if it is still alive. The kernel kills it when its guard dies, but that can take
/// a moment, and two hypervisors must never write to one disk.
fn end_leftover(folder: &Folder) -> Result<(), String> {
    let Ok(Some(record)) = folder.guard() else {
        return Ok(());
    };
    let Some(handle) = record.hypervisor.open() else {
        return Ok(());
    };
    handle
        .kill()
        .map_err(|error| format!("end the hypervisor of the last run: {error}"))?;
    if handle.wait(LEFTOVER_TIMEOUT) {
        Ok(())
    } else {
        Err("the hypervisor of the last run does not end".into())
    }
}

/// Ends the guard and its hypervisor, and waits for both.
fn end_guard(folder: &Folder, mut guard: Child) {
    let record = folder.guard().ok().flatten();

    // A guard that has reported a failure ends by itself. Any other guard is killed after one second.
    if let Ok(identity) = ProcessIdentity::of(guard.id())
        && let Some(handle) = identity.open()
        && !handle.wait(Duration::from_secs(1))
    {
        let _ = guard.kill();
    }
    let _ = guard.wait();

    if let Some(record) = record
        && let Some(handle) = record.hypervisor.open()
    {
        let _ = handle.kill();
        handle.wait(Duration::from_secs(5));
    }
}

fn read_report(mut stdout: ChildStdout, plan: &Plan) -> io::Result<Report> {
    let deadline = Instant::now() + launch_timeout(plan) + REPORT_MARGIN;
    let mut received = vec![];
    loop {
        if let Some(end) = received.iter().position(|&byte| byte == b'\n') {
            return Ok(serde_json::from_slice(&received[..end])?);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let mut fds = [PollFd::new(stdout.as_fd(), PollFlags::POLLIN)];
        match nix::poll::poll(
            &mut fds,
            PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX),
        ) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out")),
            Ok(_) => {}
            Err(nix::errno::Errno::EINTR) => continue,
            Err(error) => return Err(error.into()),
        }
        let mut buffer = [0; 4096];
        match stdout.read(&mut buffer)? {
            0 => {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the guard ended",
                ));
            }
            count => received.extend_from_slice(&buffer[..count]),
        }
        if received.len() > REPORT_BYTES_MAX {
            return Err(io::Error::other("the report is too long"));
        }
    }
}

/// Replaces known QEMU errors with a message that tells the user the cause.
fn explain(detail: String) -> String {
    const FORWARD: &str = "Could not set up host forwarding rule '";
    if detail.contains("unable to map backing store for guest RAM") {
        return "this host has too few free huge pages: raise vm.nr_hugepages, or set --huge-pages=off".to_owned();
    }
    if let Some(device) = super::modules::missing_in(&detail) {
        return super::modules::describe_missing(device);
    }
    let Some(at) = detail.find(FORWARD) else {
        return detail;
    };
    let rule = detail[at + FORWARD.len()..]
        .split('\'')
        .next()
        .unwrap_or_default();
    cannot_publish(rule.split('-').next().unwrap_or(rule))
}

pub(super) fn cannot_publish(port: &str) -> String {
    format!(
        "port {port} of this host cannot be published: it is in use, or this user may not use it"
    )
}
