//! Recovery of a group that has lost its majority: the log of each node as input for the decision, and the entries
//! that the chosen node adds to its own log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, ensure};
use blixard_core::{
    Actor, Change, Command, EndpointId, Generation, LogStatus, RecoveryPlan, State, UnixMs,
};
use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::{EntryPayload, Membership};

use super::Raft;
use super::batch::Batch;
use super::environment::{Entry, Environment, LogId, Logged, Vote};
use super::fence::position;
use super::files::{LOG_FILE, storage_error};
use super::log::{self, Rewrite};

impl<E: Environment> Raft<E> {
    // Name of release 0.2.0.
    #[doc(hidden)]
    pub fn standing(&self) -> LogStatus {
        self.log_status()
    }

    /// Reports this node's log and voters, by which a recovery compares the nodes.
    pub fn log_status(&self) -> LogStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let sets = metrics
            .membership_config
            .membership()
            .get_joint_config()
            .iter();
        let voters = sets
            .map(|set| {
                set.iter()
                    .copied()
                    .map(blixard_core::NodeId)
                    .collect::<BTreeSet<_>>()
            })
            .collect();
        let (committed, tail) = self.log_view.ends(metrics.last_applied);
        LogStatus {
            leader: self.leading(&metrics).map(blixard_core::NodeId),
            term: metrics.current_term,
            committed: committed.map(position).unwrap_or_default(),
            tail: tail.into_iter().map(position).collect(),
            last_change: self.log_view.last_change(),
            voters,
        }
    }

    /// Generation of the last entry in this node's log.
    pub fn generation(&self) -> Generation {
        self.log_view
            .last()
            .map(|last| Generation::of(last.leader_id.term))
            .unwrap_or_default()
    }

    /// Returns the state after all entries of the log, committed or not: the state of the cluster if it continues
    /// with this node alone.
    pub fn state_at_log_end(&self) -> anyhow::Result<State> {
        let (mut state, applied) = self
            .machine
            .read_with_index(|state, applied| (state.clone(), applied));
        for entry in self.log_view.after(applied) {
            if let EntryPayload::Normal(logged) = entry.payload {
                let batch = Batch::decode(&logged.0)
                    .context("read a command that no leader has committed")?;
                // A rejected command is a valid result, as in apply.
                batch.apply(|command| state.apply(command));
            }
        }
        Ok(state)
    }

    /// Requests a recovery in which the cluster continues with this node alone. It takes effect when the log is closed:
    /// see [`rewrite`].
    ///
    /// # Errors
    /// When the plan does not fit this node's current log.
    pub fn order_recovery(
        &self,
        plan: &RecoveryPlan,
        client: EndpointId,
        at: UnixMs,
    ) -> anyhow::Result<()> {
        let mut state = self.state_at_log_end()?;
        let last = self.log_view.last().context("this node's log is empty")?;
        ensure!(
            plan.node == self.node && plan.after == position(last),
            "this node's log has changed since the plan was made"
        );
        // Raft may still count nodes that were removed from the cluster but could not be removed from the group.
        let lost = plan
            .lost
            .iter()
            .copied()
            .filter(|node| state.nodes.contains_key(node))
            .collect();
        let change = Change::Recover {
            node: self.node,
            client,
            lost,
            after: plan.after,
        };
        let command = Command {
            request: None,
            at,
            by: Actor::Node(self.node),
            change,
        };
        state
            .apply(&command)
            .context("remove the lost nodes from the state")?;

        let mut nodes = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let nodes = metrics.membership_config.membership().nodes();
            let stay =
                nodes.filter(|(node, _)| state.nodes.contains_key(&blixard_core::NodeId(**node)));
            stay.map(|(node, known)| (*node, known.clone()))
                .collect::<BTreeMap<_, _>>()
        };
        // A member that the feed has served is not in the group.
        nodes.insert(self.node.0, openraft::BasicNode::new(self.link.id()));
        let alone = Membership::new(vec![BTreeSet::from([self.node.0])], nodes)
            .context("make this node the only voter")?;
        let term = plan.generation.first_term();
        let leader = openraft::vote::leader_id_std::CommittedLeaderId::new(term);
        let entries = vec![
            Entry {
                log_id: LogId::new(leader, last.index + 1),
                payload: EntryPayload::Membership(alone),
            },
            Entry {
                log_id: LogId::new(leader, last.index + 2),
                payload: EntryPayload::Normal(Logged(Bytes::from(command.encode()), None)),
            },
        ];
        // The same vote as after leading in that term.
        let vote = Vote::new_committed(term, self.node.0);
        self.rewrite.send_replace(Some(Rewrite {
            after: last,
            vote,
            entries,
        }));
        Ok(())
    }

    /// Returns the requested change of this node's log, if there is one.
    pub fn pending_rewrite(&self) -> Option<Rewrite> {
        self.rewrite.subscribe().borrow_and_update().clone()
    }

    /// Waits until a change of this node's log is requested. The caller then has to close the log.
    pub async fn rewrite_requested(&self) {
        // This cannot fail: `self` holds the sender.
        let _ = self.rewrite.subscribe().wait_for(Option::is_some).await;
    }
}

