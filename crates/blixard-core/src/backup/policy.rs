//! Checks the backup policy in a definition, and records the retention that an admin has set.

use crate::limits::Checked;
use crate::point::AdminRetention;
use crate::vm::VmDefinition;
use crate::{State, UnixMs, VmId};

impl State {
    pub(crate) fn check_policy(&self, definition: &VmDefinition) -> Checked {
        if let Some(policy) = &definition.backup {
            self.target(&policy.target)?;
        }
        Ok(())
    }

    /// Lets the present retention of a VM apply to its earlier backups.
    pub(crate) fn record_admin_retention(&mut self, id: VmId, at: UnixMs) {
        let policy = self.vms.get(&id).and_then(|vm| self.backup_policy(vm));
        // A VM that has had no job has no backups.
        if let Some(policy) = policy
            && let Some(points) = self.points.vms.get_mut(&id)
        {
            points.admin_retention = Some(AdminRetention { at, policy });
        }
    }
}
