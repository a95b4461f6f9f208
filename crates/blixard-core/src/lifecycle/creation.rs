//! Puts the record of a new or changed VM into the state.

use crate::vm::Record;
use crate::{Answer, DiskId, Outcome, State, UnixMs, network};

impl State {
    pub(crate) fn replace_vm(&mut self, record: Record) -> Outcome {
        let id = record.vm.id;
        let run = record.vm.desired.run;
        self.leave_pool(DiskId::of_vm(id), &record.definition.pool);
        self.store(record);
        network::assign_address(self, id);
        self.assign_volumes(id);
        Ok(Answer::Vm { id, run })
    }
}

pub(crate) fn add_vm(state: &mut State, mut record: Record, start: bool, at: UnixMs) -> Outcome {
    record.vm.created_at = at;
    if start {
        record.vm.begin_run();
    }
    state.replace_vm(record)
}
