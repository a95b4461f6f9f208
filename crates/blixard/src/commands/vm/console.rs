//! `blixard vm console`: connects the guest's serial console to the user's terminal, or to a pipe.
//!
//! ```text
//! keyboard (thread) --keys--> connection --bytes--> Screen --(thread)--> terminal
//! ```
//! Keyboard and terminal have threads of their own, so they never block the connection. The console ends when the user
//! presses Ctrl-], the connection ends, the output is closed, or a signal arrives. If the input is a pipe, it also ends
//! once the pipe has ended and the guest has had time to answer.

use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use anyhow::Context;
use blixard_api::{Client, ClientError, FaultKind};
use blixard_core::{VmName, VmPhase};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::screen::Screen;
use super::text;
use crate::failure::{Exit, Failure};
use crate::support::output;
use crate::support::retry::{RETRY_TIMEOUT, retry};
use crate::support::terminal::RawTerminal;

/// Ctrl-], as in `telnet` and `virsh console`.
const LEAVE_KEY: u8 = 0x1d;
/// Maximum size of the buffer for a terminal that stalls: enough for a long boot, and small compared to memory.
const SCREEN_BYTES_MAX: usize = 4 << 20;
/// Time limit for writing the rest of the output after the console has ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of input chunks that wait for the connection. When it is reached, a pipe waits, while keys from a
/// terminal are dropped.
const KEYS_MAX: usize = 256;
/// Bytes read at once from the keyboard or the connection.
const CHUNK_BYTES: usize = 4096;
/// After the end of a piped input, the console ends when the guest has been silent for this time...
const QUIET: Duration = Duration::from_secs(2);
/// ...or after this time in any case.
const QUIET_MAX: Duration = Duration::from_secs(15);

/// Time limit for finding out why the console was closed.
const REASON_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of requests for the state of a VM that still counts as running after its console was closed. The end of a
/// guest becomes known only after a moment.
const STATE_CHECKS: usize = 3;
/// Wait between two of these requests.
const STATE_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// Reason why the console ended.
pub(crate) enum End {
    /// The user pressed Ctrl-], or the terminal is gone.
    Left,
    /// The other end closed the connection.
    Disconnected,
    /// A piped input has ended, and the guest has had time to answer.
    InputAnswered,
    /// A signal asks the process to end.
    Signal,
}

/// Connects the console until the user leaves or the connection ends.
pub(super) async fn run(client: &Client, name: &VmName) -> anyhow::Result<()> {
    // Fails at once if no node answers.
    let mut members = client.with_members().await?;
    let what = format!("the console of VM {name}");
    let console = retry(&mut members, RETRY_TIMEOUT, &what, async |client| {
        client.vm_console(name).await
    })
    .await?;
    // The node that answered first may be gone when the console ends. This client knows all members of the cluster.
    let client = console.client().clone();

    let is_terminal = io::stdin().is_terminal();
    if is_terminal {
        output::note(&greeting(name));
    }
    let raw = if is_terminal {
        Some(RawTerminal::enter()?)
    } else {
        None
    };
    let end = exchange(console, Keyboard::start(is_terminal)?).await;
    drop(raw);
    if is_terminal {
        output::note("");
    }

    match end? {
        End::Left | End::InputAnswered => Ok(()),
        End::Disconnected => Err(closed(&client, name).await.into()),
        End::Signal => Err(Failure::new(Exit::Interrupted, "a signal ended the console").into()),
    }
}

/// Returns the line that a terminal shows before the guest's output.
pub(crate) fn greeting(name: &VmName) -> String {
    format!("This is the console of VM {name}. Ctrl-] leaves it. Press Enter to see a prompt.")
}

