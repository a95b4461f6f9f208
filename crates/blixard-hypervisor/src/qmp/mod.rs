//! QEMU's monitor, through which a guard controls its guest. It speaks QEMU's machine protocol (QMP), with only the parts
//! that a guard needs.

mod session;
mod settle;

use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use serde_json::{Value, json};

pub(crate) use session::Session;
pub(crate) use settle::Settling;

/// Maximum length of a message. The answers to a guard's commands have a few hundred bytes.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Bytes per read, many times the usual output of a hypervisor.
const RECEIVE_BYTES: usize = 4096;
/// Maximum size of the queued commands for a hypervisor that does not read. Each has some 40 bytes, and a stop order
/// repeats them without end.
const OUTBOX_BYTES_MAX: usize = 4096;

/// Characters that are kept of the name of a run state. The longest has 14.
const STATUS_CHARS_MAX: usize = 32;

/// Id of the commands whose answer matters.
const ANSWER_ID: &str = "asked";
/// Id of the query for the reason why the guest has stopped.
const STATUS_ID: &str = "status";

/// Event that a guard handles.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The hypervisor has started and accepts commands.
    Ready,
    /// The hypervisor will end.
    Shutdown(ShutdownCause),
    /// The hypervisor has paused the guest, because a write has failed on a full disk. It repeats the write when the
    /// guest resumes.
    Paused,
    /// The guest's processors have stopped, for any reason. Holds QEMU's name of the run state.
    Stopped(String),
    /// The guest's processors run again.
    Resumed,
    /// The guest has suspended itself to RAM.
    Suspended,
    /// The guest has reported a panic through its panic device.
    Panicked,
    /// The switch that [`Monitor::settle`] began has ended.
    Settled(Result<(), String>),
}

/// Cause of a shutdown, as the hypervisor reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownCause {
    /// The guest powered itself off.
    GuestShutdown,
    /// The guest requested a reset.
    GuestReset,
    /// The hypervisor received a termination signal, which it does not name.
    HostSignal,
    /// The guard ended the hypervisor, or an error did.
    Other,
}

/// Guard's end of the monitor. Commands are dropped while the hypervisor is not ready, because it would reject them.
pub(crate) struct Monitor {
    stream: UnixStream,
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    is_ready: bool,
    is_closed: bool,
    /// Switch to the file of the base, until it has succeeded.
    settling: Option<Settling>,
    /// Index of the step of that switch whose answer is pending.
    settling_step: Option<usize>,
}

impl Monitor {
    /// `settling` is present for a guest that reads its base from a server.
    pub(crate) fn new(stream: UnixStream, settling: Option<Settling>) -> io::Result<Monitor> {
        stream.set_nonblocking(true)?;
        let (inbox, outbox) = (vec![], vec![]);
        Ok(Monitor { stream, inbox, outbox, is_ready: false, is_closed: false, settling, settling_step: None })
    }

    /// Returns true once the hypervisor has closed the monitor, because it is ending.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn wants_write(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Asks the guest to shut down.
    pub(crate) fn press_power_button(&mut self) {
        self.execute(&json!({ "execute": "system_powerdown" }));
    }

    /// Resumes a paused guest.
    pub(crate) fn resume(&mut self) {
        self.execute(&json!({ "execute": "cont" }));
    }

    /// Wakes a guest that has suspended itself.
    pub(crate) fn wake_up(&mut self) {
        self.execute(&json!({ "execute": "system_wakeup" }));
    }

    /// Tells the hypervisor to close its disks and end.
    pub(crate) fn quit(&mut self) {
        self.execute(&json!({ "execute": "quit" }));
    }

    fn ask_status(&mut self) {
        self.send(&json!({ "execute": "query-status", "id": STATUS_ID }));
    }

    /// Sends a command and ignores its answer.
    fn execute(&mut self, command: &Value) {
        if self.is_ready {
            self.send(command);
        }
    }

    /// Sends a command whose answer matters. The caller sends one at a time.
    fn execute_with_answer(&mut self, command: &Value) {
        self.execute(&with_answer_id(command));
    }

