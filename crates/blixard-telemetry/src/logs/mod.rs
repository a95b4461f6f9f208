//! Stored log of this node and of its guests' consoles, which clients search and follow.
//!
//! ```text
//! node/            lines of this process, from `capture.rs`
//! guests/          lines of consoles, from `consoles.rs`; apart, so that guests cannot displace the node's lines
//! consoles.json    how far each console has been read
//! journal          cursor of the last entry of journald that was read, from `journal.rs`
//! forwarded        number of the last line that a collector has got, from `forward.rs`
//! ```
//!
//! One thread numbers all lines and writes them (`writer.rs`). A client continues after the last number that it has
//! seen, so it misses no stored line when it loses the connection.

mod capture;
mod collector;
mod config;
mod consoles;
mod file_watch;
mod formats;
mod forward;
mod journal;
mod search;
mod segments;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context;
use blixard_api::{LogLine, LogPage};
use blixard_core::NodeId;
use blixard_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use capture::StoredLog;
pub use config::LogsConfig;
pub use search::Filter;
use segments::Appender;
use writer::{Queue, Writer};

const NODE_FOLDER: &str = "node";
const GUESTS_FOLDER: &str = "guests";
/// Field of a line with the id or the name of the VM that it concerns.
const VM_FIELD: &str = "vm";
/// Longest wait for a matching line. A member that forwards the request waits twice as long.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Open log. Cheap to clone. It is [closed](Self::close) when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Logs {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    queue: Arc<Queue>,
    newest: watch::Receiver<u64>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

impl Inner {
    fn close(&self) {
        self.queue.close();
        let writer = self.writer.lock().take();
        if let Some(writer) = writer {
            let _ = writer.join();
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

/// Returns the highest number of a line in the folders of both logs.
fn newest_number(node: &Path, guests: &Path) -> io::Result<u64> {
    Ok(segments::newest(node)?.max(segments::newest(guests)?))
}

impl Logs {
    /// Opens the log in a folder. The lines of the node and those of its guests each take at most half of `bytes_max`.
    pub fn open(folder: &Path, bytes_max: u64) -> anyhow::Result<Self> {
        // A full disk must not keep the node from starting: the writer tries again for each line.
        let _ = std::fs::DirBuilder::new().mode(0o700).create(folder);
        let node = folder.join(NODE_FOLDER);
        let guests = folder.join(GUESTS_FOLDER);
        let newest =
            newest_number(&node, &guests).with_context(|| format!("read {}", folder.display()))?;
        let (sender, newest) = watch::channel(newest);
        let node = Appender::new(node, bytes_max / 2);
        let guests = Appender::new(guests, bytes_max / 2);
        let writer = Writer {
            node,
            guests,
            newest: sender,
        };
        let queue = Arc::<Queue>::default();
        let lines = queue.clone();
        let writer = std::thread::Builder::new()
            .name("logs".into())
            .spawn(move || writer.run(&lines));
        let writer = Mutex::new(Some(
            writer.context("start the thread that writes the log")?,
        ));
        Ok(Self {
            inner: Arc::new(Inner {
                folder: folder.to_owned(),
                queue,
                newest,
                writer,
            }),
        })
    }

    /// Stores the lines that [`StoredLog`] collects in this process.
    pub fn capture(&self) {
        capture::connect(&self.inner.queue);
    }

    /// Writes the lines that wait, and stores no later ones.
    pub fn close(&self) {
        self.inner.close();
    }

    /// Returns the next page of a search.
    pub async fn page(&self, node: NodeId, mut filter: Filter) -> io::Result<LogPage> {
        let mut changes = self.inner.newest.clone();
        let deadline = tokio::time::Instant::now() + WAIT_MAX;
        loop {
            let newest = *changes.borrow_and_update();
            let folder = self.inner.folder.clone();
            let asked = filter.clone();
            let (lines, next): (Vec<LogLine>, _) =
                tasks::blocking(move || search::page(&folder, &asked, newest)).await??;
            let waits = filter.search.wait && lines.is_empty() && next == newest;
            let may_wait = waits && tokio::time::Instant::now() < deadline;
            if !may_wait
                || !matches!(
                    tokio::time::timeout_at(deadline, changes.changed()).await,
                    Ok(Ok(()))
                )
            {
                return Ok(LogPage {
                    node,
                    now: clock::now(),
                    lines,
                    next,
                    newest,
                });
            }
            filter.search.after = next;
        }
    }
}
