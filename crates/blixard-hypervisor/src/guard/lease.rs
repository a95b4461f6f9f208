//! Thread of a guard that lets the guest execute only under the lease of its node. No other code resumes a guest,
//! unless the plan is from an earlier release and lacks the monitor for this thread.
//!
//! The guard's main thread writes logs and records, and may wait for a disk. This one uses only memory, the permit and a
//! monitor of its own. It also starts the hypervisor: the kernel kills a child when the thread that has started it ends,
//! and a thread that waits for a disk does not end even after SIGKILL.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::sync::mpsc;
use std::time::Duration;

use blixard_core::{Enforcer, GuardStep, VmId};
use nix::poll::{PollFd, PollFlags, PollTimeout};
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use rustix::mm::{MlockAllFlags, mlockall};

use super::write_log::WriteLog;
use crate::permit::{LeaseTerms, PermitFile, boot_time_ms};
use crate::qmp::PauseMonitor;

/// Time limit for the thread's answer to a request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Nice value of the thread while it enforces a lease. It gets about 25 times the share of a virtual processor.
const NICE: i32 = -15;

/// The run whose guest the thread controls.
pub(super) struct Run {
    /// Id of the VM. A guest that does not belong to a cluster has none.
    pub(super) vm: Option<VmId>,
    pub(super) epoch: u64,
    /// Present for a guest that starts paused.
    pub(super) terms: Option<LeaseTerms>,
    /// True for a guest that is migrated in or resumed from a file. It stays paused until its hold ends.
    pub(super) is_held: bool,
    pub(super) monitor: PauseMonitor,
    pub(super) write_log: WriteLog,
}

enum Message {
    Enforce(LeaseTerms, mpsc::SyncSender<bool>),
    Release(u64),
    Hold(bool, mpsc::SyncSender<bool>),
    RetryWrite,
}

/// The main thread's handle of the thread.
pub(super) struct LeaseThread {
    messages: mpsc::Sender<Message>,
    wake: UnixStream,
    /// True once the thread may have paused the guest.
    has_enforced: bool,
}

impl LeaseThread {
    /// Starts the thread, which first calls `spawn` to start the hypervisor.
    pub(super) fn start(
        run: Run,
        spawn: impl FnOnce() -> io::Result<Child> + Send + 'static,
    ) -> io::Result<(Self, Child)> {
        let (wake, woken) = UnixStream::pair()?;
        let (messages, received) = mpsc::channel();
        [&wake, &woken]
            .into_iter()
            .try_for_each(|end| end.set_nonblocking(true))?;
        let (spawned, child) = mpsc::sync_channel(1);
        let has_enforced = run.terms.is_some();

        std::thread::Builder::new()
            .name("lease".into())
            .spawn(move || {
                // The main thread waits for this result.
                let _ = spawned.send(spawn());
                let (number, file) = run
                    .terms
                    .clone()
                    .map(|terms| (terms.number, terms.file))
                    .unzip();
                let enforcer = if run.is_held {
                    Enforcer::held(number)
                } else {
                    Enforcer::new(number)
                };
                Control {
                    run,
                    enforcer,
                    file,
                    timer: None,
                }
                .run(&woken, &received);
            })?;
        Ok((
            Self {
                messages,
                wake,
                has_enforced,
            },
            child.recv().map_err(io::Error::other)??,
        ))
    }

    fn send(&self, message: Message) {
        // Both errors are harmless. If the thread has ended, so has the hypervisor. If the socket is full, its unread
        // bytes wake the thread.
        let _ = self.messages.send(message);
        let _ = (&self.wake).write(&[1]);
    }

    /// Puts the guest under the lease. Returns true once the timer is set.
    pub(super) fn enforce(&mut self, terms: LeaseTerms) -> bool {
        let (answer, answered) = mpsc::sync_channel(1);
        self.has_enforced = true;
        self.send(Message::Enforce(terms, answer));
        answered.recv_timeout(ANSWER_TIMEOUT).unwrap_or(false)
    }

    pub(super) fn release(&self, number: u64) {
        self.send(Message::Release(number));
    }

    /// Begins or ends a hold, during which the thread never resumes the guest. Returns true once the thread has applied
    /// the change.
    pub(super) fn hold(&self, is_held: bool) -> bool {
        let (answer, answered) = mpsc::sync_channel(1);
        self.send(Message::Hold(is_held, answer));
        answered.recv_timeout(ANSWER_TIMEOUT).unwrap_or(false)
    }

    pub(super) fn retry_write(&self) {
        self.send(Message::RetryWrite);
    }

