//! The work on a VM's backups that a policy asks for: retention and verification. It blocks.

use std::io;

use blixard_core::copies::BackupAge;
use blixard_core::steps::reason_of;
use blixard_core::{FeatureLevel, JobResult, Point, Pruning, TargetName};
use blixard_repository::VmStore;

use super::work::Work;

impl Work<'_> {
    /// Deletes the expired backups after a scheduled one, and returns the result of that job.
    pub(super) fn finish_scheduled_backup(
        &self,
        store: &VmStore,
        target: &TargetName,
        point: Point,
    ) -> io::Result<JobResult> {
        let mut pruning = Pruning::default();
        if let Err(error) = self.prune(store, target, &point, &mut pruning.deleted) {
            // Returns an error if the job was interrupted, which must not be recorded as a failure of the retention.
            // The next attempt finds the backup, and prunes again.
            self.progress.advance(0)?;
            tracing::warn!(vm = %self.vm, %target, %error, "cannot delete expired backups");
            pruning.failure = Some(reason_of(&error));
        }
        if self.context.raft.read(|state| state.level) < FeatureLevel::FOURTH {
            return Ok(JobResult::Made(point));
        }
        Ok(JobResult::MadeAndPruned(point, pruning))
    }

    fn prune(
        &self,
        store: &VmStore,
        target: &TargetName,
        newest: &Point,
        deleted: &mut u32,
    ) -> io::Result<()> {
        let policy = self.subject()?.backup_policy()?;
        let Some(present_policy) = policy.filter(|policy| policy.target == *target) else {
            return Ok(());
        };
        let mut backups = Vec::new();
        for manifest in store.manifests(self.progress)? {
            let policy = match manifest.vm.backup_policy() {
                // A user may have removed the policy while its last backup began.
                Ok(policy) if manifest.is_scheduled => policy.or(Some(present_policy.clone())),
                // The policy of a newer release is unknown, so its backups stay.
                _ => None,
            };
            let point = manifest.point;
            backups.push(BackupAge { point, policy });
        }

        let raft = &self.context.raft;
        let expired = raft.read(|state| state.plan_retention(self.vm, &backups, newest));
        let has_failed = raft.read(|state| state.points_of(self.vm).retention_failure.is_some());
        for point in &expired {
            store.delete(&[point.id])?;
            tracing::info!(vm = %self.vm, %target, backup = %point.id, "deleted an expired backup");
            *deleted += 1;
        }
        // After a failed retention, the chunks of backups that it deleted may still have to be freed.
        if expired.is_empty() && !has_failed {
            return Ok(());
        }
        store.free_space(self.progress)
    }

    pub(super) fn verify(&self, store: &VmStore) -> io::Result<JobResult> {
        Ok(match store.count_damaged(self.progress)? {
            0 => JobResult::Verified,
            1 => JobResult::Failed("1 backup is damaged".to_owned()),
            count => JobResult::Failed(format!("{count} backups are damaged")),
        })
    }
}
