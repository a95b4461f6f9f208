//! Follows the workload of a container until its end, for `blixard run`.

use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::Context;
use blixard_api::{Client, LogStart, StopVm, VmView};
use blixard_core::{GroupName, Power, VmPhase};
use futures::StreamExt;

use super::log_reader::LogReader;
use super::logs::{FINISH_TIMEOUT, LOG_BYTES_MAX};
use super::screen::Screen;
use super::wait::{Goal, Limit, Wait};
use crate::failure::{Exit, Failure};
use crate::support::retry::{RETRY_DELAY, RETRY_TIMEOUT, patiently};
use crate::support::terminal::LogFilter;
use crate::support::{interrupt, output};

/// Line that the guest's init prints just before the workload's output.
const BEGIN: &[u8] = b"blixard-init: starting the workload\r\n";
/// Beginning of the line that init prints after the workload has ended. No workload resets its colours with `0;0;0`.
const END: &[u8] = b"\x1b[0;0;0m\r\nblixard-init: ";
/// Maximum output that follows the real `END`. If more follows, the workload itself has printed those bytes.
const AFTER_END_BYTES_MAX: usize = 512;
/// Beginning of a VM's `reason` when its workload has failed. The exit code follows.
const EXITED: &str = "the workload exited with code ";
/// Time for the stop or the deletion of the VM.
const LIMIT: Limit = Limit {
    time: Duration::from_secs(120),
    exit: Exit::WaitFailed,
};

/// Takes the output of the workload from a console, without the lines of the firmware, init and the kernel around it.
#[derive(Default)]
struct OwnOutput {
    has_begun: bool,
    /// Number of the console's bytes so far.
    bytes: u64,
    /// Bytes that may belong to a line of init.
    held: Vec<u8>,
}

fn position_of(wanted: &[u8], bytes: &[u8]) -> Option<usize> {
    bytes
        .windows(wanted.len())
        .position(|window| window == wanted)
}

/// Returns true if `rest` must be held back: it may be the beginning of init's last line, or the first half of a CRLF.
fn may_be_end(rest: &[u8]) -> bool {
    rest.starts_with(END) || END.starts_with(rest) || rest == b"\r"
}

/// Removes the carriage return that the console adds to each line.
fn with_plain_line_ends(bytes: &[u8]) -> Vec<u8> {
    let own = (0..bytes.len()).filter(|at| !bytes[*at..].starts_with(b"\r\n"));
    own.map(|at| bytes[at]).collect()
}

impl OwnOutput {
    /// Sets the offset of the next piece in the log. A gap means that the log has dropped bytes, perhaps `BEGIN` among
    /// them. Only a workload writes that much, so the workload has then begun.
    fn continue_at(&mut self, position: u64) {
        self.has_begun |= position > self.bytes;
        self.bytes = position;
    }

    /// Takes a piece of the console, and returns the bytes that are now known to be the workload's output.
    fn pass(&mut self, piece: &[u8]) -> Vec<u8> {
        self.bytes += piece.len() as u64;
        self.held.extend_from_slice(piece);
        if !self.has_begun {
            let Some(at) = position_of(BEGIN, &self.held) else {
                self.held
                    .drain(..self.held.len().saturating_sub(BEGIN.len()));
                return Vec::new();
            };
            self.held.drain(..at + BEGIN.len());
            self.has_begun = true;
        }

        let length = self.held.len();
        let mut recent = length.saturating_sub(AFTER_END_BYTES_MAX)..length;
        let free = recent
            .find(|at| may_be_end(&self.held[*at..]))
            .unwrap_or(length);
        with_plain_line_ends(&Vec::from_iter(self.held.drain(..free)))
    }

    /// Returns the held bytes that belong to the workload after all. Call this at the end of the console.
    fn rest(self) -> Vec<u8> {
        if !self.has_begun {
            return Vec::new();
        }
        let last_end = self
            .held
            .windows(END.len())
            .rposition(|window| window == END);
        with_plain_line_ends(&self.held[..last_end.unwrap_or(self.held.len())])
    }
}

/// Prints the output of a new VM's workload, and returns its exit code. Ctrl-C stops the VM.
pub(super) async fn follow(client: &Client, start: &Wait, is_removed: bool) -> anyhow::Result<u8> {
    let interrupted = interrupt::listen()?;
    let client = &client.with_members().await?;
    let name = &start.name;
    let wait_for = async |goal| {
        let wait = Wait {
            name: name.clone(),
            id: start.id,
            goal,
            limit: LIMIT,
        };
        wait.run(client).await
    };

    let ended = tokio::select! {
        // The wait for the start inside `print_until_end` also ends at Ctrl-C. The interrupt is polled first, so that
        // the VM is stopped in that case too.
        biased;
        () = interrupted => None,
        ended = print_until_end(client, start) => Some(ended),
    };
    if ended.is_none() {
        let stopping = client.stop_vm(name, &StopVm::default()).await?;
        wait_for(Goal::Settled(stopping.desired)).await?;
    }
    let ended = ended.unwrap_or(Err(Failure::new(Exit::Interrupted, "interrupted").into()));

    if is_removed {
        let removed = async {
            // Another command may have deleted the VM, and taken its name.
            anyhow::ensure!(
                client.vm(name).await?.id == start.id,
                "another VM has its name"
            );
            client.purge(&GroupName::Vm(name.clone())).await?;
            wait_for(Goal::Gone).await
        };
        if let Err(error) = removed.await {
            output::note(&format!("warning: VM {name} may remain: {error:#}"));
        }
    } else if ended.is_ok() {
        output::note(&format!(
            "VM {name} has ended; `blixard vm delete {name}` deletes it"
        ));
    }
    exit_code(&ended?)
}

