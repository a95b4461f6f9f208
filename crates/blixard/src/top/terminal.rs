//! The terminal while the dashboard has it: raw mode, alternate screen, input and output.
//!
//! Reads and writes run on other threads, so a stalled terminal delays neither requests nor signals.

use std::io::{self, IsTerminal, Read};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_runtime::tasks;
use parking_lot::Mutex;
use ratatui::layout::Rect;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::failure::Failure;
use crate::support::output;
use crate::support::terminal::RawTerminal;

/// Switches to the alternate screen, hides the cursor, turns line wrapping off, and has pasted text marked.
pub(super) const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l\x1b[?2004h";
/// Undoes [`ENTER`].
pub(super) const LEAVE: &str = "\x1b[m\x1b[?2004l\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Undoes what a guest may have left behind: an unfinished sequence, a scrolling region, another character set, insert
/// mode, mouse reports and a style.
pub(super) const AFTER_GUEST: &str =
    "\x18\x1b7\x1b[r\x1b8\x1b(B\x0f\x1b[4l\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[m\r\n";
/// Time limit for the last writes. A stalled terminal must not keep the process from ending.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Chunks of input that may wait for the dashboard.
const CHUNKS_MAX: usize = 64;
/// Size of a terminal that reports none, such as a serial line.
const SIZE_DEFAULT: (u16, u16) = (80, 24);
/// Largest number of columns and of rows in use. It limits the memory of a frame.
const SIZE_MAX: u16 = 1000;

/// Fails unless input and output are a terminal that can move its cursor.
pub(super) fn check() -> Result<(), Failure> {
    let why = if !io::stdin().is_terminal() {
        "standard input is not one"
    } else if !io::stdout().is_terminal() {
        "standard output is not one"
    } else if std::env::var_os("TERM").is_some_and(|term| term == "dumb") {
        "TERM=dumb names one that cannot move its cursor"
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!("the dashboard needs a terminal: {why}")).next_step(
        "with ssh, use `ssh -t`; in scripts, use `blixard cluster status`, `blixard vm list` and `blixard events -f`",
    ))
}

/// Returns the area of the screen.
pub(super) fn area() -> Rect {
    let size = rustix::termios::tcgetwinsize(io::stdout())
        .ok()
        .map(|size| (size.ws_col, size.ws_row));
    let (columns, rows) = size
        .filter(|(columns, rows)| *columns > 0 && *rows > 0)
        .unwrap_or(SIZE_DEFAULT);
    Rect::new(0, 0, columns.min(SIZE_MAX), rows.min(SIZE_MAX))
}

/// Starts the thread that reads the terminal. The channel closes when the terminal is gone.
pub(super) fn read_input() -> anyhow::Result<mpsc::Receiver<Vec<u8>>> {
    let (send, input) = mpsc::channel(CHUNKS_MAX);
    let read = move || {
        let mut chunk = [0; 4096];
        loop {
            match io::stdin().read(&mut chunk) {
                Ok(count @ 1..) if send.blocking_send(chunk[..count].to_vec()).is_ok() => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                _ => return,
            }
        }
    };
    std::thread::Builder::new()
        .name("keyboard".to_owned())
        .spawn(read)
        .context("start a thread")?;
    Ok(input)
}

/// Raw mode, until the dashboard or the panic hook takes it to restore the terminal.
#[derive(Clone)]
struct SharedMode(Arc<Mutex<Option<RawTerminal>>>);

impl SharedMode {
    /// Ends raw mode. Returns false if it had ended before.
    fn end(&self) -> bool {
        self.0.lock().take().is_some()
    }

    fn restore(&self) {
        if self.end() {
            // This fails only if the terminal is gone.
            let _ = output::print(LEAVE.as_bytes());
        }
    }
}

/// The terminal in raw mode, on its alternate screen. Dropping this value restores it, and so does a panic on any
/// thread.
pub(super) struct Terminal {
    mode: SharedMode,
    writing: Option<JoinHandle<anyhow::Result<()>>>,
}

impl Terminal {
    /// Takes over the terminal.
    pub(super) fn open() -> anyhow::Result<Self> {
        let mode = SharedMode(Arc::new(Mutex::new(Some(RawTerminal::enter()?))));
        let in_hook = mode.clone();
        let report = std::panic::take_hook();
        // The message of a panic would vanish with the alternate screen, so the hook leaves that screen first.
        std::panic::set_hook(Box::new(move |panic| {
            in_hook.restore();
            report(panic);
        }));
        let mut terminal = Self {
            mode,
            writing: None,
        };
        terminal.write(ENTER.to_owned());
        Ok(terminal)
    }

    /// Returns true if a panic has restored the terminal.
    pub(super) fn is_restored(&self) -> bool {
        self.mode.0.lock().is_none()
    }

    /// Returns true until [`written`](Self::written) has reported the end of all writes.
    pub(super) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Starts to write the text, after all earlier ones.
    pub(super) fn write(&mut self, text: impl Into<Vec<u8>>) {
        let text = text.into();
        let earlier = self.writing.take();
        self.writing = Some(tasks::spawn(async move {
            if let Some(earlier) = earlier {
                earlier.await??;
            }
            tokio::task::spawn_blocking(move || output::print(&text)).await?
        }));
    }

    /// Waits until everything is written. It may be cancelled.
    pub(super) async fn written(&mut self) -> anyhow::Result<()> {
        let Some(writing) = &mut self.writing else {
            return Ok(());
        };
        let result = writing.await;
        self.writing = None;
        result?
    }

    /// Restores the terminal. Unlike dropping, it gives up on a stalled one.
    pub(super) async fn close(mut self) {
        if self.mode.end() {
            self.write(LEAVE.to_owned());
            // Errors are ignored: if the terminal is gone or stalled, no message can be shown.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.written()).await;
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.mode.restore();
    }
}
