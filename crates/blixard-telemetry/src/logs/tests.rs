#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use blixard_api::{LogLevel, LogSearch};
use blixard_core::{UnixMs, VmId};

use super::*;

const WEB: VmId = VmId([7; 16]);

fn line(second: u64, level: LogLevel, message: &str) -> LogLine {
    let at = UnixMs(second * 1000);
    let message = message.to_owned();
    LogLine {
        number: 0,
        at,
        level,
        guest: None,
        message,
        fields: BTreeMap::new(),
    }
}

/// Writes lines, and opens the log again.
fn stored(folder: &Path, lines: impl IntoIterator<Item = LogLine>) -> Logs {
    let logs = Logs::open(folder, 64 << 20).unwrap();
    lines
        .into_iter()
        .for_each(|line| logs.inner.queue.push(line));
    drop(logs);
    Logs::open(folder, 64 << 20).unwrap()
}

/// Returns the messages of all pages, and the number of pages.
async fn found(logs: &Logs, change: impl FnOnce(&mut LogSearch)) -> (Vec<String>, usize) {
    let mut filter = Filter {
        search: LogSearch::default(),
        vm: Some(WEB),
    };
    change(&mut filter.search);
    let mut messages = Vec::new();
    let mut pages = 0;
    loop {
        let page = logs.page(NodeId(1), filter.clone()).await.unwrap();
        messages.extend(page.lines.into_iter().map(|line| line.message));
        filter.search.after = page.next;
        pages += 1;
        if page.next == page.newest {
            return (messages, pages);
        }
    }
}

#[tokio::test]
async fn lines_are_found_by_time_level_vm_and_text() {
    let dir = tempfile::tempdir().unwrap();
    let about_web = [
        ("vm".to_owned(), WEB.to_string()),
        ("error".to_owned(), "No Space".to_owned()),
    ]
    .into();
    let lines = [
        line(10, LogLevel::Info, "ready"),
        LogLine {
            guest: Some("web".parse().unwrap()),
            ..line(20, LogLevel::Info, "login:")
        },
        LogLine {
            fields: about_web,
            ..line(30, LogLevel::Warn, "an order failed")
        },
        LogLine {
            guest: Some("db".parse().unwrap()),
            ..line(40, LogLevel::Info, "Ready")
        },
        // The clock was set back.
        line(15, LogLevel::Error, "late"),
    ];
    let logs = stored(dir.path(), lines);
    assert_eq!(
        found(&logs, |_| ()).await.0,
        ["ready", "login:", "an order failed", "Ready", "late"]
    );
    assert_eq!(
        found(&logs, |search| search.since = Some(UnixMs(30_000)))
            .await
            .0,
        ["an order failed", "Ready"]
    );
    assert_eq!(
        found(&logs, |search| search.level = Some(LogLevel::Warn))
            .await
            .0,
        ["an order failed", "late"]
    );
    assert_eq!(
        found(&logs, |search| search.vm = "web".parse().ok())
            .await
            .0,
        ["login:", "an order failed"]
    );
    assert_eq!(
        found(&logs, |search| search.text = Some("ready".into()))
            .await
            .0,
        ["ready", "Ready"]
    );
    assert_eq!(
        found(&logs, |search| search.text = Some("Ready".into()))
            .await
            .0,
        ["Ready"]
    );
    assert_eq!(
        found(&logs, |search| search.text = Some("error=no sp".into()))
            .await
            .0,
        ["an order failed"]
    );
}

#[tokio::test]
async fn pages_have_each_line_once() {
    let dir = tempfile::tempdir().unwrap();
    let messages: Vec<String> = (0..1000)
        .map(|number| format!("{number} {}", "word ".repeat(200)))
        .collect();
    let logs = stored(
        dir.path(),
        messages
            .iter()
            .map(|message| line(1, LogLevel::Info, message)),
    );
    assert_eq!(found(&logs, |_| ()).await, (messages, 5));
}

#[tokio::test]
async fn a_waiting_search_gets_the_next_matching_line() {
    let dir = tempfile::tempdir().unwrap();
    let logs = stored(dir.path(), [line(1, LogLevel::Info, "old")]);
    let mut filter = Filter::default();
    filter.search.wait = true;
    filter.search.level = Some(LogLevel::Warn);
    let write = async {
        logs.inner.queue.push(line(2, LogLevel::Info, "other"));
        logs.inner
            .newest
            .clone()
            .wait_for(|newest| *newest >= 2_000_000)
            .await
            .unwrap();
        logs.inner.queue.push(line(3, LogLevel::Warn, "new"));
    };
    let (page, ()) = tokio::join!(logs.page(NodeId(1), filter), write);
    assert_eq!(
        page.unwrap().lines,
        [LogLine {
            number: 3_000_000,
            ..line(3, LogLevel::Warn, "new")
        }]
    );
}

#[tokio::test]
async fn stored_lines_have_no_tickets_and_a_limited_length() {
    let dir = tempfile::tempdir().unwrap();
    let ticket = format!("blixard{}", "a2b3c4d5".repeat(16));
    let fields = [("problem".to_owned(), format!("{ticket} is no address"))].into();
    let lines = [
        LogLine {
            fields,
            ..line(1, LogLevel::Warn, &ticket)
        },
        line(2, LogLevel::Info, &"\0ö".repeat(99_999)),
    ];
    let lines = stored(dir.path(), lines)
        .page(NodeId(1), Filter::default())
        .await
        .unwrap()
        .lines;
    assert_eq!(
        (&*lines[0].message, &*lines[0].fields["problem"]),
        ("(a ticket)", "(a ticket) is no address")
    );
    assert_eq!(lines[1].message, "\0ö".repeat(2730) + "\0...");
}

#[tokio::test]
async fn lines_that_the_disk_did_not_take_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let logs = Logs::open(dir.path(), 64 << 20).unwrap();
    let blocker = dir.path().join(NODE_FOLDER);
    let mut newest = logs.inner.newest.clone();
    std::fs::write(&blocker, "not a folder").unwrap();
    logs.inner.queue.push(line(1, LogLevel::Info, "lost"));
    newest.changed().await.unwrap();
    std::fs::remove_file(blocker).unwrap();
    logs.inner.queue.push(line(2, LogLevel::Info, "kept"));
    newest.changed().await.unwrap();
    let lines = logs.page(NodeId(1), Filter::default()).await.unwrap().lines;
    assert_eq!(
        (lines.len(), &*lines[0].message, &*lines[1].fields["lines"]),
        (2, "kept", "1")
    );
}
