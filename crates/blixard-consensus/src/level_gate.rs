//! Keeps commands out of the log that a member could not decode.
//!
//! The state machine checks the feature level too, but too late for an old member, which stops at an entry that it
//! cannot decode. So the leader checks before it writes. For most commands that check stays valid, because the level
//! never falls. A command that raises the level also depends on the versions of the members. So it waits until all
//! earlier entries are applied, and commands that set a version wait until it is written.

use std::sync::Arc;

use blixard_core::{Change, Rejection};
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::RwLock;

use super::environment::Environment;
use super::machine::{Machine, OpenRaft};

/// Check of the leader before each write. Clones share it.
#[derive(Clone)]
pub(super) struct LevelGate<E> {
    machine: Machine<E>,
    /// Commands that set the version of a node hold this lock shared. A command that raises the level holds it
    /// exclusively.
    versions: Arc<RwLock<()>>,
}

impl<E: Environment> LevelGate<E> {
    pub(super) fn new(machine: Machine<E>) -> Self {
        Self {
            machine,
            versions: Arc::default(),
        }
    }

    /// Returns true if a change can be written at any time from now on, without [`Self::pass`].
    pub(super) fn is_open_for(&self, change: &Change) -> bool {
        !matches!(
            change,
            Change::AdmitNode { .. } | Change::UpdateNode(_) | Change::RaiseLevel { .. }
        ) && self.machine.read(|state| state.check_level(change)).is_ok()
    }

    /// Runs `write` if all members can read the change. The caller has to limit the time.
    pub(super) async fn pass<T>(
        &self,
        raft: &OpenRaft<E>,
        change: &Change,
        write: impl Future<Output = T>,
    ) -> Result<T, Rejection> {
        let (_shared, _exclusive);
        match change {
            Change::AdmitNode { .. } | Change::UpdateNode(_) => {
                _shared = self.versions.read().await
            }
            Change::RaiseLevel { .. } => {
                _exclusive = self.versions.write().await;
                if Box::pin(raft.get_read_log_id(ReadPolicy::ReadIndex))
                    .await
                    .is_err()
                {
                    return Err(Rejection::NotAllowed(
                        "only the leader raises the feature level".into(),
                    ));
                }
                let last = raft.metrics().borrow_watched().last_log_index;
                self.machine.reaches(last.unwrap_or(0)).await;
            }
            _ => {}
        }
        self.machine.read(|state| state.check_level(change))?;
        Ok(write.await)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::FeatureLevel;

    use super::*;
    use crate::testing::{self, command, node};

    #[tokio::test]
    async fn a_rise_right_after_a_downgrade_stays_out_of_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &transport).await;
        let record = |version| node(testing::NODE, transport.id(), version);
        testing::create_cluster(&raft, record("0.2.0")).await;
        let applied = || raft.read_with_index(|state, index| (state.level.number(), index));
        let (_, before) = applied();

        let downgrade = command(Change::UpdateNode(record("0.1.0")));
        let rise = command(Change::RaiseLevel {
            level: FeatureLevel::SECOND,
        });
        let (downgraded, risen) =
            tokio::join!(biased; raft.propose(&downgrade), raft.propose(&rise));
        assert!(downgraded.unwrap().is_ok() && risen.unwrap().is_err());
        assert_eq!(applied(), (1, before + 1));

        raft.propose(&command(Change::UpdateNode(record("0.2.0"))))
            .await
            .unwrap()
            .unwrap();
        raft.propose(&rise).await.unwrap().unwrap();
        assert_eq!(applied(), (2, before + 3));
    }
}
