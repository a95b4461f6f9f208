//! The state machine: applies commands to the state, and stores snapshots in redb.
//!
//! The state is in memory, and its last snapshot on disk. After a restart the log brings the snapshot up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use blixard_core::{Change, FeatureLevel, NodeId, Outcome, State, VmId};
use blixard_runtime::trace::{self, TraceContext};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use tokio::sync::Notify;
use tracing::info_span;

use super::applied::{Applied, AppliedWatch};
use super::batch::Batch;
use super::changed_vms::ChangedVms;
use super::environment::{
    ApplyResponse, Environment, Group, LARGE_MEMBERS, LogId, Logged, Snapshot, SnapshotMeta,
    StoredMembership,
};
use super::files::{begin_write, copy_table, replace_by_copy, storage_error, sync_folder};
use super::member_list::MemberList;

const SNAPSHOT: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("snapshot");
/// Maximum number of VMs whose trace contexts are kept: enough for all VMs that a busy cluster launches at a time.
const TRACES_MAX: usize = 1024;
/// Number of VMs above which snapshots become rarer than the settings say.
const LARGE_STATE_VMS: u64 = 5000;
/// Entries between two snapshots of a large group, for each member.
const ENTRIES_PER_MEMBER: u64 = 50;
/// Number of commands in batches after which a snapshot is due. If the state has more VMs than this, their number is
/// the limit.
const BATCHED_MAX: u64 = 20_000;
/// Most batches whose outcomes are kept until their proposer takes them. A proposer that has given up never does.
const UNTAKEN_MAX: usize = 4096;
const META: &str = "meta";
const STATE: &str = "state";
/// Row with the index of an erasure that is due (`erasure.rs`). It is stored with the snapshot, because a restart does
/// not apply the entry that removed the secret again.
const ERASURE: &str = "erasure";

/// openraft with this cluster's types and state machine.
pub(super) type OpenRaft<E> = openraft::Raft<Group<E>, <E as Environment>::StateMachine>;

#[derive(Debug, Default)]
struct Progress {
    applied: Option<LogId>,
    membership: StoredMembership,
    /// Index of the last entry in the last snapshot.
    snapshot_index: u64,
    /// True if the next snapshot must not be deferred.
    is_snapshot_wanted: bool,
    /// Index through which the files may still have removed secrets.
    erasure_due: Option<u64>,
    /// Commands in the batches since the last snapshot.
    batched: u64,
    changed_vms: ChangedVms,
}

impl Progress {
    fn of(meta: &SnapshotMeta) -> Self {
        let snapshot_index = meta.last_log_id.map_or(0, |id| id.index);
        Self {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            snapshot_index,
            changed_vms: ChangedVms::after(snapshot_index),
            ..Self::default()
        }
    }
}

/// The stored snapshot once it was read. All members that need it share this copy.
#[derive(Default)]
struct ReadSnapshot {
    /// Number of snapshots that this process has stored. A reader compares it to notice that its result is stale.
    stores: u64,
    found: Option<(SnapshotMeta, Bytes)>,
}

/// The replicated state of this node. Clones share it with its readers.
#[derive(Clone)]
pub struct Machine<E> {
    state: Arc<RwLock<State>>,
    progress: Arc<RwLock<Progress>>,
    /// Held while a blocking thread reads the state. Changes of the state wait for this lock first, because a wait
    /// for `state` would block all tasks.
    slow_read: Arc<tokio::sync::Mutex<()>>,
    applied: Applied,
    members: MemberList,
    /// In memory only: no decision depends on it.
    traces: Arc<Mutex<BTreeMap<VmId, TraceContext>>>,
    /// Outcomes of the batches that this node has written, by index. openraft's response has room for one outcome.
    untaken: Arc<Mutex<BTreeMap<u64, Vec<Outcome>>>>,
    many_batches: Arc<Notify>,
    read_last: Arc<Mutex<ReadSnapshot>>,
    /// Locked for writing while its file is replaced.
    db: Arc<RwLock<Database>>,
    path: Arc<PathBuf>,
    // Declared after the database, so that it is dropped when the file is closed.
    held: Arc<()>,
    environment: PhantomData<E>,
}

