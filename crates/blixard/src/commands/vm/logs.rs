//! `blixard vm logs`: prints the log of the guest's serial console.

use std::io::{self, IsTerminal};
use std::time::Duration;

use blixard_api::{Client, LogStart};
use blixard_core::VmName;
use clap::Args;

use super::log_reader::LogReader;
use super::retry::RETRY_TIMEOUT;
use super::screen::Screen;
use super::terminal::LogFilter;

/// Maximum size of a log. Nodes keep less of each console, so a request for this size returns the whole log.
pub(super) const LOG_BYTES_MAX: usize = 64 << 20;
/// Time limit for writing the rest after the log has ended. It is long because a pager waits for its user.
pub(super) const FINISH_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Arguments of `blixard vm logs`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Logs {
    /// The name of the VM.
    #[arg(value_name = "NAME")]
    name: VmName,
    /// Also print new output of the guest as it arrives, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,
    /// Start with the last LINES lines. Default: the whole log.
    #[arg(long, value_name = "LINES")]
    tail: Option<usize>,
    /// Print the bytes as the guest wrote them, with all control sequences.
    #[arg(long)]
    raw: bool,
}

/// Prints the log.
pub(super) async fn run(client: &Client, logs: Logs) -> anyhow::Result<()> {
    let Logs {
        name,
        follow,
        tail,
        raw,
    } = logs;
    // With `--follow`, the command waits for the VM's node, and can continue at any member of the cluster.
    let (client, timeout) = if follow {
        (client.with_members().await?, RETRY_TIMEOUT)
    } else {
        (client.clone(), Duration::ZERO)
    };
    let all = LogStart::Last(LOG_BYTES_MAX as u64);
    let Some(lines) = tail else {
        let log = LogReader::open(&client, &name, follow, all, timeout).await?;
        return show(log, raw).await;
    };

    // Nodes address the log by bytes. To count lines, the command reads the whole log first.
    let mut whole = LogReader::open(&client, &name, false, all, timeout).await?;
    let mut content = Vec::new();
    while let Some(piece) = whole.next().await? {
        content.extend_from_slice(&piece);
        anyhow::ensure!(
            content.len() <= LOG_BYTES_MAX,
            "the log is larger than expected: try without --tail"
        );
    }

    let last = &content[start_of_last(&content, lines)..];
    let start = LogStart::At(whole.at().saturating_sub(last.len() as u64));
    let log = LogReader::open(&client, &name, follow, start, timeout).await?;
    show(log, raw).await
}

/// Returns the offset at which the last `lines` lines begin. The last line may be incomplete.
fn start_of_last(content: &[u8], lines: usize) -> usize {
    let body = content.strip_suffix(b"\n").unwrap_or(content);
    if lines == 0 {
        return content.len();
    }
    let mut line_ends = body
        .iter()
        .enumerate()
        .rev()
        .filter(|(_, byte)| **byte == b'\n')
        .map(|(at, _)| at + 1);
    line_ends.nth(lines - 1).unwrap_or(0)
}

async fn show(mut log: LogReader<'_>, raw: bool) -> anyhow::Result<()> {
    let mut filter = if raw {
        None
    } else if io::stdout().is_terminal() {
        Some(LogFilter::default())
    } else {
        Some(LogFilter::without_colours())
    };
    let mut screen = Screen::start(io::stdout(), LOG_BYTES_MAX)?;
    loop {
        let piece = tokio::select! {
            piece = log.next() => piece,
            error = screen.failed() => return Err(error),
        };
        match (piece, &mut filter) {
            (Ok(Some(piece)), Some(filter)) => screen.take(&filter.pass(&piece)),
            (Ok(Some(piece)), None) => screen.take(&piece),
            (Ok(None), _) => return screen.finish(FINISH_TIMEOUT).await,
            (Err(error), _) => {
                screen.finish(FINISH_TIMEOUT).await?;
                return Err(error);
            }
        }
    }
}

/// Returns a line of a console without its control sequences, and with blanks for tabs and carriage returns.
pub(in crate::commands) fn plain_text(line: &str) -> String {
    let line = line.replace(['\t', '\r'], " ");
    let filtered = LogFilter::without_colours().pass(line.as_bytes());
    String::from_utf8_lossy(&filtered).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_counts_lines_from_the_end() {
        let last = |text: &'static str, lines| &text[start_of_last(text.as_bytes(), lines)..];
        assert_eq!(last("a\nb\nc\n", 1), "c\n");
        assert_eq!(last("a\nb\nc\n", 2), "b\nc\n");
        assert_eq!(last("a\nb\nc", 1), "c");
        assert_eq!(last("a\nb\nc\n", 3), "a\nb\nc\n");
        assert_eq!(last("a\nb\nc\n", 9), "a\nb\nc\n");
        assert_eq!(last("a\n\n\n", 2), "\n\n");
        assert_eq!(last("a\n", 0), "");
        assert_eq!(last("", 5), "");
    }
}
