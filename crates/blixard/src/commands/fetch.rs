//! `blixard fetch`: fetches shared files from anywhere, without a node.

use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_sharing::shares::{
    self, FetchError, FetchProgress, Fetched, ShareTicket, StagingError,
};
use blixard_transport::TicketError;
use clap::Args;
use tokio::sync::watch;

use super::share::size;
use crate::failure::{Exit, Failure};
use crate::support::output::{self, OutputOrFile};
use crate::support::progress::{ByteBar, Rate};

/// Interval of progress lines without a terminal: short enough to show activity, long enough to keep the log readable.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time between two updates of the progress.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum length of a ticket. A longer text is not a ticket.
const TICKET_BYTES_MAX: u64 = 64 << 10;

/// Arguments of `blixard fetch`.
#[derive(Debug, Args)]
pub(super) struct Fetch {
    /// The ticket from `blixard share`, or - to read it from standard input, which hides it from lists of processes.
    #[arg(value_name = "TICKET")]
    ticket: String,
    /// Write to this path, file name included. Default: the shared name, in the current folder. Required when the
    /// shared name begins with a dot.
    #[arg(value_name = "PATH")]
    file: Option<PathBuf>,
    /// Replace an existing file, or an existing folder with all its content. A file never replaces a folder.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputOrFile,
}

/// Runs `blixard fetch`.
pub(super) async fn run(fetch: Fetch) -> anyhow::Result<()> {
    let Fetch {
        ticket,
        file,
        force,
        output,
    } = fetch;
    let (target, output) = output.with(file)?;
    let ticket: ShareTicket = ticket_argument(&ticket)?;
    let progress = watch::Sender::default();
    let shown = show(progress.subscribe());
    let fetched = tokio::select! {
        fetched = shares::fetch(&ticket, target.as_deref(), force, &progress) => fetched,
        () = shown => unreachable!("showing the progress never ends"),
    };
    let Fetched {
        path,
        files,
        bytes,
        received_bytes,
        leftover,
        ..
    } = fetched.map_err(failure)?;
    if let Some(leftover) = leftover {
        let text = format!(
            "warning: some of the replaced content could not be removed: {}",
            leftover.display()
        );
        output::note(&output::clean(&text));
    }
    let before = match bytes - received_bytes {
        0 => String::new(),
        before => format!(", of which {} were fetched earlier", output::bytes(before)),
    };
    let text = format!(
        "{} is fetched: {}{before}",
        path.display(),
        size(bytes, files)
    );
    let path = path.display().to_string();
    let result = serde_json::json!({ "path": path, "files": files, "bytes": bytes, "received_bytes": received_bytes });
    output.show(&result, |_| output::clean(&text) + "\n", |_| vec![&path])
}

/// Parses the ticket argument. Reads the ticket from standard input for `-`.
pub(super) fn ticket_argument<T: FromStr<Err = TicketError>>(given: &str) -> anyhow::Result<T> {
    let mut text = given.to_owned();
    if given == "-" {
        let mut bytes = Vec::new();
        io::stdin()
            .take(TICKET_BYTES_MAX)
            .read_to_end(&mut bytes)
            .context("read the ticket from standard input")?;
        text = blixard_runtime::text::decode_text(&bytes)
            .ok_or_else(|| Failure::usage("standard input is not text"))?;
    }
    Ok(text.parse().map_err(Failure::usage)?)
}

fn failure(error: FetchError) -> anyhow::Error {
    match &error {
        FetchError::Refused => Failure::new(Exit::Refused, &error).next_step("ask for a new ticket").into(),
        FetchError::Unreachable { .. } => Failure::new(Exit::Unreachable, &error)
            .next_step("run the same command again when the host is reachable: the transfer resumes where it stopped")
            .into(),
        FetchError::Hidden(_) => Failure::new(Exit::Failure, &error).next_step("give a PATH after the ticket").into(),
        FetchError::Staging(StagingError::Folder(_)) => {
            Failure::new(Exit::Failure, &error).next_step("name the file in it, as in FOLDER/NAME").into()
        }
        FetchError::Staging(StagingError::Exists(_)) => Failure::new(Exit::Failure, &error)
            .next_step("give another PATH after the ticket, or replace it and all its content with --force")
            .into(),
        _ => error.into(),
    }
}

