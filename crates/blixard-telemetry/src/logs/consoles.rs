//! Copies the lines of guests' consoles into the log. A console has no timestamps, so each line gets the time at which
//! it is read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_api::{LogLevel, LogLine};
use blixard_consensus::Raft;
use blixard_core::{NodeId, Observed, Phase, State, VmId, VmName};
use blixard_hypervisor::{LogPosition, VmDriver};
use blixard_runtime::{clock, tasks};
use futures::future::OptionFuture;

use super::file_watch::{EndedWatches, FileWatch, WatchId};
use super::writer::{Queue, TEXT_BYTES_MAX};
use super::{Logs, VM_FIELD};

/// Wait between two reads of a console that has just had output.
const READ_WAIT_MIN: Duration = Duration::from_millis(250);
/// Wait for a quiet console whose file has no watch, for example beyond the kernel's limit.
const UNWATCHED_WAIT: Duration = Duration::from_secs(2);
/// Wait for a quiet console whose file has a watch. Such a console is still polled, because the writer may have moved
/// on to another file just before the watch began.
const WATCHED_WAIT: Duration = Duration::from_secs(300);
/// Lines that a guest may write at once, which is enough for a boot, and the lines per second that it may write after
/// that. Without a limit, one guest would displace the lines of all others.
const BURST_LINES: u32 = 3000;
const LINES_PER_S: u32 = 20;
/// Most bytes of one read.
const READ_BYTES_MAX: usize = 64 << 10;
/// File with the position in each console up to which its lines are stored, and the least time between its writes.
/// After a crash, the lines of this time are stored twice.
const POSITIONS_FILE: &str = "consoles.json";
const SAVE_EVERY: Duration = Duration::from_secs(2);

/// Console of one VM.
struct Console {
    name: VmName,
    /// Last report about the VM. Each new one causes a read, also for a run that was too short to be seen.
    observed: Option<Observed>,
    /// Position after the last complete line that was read.
    position: u64,
    /// Lines that the guest may still write.
    allowed_lines: u32,
    /// Time up to which `allowed_lines` has been refilled.
    refilled_at: Instant,
    /// Bytes that were skipped since the last stored line.
    skipped_bytes: u64,
    /// One-shot inotify watch of the console's file. It ends at the next change of the file.
    watch: Option<WatchId>,
    /// Time of the next read; `None` when the VM has ended and its console has been read.
    due: Option<Instant>,
}

impl Console {
    fn new(name: VmName, position: u64) -> Self {
        let now = Instant::now();
        Self {
            name,
            observed: None,
            position,
            allowed_lines: BURST_LINES,
            refilled_at: now,
            skipped_bytes: 0,
            watch: None,
            due: Some(now),
        }
    }

    fn has_ended(&self) -> bool {
        self.observed.as_ref().is_some_and(|observed| {
            matches!(observed.phase, Phase::Stopped { .. } | Phase::Failed { .. })
        })
    }

    /// Returns true if the next read is due, or so near that it may share this round.
    fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now + READ_WAIT_MIN / 2)
    }

    fn may_write(&self) -> bool {
        self.observed.is_some() && !self.has_ended()
    }

    /// Watches the log's file. This precedes a read, so that no output is missed.
    fn watch(&mut self, vm: VmId, driver: &dyn VmDriver, files: &FileWatch) {
        if self.may_write() {
            let file = driver.log_file(&vm.to_string());
            self.watch = file.and_then(|file| files.add(&file).ok());
        }
    }

    /// Stores the new lines, and sets the time of the next read.
    fn read(&mut self, vm: VmId, driver: &dyn VmDriver, queue: &Queue, now: Instant) {
        let before = self.position;
        let id = vm.to_string();
        let seconds =
            u32::try_from(now.duration_since(self.refilled_at).as_secs()).unwrap_or(u32::MAX);
        self.allowed_lines = self
            .allowed_lines
            .saturating_add(seconds.saturating_mul(LINES_PER_S))
            .min(BURST_LINES);
        self.refilled_at += Duration::from_secs(seconds.into());
        // The log is missing until the VM's first launch.
        if let Ok(chunk) = driver.read_log(&id, LogPosition(self.position), READ_BYTES_MAX) {
            self.skipped_bytes += chunk.start.0.saturating_sub(self.position);
            // After a power failure, the log may end before the position.
            self.position = chunk.next.0 - chunk.bytes.len() as u64;
            self.store(&chunk.bytes, &id, queue);
        }
        if self.allowed_lines == 0 {
            let end = driver
                .log_span(&id)
                .map_or(self.position, |span| span.end.0);
            self.skipped_bytes += end.saturating_sub(self.position);
            self.position = end;
        }
        let has_output = self.position != before;
        let wait = match self.watch {
            _ if has_output => READ_WAIT_MIN,
            Some(_) => WATCHED_WAIT,
            None => UNWATCHED_WAIT,
        };
        self.due = (has_output || self.may_write()).then(|| now + wait);
    }

    /// Stores the complete lines of some output. If the VM has ended, also stores a last line without a line end.
    fn store(&mut self, output: &[u8], id: &str, queue: &Queue) {
        let is_last = self.has_ended() && output.len() < READ_BYTES_MAX;
        for line in output.split_inclusive(|byte| *byte == b'\n') {
            if self.allowed_lines == 0
                || !(line.ends_with(b"\n") || line.len() >= TEXT_BYTES_MAX || is_last)
            {
                return;
            }
            self.position += line.len() as u64;
            let message = String::from_utf8_lossy(line).trim_end().to_owned();
            if message.is_empty() {
                continue;
            }
            let mut fields = BTreeMap::from([(VM_FIELD.to_owned(), id.to_owned())]);
            if self.skipped_bytes > 0 {
                fields.insert(
                    "skipped_bytes".to_owned(),
                    std::mem::take(&mut self.skipped_bytes).to_string(),
                );
            }
            // A long line counts as several.
            self.allowed_lines = self
                .allowed_lines
                .saturating_sub(1 + u32::try_from(line.len() / 256).unwrap_or(u32::MAX));
            let guest = Some(self.name.clone());
            queue.push(LogLine {
                number: 0,
                at: clock::now(),
                level: LogLevel::Info,
                guest,
                message,
                fields,
            });
        }
    }
}