/// Returns the failure for a console that the other end has closed.
pub(crate) async fn closed(client: &Client, name: &VmName) -> Failure {
    let found = tokio::time::timeout(REASON_TIMEOUT, why_closed(client, name)).await;
    let (exit, why) =
        found.unwrap_or_else(|_| (Exit::Unreachable, "the VM's state is unknown".to_owned()));
    let next_step = match exit {
        Exit::NotFound => "`blixard events` shows what happened to it".to_owned(),
        _ => format!(
            "`blixard vm console {name}` opens it again while the VM runs, `blixard vm logs {name}` shows its output"
        ),
    };
    Failure::new(exit, format!("the console of VM {name} was closed: {why}")).next_step(next_step)
}

/// Returns why a console was closed by the other end.
async fn why_closed(client: &Client, name: &VmName) -> (Exit, String) {
    let mut check = 1;
    loop {
        match client.vm(name).await {
            Ok(view) if view.phase == VmPhase::Running.word() && view.reason.is_none() => {
                if check == STATE_CHECKS {
                    let place = text::on_node(&view);
                    return (
                        Exit::Unreachable,
                        format!("the connection was lost; the VM runs{place}"),
                    );
                }
            }
            Ok(view) => {
                return (
                    Exit::Unreachable,
                    format!("the VM is {}", text::progress(&view, None)),
                );
            }
            Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound => {
                return (Exit::NotFound, fault.message);
            }
            Err(error) => {
                let error = anyhow::Error::from(error);
                return (
                    Exit::Unreachable,
                    format!("the VM's state is unknown ({error:#})"),
                );
            }
        }
        check += 1;
        tokio::time::sleep(STATE_CHECK_INTERVAL).await;
    }
}

/// Copies keys to the console, and its output to standard output, until it ends.
pub(crate) async fn exchange(
    console: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin,
    mut keyboard: Keyboard,
) -> anyhow::Result<End> {
    let is_terminal = keyboard.is_terminal;
    // Handles signals before the first key is sent. Otherwise a signal could end the process while the terminal is in
    // raw mode.
    let mut signals = [
        signal(SignalKind::interrupt())?,
        signal(SignalKind::terminate())?,
        signal(SignalKind::hangup())?,
        signal(SignalKind::quit())?,
    ];
    let [interrupt, terminate, hangup, quit] = &mut signals;
    let mut screen = Screen::start(io::stdout(), SCREEN_BYTES_MAX)?;
    let (mut reader, mut writer) = tokio::io::split(console);
    let mut received = vec![0; CHUNK_BYTES];
    let mut input_ended: Option<Instant> = None;
    let mut last_received = Instant::now();

    let mut typing = std::pin::pin!(async {
        while let Some(keys) = keyboard.keys.recv().await {
            writer.write_all(&keys).await?;
            writer.flush().await?;
        }
        io::Result::Ok(())
    });
    let end = loop {
        let quiet_at =
            input_ended.map(|ended| (last_received.max(ended) + QUIET).min(ended + QUIET_MAX));
        tokio::select! {
            count = reader.read(&mut received) => match count {
                Ok(0) | Err(_) => break End::Disconnected,
                Ok(count) => {
                    last_received = Instant::now();
                    screen.take(&received[..count]);
                }
            },
            result = &mut typing, if input_ended.is_none() => match result {
                Ok(()) => input_ended = Some(Instant::now()),
                Err(_) => break End::Disconnected,
            },
            () = tokio::time::sleep_until(quiet_at.unwrap_or_else(Instant::now)), if quiet_at.is_some() => break End::InputAnswered,
            // This also fires when the keyboard's thread ends, because the terminal is gone then.
            _ = &mut keyboard.left, if is_terminal => break End::Left,
            error = screen.failed() => return Err(error),
            _ = interrupt.recv() => break End::Signal,
            _ = terminate.recv() => break End::Signal,
            _ = hangup.recv() => break End::Signal,
            _ = quit.recv() => break End::Signal,
        }
    };
    screen.finish(FINISH_TIMEOUT).await?;
    Ok(end)
}

