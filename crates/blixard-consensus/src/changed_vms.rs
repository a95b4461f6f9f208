//! The VMs that recent commands have changed. With them, an agent need not look at the others.

use std::collections::{BTreeSet, VecDeque};

use blixard_core::VmId;

/// Most commands that are remembered. A reader that has missed more looks at all VMs.
const COMMANDS_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub(crate) struct ChangedVms {
    /// Index of the last entry whose changes are unknown: it may have changed any VM, or its record was dropped.
    anything_at: u64,
    /// Each later command, by the index of its entry.
    recent: VecDeque<(u64, VmId)>,
}

impl ChangedVms {
    /// Begins after a snapshot with this index.
    pub(crate) fn after(index: u64) -> Self {
        Self {
            anything_at: index,
            recent: VecDeque::new(),
        }
    }

    /// Records that an entry has changed only the VM `only_vm`. `None` means that it may have changed any VM.
    pub(crate) fn record(&mut self, index: u64, only_vm: Option<VmId>) {
        let Some(vm) = only_vm else {
            self.anything_at = index;
            self.recent.clear();
            return;
        };
        if self.recent.len() == COMMANDS_MAX
            && let Some((forgotten, _)) = self.recent.pop_front()
        {
            self.anything_at = self.anything_at.max(forgotten);
        }
        self.recent.push_back((index, vm));
    }

    /// Returns the VMs that the entries after an index have changed. Returns `None` if that is unknown: the caller must
    /// then look at all VMs.
    pub(crate) fn since(&self, index: u64) -> Option<BTreeSet<VmId>> {
        if index < self.anything_at {
            return None;
        }
        let later = self.recent.iter().rev().take_while(|(at, _)| *at > index);
        Some(later.map(|(_, vm)| *vm).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_its_vms_unless_anything_may_have_changed() {
        let [first, second] = [1, 2].map(|byte| VmId([byte; 16]));
        let mut changed = ChangedVms::after(10);
        changed.record(11, Some(first));
        changed.record(12, Some(second));
        assert_eq!(changed.since(9), None, "a snapshot came later");
        assert_eq!(changed.since(10), Some([first, second].into()));
        assert_eq!(changed.since(11), Some([second].into()));

        changed.record(13, None);
        changed.record(14, Some(first));
        assert_eq!(changed.since(12), None);
        assert_eq!(changed.since(13), Some([first].into()));

        for _ in 0..COMMANDS_MAX {
            changed.record(15, Some(second));
        }
        assert_eq!(changed.since(13), None, "entry 14 is forgotten");
        assert_eq!(changed.since(14), Some([second].into()));
    }
}
