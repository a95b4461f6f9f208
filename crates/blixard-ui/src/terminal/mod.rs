//! Shows a terminal of a guest in a page. The server emulates the terminal, and the page only draws lines of text.
//!
//! A message to the page is a [`Frame`](emulator::Frame) as JSON. The next one waits until the page has drawn it, so a
//! slow link skips frames, and Ctrl-C has its effect at once.

mod emulator;
mod filter;

use std::time::{Duration, Instant};

use blixard_api::{Fault, FaultKind};
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};

use crate::cluster::{Duplex, unavailable};
use crate::socket::Socket;
use emulator::Emulator;

/// Output that is emulated at once. A few bytes can ask for much work, during which the task does not yield.
const CHUNK_BYTES: usize = 1024;
/// Messages of the page that may wait for a guest which does not read.
const INPUTS_MAX: usize = 256;
/// A console begins with earlier output. Questions in it get no answer during this time.
const REPLAY_TIME: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) struct Size {
    pub(crate) columns: u16,
    pub(crate) rows: u16,
}

impl Default for Size {
    fn default() -> Self {
        Self {
            columns: 80,
            rows: 24,
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Input {
    Drawn,
    Text(String),
    Size(Size),
    /// Shows lines that are this much older.
    Scroll(i16),
}

/// Returns the frame of a terminal that is resized between two parts of its output.
pub(crate) fn frame_after(before: &[u8], size: Size, after: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut emulator = Emulator::new(Size::default());
    emulator.take(before);
    emulator.resize(size);
    emulator.take(after);
    serde_json::to_vec(&emulator.frame())
}

pub(crate) async fn show_console(socket: &mut Socket, console: Duplex) -> Result<(), Fault> {
    let (output, input) = console.into_inner();
    show(
        socket,
        output,
        input,
        watch::channel(Size::default()).0,
        REPLAY_TIME,
    )
    .await
}

/// Connects a page to the output and the input of a guest, until one of them ends. Announces each size in `sizes`.
pub(crate) async fn show(
    socket: &mut Socket,
    output: impl AsyncRead,
    input: impl AsyncWrite,
    sizes: watch::Sender<Size>,
    replay_time: Duration,
) -> Result<(), Fault> {
    socket.open().await?;
    let Some(Input::Size(size)) = socket.receive().await? else {
        return Ok(());
    };
    let mut emulator = Emulator::new(size);
    let answers_from = Instant::now() + replay_time;
    sizes.send_replace(emulator.size());

    let (typed, mut waiting) = mpsc::channel::<String>(INPUTS_MAX);
    let mut write = std::pin::pin!(async {
        let mut input = std::pin::pin!(input);
        while let Some(text) = waiting.recv().await {
            input.write_all(text.as_bytes()).await?;
            input.flush().await?;
        }
        std::io::Result::Ok(())
    });
    let mut output = std::pin::pin!(output);
    let mut chunk = [0; CHUNK_BYTES];
    let mut is_drawn = true;
    let mut has_changed = true;
    let mut has_ended = false;
    loop {
        if has_changed && (is_drawn || has_ended) {
            socket
                .send(serde_json::to_vec(&emulator.frame()).map_err(unavailable)?)
                .await?;
            is_drawn = false;
            has_changed = false;
        }
        if has_ended {
            return Ok(());
        }
        tokio::select! {
            _ = &mut write => has_ended = true,
            read = output.read(&mut chunk) => {
                let count = read.map_err(unavailable)?;
                let answer = emulator.take(&chunk[..count]);
                if !answer.is_empty() && Instant::now() >= answers_from {
                    // A guest that asks and never reads gets no more answers.
                    let _ = typed.try_send(answer);
                }
                has_changed = true;
                has_ended = count == 0;
                tokio::task::yield_now().await;
            }
            input = socket.receive() => match input? {
                None => return Ok(()),
                Some(Input::Drawn) => is_drawn = true,
                Some(Input::Text(text)) => {
                    has_changed |= emulator.scroll(None);
                    typed.try_send(text).map_err(|_| Fault::new(FaultKind::Unavailable, "the guest reads no input"))?;
                }
                Some(Input::Scroll(lines)) => has_changed |= emulator.scroll(Some(lines.into())),
                Some(Input::Size(size)) => {
                    emulator.resize(size);
                    sizes.send_replace(emulator.size());
                    has_changed = true;
                }
            },
        }
    }
}
