//! Tells an admin how many earlier backups a change of `--keep` deletes.

use blixard_core::{BackupPolicy, ClientRole, UnixMs, VmName};
use blixard_runtime::clock;

use crate::api::messages::access::Access;
use crate::api::state::Server;

impl Server {
    /// Returns a note on how many existing backups of a VM the `keep` of a new policy would delete. Returns `None` if
    /// `keep` is unchanged, if no backup would be deleted, or if the caller is not an admin of the cluster.
    pub(crate) async fn retention_note(
        &self,
        access: &Access,
        name: &VmName,
        new: Option<&BackupPolicy>,
    ) -> Option<String> {
        let new = new?;
        let (vm, cluster) = self.inner.raft.read(|state| {
            let vm = state.vm_named(name)?;
            if state.definition(vm).backup.as_ref()?.keep == new.keep {
                return None;
            }
            Some((vm.clone(), state.cluster))
        })?;
        if access.rights().in_cluster() != Some(ClientRole::Admin) {
            return None;
        }
        let backups = match self.backups_of(&vm, &new.target).await {
            Ok(backups) => backups,
            Err(reason) => {
                return Some(format!(
                    "the retention applies to the earlier backups too, which cannot be counted now: {reason}"
                ));
            }
        };

        // A cluster prunes only its own backups, and only those of a schedule.
        let cluster = cluster.map(|cluster| cluster.short());
        let mut times: Vec<UnixMs> = Vec::new();
        for backup in backups {
            if backup.is_scheduled && backup.cluster == cluster {
                times.extend(backup.point.map(|point| point.created_at));
            }
        }
        let all = times.len();
        let expiring = new.count_expiring(times, clock::now());
        if expiring == 0 {
            return None;
        }
        Some(format!(
            "the next scheduled backup deletes up to {expiring} of the {all} earlier ones"
        ))
    }
}
