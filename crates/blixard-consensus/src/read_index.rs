//! Confirms the leadership for linearizable reads. Concurrent reads share one round of heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::Mutex;

use super::environment::Environment;
use super::machine::OpenRaft;
use super::wire::Forwarded;

/// The rounds of one node. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct ReadRounds(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Number of rounds that have begun.
    begun: AtomicU64,
    /// Number and result of the last round. It is locked during a round.
    last: Mutex<Option<(u64, Forwarded<u64>)>>,
}

impl ReadRounds {
    /// Returns the log index that a linearizable read has to wait for, if this node leads.
    pub(super) async fn read_index<E: Environment>(&self, raft: &OpenRaft<E>) -> Forwarded<u64> {
        self.share(async {
            match raft.get_read_log_id(ReadPolicy::ReadIndex).await {
                Ok(linear) => Forwarded::Done(linear.0.index()),
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(other))) => {
                    Forwarded::NotLeader(other.leader_id)
                }
                Err(error) => Forwarded::Failed(error.to_string()),
            }
        })
        .await
    }

    /// Returns the result of a round that has begun after this call. An earlier one may lack an acknowledged write.
    async fn share(&self, round: impl Future<Output = Forwarded<u64>>) -> Forwarded<u64> {
        let earlier = self.0.begun.load(Ordering::SeqCst);
        let mut last = self.0.last.lock().await;
        if let Some((number, result)) = &*last
            && *number > earlier
        {
            return result.clone();
        }
        let number = self.0.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let result = round.await;
        *last = Some((number, result.clone()));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_share_only_a_round_that_begins_after_them() {
        let rounds = ReadRounds::default();
        let read = |index| {
            rounds.share(async move {
                tokio::task::yield_now().await;
                Forwarded::Done(index)
            })
        };
        let results = futures::future::join_all([1, 2, 3].map(read)).await;
        assert!(
            matches!(
                results[..],
                [Forwarded::Done(1), Forwarded::Done(2), Forwarded::Done(2)]
            ),
            "{results:?}"
        );
        assert!(matches!(read(4).await, Forwarded::Done(4)));
    }
}
