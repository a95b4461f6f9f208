//! `blixard logs`: shows, follows and exports the logs of all nodes and their guests.

mod merge;
mod source;

use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context;
use blixard_api::{Client, LogLevel, LogSearch};
use blixard_core::{NodeId, UnixMs, VmName};
use clap::{Args, Subcommand};

use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, unix_ms};
use crate::support::{hosts, times, values};
use merge::Merge;
use source::NodeLine;

use crate::support::terminal::plain_text;

/// Longest text of `--grep`. It is sent in a URL.
const TEXT_BYTES_MAX: usize = 1000;

/// Arguments of `blixard logs`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Logs {
    #[command(flatten)]
    selection: Selection,
    /// Also print new lines as they are written, and those of hosts that return, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Write the logs into a folder: all.log for people, and all.jsonl for programs.
    #[command(after_help = "Examples:
  blixard logs export ./logs --since 7d")]
    Export {
        /// The folder. It is created if needed; existing files are not replaced.
        #[arg(value_name = "FOLDER")]
        folder: PathBuf,
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        output: Output,
    },
}

/// Flags that select lines.
#[derive(Debug, Args)]
struct Selection {
    /// Only lines of this host. Repeat it for several hosts.
    #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
    nodes: Vec<NodeId>,
    /// Only the console of this VM, and lines of hosts about it.
    #[arg(long, value_name = "NAME")]
    vm: Option<VmName>,
    /// Only lines since this long ago, as 30m, or since this time, as "2026-05-01 14:00". A time is local unless it has
    /// an offset, as in 2026-05-01T14:00Z or 2026-05-01T14:00+02:00.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = since, allow_hyphen_values = true)]
    since: UnixMs,
    /// Only lines of this level or a higher one: trace, debug, info, warn or error.
    #[arg(long, value_name = "LEVEL", value_parser = level)]
    level: Option<LogLevel>,
    /// Only lines that contain this text. Case matters only if the text has a capital letter.
    #[arg(long, value_name = "TEXT", value_parser = text, allow_hyphen_values = true)]
    grep: Option<String>,
}

fn since(text: &str) -> Result<UnixMs, String> {
    if let Some(time) = times::parse(text) {
        return Ok(unix_ms(time));
    }

    // journalctl takes "-1h" and "1h ago".
    let ago = text.trim().trim_start_matches('-').trim_end_matches("ago");
    if ago.contains(['-', ':']) {
        return Err(
            "expected a time such as \"2026-05-01 14:00\"; write a zone as Z or as an offset such as +02:00".into()
        );
    }
    let ago = values::duration(ago)
        .map_err(|error| format!("{error}, or a time such as \"2026-05-01 14:00\""))?;
    Ok(SystemTime::now()
        .checked_sub(ago)
        .map_or(UnixMs(0), unix_ms))
}

fn level(text: &str) -> Result<LogLevel, String> {
    let word = text.to_lowercase().replace("warning", "warn");
    let level = LogLevel::ALL.into_iter().find(|level| level.word() == word);
    level.ok_or_else(|| {
        format!(
            "expected one of {}",
            output::list(LogLevel::ALL.map(LogLevel::word))
        )
    })
}

fn text(text: &str) -> Result<String, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!(
            "expected at most {TEXT_BYTES_MAX} bytes: search for a part of the text"
        ));
    }
    Ok(text.to_owned())
}

impl Selection {
    async fn open<'a>(&'a self, client: &'a Client, follows: bool) -> anyhow::Result<Merge<'a>> {
        if self.since > unix_ms(SystemTime::now()) {
            let since =
                humantime::format_rfc3339_seconds(blixard_runtime::clock::system_time(self.since));
            output::note(&format!(
                "note: --since is {since}, which is in the future; add Z to a time in UTC"
            ));
        }

        let mut search = LogSearch::default();
        search.level = self.level;
        search.vm = self.vm.clone();
        search.text = self.grep.clone();
        Merge::open(client, &self.nodes, (search, self.since), follows).await
    }
}

/// Prints or exports the logs.
pub(super) async fn run(node: NodeAddress, logs: Logs) -> anyhow::Result<()> {
    let Logs {
        selection,
        follow,
        output,
        verb,
    } = logs;
    if let Some(Verb::Export {
        folder,
        selection,
        output,
    }) = verb
    {
        return node
            .ask(async |client| export(selection.open(client, false).await?, &folder, output).await)
            .await;
    }
    node.ask(async |client| {
        // A command that follows can continue through any member.
        let client = if follow {
            client.with_members().await?
        } else {
            client.clone()
        };
        let mut merge = selection.open(&client, follow).await?;
        let mut is_empty = true;
        let mut show = |line: &NodeLine| {
            is_empty = false;
            output.show_item(line, line_text, |line| {
                format!("{}/{}", line.node, line.line.number)
            })
        };
        merge.stored(&mut show).await?;
        if follow {
            return merge.follow(&mut show).await;
        }
        if is_empty {
            output::note("no lines match; `--since 7d` searches further back");
        }
        Ok(())
    })
    .await
}