impl<E: Environment> Machine<E> {
    /// Loads the last snapshot from a store. Errors name `path`.
    pub fn open(db: Database, path: PathBuf) -> io::Result<Self> {
        let fail =
            |error: &dyn std::fmt::Display| storage_error(&path, "open the state store", error);
        let mut state = State::default();
        let mut progress = Progress::default();
        if let Some((meta, bytes)) = load(&db).map_err(|error| fail(&error))? {
            state = State::decode(&bytes).map_err(|error| fail(&error))?;
            progress = Progress::of(&meta);
            progress.erasure_due = read_erasure(&db).map_err(|error| fail(&error))?;
        }
        state.build_index();
        let applied = Applied::default();
        applied.set(progress.applied.map_or(0, |id| id.index));
        let members = MemberList::default();
        members.replace(&state);
        Ok(Self {
            members,
            state: Arc::new(RwLock::new(state)),
            progress: Arc::new(RwLock::new(progress)),
            slow_read: Arc::default(),
            applied,
            traces: Arc::default(),
            untaken: Arc::default(),
            many_batches: Arc::default(),
            read_last: Arc::default(),
            db: Arc::new(RwLock::new(db)),
            path: Arc::new(path),
            held: Arc::default(),
            environment: PhantomData,
        })
    }

    /// Locks the state. Code that also needs the progress locks the state first.
    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state
            .read()
            .expect("a panic while applying stops the node")
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state
            .write()
            .expect("a panic while applying stops the node")
    }

    fn progress(&self) -> RwLockReadGuard<'_, Progress> {
        self.progress.read().expect("no holder of this lock panics")
    }

    fn progress_mut(&self) -> RwLockWriteGuard<'_, Progress> {
        self.progress
            .write()
            .expect("no holder of this lock panics")
    }

    /// Runs a closure on the state. The closure must be short, because applying waits for it.
    pub fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.state())
    }

    /// Runs a closure on the state and the index of the last entry applied to it.
    pub(super) fn read_with_index<T>(&self, look: impl FnOnce(&State, u64) -> T) -> T {
        // Both are read under the lock that apply takes first, so they belong together.
        let state = self.state();
        let applied = self.progress().applied;
        look(&state, applied.map_or(0, |id| id.index))
    }

    /// Runs a closure on the state and its index, on a blocking thread.
    pub(super) async fn read_slowly<T: Send + 'static>(
        &self,
        look: impl FnOnce(&State, u64) -> T + Send + 'static,
    ) -> io::Result<T> {
        // The thread holds the lock, because it goes on if the caller stops waiting.
        let reading = self.slow_read.clone().lock_owned().await;
        let machine = self.clone();
        E::blocking(move || {
            let _reading = reading;
            machine.read_with_index(look)
        })
        .await
    }

    /// Last applied entry.
    pub(super) fn last_applied(&self) -> Option<LogId> {
        self.progress().applied
    }

    /// Index of the last applied entry.
    pub(super) fn applied_index(&self) -> u64 {
        self.applied.index()
    }

    /// Returns the members and the feature level, without a lock of the state.
    pub(super) fn members(&self) -> (Arc<BTreeSet<NodeId>>, FeatureLevel) {
        self.members.get()
    }

    /// Watches the last applied entry.
    pub(super) fn watch(&self) -> AppliedWatch {
        self.applied.watch()
    }

    /// Waits until an entry with at least this index is applied.
    pub(super) async fn reaches(&self, index: u64) {
        self.applied.reaches(index).await;
    }

    /// Returns the index of the last applied entry, and the VMs that have changed after the index `since`, or `None` if
    /// those are unknown.
    pub(super) fn changed_vms(&self, since: u64) -> (u64, Option<BTreeSet<VmId>>) {
        let progress = self.progress();
        let index = progress.applied.map_or(0, |id| id.index);
        (index, progress.changed_vms.since(since))
    }

    /// Waits until batches have brought enough commands for a snapshot.
    pub(super) async fn has_many_batches(&self) {
        self.many_batches.notified().await;
    }

    /// Returns the outcomes of a batch that this node has written as leader.
    pub(super) fn take_outcomes(&self, index: u64) -> Option<Vec<Outcome>> {
        let mut untaken = self.untaken.lock().expect("no holder of this lock panics");
        untaken.remove(&index)
    }

    fn keep_outcomes(&self, index: u64, outcomes: Vec<Outcome>) {
        let mut untaken = self.untaken.lock().expect("no holder of this lock panics");
        untaken.insert(index, outcomes);
        if untaken.len() > UNTAKEN_MAX {
            untaken.pop_first();
        }
    }

    /// Applies the commands of one entry.
    fn apply_commands(
        &self,
        state: &mut State,
        progress: &mut Progress,
        index: u64,
        logged: &Logged,
    ) -> io::Result<Vec<Outcome>> {
        // Skipping a command that this version cannot decode would make this replica differ from the others.
        let batch = Batch::decode(&logged.0).map_err(|error| {
            io::Error::other(format!(
                "failed to decode the command at log index {index}: {error}"
            ))
        })?;
        let outcomes = batch.apply(|command| {
            if state.removes_secret(&command.change) {
                progress.erasure_due = Some(index);
            }
            let changed = command.change.only_vm();
            // A container whose root disk is being replaced gets a new VM id, its successor. A change to it may create
            // that second VM, so it does not count as the change of one VM.
            let changed = changed.filter(|vm| state.successor_of(*vm).is_none());
            progress.changed_vms.record(index, changed);
            self.store_trace(&command.change, logged.1);
            let span = trace::under(
                logged.1,
                || info_span!(target: trace::TARGET, "apply", index),
            );
            span.in_scope(|| state.apply(command))
        });

        if Batch::is_format_of(&logged.0) {
            progress.batched += batch.commands.len() as u64;
            if progress.batched >= BATCHED_MAX.max(state.vms.len() as u64) {
                self.many_batches.notify_one();
            }
        }
        Ok(outcomes)
    }

    /// Records the trace context of a command on a VM. When there are more than [`TRACES_MAX`], one of them is
    /// dropped. A launch normally follows within seconds; without a trace context, only its span is missing.
    fn store_trace(&self, change: &Change, trace: Option<TraceContext>) {
        let vm = match change {
            Change::CreateVm { id, .. }
            | Change::PlaceVm { id, .. }
            | Change::RestartVm { id, .. } => *id,
            Change::StartVm(id) => *id,
            Change::DefineVm(command) if command.is_new => command.id,
            _ => return,
        };
        let Some(trace) = trace else { return };
        let mut traces = self.traces.lock().expect("no holder of this lock panics");
        traces.insert(vm, trace);
        if traces.len() > TRACES_MAX
            && let Some(other) = traces.keys().copied().find(|other| *other != vm)
        {
            traces.remove(&other);
        }
    }

    /// Trace context of the latest command on a VM, if it is still kept.
    pub(super) fn trace_of(&self, vm: VmId) -> Option<TraceContext> {
        self.traces
            .lock()
            .expect("no holder of this lock panics")
            .get(&vm)
            .copied()
    }

    /// Weak reference that stays alive while the file is open.
    pub(super) fn held(&self) -> Weak<()> {
        Arc::downgrade(&self.held)
    }

    /// Path of the file with the snapshot.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the index through which the files may still have removed secrets.
    pub(super) fn erasure_due(&self) -> Option<u64> {
        self.progress().erasure_due
    }

    /// Records that the files have no secrets that were removed through this index.
    pub(super) async fn record_erasure(&self, index: u64) -> io::Result<()> {
        let db = self.db.clone();
        let written = E::blocking(move || {
            let db = db.read().expect("no holder of this lock panics");
            clear_erasure(&db, index)
        })
        .await?;
        written.map_err(|error| storage_error(&self.path, "write", error))?;

        let mut progress = self.progress_mut();
        progress.erasure_due.take_if(|due| *due <= index);
        Ok(())
    }

    /// Makes sure that openraft's next request for a snapshot is not deferred.
    pub(super) fn want_snapshot(&self) {
        self.progress_mut().is_snapshot_wanted = true;
    }

    /// Replaces the file by one without the remains of earlier snapshots.
    pub(super) async fn drop_free_pages(&self) -> io::Result<()> {
        let db = self.db.clone();
        let path = self.path.clone();
        E::blocking(move || {
            let mut db = db.write().expect("no holder of this lock panics");
            replace_by_copy(&mut db, &path, |from, to| copy_table(SNAPSHOT, from, to))?;
            sync_folder(&path)
        })
        .await?
    }

    fn read_last(&self) -> std::sync::MutexGuard<'_, ReadSnapshot> {
        self.read_last
            .lock()
            .expect("no holder of this lock panics")
    }

    async fn store(
        &self,
        meta: &SnapshotMeta,
        state: Bytes,
        erasure_due: Option<u64>,
    ) -> io::Result<()> {
        let last_log_id = meta.last_log_id;
        let meta = postcard::to_vec(meta).map_err(io::Error::other)?;
        let db = self.db.clone();
        let path = self.path.clone();
        let written = E::blocking(move || {
            let db = db.read().expect("no holder of this lock panics");
            write_snapshot(&db, last_log_id, &meta, &state, erasure_due)
        })
        .await?;
        let mut read_last = self.read_last();
        *read_last = ReadSnapshot {
            stores: read_last.stores + 1,
            found: None,
        };
        written.map_err(|error| storage_error(&path, "write a snapshot to", error))
    }
}