    /// Sends a command whose answer matters, together with a file descriptor.
    fn execute_with_file(&mut self, command: &Value, file: &File) -> io::Result<()> {
        self.flush();
        if !self.is_ready || self.is_closed || self.wants_write() {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, "the hypervisor does not accept commands now"));
        }
        let line = format!("{}\n", with_answer_id(command));
        let files = [file.as_raw_fd()];
        let with = [ControlMessage::ScmRights(&files)];
        let parts = [IoSlice::new(line.as_bytes())];
        let sent = sendmsg::<()>(self.stream.as_raw_fd(), &parts, &with, MsgFlags::MSG_NOSIGNAL, None)?;
        self.outbox.extend_from_slice(&line.as_bytes()[sent..]);
        Ok(())
    }

    fn send(&mut self, message: &Value) {
        let line = format!("{message}\n");
        if self.outbox.len() + line.len() <= OUTBOX_BYTES_MAX {
            self.outbox.extend_from_slice(line.as_bytes());
            self.flush();
        }
    }

    /// Writes queued commands until the socket is full.
    pub(crate) fn flush(&mut self) {
        while !self.outbox.is_empty() {
            match self.stream.write(&self.outbox) {
                Ok(written) if written > 0 => drop(self.outbox.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The hypervisor has ended, which the supervisor detects by its process.
                _ => self.outbox.clear(),
            }
        }
    }

    /// Reads some of the received bytes; returns none when there are none. It never reads everything at once: a
    /// hypervisor that writes without end would keep its guard from all other work, including a kill order.
    pub(crate) fn receive(&mut self) -> Option<Vec<Event>> {
        if self.is_closed {
            return None;
        }
        let mut events = vec![];
        let mut buffer = [0; RECEIVE_BYTES];
        match self.stream.read(&mut buffer) {
            Ok(got @ 1..) => self.take(&buffer[..got], &mut events),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                return None;
            }
            Ok(0) | Err(_) => self.is_closed = true,
        }
        Some(events)
    }

    fn take(&mut self, mut bytes: &[u8], events: &mut Vec<Event>) {
        while let Some(end) = bytes.iter().position(|&byte| byte == b'\n') {
            self.inbox.extend_from_slice(&bytes[..end]);
            bytes = &bytes[end + 1..];
            let line = std::mem::take(&mut self.inbox);
            events.extend(self.handle(&line));
        }
        self.inbox.extend_from_slice(bytes);
        // A longer message does not follow the protocol. The vm can still be killed without a monitor.
        self.is_closed |= self.inbox.len() > MESSAGE_BYTES_MAX;
    }

    fn handle(&mut self, line: &[u8]) -> Option<Event> {
        let message: Value = serde_json::from_slice(line).ok()?;
        if message.get("QMP").is_some() {
            self.send(&json!({ "execute": "qmp_capabilities", "id": "ready" }));
            return None;
        }
        if message["id"] == STATUS_ID {
            return match message["return"]["status"].as_str()? {
                "running" => None,
                "suspended" => Some(Event::Suspended),
                status => Some(Event::Stopped(status.chars().take(STATUS_CHARS_MAX).collect())),
            };
        }
        if message["id"] == "ready" && message.get("return").is_some() {
            // Events before this answer were not sent, and a guest can stop within its first milliseconds.
            self.ask_status();
            // Reported only once, because the guard then writes a record to disk.
            return (!std::mem::replace(&mut self.is_ready, true)).then_some(Event::Ready);
        }
        if message["id"] == ANSWER_ID {
            let answer = match message.get("error") {
                Some(error) => Err(error["desc"].as_str().unwrap_or("it gave no reason").to_owned()),
                None => Ok(()),
            };
            return self.continue_settling(answer).map(Event::Settled);
        }
        match message["event"].as_str()? {
            "STOP" => {
                self.ask_status();
                None
            }
            "RESUME" => Some(Event::Resumed),
            "SUSPEND" => Some(Event::Suspended),
            "GUEST_PANICKED" => Some(Event::Panicked),
            "BLOCK_IO_ERROR" => (message["data"]["action"] == "stop").then_some(Event::Paused),
            "SHUTDOWN" => Some(Event::Shutdown(match message["data"]["reason"].as_str() {
                Some("guest-shutdown") => ShutdownCause::GuestShutdown,
                Some("guest-reset") => ShutdownCause::GuestReset,
                Some("host-signal") => ShutdownCause::HostSignal,
                _ => ShutdownCause::Other,
            })),
            _ => None,
        }
    }
}

