//! Asks pools for their condition. A disk or a network mount may hang for ever, so each call has a thread of its own,
//! and a pool has at most one such thread.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_core::PoolStatus;
use blixard_core::steps::reason_of;
use blixard_hypervisor::pools::{self, FileSystemSpace};
use tokio::sync::oneshot::{self, error::TryRecvError};

/// Time after which a pool that does not answer counts as failed. A busy hard disk takes many seconds for a flush.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Time for which a round of `watch.rs` waits for a call that it has just started. A later round collects a slower
/// result.
const ANSWER_WAIT: Duration = Duration::from_millis(200);

/// Interval between two test writes to a pool with disks.
const WRITE_TEST_EVERY: Duration = Duration::from_secs(60);

/// Slot for one call at a time.
pub(super) struct Call<T>(Option<(Instant, oneshot::Receiver<T>)>);

impl<T> Default for Call<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Send + 'static> Call<T> {
    /// Starts `work` on a thread, and waits briefly for its result. If an earlier call is outstanding, drops `work` and
    /// returns the result of that call instead. Returns `None` if there is no result yet.
    pub(super) async fn run(&mut self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        if let Some((_, running)) = &mut self.0 {
            let result = running.try_recv();
            if !matches!(result, Err(TryRecvError::Empty)) {
                self.0 = None;
            }
            return result.ok();
        }

        let (send, mut running) = oneshot::channel();
        let thread = std::thread::Builder::new().name("pool".to_owned());
        // The next round tries again.
        thread.spawn(move || drop(send.send(work()))).ok()?;
        match tokio::time::timeout(ANSWER_WAIT, &mut running).await {
            Ok(result) => result.ok(),
            Err(_) => {
                self.0 = Some((Instant::now(), running));
                None
            }
        }
    }

    fn hangs(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|(begun, _)| begun.elapsed() > HANG_TIMEOUT)
    }
}

struct Findings {
    space: io::Result<FileSystemSpace>,
    /// Targets of links that do not exist.
    lost: BTreeSet<PathBuf>,
    has_written: bool,
}

/// What this node knows of the folder of one pool.
#[derive(Default)]
pub(super) struct Probe {
    call: Call<Findings>,
    written_at: Option<Instant>,
    /// The last answer: the space, or the problem.
    answer: Option<Result<FileSystemSpace, String>>,
    lost: BTreeSet<PathBuf>,
}

fn examine(folder: &Path, files: Vec<PathBuf>, tests_write: bool) -> Findings {
    let lost = files
        .into_iter()
        .filter(|file| matches!(std::fs::exists(file), Ok(false)))
        .collect();
    // The folder is checked after its files, so that those of a pool which is unmounted meanwhile do not count as lost.
    let space = pools::space_of(folder).and_then(|space| {
        if tests_write {
            pools::test_pool(folder)?;
        }
        Ok(space)
    });
    Findings {
        space,
        lost,
        has_written: tests_write,
    }
}

impl Probe {
    /// Asks a pool that should have these files. An empty pool gets no test writes, so that its disk can spin down.
    pub(super) async fn update(&mut self, folder: &Path, files: Vec<PathBuf>) {
        let is_due = match self.written_at {
            Some(at) => at.elapsed() > WRITE_TEST_EVERY && !files.is_empty(),
            None => true,
        };
        let tests_write = is_due || matches!(self.answer, Some(Err(_)));
        let folder = folder.to_owned();
        let call = self.call.run(move || examine(&folder, files, tests_write));
        let Some(findings) = call.await else {
            if self.call.hangs() {
                self.answer = Some(Err(format!(
                    "it has not answered for {} s",
                    HANG_TIMEOUT.as_secs()
                )));
            }
            return;
        };
        if findings.has_written {
            self.written_at = Some(Instant::now());
        }
        self.answer = Some(findings.space.map_err(reason_of));
        self.lost = findings.lost;
    }

    pub(super) fn works(&self) -> bool {
        matches!(self.answer, Some(Ok(_)))
    }

    /// Returns true if a file was not found at the last answer. That may be because the pool does not work.
    pub(super) fn lacks(&self, file: &Path) -> bool {
        self.lost.contains(file)
    }

    /// Returns the condition of the pool. A pool that fails keeps its last sizes.
    pub(super) fn status(&self, last: &PoolStatus) -> PoolStatus {
        let mut status = last.clone();
        match &self.answer {
            None => {}
            Some(Err(problem)) => status.problem = Some(problem.clone()),
            Some(Ok(space)) => {
                status.size_mib = space.total_bytes >> 20;
                status.free_mib = space.free_bytes >> 20;
                status.problem = None;
            }
        }
        status
    }
}
