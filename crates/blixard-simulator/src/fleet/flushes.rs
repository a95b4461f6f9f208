//! Judges the VMs with an RPO of zero by the records that their guests have seen flushed.
//!
//! - While the cluster has a record that a VM is in sync, the replica has all those records on its disk.
//! - Each later guest finds all of them.
//! - After a VM has left a host, the guard there never releases the stream by which the VM was in sync.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{State, StreamId, SyncRecord, VmId};

#[derive(Default)]
pub(crate) struct FlushOracle {
    /// Index of the newest state that any node has applied.
    index: u64,
    /// The record and the epoch of each VM that is in sync in that state.
    in_sync: BTreeMap<VmId, (SyncRecord, u64)>,
    /// Streams that were in sync when their VM has left its host.
    deposed: BTreeSet<StreamId>,
    flushed: BTreeMap<VmId, Vec<u64>>,
    /// Number of times that a VM has got in sync.
    pub(crate) syncs: u64,
}

impl FlushOracle {
    pub(crate) fn applied(&mut self, index: u64, state: &State) {
        if index <= self.index {
            return;
        }
        self.index = index;
        let before = std::mem::take(&mut self.in_sync);
        for (id, vm) in &state.vms {
            let earlier = before.get(id).copied();
            if let Some((record, epoch)) = earlier
                && vm.epoch > epoch
            {
                self.deposed.insert(record.stream);
            }
            if let Some(record) = state.sync_of(*id) {
                self.syncs += u64::from(earlier != Some((record, vm.epoch)));
                self.in_sync.insert(*id, (record, vm.epoch));
            }
        }
    }

    /// Records that a guest has seen the end of a flush, with these records on its disk.
    pub(crate) fn flush_ends(&mut self, vm: VmId, records: &[u64]) -> Result<(), String> {
        let flushed = self.flushed.entry(vm).or_default();
        let lacked = first_lacked(flushed, records);
        records.clone_into(flushed);
        match lacked {
            Some(index) => Err(format!(
                "a guest of vm {} lacks the flushed record {index}",
                vm.short()
            )),
            None => Ok(()),
        }
    }

    /// Checks each replica that is in sync. `durable` returns the records that a host has of a VM.
    pub(crate) fn check_replicas<'a>(
        &mut self,
        durable: impl Fn(u64, VmId) -> &'a [u64],
    ) -> Result<(), String> {
        for (vm, (record, _)) in &self.in_sync {
            let host = record.replica.0;
            if let Some(flushed) = self.flushed.get(vm)
                && let Some(index) = first_lacked(flushed, durable(host, *vm))
            {
                let violation = format!(
                    "host {host} counts as in sync, but lacks the flushed record {index} of vm {}",
                    vm.short()
                );
                // The same violation would follow at each tick.
                self.in_sync.clear();
                return Err(violation);
            }
        }
        Ok(())
    }

    /// Checks that a guard may release a stream.
    pub(crate) fn releases(&self, host: u64, stream: StreamId) -> Result<(), String> {
        if self.deposed.contains(&stream) {
            return Err(format!(
                "host {host} gives up its replica after it has lost the VM"
            ));
        }
        Ok(())
    }
}

fn first_lacked(flushed: &[u64], found: &[u64]) -> Option<usize> {
    if found.starts_with(flushed) {
        return None;
    }
    (0..flushed.len()).find(|index| found.get(*index) != flushed.get(*index))
}
