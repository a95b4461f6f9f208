//! Main loop of the guard: starts the hypervisor, handles events, and determines the exit reason.

mod requests;

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, ChildStderr};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{setsockopt, sockopt};

use super::claim::Claim;
use super::clock::Clock;
use super::console::Console;
use super::control::Control;
use super::health::Health;
use super::health::abort_message;
use super::lease::LeaseThread;
use super::migration::{Migration, Parts};
use super::mirror::Mirror;
use super::schedule::{Schedule, Step};
use super::thaw::Thaw;
use super::write_log::WriteLog;
use super::{Isolation, Report, context, launch_timeout, send_report, spawn};
use crate::folder::{
    CONSOLE_SOCKET, CONTROL_SOCKET, Folder, GuardRecord, Origin, Plan, WRITES_SOCKET, now_ms,
};
use crate::identity::{ProcessHandle, ProcessIdentity};
use crate::log::LogWriter;
use crate::observed::{ExitReason, Halt};
use crate::qmp::{Event, Monitor, ShutdownCause};

/// Socket buffer for console output that the guard has not read yet.
const SERIAL_BUFFER_BYTES: usize = 1 << 20;
/// Maximum of the hypervisor's standard error that is kept: the last part, for an exit reason that users read.
const STDERR_BYTES_MAX: usize = 2048;
/// Maximum number of reads from each channel after the hypervisor has ended. A full socket or pipe needs a quarter of
/// this. More data could only come from another process that holds the other end, and might never stop.
const LAST_READS_MAX: usize = 1024;
/// Interval at which the guard checks that the vm's folder still exists.
const FOLDER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time for viewers to read the last output of a guest that has ended.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(250);

/// Event source that the loop polls.
#[derive(Debug, Clone, Copy)]
enum Source {
    HypervisorEnded,
    Signal,
    Monitor,
    Serial,
    Stderr,
    ControlListener,
    ControlClient(usize),
    ConsoleListener,
    Viewer(usize),
}

struct Supervisor<'a> {
    folder: &'a Folder,
    claim: &'a Claim,
    record: GuardRecord,
    child: Child,
    /// The TPM emulator. It is ended before the guard records the end of the run.
    tpm: Option<crate::tpm::Tpm>,
    hypervisor: ProcessHandle,
    monitor: Monitor,
    console: Console,
    control: Control,
    stderr: Option<ChildStderr>,
    error_output: Vec<u8>,
    schedule: Schedule,
    health: Health,
    thaw: Thaw,
    clock: Clock,
    migration: Migration,
    mirror: Mirror,
    suspends_with_host: bool,
    is_host_ending: bool,
    lease: LeaseThread,
    write_log: WriteLog,
    has_pause_monitor: bool,
    /// Content of the record of a halt.
    recorded_halt: Option<Halt>,
    /// Time limit for the first answer of the hypervisor.
    launch_timeout: Duration,
    /// Cause of the end, as the hypervisor reported it.
    shutdown: Option<ShutdownCause>,
    signals: SignalFd,
    has_ended: bool,
    launch_deadline: Instant,
    next_folder_check: Instant,
}

/// Runs the plan to its end. Returns the exit reason, and the failure of the guest that caused it. Reports to the
/// launcher as soon as the hypervisor has answered.
pub(super) fn supervise(
    folder: &Folder,
    plan: &Plan,
    isolation: Isolation,
    claim: &Claim,
) -> (ExitReason, Option<String>) {
    let end = match Supervisor::start(folder, plan, isolation, claim) {
        Ok(mut supervisor) => {
            let reason = supervisor.run();
            let failure = supervisor
                .health
                .failure(&reason)
                .or_else(|| abort_message(&reason, &supervisor.error_output));
            (reason, failure)
        }
        Err(detail) => (ExitReason::LaunchFailed { detail }, None),
    };
    for socket in [CONTROL_SOCKET, CONSOLE_SOCKET, WRITES_SOCKET]
        .into_iter()
        .chain(plan.sockets.iter().map(String::as_str))
    {
        // A socket that remains refuses connections, and the next launch removes it.
        let _ = std::fs::remove_file(socket);
    }
    end
}

