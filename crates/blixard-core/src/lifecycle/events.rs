//! The events of a start, a stop or a deletion.

use super::change::needs_new_run;
use crate::vm::Power;
use crate::{EventKind, State, VmId, VmRequest};

impl State {
    pub(crate) fn order_events(&self, id: VmId, request: VmRequest) -> Vec<EventKind> {
        let Some(vm) = self.vms.get(&id) else {
            return Vec::new();
        };
        let changes = match request {
            VmRequest::Start => needs_new_run(self, vm),
            VmRequest::Stop => vm.desired.power == Power::On,
            VmRequest::Restart => true,
            VmRequest::Delete => !vm.desired.deleting,
        };
        if !changes {
            return Vec::new();
        }

        let name = vm.name.clone();
        match (request, vm.placement) {
            // The VM has no files on any node, so it is deleted at once.
            (VmRequest::Delete, None) => vec![EventKind::VmDeleted { vm: name }],
            _ => vec![EventKind::VmOrdered {
                vm: name,
                order: request,
            }],
        }
    }
}