/// Adds the id by which the answer to a command is recognised.
fn with_answer_id(command: &Value) -> Value {
    let mut command = command.clone();
    command["id"] = json!(ANSWER_ID);
    command
}

impl AsFd for Monitor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Decodes monitor output of a hypervisor, to its end or until a guard would stop reading.
pub(crate) fn decode(output: &[u8]) -> io::Result<()> {
    let (ours, mut theirs) = UnixStream::pair()?;
    let mut monitor = Monitor::new(ours, None)?;
    // Each piece fits the socket buffer, because this thread also reads the other end.
    for piece in output.chunks(4096) {
        theirs.write_all(piece)?;
        while monitor.receive().is_some() {}
        if monitor.is_closed() {
            return Err(io::Error::other("a message on the monitor is too long"));
        }
    }
    drop(theirs);
    while monitor.receive().is_some() {}
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn greeting_readiness_and_shutdown_are_handled() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut monitor = Monitor::new(ours, None).unwrap();
        monitor.press_power_button();
        theirs.write_all(b"{\"QMP\": {}}\r\n{\"ret").unwrap();
        assert_eq!(monitor.receive(), Some(vec![]));
        let mut received = [0; 256];
        let got = theirs.read(&mut received).unwrap();
        assert!(!String::from_utf8_lossy(&received[..got]).contains("system_powerdown"), "sent before it was ready");
        theirs.write_all(b"urn\": {}, \"id\": \"ready\"}\n").unwrap();
        assert_eq!(monitor.receive(), Some(vec![Event::Ready]));
        theirs.write_all(b"not json\n{\"event\": \"SHUTDOWN\", \"data\": {\"reason\": \"guest-reset\"}}\n").unwrap();
        drop(theirs);
        assert_eq!(monitor.receive(), Some(vec![Event::Shutdown(ShutdownCause::GuestReset)]));
        assert!(!monitor.is_closed());
        assert_eq!(monitor.receive(), Some(vec![]));
        assert!(monitor.is_closed());
        assert_eq!(monitor.receive(), None);
    }

    #[test]
    fn a_guest_that_is_paused_on_a_full_disk_is_reported() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut monitor = Monitor::new(ours, None).unwrap();
        // An error that the guest gets to see does not pause it.
        let events = ["report", "stop"].map(|action| {
            let event = json!({ "event": "BLOCK_IO_ERROR", "data": { "device": "", "action": action } });
            format!("{event}\n")
        });
        theirs.write_all(events.concat().as_bytes()).unwrap();
        assert_eq!(monitor.receive(), Some(vec![Event::Paused]));
    }

    #[test]
    fn endless_output_is_read_in_limited_steps() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut monitor = Monitor::new(ours, None).unwrap();
        theirs.set_nonblocking(true).unwrap();
        let ready = b"{\"return\": {}, \"id\": \"ready\"}\n";
        let shutdown = b"{\"event\": \"SHUTDOWN\"}\n";
        while theirs.write_all(&[&ready[..], &shutdown[..]].concat()).is_ok() {}
        let first_events = monitor.receive().unwrap();
        assert!((1..=RECEIVE_BYTES / shutdown.len()).contains(&first_events.len()), "{}", first_events.len());
        let rest: Vec<Event> = std::iter::from_fn(|| monitor.receive()).flatten().collect();
        let times_ready = first_events.iter().chain(&rest).filter(|event| **event == Event::Ready).count();
        assert_eq!(times_ready, 1, "readiness is reported once");
    }

    #[test]
    fn an_endless_message_closes_the_monitor() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut monitor = Monitor::new(ours, None).unwrap();
        let mut sent = 0;
        while !monitor.is_closed() {
            theirs.write_all(&[b'a'; RECEIVE_BYTES]).unwrap();
            sent += RECEIVE_BYTES;
            assert!(sent <= MESSAGE_BYTES_MAX + RECEIVE_BYTES, "{sent} bytes are kept of one message");
            monitor.receive();
        }
        assert!(sent > MESSAGE_BYTES_MAX);
    }
}