/// Makes this node the only voter of its group, by adding entries to the closed log in `dir`. Either all of them are
/// written or none, even when the host fails.
///
/// # Errors
/// When the log has changed, or cannot be written. It stays unchanged then.
pub fn rewrite(dir: &Path, rewrite: &Rewrite) -> anyhow::Result<()> {
    let path = dir.join(LOG_FILE);
    let db = redb::Database::open(&path).map_err(|error| storage_error(&path, "open", error));
    db.and_then(|db| log::extend(db, path, rewrite))
        .context("make this node the only voter")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use parking_lot::Mutex;
    use std::io;
    use std::sync::Arc;

    use openraft::RaftLogReader;
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
    use openraft::vote::leader_id_std::CommittedLeaderId;
    use redb::{Database, StorageBackend};

    use super::super::log::LogStore;
    use super::super::real::Real;
    use super::*;

    /// A change of a file by a process. A killed process leaves all changes up to some step.
    #[derive(Debug, Clone)]
    enum Step {
        SetLen(usize),
        Write(usize, Vec<u8>),
    }

    #[derive(Debug, Clone, Default)]
    struct RecordedFile {
        bytes: Arc<Mutex<Vec<u8>>>,
        steps: Arc<Mutex<Vec<Step>>>,
    }

    impl RecordedFile {
        fn holding(bytes: Vec<u8>) -> Self {
            Self {
                bytes: Arc::new(Mutex::new(bytes)),
                steps: Arc::default(),
            }
        }

        fn take(&self, step: Step) {
            let mut bytes = self.bytes.lock();
            match &step {
                Step::SetLen(len) => bytes.resize(*len, 0),
                Step::Write(offset, data) => {
                    bytes[*offset..offset + data.len()].copy_from_slice(data)
                }
            }
            self.steps.lock().push(step);
        }

        fn database(&self) -> Database {
            Database::builder()
                .create_with_backend(self.clone())
                .unwrap()
        }
    }

    impl StorageBackend for RecordedFile {
        fn len(&self) -> io::Result<u64> {
            Ok(self.bytes.lock().len() as u64)
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            let offset = usize::try_from(offset).unwrap();
            out.copy_from_slice(&self.bytes.lock()[offset..offset + out.len()]);
            Ok(())
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.take(Step::SetLen(usize::try_from(len).unwrap()));
            Ok(())
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.take(Step::Write(usize::try_from(offset).unwrap(), data.to_vec()));
            Ok(())
        }
    }

    async fn closed(log: LogStore<Real>) {
        let held = log.held();
        drop(log);
        while held.strong_count() > 0 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_killed_rewrite_leaves_the_old_log_or_the_new_one() {
        let id = |term, index| LogId::new(CommittedLeaderId::new(term), index);
        let entry = |log_id| Entry {
            log_id,
            payload: EntryPayload::Blank,
        };
        let open = |file: &RecordedFile| {
            LogStore::<Real>::open(file.database(), "log".into(), Arc::default()).unwrap()
        };
        let file = RecordedFile::default();
        let mut log = open(&file);
        log.save_vote(&Vote::new(3, 2)).await.unwrap();
        log.blocking_append((0..9).map(|index| entry(id(3, index))))
            .await
            .unwrap();
        closed(log).await;
        let before = file.bytes.lock().clone();

        let vote = Vote::new_committed(1 << 32, 1);
        let entries = vec![entry(id(1 << 32, 9)), entry(id(1 << 32, 10))];
        let rewrite = Rewrite {
            after: id(3, 8),
            vote,
            entries,
        };
        let file = RecordedFile::holding(before.clone());
        log::extend(file.database(), "log".into(), &rewrite).unwrap();
        let steps = file.steps.lock().clone();
        let mut found = vec![];
        for killed_at in 0..=steps.len() {
            let left = RecordedFile::holding(before.clone());
            steps[..killed_at]
                .iter()
                .cloned()
                .for_each(|step| left.take(step));
            let mut log = open(&left);
            let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
            found.push((last, log.read_vote().await.unwrap().unwrap()));
            closed(log).await;
        }
        let old = (id(3, 8), Vote::new(3, 2));
        let new = (id(1 << 32, 10), vote);
        found.dedup();
        assert_eq!(found, [old, new], "after {} steps", steps.len());
    }
}