async fn export(mut merge: Merge<'_>, folder: &Path, output: Output) -> anyhow::Result<()> {
    let paths = ["all.log", "all.jsonl"].map(|name| folder.join(name));
    if let Some(path) = paths.iter().find(|path| path.symlink_metadata().is_ok()) {
        let failure = Failure::new(Exit::Conflict, format!("{} exists", path.display()));
        return Err(failure
            .next_step("remove it, or name another folder")
            .into());
    }

    std::fs::create_dir_all(folder)
        .with_context(|| format!("create the folder {}", folder.display()))?;
    let mut text = create_private(&paths[0])?;
    let mut json = create_private(&paths[1])?;

    let mut count = 0u64;
    let writing = || format!("write the logs into {}", folder.display());
    let mut write = |line: &NodeLine| {
        count += 1;
        text.write_all(line_text(line).as_bytes())
            .with_context(writing)?;
        writeln!(json, "{}", serde_json::to_string(line)?).with_context(writing)
    };
    merge.stored(&mut write).await?;
    text.flush()
        .and_then(|()| json.flush())
        .with_context(writing)?;

    output::note(&format!(
        "wrote {count} lines to {} and {}",
        paths[0].display(),
        paths[1].display()
    ));
    let files = paths.map(|path| path.display().to_string());
    let result = serde_json::json!({ "lines": count, "files": files });
    output.show(&result, |_| String::new(), |_| files.to_vec())
}

/// Creates a file of an export. Consoles may show anything, so other users get no access.
fn create_private(path: &Path) -> anyhow::Result<BufWriter<File>> {
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .with_context(|| format!("create {}", path.display()))?;
    Ok(BufWriter::new(file))
}

/// Formats a line. A guest's line has the VM's name in place of the level, so a guest cannot pass for its node.
fn line_text(NodeLine { node, line, .. }: &NodeLine) -> String {
    let mut text = format!(
        "{}  {}  ",
        humantime::format_rfc3339_millis(blixard_runtime::clock::system_time(line.at)),
        hosts::mention(node)
    );
    let _ = match &line.guest {
        Some(vm) => write!(text, "vm {vm} | {}", plain_text(&line.message)),
        None => write!(text, "{:5}  {}", line.level.word(), line.message),
    };
    for (name, value) in &line.fields {
        if line.guest.is_some() && name == "vm" {
            continue;
        }
        let is_word = !value.is_empty() && !value.contains([' ', '"']);
        let _ = if is_word {
            write!(text, " {name}={value}")
        } else {
            write!(text, " {name}={value:?}")
        };
    }
    output::clean(&text) + "\n"
}

#[cfg(test)]
mod tests {
    use blixard_api::LogLine;

    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        assert_eq!(
            since("2023-11-15T00:13:00+02:00"),
            Ok(UnixMs(1_699_999_980_000))
        );
        for text in ["200years ago", "-200years", "1900-01-01"] {
            assert_eq!(since(text), Ok(UnixMs(0)), "{text}");
        }
        assert!(since("14-11-2023").is_err() && since("5").is_err());
        assert!(since("2023-11-14 22:13 CET").is_err_and(|error| error.contains("+02:00")));
    }

    #[test]
    fn lines_cannot_control_the_terminal() {
        let fields = [("vm", "0a"), ("error", "no space\n")]
            .map(|(name, value)| (name.into(), value.into()))
            .into();
        let at = UnixMs(1_700_000_000_500);
        let message = "\x1b[32mok\x1b[0m\r\x1b[2Jx".to_owned();
        let line = LogLine {
            number: 1,
            at,
            level: LogLevel::Warn,
            guest: None,
            message,
            fields,
        };
        let mut line = NodeLine {
            node: NodeId(2),
            clock_ahead_ms: 0,
            line,
            order: at,
        };
        let of_node = r#"warn   \u{1b}[32mok\u{1b}[0m\r\u{1b}[2Jx error="no space\n" vm=0a"#;
        assert_eq!(
            line_text(&line),
            format!("2023-11-14T22:13:20.500Z  node 2  {of_node}\n")
        );
        line.line.guest = "web".parse().ok();
        assert_eq!(
            line_text(&line),
            "2023-11-14T22:13:20.500Z  node 2  vm web | ok x error=\"no space\\n\"\n"
        );
    }
}
