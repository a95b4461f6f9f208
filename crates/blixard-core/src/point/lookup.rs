//! Finds the snapshots and jobs of a VM.

use std::collections::VecDeque;

use super::record::{Job, PointLogin, Snapshot, VmPoints};
use super::refusal::PointRefusal;
use crate::limits::Checked;
use crate::vm::Vm;
use crate::{PointId, Rejection, State, VmId};

impl State {
    /// Returns the points and jobs of a VM.
    pub fn points_of(&self, vm: VmId) -> &VmPoints {
        static NONE: VmPoints = VmPoints {
            snapshots: Vec::new(),
            jobs: Vec::new(),
            ended: VecDeque::new(),
            last_backup: None,
            backup_failure: None,
            retention_failure: None,
            last_verification: None,
            admin_retention: None,
            snapshot_failure: None,
        };
        self.points.vms.get(&vm).unwrap_or(&NONE)
    }

    pub(crate) fn check_not_restoring(&self, id: VmId) -> Checked {
        if let Some(vm) = self.vms.get(&id)
            && self.points_of(id).is_restoring()
        {
            return Err(PointRefusal::IsBeingRestored {
                vm: vm.name.clone(),
            }
            .into());
        }
        Ok(())
    }

    pub(crate) fn snapshot(&self, vm: &Vm, point: PointId) -> Result<&Snapshot, Rejection> {
        let found = self
            .points_of(vm.id)
            .snapshots
            .iter()
            .find(|snapshot| snapshot.point.id == point);
        found.ok_or_else(|| Rejection::UnknownSnapshot {
            vm: vm.name.clone(),
            snapshot: point.to_string(),
        })
    }

    /// Returns a job that has not ended.
    pub(crate) fn job(&self, vm: VmId, id: PointId) -> Option<&Job> {
        self.points_of(vm).jobs.iter().find(|job| job.id == id)
    }

    /// Returns the authority that a VM's guest trusts, unless its user has turned logins off.
    pub fn login_of_guest(&self, vm: VmId) -> Option<PointLogin> {
        if !self.definition(self.vms.get(&vm)?).first_boot.login {
            return None;
        }
        let trusted = self.trusted_login(vm)?;
        let is_exclusive = !self.logins.unfinished.contains_key(&vm);
        Some(PointLogin::new(trusted, is_exclusive))
    }
}