/// Adds the VMs of this node, removes others, and schedules a read for each that has started or ended.
fn update(
    consoles: &mut BTreeMap<VmId, Console>,
    saved: &BTreeMap<VmId, u64>,
    state: &State,
    me: NodeId,
) {
    consoles.retain(|vm, _| state.vms.contains_key(vm));
    for vm in state.vms_on(me) {
        let position = saved.get(&vm.id).copied().unwrap_or(0);
        let console = consoles
            .entry(vm.id)
            .or_insert_with(|| Console::new(vm.name.clone(), position));
        console.name.clone_from(&vm.name);
        if console.observed != vm.observed {
            console.observed.clone_from(&vm.observed);
            console.due = Some(Instant::now());
        }
    }
}

/// Schedules a read of each console whose file has changed.
fn note_changes(consoles: &mut BTreeMap<VmId, Console>, ended: &EndedWatches) {
    for console in consoles.values_mut() {
        if console.watch.take_if(|id| ended.contains(*id)).is_some() {
            console.due = Some(Instant::now());
        }
    }
}

/// Reads the consoles that are due. It blocks.
fn read_due(
    consoles: &mut BTreeMap<VmId, Console>,
    driver: &dyn VmDriver,
    files: Option<&FileWatch>,
    queue: &Queue,
) {
    let now = Instant::now();
    for (vm, console) in consoles
        .iter_mut()
        .filter(|(_, console)| console.is_due(now))
    {
        if let Some(files) = files {
            console.watch(*vm, driver, files);
        }
        console.read(*vm, driver, queue, now);
    }
}

impl Logs {
    /// Stores the console lines of this node's guests. Never returns.
    pub async fn follow_consoles(self, me: NodeId, raft: Raft, driver: Arc<dyn VmDriver>) {
        let path = self.inner.folder.join(POSITIONS_FILE);
        // Without the file, lines are stored twice, which loses nothing.
        let saved = tokio::fs::read(&path)
            .await
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok());
        let mut saved: BTreeMap<VmId, u64> = saved.unwrap_or_default();
        let mut saved_at = Instant::now();
        let mut consoles = BTreeMap::new();
        let mut applied = raft.watch();
        let mut seen_index = None;
        let mut files = None;
        loop {
            applied.notice();
            raft.read_with_index(|state, index| {
                if seen_index != Some(index) {
                    seen_index = Some(index);
                    update(&mut consoles, &saved, state, me);
                }
            });
            let now = Instant::now();
            if consoles.values().any(|console| console.is_due(now)) {
                // The kernel allows each user only few inotify instances, so one is created only when a console is
                // read.
                files = files.or_else(|| FileWatch::new().ok().map(Arc::new));
                let files = files.clone();
                let driver = driver.clone();
                let queue = self.inner.queue.clone();
                let reading = tasks::blocking(move || {
                    read_due(&mut consoles, &*driver, files.as_deref(), &queue);
                    consoles
                });
                let Ok(read) = reading.await else { return };
                consoles = read;
            }
            let mut due = consoles.values().filter_map(|console| console.due).min();
            if consoles
                .iter()
                .any(|(vm, console)| saved.get(vm).copied().unwrap_or(0) != console.position)
            {
                if saved_at.elapsed() >= SAVE_EVERY {
                    saved = consoles
                        .iter()
                        .map(|(vm, console)| (*vm, console.position))
                        .collect();
                    saved_at = Instant::now();
                    let _ = tokio::fs::write(&path, serde_json::to_vec(&saved).unwrap_or_default())
                        .await;
                } else {
                    due = due.into_iter().chain([saved_at + SAVE_EVERY]).min();
                }
            }
            // Limits the rate of this loop while the cluster state changes continuously.
            tasks::pause(READ_WAIT_MIN, consoles.len()).await;
            let changed_files = OptionFuture::from(files.as_deref().map(FileWatch::changed));
            let timer = OptionFuture::from(due.map(|due| tokio::time::sleep_until(due.into())));
            tokio::select! {
                biased;
                Some(ended) = changed_files => note_changes(&mut consoles, &ended),
                () = applied.changed() => {}
                Some(()) = timer => {}
            }
        }
    }
}