fn load(db: &Database) -> Result<Option<(SnapshotMeta, Bytes)>, Box<dyn std::error::Error>> {
    // Opening a table in a write transaction creates it if it is missing.
    let txn = begin_write(db)?;
    txn.open_table(SNAPSHOT)?;
    txn.commit()?;
    read_snapshot(db)
}

/// Stores an encoded snapshot that ends with `last_log_id`, unless the database has a newer snapshot.
fn write_snapshot(
    db: &Database,
    last_log_id: Option<LogId>,
    meta: &[u8],
    state: &[u8],
    erasure_due: Option<u64>,
) -> Result<(), redb::Error> {
    let txn = begin_write(db)?;
    {
        let mut table = txn.open_table(SNAPSHOT)?;
        // The leader may have sent a newer snapshot while this one was built. Keep the newer one: the log entries
        // before it are gone.
        let stored = table
            .get(META)?
            .and_then(|meta| postcard::from_bytes::<SnapshotMeta>(meta.value()).ok());
        if stored.is_some_and(|stored| stored.last_log_id > last_log_id) {
            return Ok(());
        }
        table.insert(META, meta)?;
        table.insert(STATE, state)?;
        if let Some(index) = erasure_due {
            table.insert(ERASURE, index.to_le_bytes().as_slice())?;
        }
    }
    txn.commit()?;
    Ok(())
}