    /// Returns true if QEMU's run state is one in which this thread keeps a guest.
    pub(super) fn has_caused(&self, status: &str) -> bool {
        self.has_enforced && matches!(status, "paused" | "prelaunch")
    }
}

/// Raises this thread's priority and locks the guard's pages in memory, so that the thread pauses the guest in time on
/// a busy host. The hypervisor has already been started with the normal priority. Both calls may fail for lack of
/// rights. The timer then kills a late guard more often, which is safe.
fn prefer_this_thread() {
    let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE);
    let _ = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT);
}

struct Control {
    run: Run,
    enforcer: Enforcer,
    file: Option<PermitFile>,
    timer: Option<Timer>,
}

impl Control {
    /// Returns only when the timer fails, or the main thread has ended. The hypervisor is then killed.
    fn run(mut self, mut woken: &UnixStream, messages: &mpsc::Receiver<Message>) {
        loop {
            if self.run.monitor.serve() {
                self.enforcer.confirm_pause();
            }
            if self.enforcer.is_enforced() {
                self.read_permit();
            }
            let answers: Vec<_> = messages
                .try_iter()
                .filter_map(|message| self.handle(message))
                .collect();
            if self.run_steps().is_err() {
                return;
            }
            for (answer, is_enforced) in answers {
                // The main thread may have given up.
                let _ = answer.send(is_enforced);
            }

            let look_ms = self
                .enforcer
                .next_look_ms(boot_time_ms())
                .and_then(|ms| u16::try_from(ms).ok());
            let mut fds = vec![PollFd::new(woken.as_fd(), PollFlags::POLLIN)];
            fds.extend(self.run.monitor.interest());
            // After an error, the next turn polls again.
            let _ = nix::poll::poll(&mut fds, PollTimeout::from(look_ms));
            if woken.read(&mut [0; 64]).is_ok_and(|count| count == 0) {
                return;
            }
        }
    }

    fn read_permit(&mut self) {
        let permit = self
            .file
            .as_ref()
            .and_then(PermitFile::read)
            .zip(self.run.vm);
        if let Some(end_ms) = permit.and_then(|(permit, vm)| permit.end_for(vm, self.run.epoch)) {
            self.enforcer.renew(end_ms);
        }
    }

    fn handle(&mut self, message: Message) -> Option<(mpsc::SyncSender<bool>, bool)> {
        match message {
            Message::Enforce(LeaseTerms { file, number }, answer) => {
                self.file = Some(file);
                self.read_permit();
                return Some((answer, self.enforcer.enforce(number, boot_time_ms())));
            }
            Message::Hold(true, answer) => {
                self.enforcer.hold();
                self.run.monitor.withdraw_resume();
                return Some((answer, true));
            }
            Message::Hold(false, answer) => {
                self.enforcer.end_hold();
                return Some((answer, true));
            }
            Message::Release(number) => self.enforcer.release(number),
            Message::RetryWrite => self.enforcer.retry_write(),
        }
        None
    }

    fn run_steps(&mut self) -> io::Result<()> {
        for step in self.enforcer.steps(boot_time_ms()) {
            match step {
                GuardStep::SetTimer(Some(end_ms)) => {
                    self.set_timer(end_ms)?;
                    // The thread may have been delayed since the decision, so that the lease has already ended. The
                    // timer's signal takes a moment to arrive, and the next step must not resume the guest meanwhile.
                    if boot_time_ms() >= end_ms {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                }
                GuardStep::SetTimer(None) => self.timer = None,
                GuardStep::Resume => {
                    self.run.write_log.set_refusing(false);
                    self.run.monitor.resume();
                }
                _ => {
                    // QEMU confirms no pause while a flush waits for a replica, so the timer would kill the guest.
                    self.run.write_log.set_refusing(true);
                    self.run.monitor.pause();
                }
            }
        }
        Ok(())
    }

    /// Sets a timer with which the kernel kills this process at `end_ms` of the boot clock. It also works while the
    /// process is stopped, and when the host wakes from a suspension after that time.
    fn set_timer(&mut self, end_ms: u64) -> nix::Result<()> {
        let kill = SigEvent::new(SigevNotify::SigevSignal {
            signal: Signal::SIGKILL,
            si_value: 0,
        });
        let timer = match &mut self.timer {
            Some(timer) => timer,
            none => {
                prefer_this_thread();
                none.insert(Timer::new(ClockId::CLOCK_BOOTTIME, kill)?)
            }
        };
        timer.set(
            Expiration::OneShot(Duration::from_millis(end_ms).into()),
            TimerSetTimeFlags::TFD_TIMER_ABSTIME,
        )
    }
}
