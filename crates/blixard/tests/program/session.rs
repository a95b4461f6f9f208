//! Runs a command in a terminal.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Instant;

use nix::pty::openpty;
use nix::sys::termios::{LocalFlags, tcgetattr};

use super::{Exit, GUEST_TIMEOUT, TestEnv, eventually};

/// Command with a pseudo-terminal of its own.
pub(crate) struct Session {
    pub(crate) child: Child,
    keyboard: File,
    terminal: OwnedFd,
    output: mpsc::Receiver<Vec<u8>>,
    seen: String,
    /// Emulator of the terminal, for commands that draw on it.
    emulator: vt100::Parser,
}

impl Session {
    pub(crate) fn start(env: &TestEnv, arguments: &[&str]) -> Self {
        Self::start_command(env.command(arguments))
    }

    pub(crate) fn start_command(mut command: Command) -> Self {
        let pty = openpty(None, None).unwrap();
        let stdio = || Stdio::from(pty.slave.try_clone().unwrap());
        let child = command
            .stdin(stdio())
            .stdout(stdio())
            .stderr(stdio())
            .spawn()
            .unwrap();
        let mut reader = File::from(pty.master.try_clone().unwrap());
        let (send, output) = mpsc::channel();
        std::thread::spawn(move || {
            let mut chunk = [0; 4096];
            while let Ok(count @ 1..) = reader.read(&mut chunk) {
                if send.send(chunk[..count].to_vec()).is_err() {
                    return;
                }
            }
        });
        let emulator = vt100::Parser::new(24.try_into().unwrap(), 80.try_into().unwrap(), 0);
        Self {
            child,
            keyboard: File::from(pty.master),
            terminal: pty.slave,
            output,
            seen: String::new(),
            emulator,
        }
    }

    pub(crate) fn press(&mut self, keys: &[u8]) {
        self.keyboard.write_all(keys).unwrap();
    }

    #[track_caller]
    pub(crate) fn sees(&mut self, text: &str) {
        self.finds(text, |seen| seen.contains(text).then_some(()));
    }

    /// Waits until `search` finds something in the output so far.
    #[track_caller]
    pub(crate) fn finds<T>(&mut self, what: &str, mut search: impl FnMut(&str) -> Option<T>) -> T {
        self.reads_until(what, |session| search(&session.seen))
    }

    /// Waits until the emulated screen meets a condition.
    #[track_caller]
    pub(crate) fn screen_has(&mut self, what: &str, check: impl Fn(&vt100::Screen) -> bool) {
        self.reads_until(what, |session| {
            check(session.emulator.screen()).then_some(())
        });
    }

    /// Waits until the emulated screen shows all texts at once.
    #[track_caller]
    pub(crate) fn shows(&mut self, texts: &[&str]) {
        self.screen_has(&texts.join(" | "), |screen| {
            texts.iter().all(|text| screen.contents().contains(text))
        });
    }

    /// Changes the size of the terminal, and tells the command.
    pub(crate) fn resize(&mut self, columns: u16, rows: u16) {
        let size = rustix::termios::Winsize {
            ws_col: columns,
            ws_row: rows,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        rustix::termios::tcsetwinsize(&self.terminal, size).unwrap();
        self.emulator
            .screen_mut()
            .set_size(rows.try_into().unwrap(), columns.try_into().unwrap());
        // The system sends this signal only to processes that the terminal controls.
        super::signal(&self.child, nix::sys::signal::Signal::SIGWINCH);
    }

    #[track_caller]
    fn reads_until<T>(&mut self, what: &str, mut search: impl FnMut(&Self) -> Option<T>) -> T {
        let deadline = Instant::now() + GUEST_TIMEOUT;
        loop {
            if let Some(found) = search(self) {
                return found;
            }
            match self
                .output
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            {
                Ok(chunk) => {
                    self.seen.push_str(&String::from_utf8_lossy(&chunk));
                    self.emulator.process(&chunk);
                }
                Err(error) => {
                    let screen = self.emulator.screen().contents();
                    panic!(
                        "no {what:?} in the output ({error}): {:?}\nThe screen:\n{screen}",
                        self.seen
                    )
                }
            }
        }
    }

    pub(crate) fn is_raw(&self) -> bool {
        !tcgetattr(self.terminal.as_fd())
            .unwrap()
            .local_flags
            .contains(LocalFlags::ICANON)
    }

    pub(crate) fn becomes_raw(&self) {
        eventually("a raw terminal", || self.is_raw().then_some(()));
    }

    /// Interrupts the command, and asserts that it ends with the exit code for that.
    #[track_caller]
    pub(crate) fn ends_when_interrupted(mut self) {
        super::signal(&self.child, nix::sys::signal::Signal::SIGINT);
        let status = eventually("the end of the command", || self.child.try_wait().unwrap());
        assert_eq!(Exit::of(status), Some(Exit::Interrupted), "{:?}", self.seen);
    }

    #[track_caller]
    pub(crate) fn ends_with(mut self, code: impl Into<i32>) {
        let status = eventually("the end of the console", || self.child.try_wait().unwrap());
        assert_eq!(status.code(), Some(code.into()), "{:?}", self.seen);
        assert!(!self.is_raw(), "the terminal was left raw");
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        blixard_lab::child::kill(&mut self.child);
    }
}
