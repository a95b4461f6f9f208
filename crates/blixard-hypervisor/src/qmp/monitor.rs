//! Guard's end of QEMU's first monitor. It never blocks, and turns QEMU's messages into the events that a guard handles.

use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use super::block::{MIRROR_JOB, POINT_NODES, POINT_SLOTS, point_name};
use super::client::Client;
use super::commands::{
    Cont, Getfd, JobCancel, JobFinalize, QmpCapabilities, QueryStatus, Quit, Stop, SystemPowerdown,
    SystemWakeup,
};
use super::drives::{QueryBlock, UncachedDisks};
use super::message::{Message, QemuEvent, Reply, Request, ShutdownCause};
use super::migration::{
    Migrate, MigrateCancel, STREAM_NAME, STREAM_URI, SetCapabilities, SetParameters,
};
use super::settle::{Progress, Settling, Switch};

/// Maximum length of a message. The longest answer to a guard's commands has about 2 KiB for each disk.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of the queued commands for a hypervisor that does not read. Each has some 40 bytes, and a stop request
/// repeats them without end.
const OUTBOX_BYTES_MAX: usize = 4096;

/// Characters that are kept of the name of a run state. The longest has 14.
const STATUS_CHARS_MAX: usize = 32;

/// Id of the command that ends the greeting.
const READY_ID: &str = "ready";
/// Id of the steps of the switch to the file of a base.
const SETTLE_ID: &str = "settle";
/// Id of the commands that save the guest.
const SAVE_ID: &str = "save";
/// Id of the query for the write caches of a guest that is being saved.
const CACHES_ID: &str = "caches";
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
    /// A migration has got this status.
    Migration(String),
    /// The hypervisor has refused a command of [`Monitor::save`], for this reason.
    NotSaved(String),
    /// The guest that [`Monitor::save`] has paused uses these disks without a write cache.
    Uncached(UncachedDisks),
    /// The copy of a disk in another pool is complete. The guest's writes wait for [`Monitor::end_mirror`].
    MirrorPending,
    /// The job of that copy has ended. After a failure, the guest is still on the old file.
    MirrorEnded { has_failed: bool },
}

/// Guard's end of the monitor. Commands are dropped while the hypervisor is not ready, because it would reject them.
pub(crate) struct Monitor {
    client: Client,
    is_ready: bool,
    is_closed: bool,
    /// Switch to the file of the base, until it has succeeded.
    switch: Option<Switch>,
}

impl Monitor {
    /// `settling` is present for a guest that reads its base from a server.
    pub(crate) fn new(stream: UnixStream, settling: Option<Settling>) -> io::Result<Monitor> {
        stream.set_nonblocking(true)?;
        let client = Client::new(stream, MESSAGE_BYTES_MAX);
        Ok(Monitor {
            client,
            is_ready: false,
            is_closed: false,
            switch: settling.map(Switch::new),
        })
    }

