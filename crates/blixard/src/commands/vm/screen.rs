//! Output that never blocks the connection that it reads from.
//!
//! A reader that stops reading one stream can block the whole connection, and a terminal can stall at any time (Ctrl-S,
//! a slow link, a pager). So received bytes go to a bounded buffer, and a thread writes them as fast as the output
//! takes them. When the buffer is full, the oldest bytes are dropped, and a note states how many.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::support::output::output_result;

/// Bytes written at once: few enough that a stalled output leaves almost the whole limit to the buffer.
const CHUNK_BYTES: usize = 16 << 10;

/// Output with a buffer and a thread.
pub(super) struct Screen {
    shared: Arc<Shared>,
    ended: oneshot::Receiver<io::Result<()>>,
    bytes_max: usize,
}

#[derive(Default)]
struct Shared {
    held: Mutex<Held>,
    changed: Condvar,
}

#[derive(Default)]
struct Held {
    bytes: VecDeque<u8>,
    dropped_bytes: u64,
    is_finished: bool,
}

impl Screen {
    /// Starts the thread that writes to `output`. Buffers at most `bytes_max` bytes.
    ///
    /// # Errors
    /// Fails when no thread can be started.
    pub(super) fn start(
        output: impl Write + Send + 'static,
        bytes_max: usize,
    ) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared::default());
        let (end, ended) = oneshot::channel();
        let source = shared.clone();
        let thread = std::thread::Builder::new().name("screen".to_owned());
        thread
            .spawn(move || {
                // The receiver is gone if the command ended before its output.
                let _ = end.send(copy(&source, output));
            })
            .context("start a thread")?;
        Ok(Self {
            shared,
            ended,
            bytes_max,
        })
    }

    /// Adds bytes to the buffer. Never blocks.
    pub(super) fn take(&self, bytes: &[u8]) {
        let mut held = self.shared.held.lock();
        held.bytes.extend(bytes);
        let surplus = held.bytes.len().saturating_sub(self.bytes_max);
        held.bytes.drain(..surplus);
        held.dropped_bytes += surplus as u64;
        drop(held);
        self.shared.changed.notify_one();
    }

    /// Waits until the output fails, for example because its reader has closed it.
    pub(super) async fn failed(&mut self) -> anyhow::Error {
        match (&mut self.ended).await {
            Ok(Err(error)) => output_result(Err(error)).expect_err("it is one"),
            // Before `finish` is called, the thread ends only by a failure.
            Ok(Ok(())) | Err(_) => anyhow::anyhow!("the output ended early"),
        }
    }

    /// Waits until everything is written, but at most for `timeout`.
    pub(super) async fn finish(self, timeout: Duration) -> anyhow::Result<()> {
        self.shared.held.lock().is_finished = true;
        self.shared.changed.notify_one();
        match tokio::time::timeout(timeout, self.ended).await {
            Ok(Ok(result)) => output_result(result),
            // A stalled terminal must not keep the user from leaving.
            Ok(Err(_)) | Err(_) => Ok(()),
        }
    }
}

fn copy(shared: &Shared, mut output: impl Write) -> io::Result<()> {
    loop {
        let mut held = shared.held.lock();
        while held.bytes.is_empty() && !held.is_finished {
            shared.changed.wait(&mut held);
        }
        if held.bytes.is_empty() {
            return Ok(());
        }
        let count = held.bytes.len().min(CHUNK_BYTES);
        let chunk: Vec<u8> = held.bytes.drain(..count).collect();
        let dropped_bytes = std::mem::take(&mut held.dropped_bytes);
        drop(held);

        if dropped_bytes > 0 {
            write!(
                output,
                "\r\n[{dropped_bytes} bytes are missing: the output was too slow]\r\n"
            )?;
        }
        output.write_all(&chunk)?;
        output.flush()?;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    /// Output that accepts a write only when the test allows it.
    struct Gated {
        gate: mpsc::Receiver<()>,
        written: Arc<Mutex<Vec<u8>>>,
    }

    impl Write for Gated {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.gate.recv().map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.written.lock().extend(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn gated(bytes_max: usize) -> (mpsc::Sender<()>, Arc<Mutex<Vec<u8>>>, Screen) {
        let (open, gate) = mpsc::channel();
        let written = Arc::new(Mutex::new(Vec::new()));
        let screen = Screen::start(
            Gated {
                gate,
                written: written.clone(),
            },
            bytes_max,
        )
        .unwrap();
        (open, written, screen)
    }

    #[tokio::test]
    async fn a_stalled_output_drops_the_oldest_bytes_with_a_note() {
        let (open, written, screen) = gated(10);
        for byte in 0..100_u8 {
            // Simulates a stalled terminal: `take` returns although nothing is written.
            screen.take(&[b'0' + byte % 10]);
        }
        for _ in 0..100 {
            open.send(()).unwrap();
        }
        screen.finish(LONG).await.unwrap();
        let text = String::from_utf8(written.lock().clone()).unwrap();
        assert!(text.ends_with("0123456789"), "{text:?}");
        // Bytes may be dropped several times, because the thread may already write some of them while others arrive.
        let (notes, shown): (Vec<&str>, Vec<&str>) =
            text.split("\r\n").partition(|part| part.starts_with('['));
        let lost = |note: &str| {
            note.split(['[', ' '])
                .find_map(|word| word.parse::<usize>().ok())
                .unwrap()
        };
        let lost: usize = notes.into_iter().map(lost).sum();
        assert!(lost > 0, "{text:?}");
        assert_eq!(
            lost + shown.iter().map(|part| part.len()).sum::<usize>(),
            100,
            "{text:?}"
        );
    }

    #[tokio::test]
    async fn all_bytes_are_written_in_order() {
        let (open, written, screen) = gated(1 << 20);
        let content: Vec<u8> = (0..200_000_u32).map(|n| n as u8).collect();
        content.chunks(999).for_each(|chunk| screen.take(chunk));
        for _ in 0..1000 {
            open.send(()).unwrap();
        }
        screen.finish(LONG).await.unwrap();
        assert!(*written.lock() == content);
    }

    #[tokio::test]
    async fn closed_outputs_are_detected_and_blocked_ones_time_out() {
        let (open, _written, mut screen) = gated(100);
        screen.take(b"x");
        drop(open);
        let error = tokio::time::timeout(LONG, screen.failed()).await.unwrap();
        assert!(error.is::<crate::failure::OutputClosed>(), "{error:?}");

        let (_open, _written, screen) = gated(100);
        screen.take(b"x");
        screen.finish(Duration::from_millis(50)).await.unwrap();
    }
}
