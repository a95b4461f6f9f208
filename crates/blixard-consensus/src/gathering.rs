//! Gathers the proposals of a busy node into batches, from feature level 4 on.
//!
//! While few proposals are in progress, each is written at once. When there are many, a new proposal waits a moment for
//! more, and these share one request to the leader and one log entry.

use std::sync::Arc;
use std::time::Duration;

use blixard_core::{ConsensusError, FeatureLevel, Outcome};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::environment::Environment;
use super::{Raft, batch};

/// Most proposals in progress that are written alone.
pub(crate) const ALONE_MAX: usize = 8;
/// Time for which the first proposal of a batch waits for others.
const WAIT: Duration = Duration::from_millis(1);

type Waiting = (Bytes, oneshot::Sender<Result<Outcome, ConsensusError>>);

/// The proposals of one node.
#[derive(Default)]
pub(crate) struct Proposals {
    /// Each proposal in progress holds a clone.
    in_progress: Arc<()>,
    waiting: Mutex<Vec<Waiting>>,
}

impl Proposals {
    /// Counts a proposal until the returned value is dropped. The flag is true if many others are in progress.
    pub(crate) fn begin(&self) -> (Arc<()>, bool) {
        let counted = self.in_progress.clone();
        // The field and this proposal hold two of the references.
        let others = Arc::strong_count(&counted) - 2;
        (counted, others >= ALONE_MAX)
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<Waiting>> {
        self.waiting.lock()
    }
}

fn unknown(reason: &str) -> ConsensusError {
    let reason = reason.to_owned();
    ConsensusError::Unknown { reason }
}

fn copy_of(error: &ConsensusError) -> ConsensusError {
    match error {
        ConsensusError::NoLeader { reason } => ConsensusError::NoLeader {
            reason: reason.clone(),
        },
        ConsensusError::Stopped { reason } => ConsensusError::Stopped {
            reason: reason.clone(),
        },
        ConsensusError::Unknown { reason } => unknown(reason),
    }
}

impl<E: Environment> Raft<E> {
    /// Returns true if an encoded command can be part of a batch. A command that the leader's level gate might refuse
    /// cannot, because the refusal would fail the whole batch.
    pub(crate) fn may_gather(&self, change: &blixard_core::Change, encoded: &Bytes) -> bool {
        encoded.len() <= batch::FULL_BYTES
            && self.read(|state| state.level >= FeatureLevel::FOURTH)
            && self.gate.is_open_for(change)
    }

    /// Proposes an encoded command together with those of the same moment.
    pub(crate) async fn gather(&self, encoded: Bytes) -> Result<Outcome, ConsensusError> {
        let (answer, answered) = oneshot::channel();
        let is_first = {
            let mut waiting = self.proposals.waiting();
            waiting.push((encoded, answer));
            waiting.len() == 1
        };
        if is_first {
            // The task goes on if this caller gives up.
            E::spawn(self.clone().write_gathered());
        }
        match answered.await {
            Ok(result) => result,
            Err(_) => Err(unknown(ConsensusError::STOPPING)),
        }
    }

    async fn write_gathered(self) {
        E::sleep(WAIT).await;
        let waiting = std::mem::take(&mut *self.proposals.waiting());
        let (commands, answers): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
        let mut answers = answers.into_iter();
        let mut writes = Vec::new();
        for (count, entry) in batch::entries(commands, false) {
            let answers = Vec::from_iter(answers.by_ref().take(count));
            writes.push(self.write_and_answer(entry, answers));
        }
        futures::future::join_all(writes).await;
    }

    async fn write_and_answer(
        &self,
        entry: Bytes,
        answers: Vec<oneshot::Sender<Result<Outcome, ConsensusError>>>,
    ) {
        let mut written = self
            .propose_batch(entry, answers.len())
            .await
            .map(Vec::into_iter);
        for answer in answers {
            let result = match &mut written {
                Ok(outcomes) => outcomes
                    .next()
                    .ok_or_else(|| unknown("the leader has sent no outcome")),
                Err(error) => Err(copy_of(error)),
            };
            // The caller may have given up.
            let _ = answer.send(result);
        }
    }
}