/// Removes the record of a due erasure, unless it names a later index.
fn clear_erasure(db: &Database, index: u64) -> Result<(), redb::Error> {
    let txn = begin_write(db)?;
    {
        let mut table = txn.open_table(SNAPSHOT)?;
        if erasure_in(&table)? <= Some(index) {
            table.remove(ERASURE)?;
        }
    }
    txn.commit()?;
    Ok(())
}

fn read_erasure(db: &Database) -> Result<Option<u64>, redb::Error> {
    erasure_in(&db.begin_read()?.open_table(SNAPSHOT)?)
}

fn erasure_in(
    table: &impl ReadableTable<&'static str, &'static [u8]>,
) -> Result<Option<u64>, redb::Error> {
    let row = table.get(ERASURE)?;
    let bytes = row.and_then(|row| row.value().first_chunk().copied());
    Ok(bytes.map(u64::from_le_bytes))
}

/// Reads the last snapshot. Unlike `load`, it writes nothing, because openraft applies no entries until this read has
/// returned.
fn read_snapshot(
    db: &Database,
) -> Result<Option<(SnapshotMeta, Bytes)>, Box<dyn std::error::Error>> {
    let table = db.begin_read()?.open_table(SNAPSHOT)?;
    let (Some(meta), Some(state)) = (table.get(META)?, table.get(STATE)?) else {
        return Ok(None);
    };
    Ok(Some((
        postcard::from_bytes(meta.value())?,
        Bytes::copy_from_slice(state.value()),
    )))
}

fn ms_since<E: Environment>(start: std::time::Instant) -> u64 {
    E::now().saturating_duration_since(start).as_millis() as u64
}

fn decode_state(encoded: &[u8]) -> Result<State, blixard_core::DecodeError> {
    let mut state = State::decode(encoded)?;
    state.build_index();
    Ok(state)
}

impl<E: Environment> RaftSnapshotBuilder<Group<E>> for Machine<E> {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state = self.state.clone();
        let progress = self.progress.clone();
        let encode = move || {
            // Both are read under the lock that apply takes first, so they belong together.
            let state = state.read().expect("a panic while applying stops the node");
            let progress = progress.read().expect("no holder of this lock panics");
            let meta = SnapshotMeta {
                last_log_id: progress.applied,
                last_membership: progress.membership.clone(),
            };
            (meta, Bytes::from(state.encode()))
        };
        let start = E::now();
        let (meta, state) = {
            let _reading = self.slow_read.lock().await;
            E::blocking(encode).await?
        };