impl<'a> Supervisor<'a> {
    fn start(
        folder: &'a Folder,
        plan: &Plan,
        isolation: Isolation,
        claim: &'a Claim,
    ) -> Result<Supervisor<'a>, String> {
        let signals = block_signals()?;

        folder
            .write_halt(None)
            .map_err(context("write halt.json"))?;
        let control = Control::bind(CONTROL_SOCKET).map_err(context("listen on control.sock"))?;
        let (serial, serial_theirs) = UnixStream::pair().map_err(context("make a socket pair"))?;
        // QEMU writes single bytes, and each takes some hundred bytes of the buffer. A full buffer would slow the guest
        // down.
        let _ = setsockopt(&serial_theirs, sockopt::SndBuf, &SERIAL_BUFFER_BYTES);
        let (monitor, monitor_theirs) =
            UnixStream::pair().map_err(context("make a socket pair"))?;
        let log = LogWriter::open(folder.path()).map_err(context("open the console log"))?;
        let console =
            Console::new(serial, CONSOLE_SOCKET, log).map_err(context("listen on console.sock"))?;
        let monitor =
            Monitor::new(monitor, plan.settling.clone()).map_err(context("prepare the monitor"))?;

        let write_log =
            WriteLog::listen(WRITES_SOCKET).map_err(context("listen on writes.sock"))?;

        let (lease, mut child, tpm) = spawn::hypervisor(
            plan,
            &isolation,
            monitor_theirs,
            serial_theirs,
            write_log.clone(),
        )?;

        let watched = ProcessIdentity::of(child.id()).and_then(|identity| {
            // The id of a child process is not reused before `wait`, so the handle belongs to the hypervisor.
            let handle = identity
                .open()
                .ok_or_else(|| io::Error::other("it ended at once"))?;
            Ok((identity, handle))
        });
        let (identity, hypervisor) = match watched {
            Ok(watched) => watched,
            Err(error) => {
                // The child may still run, or wait to be reaped.
                let _ = child.kill();
                let mut stderr_text = String::new();
                if let Some(stderr) = child.stderr.take() {
                    let _ = stderr
                        .take(STDERR_BYTES_MAX as u64)
                        .read_to_string(&mut stderr_text);
                }
                let _ = child.wait();
                return Err(format!(
                    "watch the hypervisor: {error}: {}",
                    stderr_text.trim()
                ));
            }
        };
        let stderr = child.stderr.take();
        if let Some(stderr) = &stderr {
            set_nonblocking(stderr.as_fd()).map_err(context("prepare standard error"))?;
        }

        let since_ms = match plan.origin {
            Origin::Host(Some(since_ms)) => since_ms,
            _ => now_ms(),
        };
        let record = GuardRecord {
            epoch: plan.epoch,
            run: plan.run,
            guard: ProcessIdentity::of(std::process::id())
                .map_err(context("read /proc/PID/stat"))?,
            hypervisor: identity,
            since_ms,
            ready: false,
            stopping: false,
            lazy: plan.settling.is_some(),
            unsettled: None,
            unsuspended: None,
            accelerator: plan.accelerator,
            shared_user: isolation.shared_user,
            unlimited: isolation.group.as_ref().err().cloned(),
            group: isolation.group.ok(),
        };
        folder
            .write_guard(&record)
            .map_err(context("write guard.json"))?;