    /// Returns true once the hypervisor has closed the monitor, because it is ending.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn wants_write(&self) -> bool {
        self.client.unsent_bytes() > 0
    }

    /// Asks the guest to shut down.
    pub(crate) fn press_power_button(&mut self) {
        self.execute(&Request::new(&SystemPowerdown {}));
    }

    /// Resumes a paused guest whose hypervisor has no third monitor.
    pub(crate) fn resume(&mut self) {
        self.execute(&Request::new(&Cont {}));
    }

    /// Cancels the jobs of all points. The guest's writes then no longer need space for copies.
    pub(crate) fn cancel_points(&mut self) {
        for id in (0..POINT_SLOTS)
            .flat_map(|slot| (0..POINT_NODES).map(move |index| point_name(slot, index)))
        {
            self.execute(&Request::new(&JobCancel { id }));
        }
    }

    /// Lets the guest write again: to the copy of its disk, or to the old file.
    pub(crate) fn end_mirror(&mut self, takes_copy: bool) {
        if takes_copy {
            self.execute(&Request::new(&JobFinalize { id: MIRROR_JOB }));
        } else {
            self.execute(&Request::new(&JobCancel {
                id: MIRROR_JOB.to_owned(),
            }));
        }
    }

    /// Wakes a guest that has suspended itself.
    pub(crate) fn wake_up(&mut self) {
        self.execute(&Request::new(&SystemWakeup {}));
    }

    /// Tells the hypervisor to close its disks and end.
    pub(crate) fn quit(&mut self) {
        self.execute(&Request::new(&Quit {}));
    }

    /// Begins to switch the guest to the file of its base, unless that is in progress or done. The result follows as
    /// [`Event::Settled`].
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        let Some(switch) = &mut self.switch else {
            return Ok(());
        };
        switch.begin(|step, file| {
            if !self.is_ready || self.is_closed {
                return Err(io::Error::new(
                    io::ErrorKind::WouldBlock,
                    "the hypervisor does not accept commands now",
                ));
            }
            self.client
                .send_with_fd(&step.with_id(SETTLE_ID), file.as_fd())
        })
    }

    /// Pauses the guest, and begins to write it to a socket. The result follows as an event.
    pub(crate) fn save(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.client.send_with_fd(
            &Request::new(&Getfd {
                fdname: STREAM_NAME,
            })
            .with_id(SAVE_ID),
            socket,
        )?;
        let capabilities = Request::new(&SetCapabilities::new(false));
        let parameters = Request::new(&SetParameters::new(1));
        for request in [capabilities, parameters, Request::new(&Stop {})] {
            self.execute(&request.with_id(SAVE_ID));
        }
        self.execute(&Request::new(&QueryBlock {}).with_id(CACHES_ID));
        self.execute(&Request::new(&Migrate { uri: STREAM_URI }).with_id(SAVE_ID));
        Ok(())
    }

    pub(crate) fn cancel_migration(&mut self) {
        self.execute(&Request::new(&MigrateCancel {}));
    }

    /// Asks for the run state. Unless the guest runs, it follows as an event.
    pub(crate) fn ask_status(&mut self) {
        self.send(&Request::new(&QueryStatus {}).with_id(STATUS_ID));
    }

    fn execute(&mut self, request: &Request) {
        if self.is_ready {
            self.send(request);
        }
    }

    fn send(&mut self, request: &Request) {
        if self.client.unsent_bytes() < OUTBOX_BYTES_MAX {
            // Errors need no handling, as in `flush`.
            let _ = self.client.send(request);
        }
    }

    /// Writes queued commands until the socket is full.
    pub(crate) fn flush(&mut self) {
        // After any other error the hypervisor has ended, which the supervisor detects by its process.
        let _ = self.client.flush();
    }

    /// Reads some of the received bytes, and returns their events; `None` if there is nothing to read. It never reads
    /// everything at once: a hypervisor that writes without end would keep its guard from all other work, including a
    /// kill request.
    pub(crate) fn receive(&mut self) -> Option<Vec<Event>> {
        if self.is_closed {
            return None;
        }
        match self.client.receive() {
            Ok(messages) => Some(
                messages
                    .into_iter()
                    .filter_map(|message| self.handle(message))
                    .collect(),
            ),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                None
            }
            // The hypervisor has ended, or does not follow the protocol. The vm can still be killed without a monitor.
            Err(_) => {
                self.is_closed = true;
                Some(vec![])
            }
        }
    }

    fn handle(&mut self, message: Message) -> Option<Event> {
        match message {
            Message::Greeting => {
                self.send(&Request::new(&QmpCapabilities {}).with_id(READY_ID));
                None
            }
            Message::Reply(reply) => self.handle_reply(reply),
            Message::Event(QemuEvent::Stop) => {
                self.ask_status();
                None
            }
            Message::Event(QemuEvent::Resume) => Some(Event::Resumed),
            Message::Event(QemuEvent::Suspend) => Some(Event::Suspended),
            Message::Event(QemuEvent::GuestPanicked) => Some(Event::Panicked),
            Message::Event(QemuEvent::BlockIoError { has_paused }) => {
                has_paused.then_some(Event::Paused)
            }
            Message::Event(QemuEvent::Shutdown(cause)) => Some(Event::Shutdown(cause)),
            Message::Event(QemuEvent::Migration(status)) => Some(Event::Migration(status)),
            Message::Event(QemuEvent::JobStatusChange) => None,
            Message::Event(QemuEvent::MirrorPending) => Some(Event::MirrorPending),
            Message::Event(QemuEvent::MirrorEnded { has_failed }) => {
                Some(Event::MirrorEnded { has_failed })
            }
        }
    }

    fn handle_reply(&mut self, reply: Reply) -> Option<Event> {
        match reply.id.as_deref()? {
            READY_ID if reply.result.is_ok() => {
                // Events before this answer were not sent, and a guest can stop within its first milliseconds.
                self.ask_status();
                // Reported only once, because the guard then writes a record to disk.
                (!std::mem::replace(&mut self.is_ready, true)).then_some(Event::Ready)
            }
            STATUS_ID => match reply.answer::<QueryStatus>().ok()?.status.as_str() {
                "running" => None,
                "suspended" => Some(Event::Suspended),
                status => Some(Event::Stopped(
                    status.chars().take(STATUS_CHARS_MAX).collect(),
                )),
            },
            SAVE_ID => reply.result.err().map(Event::NotSaved),
            CACHES_ID => Some(match reply.answer::<QueryBlock>() {
                Ok(drives) => Event::Uncached(UncachedDisks::among(drives)),
                Err(error) => Event::NotSaved(error.to_string()),
            }),
            SETTLE_ID => self
                .continue_switch(reply.result.map(drop))
                .map(Event::Settled),
            _ => None,
        }
    }

    /// Handles the answer to a step of the switch. Returns the result once the switch has ended.
    fn continue_switch(&mut self, answer: Result<(), String>) -> Option<Result<(), String>> {
        match self.switch.as_mut()?.advance(answer)? {
            Progress::Next(step) => {
                self.execute(&step.with_id(SETTLE_ID));
                None
            }
            Progress::Failed { detail, undo } => {
                undo.iter().for_each(|request| self.execute(request));
                Some(Err(detail))
            }
            Progress::Done => {
                self.switch = None;
                Some(Ok(()))
            }
        }
    }
}