        let encode_ms = ms_since::<E>(start);
        self.store(&meta, state.clone(), self.erasure_due()).await?;
        tracing::info!(
            bytes = state.len(),
            encode_ms,
            total_ms = ms_since::<E>(start),
            upto = meta.last_log_id.map(|id| id.index),
            "snapshot written"
        );
        Ok(Snapshot {
            meta,
            snapshot: state,
        })
    }
}

impl<E: Environment> RaftStateMachine<Group<E>> for Machine<E> {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let progress = self.progress();
        Ok((progress.applied, progress.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Group<E>>>> + Unpin + OptionalSend,
    {
        let _no_slow_read = self.slow_read.lock().await;
        while let Some((entry, responder)) = entries.try_next().await? {
            let index = entry.log_id.index;
            let mut answer = ApplyResponse(None);
            {
                let mut state = self.state_mut();
                let mut progress = self.progress_mut();
                match entry.payload {
                    EntryPayload::Normal(logged) => {
                        let mut outcomes =
                            self.apply_commands(&mut state, &mut progress, index, &logged)?;
                        if !Batch::is_format_of(&logged.0) {
                            answer = ApplyResponse(outcomes.pop());
                        } else if responder.is_some() {
                            self.keep_outcomes(index, outcomes);
                        }
                    }
                    EntryPayload::Membership(membership) => {
                        progress.membership = StoredMembership::new(Some(entry.log_id), membership);
                    }
                    EntryPayload::Blank => {}
                }
                progress.applied = Some(entry.log_id);
                self.members.update(&state);
            }
            self.applied.set(index);
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        Ok(())
    }

    /// Returns `None` to defer a snapshot. A snapshot costs time for each VM, so a large state gets one only after as
    /// many commands as it has VMs. A large cluster gets few snapshots too: each shortens the log, and the leader has to
    /// send it to every member that then lacks entries.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self> {
        let (vms, applied) =
            self.read_with_index(|state, applied| (state.vms.len() as u64, applied));
        let mut progress = self.progress_mut();
        // The members of the feed are in the state, but not in the Raft group.
        let in_group = progress.membership.membership().nodes().count();
        let members = in_group.max(self.members().0.len());
        let for_vms = if vms > LARGE_STATE_VMS { vms } else { 0 };
        let for_members = if members > LARGE_MEMBERS {
            ENTRIES_PER_MEMBER * members as u64
        } else {
            0
        };
        let is_wanted = std::mem::take(&mut progress.is_snapshot_wanted) || force;
        let commands = applied.saturating_sub(progress.snapshot_index) + progress.batched;
        if !is_wanted && commands < for_vms.max(for_members) {
            return None;
        }
        progress.snapshot_index = applied;
        progress.batched = 0;
        Some(self.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let encoded = snapshot.clone();
        // Decoding a large state takes long, so it runs on a blocking thread: other tasks have to continue.
        let fresh = E::blocking(move || decode_state(&encoded)).await?;
        let fresh = fresh.map_err(|error| {
            io::Error::other(format!("failed to decode the leader's snapshot: {error}"))
        })?;
        // The snapshot replaces entries that this node may have stored without applying them. Those entries may hold a
        // secret that has been removed since, and the node cannot tell. So an erasure is always due.
        let erasure_due = meta.last_log_id.map(|id| id.index);
        self.store(meta, snapshot, erasure_due).await?;
        let old = {
            let _no_slow_read = self.slow_read.lock().await;
            let mut state = self.state_mut();
            let mut progress = self.progress_mut();
            *progress = Progress {
                erasure_due,
                ..Progress::of(meta)
            };
            self.members.replace(&fresh);
            std::mem::replace(&mut *state, fresh)
        };
        self.applied.set(meta.last_log_id.map_or(0, |id| id.index));
        // Freeing a large state takes long as well.
        E::blocking(move || drop(old)).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let stores = match &*self.read_last() {
            ReadSnapshot {
                found: Some((meta, state)),
                ..
            } => {
                return Ok(Some(Snapshot {
                    meta: meta.clone(),
                    snapshot: state.clone(),
                }));
            }
            ReadSnapshot { stores, .. } => *stores,
        };
        let db = self.db.clone();
        let path = self.path.clone();
        let read = E::blocking(move || {
            let db = db.read().expect("no holder of this lock panics");
            read_snapshot(&db).map_err(|error| storage_error(&path, "read a snapshot from", error))
        });
        let found = read.await??;
        // A snapshot that was stored during the read makes this result stale, so it must not be kept.
        let mut read_last = self.read_last();
        if read_last.stores == stores {
            read_last.found.clone_from(&found);
        }
        Ok(found.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