/// Input of the user. A thread reads it, because asynchronous reads of standard input do not work for every kind of
/// input.
pub(crate) struct Keyboard {
    is_terminal: bool,
    keys: mpsc::Receiver<Vec<u8>>,
    left: oneshot::Receiver<()>,
}

impl Keyboard {
    fn start(is_terminal: bool) -> anyhow::Result<Self> {
        let (send, keys) = mpsc::channel(KEYS_MAX);
        let (leave, left) = oneshot::channel();
        let thread = std::thread::Builder::new().name("keyboard".to_owned());
        thread
            .spawn(move || read_keys(io::stdin(), is_terminal, &send, leave))
            .context("start a thread")?;
        Ok(Self {
            is_terminal,
            keys,
            left,
        })
    }

    /// Returns a keyboard for a caller that reads the terminal itself, and a future that passes its `input` on. The
    /// future takes no more input after Ctrl-].
    pub(crate) fn fed_from(
        input: &mut mpsc::Receiver<Vec<u8>>,
    ) -> (Self, impl Future<Output = ()>) {
        let (send, keys) = mpsc::channel(KEYS_MAX);
        let (leave, left) = oneshot::channel();
        let feed = async move {
            while input
                .recv()
                .await
                .is_some_and(|keys| pass_typed(&keys, &send))
            {}
            // The receiver is gone only if the console has ended already.
            let _ = leave.send(());
        };
        (
            Self {
                is_terminal: true,
                keys,
                left,
            },
            feed,
        )
    }
}

/// Passes on keys from a terminal. Returns false if they contain Ctrl-].
fn pass_typed(keys: &[u8], send: &mpsc::Sender<Vec<u8>>) -> bool {
    if keys.contains(&LEAVE_KEY) {
        return false;
    }
    // Blocking here would delay the detection of Ctrl-].
    let _ = send.try_send(keys.to_vec());
    true
}

fn read_keys(
    mut input: impl Read,
    is_terminal: bool,
    send: &mpsc::Sender<Vec<u8>>,
    leave: oneshot::Sender<()>,
) {
    let mut chunk = [0; CHUNK_BYTES];
    loop {
        let count = match input.read(&mut chunk) {
            Ok(0) => return,
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(_) => return,
        };
        let keys = &chunk[..count];
        if is_terminal {
            if !pass_typed(keys, send) {
                // The receiver is gone only if the console has ended already.
                let _ = leave.send(());
                return;
            }
        } else if send.blocking_send(keys.to_vec()).is_err() {
            return;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(input: &'static [u8], is_terminal: bool) -> (Vec<u8>, bool) {
        let (send, mut keys) = mpsc::channel(KEYS_MAX);
        let (leave, mut left) = oneshot::channel();
        read_keys(input, is_terminal, &send, leave);
        drop(send);
        let mut typed = Vec::new();
        while let Some(chunk) = keys.blocking_recv() {
            typed.extend(chunk);
        }
        (typed, left.try_recv().is_ok())
    }

    #[test]
    fn the_leave_key_is_data_in_a_pipe() {
        assert_eq!(read(b"ls\r", true), (b"ls\r".to_vec(), false));
        assert_eq!(read(b"\x1d", true), (vec![], true));
        assert_eq!(read(b"a\x1db", false), (b"a\x1db".to_vec(), false));
    }

    #[test]
    fn the_leave_key_works_while_the_connection_is_blocked() {
        struct Endless(usize);
        impl Read for Endless {
            fn read(&mut self, chunk: &mut [u8]) -> io::Result<usize> {
                self.0 += 1;
                chunk[0] = if self.0 > 2 * KEYS_MAX {
                    LEAVE_KEY
                } else {
                    b'x'
                };
                Ok(1)
            }
        }
        let (send, _keys) = mpsc::channel(KEYS_MAX);
        let (leave, mut left) = oneshot::channel();
        read_keys(Endless(0), true, &send, leave);
        assert!(left.try_recv().is_ok());
    }
}