impl AsFd for Monitor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.client.stream().as_fd()
    }
}

/// Decodes monitor output of a hypervisor, to its end or until a guard would stop reading. Only `decoders.rs` calls
/// this.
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
    use std::io::Read;

    use serde_json::json;

    use super::super::client::RECEIVE_BYTES;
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
        assert!(
            !String::from_utf8_lossy(&received[..got]).contains("system_powerdown"),
            "sent before it was ready"
        );
        theirs
            .write_all(b"urn\": {}, \"id\": \"ready\"}\n")
            .unwrap();
        assert_eq!(monitor.receive(), Some(vec![Event::Ready]));
        theirs
            .write_all(
                b"not json\n{\"event\": \"SHUTDOWN\", \"data\": {\"reason\": \"guest-reset\"}}\n",
            )
            .unwrap();
        drop(theirs);
        assert_eq!(
            monitor.receive(),
            Some(vec![Event::Shutdown(ShutdownCause::GuestReset)])
        );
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
            let event =
                json!({ "event": "BLOCK_IO_ERROR", "data": { "device": "", "action": action } });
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
        while theirs
            .write_all(&[&ready[..], &shutdown[..]].concat())
            .is_ok()
        {}
        let first_events = monitor.receive().unwrap();
        assert!(
            (1..=RECEIVE_BYTES / shutdown.len()).contains(&first_events.len()),
            "{}",
            first_events.len()
        );
        let rest: Vec<Event> = std::iter::from_fn(|| monitor.receive()).flatten().collect();
        let times_ready = first_events
            .iter()
            .chain(&rest)
            .filter(|event| **event == Event::Ready)
            .count();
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
            assert!(
                sent <= MESSAGE_BYTES_MAX + RECEIVE_BYTES,
                "{sent} bytes are kept of one message"
            );
            monitor.receive();
        }
        assert!(sent > MESSAGE_BYTES_MAX);
    }
}
