//! Serial console: forwards guest output to the log and to every viewer, and viewer input to the guest.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use nix::poll::PollFlags;

use crate::log::LogWriter;

/// Maximum number of viewers of a console.
pub(crate) const VIEWERS_MAX: usize = 16;
/// Maximum output that is queued for a viewer that does not read: some screens full. Beyond it the viewer loses old
/// output.
pub(crate) const VIEWER_QUEUE_BYTES_MAX: usize = 64 * 1024;
/// Bytes of earlier output that a new viewer receives: one or two screens.
pub(crate) const REPLAY_BYTES_MAX: usize = 4096;
/// Maximum input that is queued for the guest. Beyond it the guard stops reading from the viewers.
const INPUT_BYTES_MAX: usize = 4096;

/// Pause between two reads of the serial line. QEMU writes single bytes, and without the pause each would wake the
/// guard.
const GATHER: Duration = Duration::from_millis(1);

/// Sequence with which SeaBIOS resets a terminal and switches its line wrapping off. Few guests switch it on again, so
/// long lines of their shells would be unreadable.
const BIOS_RESET: &[u8] = b"\x1bc\x1b[?7l";
const LINE_WRAP_ON: &[u8] = b"\x1b[?7h";

/// Last bytes of the output, as many as [`BIOS_RESET`] has.
#[derive(Default)]
struct BiosReset([u8; BIOS_RESET.len()]);

impl BiosReset {
    /// Adds a byte, and returns true if it completes the sequence.
    fn ends_with(&mut self, byte: u8) -> bool {
        self.0.copy_within(1.., 0);
        self.0[BIOS_RESET.len() - 1] = byte;
        self.0 == BIOS_RESET
    }
}

/// Guard's end of the serial console and of `console.sock`.
pub(super) struct Console {
    /// Time of the next read of the serial line.
    read_again: Option<Instant>,
    serial: UnixStream,
    serial_is_open: bool,
    listener: UnixListener,
    log: LogWriter,
    replay: VecDeque<u8>,
    input: VecDeque<u8>,
    viewers: Vec<Viewer>,
    bios_reset: BiosReset,
}

struct Viewer {
    stream: UnixStream,
    output: VecDeque<u8>,
    /// False once the viewer has closed its sending side. It may still read.
    sends: bool,
    /// False once the viewer has closed its reading side. Input that it sent before is still delivered.
    reads: bool,
}

impl Console {
    pub(super) fn new(serial: UnixStream, path: &str, log: LogWriter) -> io::Result<Console> {
        let listener = UnixListener::bind(path)?;
        listener.set_nonblocking(true)?;
        serial.set_nonblocking(true)?;
        Ok(Console {
            read_again: None,
            serial,
            serial_is_open: true,
            listener,
            log,
            replay: VecDeque::with_capacity(REPLAY_BYTES_MAX),
            input: VecDeque::new(),
            viewers: vec![],
            bios_reset: BiosReset::default(),
        })
    }

    pub(super) fn listener(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }

    /// Returns the time of the next read of the serial line during the `GATHER` pause, and `None` outside of it.
    pub(super) fn next_read(&self) -> Option<Instant> {
        self.read_again.filter(|again| *again > Instant::now())
    }