        Ok(Supervisor {
            folder,
            claim,
            record,
            child,
            tpm,
            hypervisor,
            monitor,
            console,
            control,
            stderr,
            error_output: vec![],
            schedule: Schedule::default(),
            health: Health::default(),
            thaw: Thaw::default(),
            clock: Clock::default(),
            mirror: Mirror::default(),
            migration: Migration::new(plan.epoch, plan.origin),
            suspends_with_host: plan.suspends_with_host,
            is_host_ending: false,
            lease,
            write_log,
            has_pause_monitor: plan.has_pause_monitor,
            recorded_halt: None,
            launch_timeout: launch_timeout(plan),
            shutdown: None,
            signals,
            has_ended: false,
            launch_deadline: Instant::now() + launch_timeout(plan),
            next_folder_check: Instant::now() + FOLDER_CHECK_INTERVAL,
        })
    }

    fn run(&mut self) -> ExitReason {
        while !self.has_ended {
            self.poll_events(self.next_deadline());
            self.run_due_steps();
            self.record_halt();
        }

        let status = self.child.wait();
        self.drain_output();

        let mut stderr_text = String::from_utf8_lossy(&self.error_output).into_owned();
        // QEMU knows only that its TPM has failed, and not why.
        if let Some(tpm) = self.tpm.take() {
            let messages = tpm.end();
            let _ = io::stderr().write_all(messages.as_bytes());
            stderr_text += &messages;
        }
        let stderr_text = stderr_text.trim().to_owned();

        match status {
            _ if self.migration.is_saved => ExitReason::Stopped,
            Ok(_)
                if self.health.has_killed_workload()
                    && let Some(given) = self.schedule.time_given() =>
            {
                let timeout_ms = super::workload::time_of_workload(given).as_millis() as u64;
                ExitReason::Forced { timeout_ms }
            }
            Ok(status) if self.record.ready => {
                self.schedule
                    .exit_reason(status, self.shutdown, stderr_text)
            }
            _ if !stderr_text.is_empty() => ExitReason::LaunchFailed {
                detail: stderr_text,
            },
            Ok(status) => ExitReason::LaunchFailed {
                detail: format!("the hypervisor did not start ({status})"),
            },
            Err(error) => ExitReason::LaunchFailed {
                detail: format!("wait for the hypervisor: {error}"),
            },
        }
    }

    /// Waits for events until the deadline, and handles them.
    fn poll_events(&mut self, deadline: Option<Instant>) {
        let deadline = deadline.into_iter().chain(self.console.next_read()).min();
        let timeout = match deadline {
            Some(deadline) => {
                // Rounded up, because the loop would otherwise spin during the last millisecond.
                let left =
                    deadline.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
                PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX)
            }
            None => PollTimeout::NONE,
        };

        for (source, happened) in self.wait(timeout) {
            self.handle_event(source, happened);
        }
        self.control.sweep();
        self.console.sweep();
    }

    fn wait(&self, timeout: PollTimeout) -> Vec<(Source, PollFlags)> {
        let mut sources = vec![];
        let mut fds = vec![];
        let mut watch = |source, fd, flags| {
            sources.push(source);
            fds.push(PollFd::new(fd, flags));
        };

        if !self.has_ended {
            watch(
                Source::HypervisorEnded,
                self.hypervisor.as_fd(),
                PollFlags::POLLIN,
            );
            watch(Source::Signal, self.signals.as_fd(), PollFlags::POLLIN);
        }
        if !self.monitor.is_closed() {
            let mut flags = PollFlags::POLLIN;
            flags.set(PollFlags::POLLOUT, self.monitor.wants_write());
            watch(Source::Monitor, self.monitor.as_fd(), flags);
        }
        if let Some((fd, flags)) = self.console.serial() {
            watch(Source::Serial, fd, flags);
        }
        if let Some(stderr) = &self.stderr {
            watch(Source::Stderr, stderr.as_fd(), PollFlags::POLLIN);
        }
        watch(
            Source::ControlListener,
            self.control.listener(),
            PollFlags::POLLIN,
        );
        for (index, fd) in self.control.clients().enumerate() {
            watch(Source::ControlClient(index), fd, PollFlags::POLLIN);
        }
        watch(
            Source::ConsoleListener,
            self.console.listener(),
            PollFlags::POLLIN,
        );
        for (index, (fd, flags)) in self.console.viewers().enumerate() {
            watch(Source::Viewer(index), fd, flags);
        }

        // When `poll` is interrupted or out of memory, the next turn polls again, and its deadlines still hold.
        let _ = nix::poll::poll(&mut fds, timeout);
        let happened = fds
            .iter()
            .map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        sources
            .into_iter()
            .zip(happened)
            .filter(|(_, happened)| !happened.is_empty())
            .collect()
    }

    fn handle_event(&mut self, source: Source, happened: PollFlags) {
        match source {
            Source::HypervisorEnded => self.has_ended = true,
            Source::Signal => {
                while let Ok(Some(_)) = self.signals.read_signal() {
                    self.end_with_host();
                }
            }
            Source::Monitor => {
                self.read_monitor();
            }
            Source::Serial => {
                self.read_serial();
            }
            Source::Stderr => {
                self.read_stderr();
            }
            Source::ControlListener => self.control.accept(),
            Source::ControlClient(index) => self.read_requests(index),
            Source::ConsoleListener => self.console.accept(),
            Source::Viewer(index) => self.console.serve_viewer(index, happened),
        }
    }

    /// Handles some of the hypervisor's monitor output. Returns false when there was none.
    fn read_monitor(&mut self) -> bool {
        self.monitor.flush();
        let Some(events) = self.monitor.receive() else {
            return false;
        };
        for event in events {
            let parts = Parts {
                folder: self.folder,
                monitor: &mut self.monitor,
                lease: &self.lease,
            };
            match event {
                Event::Migration(status) => {
                    let failure = self.migration.changed(&status, parts);
                    self.record_unsuspended(failure);
                }
                Event::NotSaved(reason) => {
                    let failure = self.migration.give_up(reason, parts);
                    self.record_unsuspended(failure);
                }
                Event::Uncached(disks) => self.migration.uncached = disks,
                Event::Stopped(status) if self.migration.explains(&status, parts) => {
                    self.health.awaits_move(Instant::now())
                }
                Event::Ready => self.record_ready(),
                Event::Shutdown(cause) => self.shutdown = Some(cause),
                Event::Paused => {
                    self.monitor.cancel_points();
                    self.schedule.paused(Instant::now());
                }
                Event::Stopped(status) if self.lease.has_caused(&status) => {
                    self.health.awaits_lease(Instant::now())
                }
                // The write log refuses a flush as if the disk were full, so that QEMU can pause for the lease.
                Event::Stopped(status)
                    if status == "io-error" && self.write_log.may_have_refused() =>
                {
                    self.health.awaits_lease(Instant::now())
                }
                Event::Stopped(status) => {
                    if self.health.stopped(status) {
                        self.schedule.stop(Instant::now(), Duration::ZERO);
                    }
                }
                Event::Resumed => {
                    self.health.resumed(Instant::now());
                    self.clock.resumed(self.folder);
                }
                // A VM has no lid to open and no user beside it, so a guest that sleeps would never answer again.
                Event::Suspended => self.monitor.wake_up(),
                Event::Panicked => self.health.panicked(),
                Event::Settled(result) => self.record_settling(result),
                // The hypervisor has ended, so the copy is not committed: the old file still has all writes.
                Event::MirrorPending if self.has_ended => {}
                Event::MirrorPending => self.monitor.end_mirror(self.mirror.commit(self.folder)),
                Event::MirrorEnded { has_failed } => {
                    if self.mirror.ended(has_failed) {
                        // The copy is the disk now, but QEMU still writes to the old file. The next start would lack
                        // all further writes.
                        let _ = self.hypervisor.kill();
                    }
                }
            }
        }
        true
    }

    /// Handles some output of the console. Returns false when there was none.
    fn read_serial(&mut self) -> bool {
        self.console
            .serve_serial(|output| self.health.read_console(output, Instant::now()))
    }

    /// Updates the record of a halt. A write that fails is repeated in the next turn of the loop.
    fn record_halt(&mut self) {
        let halt = self.health.halt(Instant::now());
        if halt != self.recorded_halt && self.folder.write_halt(halt.as_ref()).is_ok() {
            self.recorded_halt = halt;
        }
    }

    /// Records the result of the switch to the file of the base.
    fn record_settling(&mut self, result: Result<(), String>) {
        match result {
            Ok(()) => self.record.lazy = false,
            Err(detail) => self.record.unsettled = Some(detail),
        }
        // When the write fails, the driver reads the old record and repeats the request, which writes the record again.
        let _ = self.folder.write_guard(&self.record);
    }

    fn record_ready(&mut self) {
        self.record.ready = true;
        if self.folder.write_guard(&self.record).is_err() {
            // Without a record a restarted node could not find this vm, so the vm must not run.
            self.record.ready = false;
            self.error_output = b"the guard cannot write guard.json".to_vec();
            let _ = self.hypervisor.kill();
            return;
        }
        // The launcher may have ended. The next driver finds the record.
        let _ = send_report(&Report::Running);
    }

    /// Reads some of the hypervisor's standard error. Returns false when there was no output.
    fn read_stderr(&mut self) -> bool {
        let Some(stderr) = &mut self.stderr else {
            return false;
        };
        let mut buffer = [0; 1024];
        match stderr.read(&mut buffer) {
            Ok(count) if count > 0 => {
                if self.error_output.len() < STDERR_BYTES_MAX {
                    // The first messages also go to the guard's own standard error, because no exit reason shows the
                    // warnings of a hypervisor that keeps running. On a full disk they are lost.
                    let _ = io::stderr().write_all(&buffer[..count]);
                }
                self.error_output.extend_from_slice(&buffer[..count]);
                let excess = self.error_output.len().saturating_sub(STDERR_BYTES_MAX);
                self.error_output.drain(..excess);
                return true;
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            _ => self.stderr = None,
        }
        false
    }

    fn next_deadline(&self) -> Option<Instant> {
        let launch = (!self.record.ready).then_some(self.launch_deadline);
        [
            launch,
            self.schedule.next(),
            self.migration.next(),
            self.health.next(Instant::now()),
            Some(self.next_folder_check),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn run_due_steps(&mut self) {
        let now = Instant::now();
        if now >= self.next_folder_check {
            self.next_folder_check = now + FOLDER_CHECK_INTERVAL;
            self.claim.maintain();
            self.thaw.check(self.folder);
            if self.folder.is_deleted() {
                // The vm's disk is deleted, and no node manages the guest any more.
                self.schedule.kill();
            }
        }

        self.migration.run_due_steps(now, &mut self.monitor);
        while let Some(step) = self.schedule.due(now) {
            match step {
                Step::PressPowerButton => {
                    self.monitor.press_power_button();
                    let given = self.schedule.time_given().unwrap_or_default();
                    super::workload::request_stop(self.folder, given, self.schedule.time_left(now));
                }
                Step::Quit => self.monitor.quit(),
                Step::Resume if self.has_pause_monitor => self.lease.retry_write(),
                Step::Resume => self.monitor.resume(),
                // This fails only for a process that has ended, which the loop detects next.
                Step::Kill => drop(self.hypervisor.kill()),
            }
        }

        if !self.record.ready && now >= self.launch_deadline {
            let waited = self.launch_timeout.as_secs();
            self.error_output =
                format!("the hypervisor did not answer within {waited} s").into_bytes();
            let _ = self.hypervisor.kill();
            // Postpones the deadline, so that the loop does not repeat this until the process has ended.
            self.launch_deadline = now + self.launch_timeout;
        }
    }

    /// Reads the hypervisor's remaining output, and gives viewers a moment to read it.
    fn drain_output(&mut self) {
        read_to_end(|| self.read_monitor());
        read_to_end(|| self.read_serial());
        read_to_end(|| self.read_stderr());

        let deadline = Instant::now() + LAST_OUTPUT_TIMEOUT;
        while self.console.has_unsent() && Instant::now() < deadline {
            self.poll_events(Some(deadline));
        }
    }
}

/// Repeats a read of a hypervisor that has ended, until the read finds no more output.
fn read_to_end(mut read: impl FnMut() -> bool) {
    for _ in 0..LAST_READS_MAX {
        if !read() {
            break;
        }
    }
}

/// Blocks signals, so that they interrupt no system call. SIGTERM and SIGINT are read from the returned descriptor;
/// SIGHUP and SIGPIPE are ignored.
fn block_signals() -> Result<SignalFd, String> {
    let mut termination = SigSet::empty();
    termination.add(Signal::SIGTERM);
    termination.add(Signal::SIGINT);

    let mut blocked = termination;
    blocked.add(Signal::SIGHUP);
    blocked.add(Signal::SIGPIPE);
    blocked
        .thread_block()
        .map_err(|error| format!("block signals: {error}"))?;

    SignalFd::with_flags(&termination, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .map_err(|error| format!("open a descriptor for signals: {error}"))
}

fn set_nonblocking(fd: BorrowedFd<'_>) -> io::Result<()> {
    use nix::fcntl::{FcntlArg, OFlag, fcntl};
    let flags = OFlag::from_bits_retain(fcntl(fd, FcntlArg::F_GETFL)?);
    fcntl(fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}