/// Prints the workload's output, and returns the VM once the workload has ended for good.
async fn print_until_end(client: &Client, start: &Wait) -> anyhow::Result<VmView> {
    let name = &start.name;
    let mut end = std::pin::pin!(end_of(client, start));
    // A short workload may end before any view has shown it running.
    let mut ended = tokio::select! {
        ended = &mut end => Some(ended?),
        started = start.run(client) => match started {
            Ok(_) => None,
            Err(error) => Some(client.vm(name).await.ok().filter(has_ended).ok_or(error)?),
        },
    };

    let mut own = OwnOutput::default();
    let mut filter = if io::stdout().is_terminal() {
        LogFilter::default()
    } else {
        LogFilter::without_colours()
    };
    let mut screen = Screen::start(io::stdout(), LOG_BYTES_MAX)?;

    let mut position = LogStart::Last(LOG_BYTES_MAX as u64);
    if ended.is_none() {
        // A followed log never ends by itself. So it is followed only until the VM has ended, and the rest is read
        // below.
        let mut log = LogReader::open(client, name, true, position, RETRY_TIMEOUT).await?;
        own.continue_at(log.at());
        while ended.is_none() {
            tokio::select! {
                piece = log.next() => screen.take(&filter.pass(&own.pass(&piece?.unwrap_or_default()))),
                error = screen.failed() => return Err(error),
                view = &mut end => ended = Some(view?),
            }
        }
        position = LogStart::At(log.at());
    }

    let mut log = LogReader::open(client, name, false, position, RETRY_TIMEOUT).await?;
    own.continue_at(log.at());
    while let Some(piece) = log.next().await? {
        screen.take(&filter.pass(&own.pass(&piece)));
    }
    screen.take(&filter.pass(&own.rest()));
    screen.finish(FINISH_TIMEOUT).await?;
    ended.context("the workload has not ended")
}

async fn end_of(client: &Client, vm: &Wait) -> anyhow::Result<VmView> {
    let name = &vm.name;
    loop {
        let views = patiently(client, async |client| client.watch_vm(name).await).await?;
        let mut views = std::pin::pin!(views);
        while let Some(Ok(view)) = views.next().await {
            anyhow::ensure!(view.id == vm.id, "VM {name} was deleted meanwhile");
            if has_ended(&view) {
                return Ok(view);
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns true if the guest has ended, and will neither restart nor continue by itself.
fn has_ended(view: &VmView) -> bool {
    let phase = VmPhase::from_word(&view.phase);
    matches!(phase, Some(VmPhase::Stopped | VmPhase::Failed))
        && view.observed_run >= view.desired.run
        && !view.retrying
        && !view.options.is_paused
        && view.options.moving_to.is_none()
}

fn exit_code(view: &VmView) -> anyhow::Result<u8> {
    let name = &view.name;
    let reason = view.reason.as_deref().unwrap_or_default();
    // The guest has stopped although no user asked for that, so its workload has succeeded.
    if view.phase == VmPhase::Stopped.word() && view.desired.power == Power::On {
        return Ok(0);
    }
    if let Some(code) = code_in_reason(reason) {
        return Ok(code);
    }
    let text = format!("VM {name} has no exit code: {}", output::clean(reason));
    Err(Failure::new(Exit::WaitFailed, text).into())
}

fn code_in_reason(reason: &str) -> Option<u8> {
    let rest = reason.strip_prefix(EXITED)?;
    let end = rest.find(|c: char| !c.is_ascii_digit());
    rest[..end.unwrap_or(rest.len())].parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the output for a console that arrives in pieces of each size.
    fn own(console: &str) -> String {
        let with_pieces = |size| {
            let mut own = OwnOutput::default();
            let pieces = console.as_bytes().chunks(size);
            let mut passed = Vec::from_iter(pieces.flat_map(|piece| own.pass(piece)));
            passed.extend(own.rest());
            String::from_utf8_lossy(&passed).into_owned()
        };
        let whole = with_pieces(console.len());
        assert!((1..40).all(|size| with_pieces(size) == whole));
        whole
    }

    #[test]
    fn only_the_output_of_the_workload_passes() {
        let begin = "firmware\r\nblixard-init: starting the workload\r\n";
        let mark = "\x1b[0;0;0m\r\nblixard-init: ";
        let end = format!("{mark}failed: code 3\r\n[ 9.1] reboot: Power down\r\n");
        let quoted = format!("a{mark}quoted\r\n{}", "b".repeat(600));
        let last = format!("a{mark}last");
        for output in [
            "",
            "no line end",
            "two\r\nlines\r\n",
            "a\rb\r",
            &quoted,
            &last,
        ] {
            assert_eq!(
                own(&format!("{begin}{output}{end}")),
                output.replace("\r\n", "\n")
            );
        }
        assert_eq!(own(&format!("{begin}killed\r\n")), "killed\n");
        assert_eq!(own(&format!("firmware{end}")), "");
    }

    #[test]
    fn output_passes_if_the_log_has_lost_its_beginning() {
        let mut own = OwnOutput::default();
        own.continue_at(1 << 20);
        assert_eq!(own.pass(b"late"), b"late");
    }

    #[test]
    fn a_whole_line_passes_at_once() {
        let console = [BEGIN, b"\x1b[1mready\x1b[0m\r\n"].concat();
        assert_eq!(
            OwnOutput::default().pass(&console),
            b"\x1b[1mready\x1b[0m\n"
        );
    }
}
