//! Runs another command of this program while the dashboard waits. It gets a pseudo-terminal, because the dashboard's
//! thread goes on reading the real one.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;

use anyhow::Context;
use nix::pty::{OpenptyResult, openpty};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rustix::termios::{self, LocalModes};
use tokio::process::Command;
use tokio::sync::mpsc;

use super::terminal::Terminal;
use crate::support::terminal::plain_text;

/// The keys Ctrl-] and Ctrl-C.
const LEAVE: u8 = 0x1d;
const INTERRUPT: u8 = 0x03;
/// Chunks that may wait in each direction.
const CHUNKS_MAX: usize = 64;
/// Length of the end of the output in which an error is looked for.
const TAIL_BYTES: usize = 2048;

/// Processes of the command, which end when this value is dropped.
struct Group(Pid);

impl Group {
    fn signal(&self, signal: Signal) {
        // This fails only if all have ended.
        let _ = killpg(self.0, signal);
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.signal(Signal::SIGTERM);
    }
}

fn copy_size(to: &OwnedFd) {
    // A terminal without a size leaves the default.
    let _ =
        termios::tcgetwinsize(std::io::stdout()).and_then(|size| termios::tcsetwinsize(to, size));
}

/// Runs the command until it ends, or until Ctrl-]. Returns its error, if it has printed one.
pub(super) async fn run(
    arguments: &[String],
    terminal: &mut Terminal,
    input: &mut mpsc::Receiver<Vec<u8>>,
    resized: &mut tokio::signal::unix::Signal,
) -> anyhow::Result<Option<String>> {
    let OpenptyResult { master, slave } = openpty(None, None).context("open a pseudo-terminal")?;
    // `try_clone` sets close-on-exec, which `openpty` does not. So the command inherits only its three standard
    // streams.
    let [master, slave] = [master, slave].map(|end| end.try_clone());
    let master = master?;
    let slave = slave?;
    copy_size(&master);
    let mut child = Command::new(std::env::current_exe().context("find this program")?)
        .args(arguments)
        .stdin(slave.try_clone()?)
        .stdout(slave.try_clone()?)
        .stderr(slave)
        .process_group(0)
        .spawn()
        .context("start the command")?;
    let group = Group(Pid::from_raw(
        child.id().context("the command has ended")?.cast_signed(),
    ));

    let (printed, mut output) = mpsc::channel(CHUNKS_MAX);
    let (typed, mut keys) = mpsc::channel::<Vec<u8>>(CHUNKS_MAX);
    let mut reader = File::from(master.try_clone()?);
    let mut writer = File::from(master.try_clone()?);
    std::thread::spawn(move || {
        let mut chunk = [0; 4096];
        while let Ok(count @ 1..) = reader.read(&mut chunk)
            && printed.blocking_send(chunk[..count].to_vec()).is_ok()
        {}
    });
    std::thread::spawn(move || {
        while keys
            .blocking_recv()
            .is_some_and(|keys| writer.write_all(&keys).is_ok())
        {}
    });

    let mut tail = Vec::new();
    loop {
        tokio::select! {
            written = terminal.written(), if terminal.is_writing() => written?,
            bytes = output.recv(), if !terminal.is_writing() => {
                let Some(bytes) = bytes else { break };
                tail.extend(&bytes);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
                terminal.write(bytes);
            }
            bytes = input.recv() => {
                let Some(bytes) = bytes.filter(|bytes| !bytes.contains(&LEAVE)) else { return Ok(None) };
                // The pseudo-terminal is not the command's controlling terminal, so the kernel does not turn Ctrl-C
                // into SIGINT.
                if bytes.contains(&INTERRUPT) && termios::tcgetattr(&master)?.local_modes.contains(LocalModes::ISIG) {
                    group.signal(Signal::SIGINT);
                }
                // Like a real terminal, this one loses keys that nothing reads.
                let _ = typed.try_send(bytes);
            }
            _ = resized.recv() => {
                copy_size(&master);
                group.signal(Signal::SIGWINCH);
            }
        }
    }

    let status = child.wait().await?;
    let tail = String::from_utf8_lossy(&tail);
    let error = tail.rfind("error").filter(|_| !status.success());
    Ok(error.map(|at| Vec::from_iter(tail[at..].lines().map(plain_text)).join("; ")))
}