/// Shows the progress of a fetch: as a bar on a terminal, otherwise as lines. Never returns.
async fn show(mut progress: watch::Receiver<FetchProgress>) {
    let is_terminal = io::stderr().is_terminal();
    let mut display = ProgressDisplay {
        bar: None,
        rate: Rate::default(),
        line_at: None,
        wait_reason: None,
    };
    loop {
        let current = progress.borrow_and_update().clone();
        if is_terminal {
            display.update_bar(&current)
        } else {
            display.print_line(&current)
        }
        let _ = tokio::time::timeout(UPDATE_INTERVAL, progress.changed()).await;
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
}

/// State of the bar, or of the lines, with which a fetch shows its progress.
struct ProgressDisplay {
    bar: Option<ByteBar>,
    rate: Rate,
    /// Time of the last line. On a terminal, the time at which the bar got the name of the share.
    line_at: Option<Instant>,
    /// Last reason for waiting that was printed.
    wait_reason: Option<String>,
}

impl ProgressDisplay {
    fn update_bar(&mut self, progress: &FetchProgress) {
        let bar = self
            .bar
            .get_or_insert_with(|| ByteBar::start("searching for the host", None));
        if progress.name.is_empty() {
            let label = match &progress.waits {
                Some(reason) => format!("waiting: {reason}"),
                None => String::new(),
            };
            bar.set_label(&label);
            return;
        }

        if self.line_at.is_none() {
            bar.remove();
            *bar = ByteBar::start(&progress.name, Some(progress.total_bytes));
            self.line_at = Some(Instant::now());
        }
        bar.set(progress.done_bytes, progress.found_bytes);
        let label = match &progress.waits {
            Some(reason) => format!("{} is waiting: {reason}", progress.name),
            None => progress.name.clone(),
        };
        bar.set_label(&label);
    }

    fn print_line(&mut self, progress: &FetchProgress) {
        if self.wait_reason != progress.waits {
            if let Some(reason) = &progress.waits {
                output::note(&output::clean(&format!("waiting: {reason}")));
            }
            self.wait_reason.clone_from(&progress.waits);
        }

        if progress.name.is_empty() || self.line_at.is_some_and(|at| at.elapsed() < LINE_INTERVAL) {
            return;
        }
        self.line_at = Some(Instant::now());
        let rate = self.rate.update(Instant::now(), progress.done_bytes);
        output::note(&output::clean(&line(progress, rate)));
    }
}

/// Formats the progress as one line.
fn line(progress: &FetchProgress, rate: Option<u64>) -> String {
    let left = progress.total_bytes.saturating_sub(progress.done_bytes);
    let speed = match rate {
        Some(rate) if rate > 0 => {
            format!(
                ", {}/s, {} left",
                output::bytes(rate),
                output::span(left.saturating_mul(1000) / rate)
            )
        }
        _ => String::new(),
    };
    format!(
        "{}: {} of {}{speed}",
        progress.name,
        output::bytes(progress.done_bytes),
        output::bytes(progress.total_bytes)
    )
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_progress_line_has_the_rate_and_the_time_left() {
        let now = FetchProgress {
            name: "stuff".to_owned(),
            done_bytes: 25 << 20,
            total_bytes: 100 << 20,
            ..FetchProgress::default()
        };
        assert_eq!(line(&now, None), "stuff: 25 MiB of 100 MiB");
        assert_eq!(line(&now, Some(0)), "stuff: 25 MiB of 100 MiB");
        assert_eq!(
            line(&now, Some(5 << 20)),
            "stuff: 25 MiB of 100 MiB, 5 MiB/s, 15s left"
        );
    }
}
