//! The events of a changed definition.

use crate::vm::{Difference, VmName};
use crate::{EventKind, State, VmId, limits};

impl State {
    /// Returns the events of a change, after which the VM has the name `vm`.
    pub(crate) fn change_events(
        &self,
        id: VmId,
        vm: &VmName,
        differences: &[Difference],
    ) -> Vec<EventKind> {
        let old_name = self.vm_name(id).filter(|old| old != vm);
        let renamed = old_name.map(|from| EventKind::VmRenamed {
            vm: vm.clone(),
            from,
        });

        let names = differences
            .iter()
            .map(|difference| &difference.property)
            .filter(|property| *property != "name");
        let properties = Some(limits::listed(names)).filter(|names| !names.is_empty());
        let changed = properties.map(|properties| EventKind::VmChanged {
            vm: vm.clone(),
            properties,
        });
        renamed.into_iter().chain(changed).collect()
    }
}