    /// Returns the serial line and the events to poll for; `None` once the hypervisor has closed it.
    pub(super) fn serial(&self) -> Option<(BorrowedFd<'_>, PollFlags)> {
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::POLLIN, self.next_read().is_none());
        flags.set(PollFlags::POLLOUT, !self.input.is_empty());
        self.serial_is_open.then(|| (self.serial.as_fd(), flags))
    }

    /// Returns the viewers, and the events to poll for on each.
    pub(super) fn viewers(&self) -> impl Iterator<Item = (BorrowedFd<'_>, PollFlags)> {
        let has_room = self.input.len() < INPUT_BYTES_MAX;
        self.viewers.iter().map(move |viewer| {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, has_room && viewer.sends);
            flags.set(PollFlags::POLLOUT, !viewer.output.is_empty());
            (viewer.stream.as_fd(), flags)
        })
    }

    pub(super) fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.viewers.len() < VIEWERS_MAX && stream.set_nonblocking(true).is_ok() {
                let mut viewer = Viewer {
                    stream,
                    output: self.replay.clone(),
                    sends: true,
                    reads: true,
                };
                viewer.flush();
                self.viewers.push(viewer);
            }
        }
    }

    /// Transfers bytes both ways on the serial line, and shows the guest's output to `inspect`. Returns false when the
    /// guest has written nothing.
    pub(super) fn serve_serial(&mut self, inspect: impl FnOnce(&[u8])) -> bool {
        self.write_input();
        let mut buffer = [0; 16 * 1024];
        match self.serial.read(&mut buffer) {
            Ok(0) => self.serial_is_open = false,
            Ok(got) => {
                self.read_again = Some(Instant::now() + GATHER);
                inspect(&buffer[..got]);
                self.output_with_line_wrap(&buffer[..got]);
                return true;
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            Err(_) => self.serial_is_open = false,
        }
        false
    }

    /// Forwards output, and switches line wrapping on again wherever the BIOS has switched it off.
    fn output_with_line_wrap(&mut self, mut bytes: &[u8]) {
        while let Some(at) = bytes
            .iter()
            .position(|byte| self.bios_reset.ends_with(*byte))
        {
            self.output(&bytes[..=at]);
            self.output(LINE_WRAP_ON);
            bytes = &bytes[at + 1..];
        }
        self.output(bytes);
    }

    fn output(&mut self, bytes: &[u8]) {
        // On a full disk log lines are lost, but the guest and its viewers continue.
        let _ = self.log.append(bytes);
        push_bounded(&mut self.replay, bytes, REPLAY_BYTES_MAX);
        for viewer in &mut self.viewers {
            if viewer.reads {
                push_bounded(&mut viewer.output, bytes, VIEWER_QUEUE_BYTES_MAX);
                viewer.flush();
            }
        }
    }

    /// Reads a viewer's input and writes its queued output.
    pub(super) fn serve_viewer(&mut self, index: usize, happened: PollFlags) {
        let Some(viewer) = self.viewers.get_mut(index) else {
            return;
        };
        viewer.flush();
        if viewer.sends && happened.contains(PollFlags::POLLIN) {
            let mut buffer = [0; 1024];
            match viewer.stream.read(&mut buffer) {
                Ok(0) => viewer.sends = false,
                Ok(got) => self.input.extend(&buffer[..got]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => viewer.sends = false,
            }
        } else if happened.intersects(PollFlags::POLLHUP | PollFlags::POLLERR) {
            viewer.sends = false;
            viewer.reads = false;
        }
        self.write_input();
    }

    fn write_input(&mut self) {
        while !self.input.is_empty() {
            match self.serial.write(self.input.as_slices().0) {
                Ok(written) if written > 0 => drop(self.input.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The hypervisor has ended, so the input is dropped.
                _ => self.input.clear(),
            }
        }
    }

    /// Removes the viewers that have disconnected. Indexes change only here.
    pub(super) fn sweep(&mut self) {
        self.viewers.retain(|viewer| viewer.sends || viewer.reads);
    }

    /// Returns true when output is still queued for a viewer.
    pub(super) fn has_unsent(&self) -> bool {
        self.viewers.iter().any(|viewer| !viewer.output.is_empty())
    }
}

impl Viewer {
    fn flush(&mut self) {
        while !self.output.is_empty() {
            match self.stream.write(self.output.as_slices().0) {
                Ok(written) if written > 0 => drop(self.output.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                _ => {
                    self.reads = false;
                    self.output.clear();
                }
            }
        }
    }
}

/// Appends bytes and drops the oldest ones beyond `bytes_max`.
fn push_bounded(queue: &mut VecDeque<u8>, bytes: &[u8], bytes_max: usize) {
    let bytes = &bytes[bytes.len().saturating_sub(bytes_max)..];
    let excess = (queue.len() + bytes.len()).saturating_sub(bytes_max);
    queue.drain(..excess);
    queue.extend(bytes);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_viewer_that_does_not_read_blocks_no_other_and_loses_old_output() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("console.sock");
        let (ours, mut guest) = UnixStream::pair().unwrap();
        let mut console = Console::new(
            ours,
            socket.to_str().unwrap(),
            LogWriter::open(dir.path()).unwrap(),
        )
        .unwrap();
        let mut idle = UnixStream::connect(&socket).unwrap();
        console.accept();
        let pieces: usize = 2000;
        for piece in 0..pieces {
            guest
                .write_all(format!("{piece:0>999}\n").as_bytes())
                .unwrap();
            assert!(console.serve_serial(|_| ()));
        }
        assert!(console.viewers[0].output.len() <= VIEWER_QUEUE_BYTES_MAX);
        assert!(console.replay.len() <= REPLAY_BYTES_MAX);
        idle.set_nonblocking(true).unwrap();
        let mut seen = vec![];
        loop {
            let mut buffer = [0; 8192];
            match idle.read(&mut buffer) {
                Ok(got) => seen.extend_from_slice(&buffer[..got]),
                Err(_) if console.has_unsent() => console.serve_viewer(0, PollFlags::POLLOUT),
                Err(_) => break,
            }
        }
        assert!(seen.ends_with(format!("{:0>999}\n", pieces - 1).as_bytes()));
        assert!(seen.len() < pieces * 1000);
    }

    #[test]
    fn output_is_read_in_batches() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("console.sock");
        let (ours, mut guest) = UnixStream::pair().unwrap();
        let mut console = Console::new(
            ours,
            socket.to_str().unwrap(),
            LogWriter::open(dir.path()).unwrap(),
        )
        .unwrap();
        let awaits_output =
            |console: &Console| console.serial().unwrap().1.contains(PollFlags::POLLIN);
        assert!(awaits_output(&console));
        guest.write_all(b"a").unwrap();
        let begin = Instant::now();
        assert!(console.serve_serial(|_| ()));
        assert!(
            console.read_again >= Some(begin + GATHER),
            "the next byte would wake the guard at once"
        );
        // On a busy machine the pause is over by now, so it is made longer.
        console.read_again = Some(Instant::now() + Duration::from_secs(3600));
        assert!(!awaits_output(&console));
        console.read_again = Some(Instant::now());
        assert!(awaits_output(&console));
    }

    #[test]
    fn input_of_a_disconnected_viewer_is_delivered() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("console.sock");
        let (ours, mut guest) = UnixStream::pair().unwrap();
        let mut console = Console::new(
            ours,
            socket.to_str().unwrap(),
            LogWriter::open(dir.path()).unwrap(),
        )
        .unwrap();
        guest.write_all(b"a prompt").unwrap();
        console.serve_serial(|_| ());
        UnixStream::connect(&socket)
            .unwrap()
            .write_all(b"halt\n")
            .unwrap();
        console.accept();
        console.sweep();
        console.serve_viewer(0, PollFlags::POLLIN | PollFlags::POLLHUP);
        let mut typed = [0; 5];
        guest
            .set_read_timeout(Some(std::time::Duration::from_secs(5)))
            .unwrap();
        guest.read_exact(&mut typed).unwrap();
        assert_eq!(&typed, b"halt\n");
        console.serve_viewer(0, PollFlags::POLLIN | PollFlags::POLLHUP);
        console.sweep();
        assert_eq!(console.viewers().count(), 0);
    }

    #[test]
    fn input_of_a_half_closed_viewer_is_delivered() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("console.sock");
        let (ours, mut guest) = UnixStream::pair().unwrap();
        let mut console = Console::new(
            ours,
            socket.to_str().unwrap(),
            LogWriter::open(dir.path()).unwrap(),
        )
        .unwrap();
        let mut viewer = UnixStream::connect(&socket).unwrap();
        console.accept();
        viewer.write_all(b"ls\n").unwrap();
        viewer.shutdown(std::net::Shutdown::Write).unwrap();
        console.serve_viewer(0, PollFlags::POLLIN);
        console.serve_viewer(0, PollFlags::POLLIN);
        console.sweep();
        let mut typed = [0; 3];
        guest.read_exact(&mut typed).unwrap();
        assert_eq!(&typed, b"ls\n");
        guest.write_all(b"file").unwrap();
        console.serve_serial(|_| ());
        let mut shown = [0; 4];
        viewer.read_exact(&mut shown).unwrap();
        assert_eq!(
            &shown, b"file",
            "a viewer that only reads is still a viewer"
        );
        drop(viewer);
        console.serve_viewer(0, PollFlags::POLLHUP);
        console.sweep();
        assert_eq!(console.viewers().count(), 0);
    }
}
