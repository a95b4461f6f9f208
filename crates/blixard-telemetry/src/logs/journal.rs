//! Copies from journald what a node cannot log itself: what systemd says about its unit, its output outside of the log,
//! such as a panic or the error of a start, and the kernel's errors.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use blixard_api::{LogLevel, LogLine};
use blixard_core::UnixMs;
use blixard_runtime::backoff;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Command;

use super::Logs;

const CURSOR_FILE: &str = "journal";
/// File with the id by which the journal knows this host.
const MACHINE_ID_FILE: &str = "/etc/machine-id";
/// Longest part of an entry that is read at once. Longer entries are skipped.
const ENTRY_BYTES_MAX: u64 = 256 << 10;
/// Most entries that are stored in a minute, so that a failing device does not displace the node's own lines.
const ENTRIES_PER_MINUTE: u32 = 600;
const MINUTE: Duration = Duration::from_secs(60);
/// Waits before journalctl is started again.
const RETRY_WAITS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));

/// Returns the match arguments for journalctl. `+` separates alternatives. Within an alternative, matches of different
/// fields are combined with AND, and matches of the same field with OR.
fn matches(unit: &str) -> Vec<String> {
    let user = nix::unistd::getuid();
    let text = format!(
        "_PID=1 UNIT={unit} + _SYSTEMD_UNIT={unit} + _UID={user} USER_UNIT={unit} + _UID={user} _SYSTEMD_USER_UNIT={unit} \
         + _TRANSPORT=kernel PRIORITY=0 PRIORITY=1 PRIORITY=2 PRIORITY=3"
    );
    text.split(' ').map(str::to_owned).collect()
}

fn message_of(entry: &Value) -> Option<String> {
    if let Some(text) = entry["MESSAGE"].as_str() {
        return Some(text.to_owned());
    }
    // Text with control characters or invalid UTF-8 comes as an array of bytes.
    let bytes: Vec<u8> = serde_json::from_value(entry["MESSAGE"].clone()).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the line for an entry, unless the node has stored that line itself.
fn line_of(entry: &Value) -> Option<LogLine> {
    let message = message_of(entry)?;
    let is_output = entry["_TRANSPORT"] == "stdout";
    let begins_with_time = message
        .split(' ')
        .next()
        .is_some_and(|word| humantime::parse_rfc3339(word).is_ok());
    // Output with a timestamp is the node's own log, as text or JSON, which `capture.rs` has stored already.
    if is_output && (begins_with_time || message.starts_with("{\"timestamp\":")) {
        return None;
    }
    let level = match entry["PRIORITY"]
        .as_str()
        .and_then(|priority| priority.parse::<u8>().ok())
    {
        // journald gives all output of a process the same priority, so errors are recognized by their text.
        _ if is_output && (message.starts_with("error: ") || message.contains("panicked at")) => {
            LogLevel::Error
        }
        Some(..=3) => LogLevel::Error,
        Some(4) => LogLevel::Warn,
        Some(7) => LogLevel::Debug,
        _ => LogLevel::Info,
    };
    let at = UnixMs(
        entry["__REALTIME_TIMESTAMP"]
            .as_str()?
            .parse::<u64>()
            .ok()?
            / 1000,
    );
    let source = entry["SYSLOG_IDENTIFIER"]
        .as_str()
        .unwrap_or("unknown")
        .to_owned();
    Some(LogLine {
        number: 0,
        at,
        level,
        guest: None,
        message,
        fields: BTreeMap::from([("journal".into(), source)]),
    })
}

async fn read_cursor(path: &Path) -> Option<String> {
    tokio::fs::read_to_string(path)
        .await
        .ok()
        .filter(|cursor| !cursor.is_empty())
}

impl Logs {
    /// Stores the journal's entries about a unit. Never returns.
    pub async fn follow_journal(self, unit: String) {
        let path = self.inner.folder.join(CURSOR_FILE);
        let mut failures = 0;
        loop {
            let started = Instant::now();
            let cursor = read_cursor(&path).await;
            let Err(error) = self.read_journal(&unit, cursor.as_deref(), &path).await;
            let has_worked = started.elapsed() > MINUTE || read_cursor(&path).await != cursor;
            failures = if has_worked { 1 } else { failures + 1 };
            // Only the second failure in a row is logged: the first may mean that systemd is stopping the whole unit.
            if failures == 2 {
                let error = format!("{error:#}");
                tracing::warn!(
                    error,
                    "cannot read the journal; `blixard logs` lacks its entries"
                );
                // The cursor may be the cause. Without it, some lines are stored twice.
                let _ = tokio::fs::remove_file(&path).await;
            }
            tokio::time::sleep(backoff::after(failures, RETRY_WAITS.0, RETRY_WAITS.1)).await;
        }
    }

    async fn read_journal(
        &self,
        unit: &str,
        cursor: Option<&str>,
        path: &Path,
    ) -> anyhow::Result<Infallible> {
        let machine_id = tokio::fs::read_to_string(MACHINE_ID_FILE)
            .await
            .unwrap_or_default();
        let start = match cursor {
            Some(cursor) => format!("--after-cursor={cursor}"),
            None => "--since=-1h".to_owned(),
        };
        let mut command = Command::new("journalctl");
        // Without --merge, --follow shows only this boot, and not why the last one ended.
        command.args([
            "--follow",
            "--merge",
            "--no-tail",
            "--quiet",
            "--all",
            "--output=json",
            &start,
        ]);
        command
            .args(matches(unit))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command
            .kill_on_drop(true)
            .spawn()
            .context("start journalctl")?;
        let mut entries = BufReader::new(
            child
                .stdout
                .take()
                .context("open the output of journalctl")?,
        );
        let mut text = Vec::new();
        let mut minute = Instant::now();
        let mut stored = 0;
        let mut skipped = 0u64;
        loop {
            text.clear();
            if (&mut entries)
                .take(ENTRY_BYTES_MAX)
                .read_until(b'\n', &mut text)
                .await?
                == 0
            {
                bail!("journalctl ended with {}", child.wait().await?);
            }
            let entry: Value = serde_json::from_slice(&text).unwrap_or_default();
            // --merge also reads the journals that other hosts and containers keep on this one.
            if entry["_MACHINE_ID"]
                .as_str()
                .is_some_and(|id| id != machine_id.trim())
            {
                continue;
            }
            let Some(mut line) = line_of(&entry) else {
                continue;
            };

            if minute.elapsed() >= MINUTE {
                minute = Instant::now();
                stored = 0;
            }
            if stored == ENTRIES_PER_MINUTE {
                skipped += 1;
                continue;
            }
            stored += 1;
            if skipped > 0 {
                line.fields.insert(
                    "skipped_entries".to_owned(),
                    std::mem::take(&mut skipped).to_string(),
                );
            }
            self.inner.queue.push(line);
            // After a failed write, some lines are stored twice.
            let _ = tokio::fs::write(path, entry["__CURSOR"].as_str().unwrap_or_default()).await;
        }
    }
}
