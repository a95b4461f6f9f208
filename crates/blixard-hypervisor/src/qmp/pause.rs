//! Guard's end of QEMU's third monitor, which only pauses and resumes the guest. It never blocks.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use nix::poll::{PollFd, PollFlags};

use super::client::Client;
use super::commands::{Cont, QmpCapabilities, QueryStatus, Stop};
use super::message::{Message, QemuEvent, Request};
use super::migration::MigrateCancel;

/// Maximum length of a message. The events that QEMU sends to all monitors have a few hundred bytes.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Ids of the requests whose replies matter.
const READY_ID: &str = "ready";
const RESUME_ID: &str = "resume";
const STATUS_ID: &str = "status";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wish {
    Resume,
    Pause,
}

/// Connection to that monitor. It keeps only the latest request to pause or resume, and sends it once QEMU accepts
/// commands and has answered the previous `cont`.
pub(crate) struct PauseMonitor {
    client: Client,
    /// False until QEMU accepts commands, and from a `cont` until its reply. The next request waits for that reply,
    /// because an earlier `STOP` event would not show that the resumed guest has stopped.
    is_idle: bool,
    is_closed: bool,
    unsent: Option<Wish>,
    /// True from a request to pause until the guest has stopped.
    is_pausing: bool,
    /// True during a migration. QEMU then pauses the guest by itself, and resumes the guest if the migration fails.
    is_migrating: bool,
}

impl PauseMonitor {
    pub(crate) fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let client = Client::new(stream, MESSAGE_BYTES_MAX);
        Ok(Self {
            client,
            is_idle: false,
            is_closed: false,
            unsent: None,
            is_pausing: false,
            is_migrating: false,
        })
    }

    pub(crate) fn resume(&mut self) {
        self.unsent = Some(Wish::Resume);
        self.send_wish();
    }

    pub(crate) fn pause(&mut self) {
        self.unsent = Some(Wish::Pause);
        self.send_wish();
    }

    /// Drops a request to resume that has not been sent.
    pub(crate) fn withdraw_resume(&mut self) {
        self.unsent.take_if(|wish| *wish == Wish::Resume);
    }

    /// Returns the socket and the events that the caller has to poll for, until the monitor is closed.
    pub(crate) fn interest(&self) -> Option<PollFd<'_>> {
        let mut flags = PollFlags::POLLIN;
        flags.set(PollFlags::POLLOUT, self.client.unsent_bytes() > 0);
        (!self.is_closed).then(|| PollFd::new(self.client.stream().as_fd(), flags))
    }

    fn send(&mut self, request: &Request) {
        // A request stays queued while the socket is full. After any other error the hypervisor has ended.
        let _ = self.client.send(request);
    }

    fn send_wish(&mut self) {
        if !self.is_idle {
            return;
        }
        match self.unsent.take() {
            Some(Wish::Resume) => {
                self.is_idle = false;
                self.is_pausing = false;
                self.send(&Request::new(&Cont {}).with_id(RESUME_ID));
            }
            Some(Wish::Pause) => {
                self.is_pausing = true;
                if self.is_migrating {
                    self.send(&Request::new(&MigrateCancel {}));
                }
                self.send(&Request::new(&Stop {}));
                // A guest that had stopped before causes no event.
                self.send(&Request::new(&QueryStatus {}).with_id(STATUS_ID));
            }
            None => {}
        }
    }

    /// Writes and reads some bytes. Returns true when the guest has stopped after the last call of [`pause`](Self::pause).
    pub(crate) fn serve(&mut self) -> bool {
        let _ = self.client.flush();
        let messages = self.client.receive().unwrap_or_else(|error| {
            self.is_closed |= !matches!(
                error.kind(),
                io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
            );
            Vec::new()
        });
        let mut has_stopped = false;
        for message in messages {
            if self.shows_stop(message) && self.is_pausing {
                self.is_pausing = false;
                has_stopped = true;
            }
        }
        self.send_wish();
        has_stopped
    }

    /// Handles one message from QEMU. Returns true if the message shows that the guest has stopped.
    fn shows_stop(&mut self, message: Message) -> bool {
        match message {
            Message::Greeting => self.send(&Request::new(&QmpCapabilities {}).with_id(READY_ID)),
            Message::Event(QemuEvent::Migration(status)) => {
                self.is_migrating =
                    !["completed", "cancelled", "failed"].contains(&status.as_str());
            }
            // The `STOP` event is enough. The reply to `stop` comes only after QEMU has flushed the disks, which may
            // take longer than the lease has left.
            Message::Event(event) => return event == QemuEvent::Stop && !self.is_migrating,
            Message::Reply(reply) if reply.id.as_deref() == Some(STATUS_ID) => {
                match reply
                    .answer::<QueryStatus>()
                    .map(|answer| answer.status)
                    .as_deref()
                {
                    // A migration has resumed the guest, or will.
                    Ok("running" | "finish-migrate") if self.is_pausing => {
                        self.unsent = self.unsent.or(Some(Wish::Pause))
                    }
                    // A guest that has suspended itself can wake up, so it does not count as stopped. The lease timer
                    // (`guard/lease.rs`) kills its hypervisor.
                    Ok("running" | "finish-migrate" | "suspended") | Err(_) => {}
                    Ok(_) => return true,
                }
            }
            Message::Reply(reply) => {
                self.is_idle |= matches!(reply.id.as_deref(), Some(READY_ID | RESUME_ID))
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write;

    use super::*;

    #[test]
    fn a_stop_from_before_the_last_resume_confirms_no_pause() {
        let (ours, mut qemu) = UnixStream::pair().unwrap();
        let mut monitor = PauseMonitor::new(ours).unwrap();
        let mut says = |monitor: &mut PauseMonitor, line: &str| {
            writeln!(qemu, "{line}").unwrap();
            monitor.serve()
        };
        says(&mut monitor, r#"{"return": {}, "id": "ready"}"#);
        monitor.resume();
        monitor.pause();

        assert!(!says(&mut monitor, r#"{"event": "STOP"}"#));
        assert!(!says(
            &mut monitor,
            r#"{"return": {"status": "paused"}, "id": "status"}"#
        ));
        assert!(!says(&mut monitor, r#"{"return": {}, "id": "resume"}"#));
        assert!(!says(
            &mut monitor,
            r#"{"return": {"status": "suspended"}, "id": "status"}"#
        ));
        assert!(says(&mut monitor, r#"{"event": "STOP"}"#));
    }
}
