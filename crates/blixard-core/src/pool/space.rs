//! Disk space by pool.

use std::collections::BTreeMap;

use crate::PoolName;
use crate::vm::{VmDefinition, VolumeDefinition};

/// Amounts of disk space in MiB, by pool. The data directory has a field of its own, so that the usual case needs no
/// heap allocation: the scheduler builds a `Space` for each pair of a VM and a node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Space {
    pub(crate) default_mib: u64,
    /// Amounts above 0 in named pools.
    pub(crate) named: BTreeMap<PoolName, u64>,
}

impl Space {
    pub(crate) fn new(pool: &PoolName, mib: u64) -> Self {
        let mut space = Self::default();
        space.add(pool, mib);
        space
    }

    /// Returns the space of a VM's own disk.
    pub(crate) fn of_vm(definition: &VmDefinition) -> Self {
        Self::new(&definition.pool, definition.disk_mib())
    }

    pub(crate) fn of_volume(definition: &VolumeDefinition) -> Self {
        Self::new(&definition.pool, definition.size.0)
    }

    pub(crate) fn mib_in(&self, pool: &PoolName) -> u64 {
        if pool.is_default() {
            return self.default_mib;
        }
        self.named.get(pool).copied().unwrap_or(0)
    }

    pub(crate) fn total_mib(&self) -> u64 {
        self.named
            .values()
            .fold(self.default_mib, |sum, mib| sum.saturating_add(*mib))
    }

    pub(crate) fn add(&mut self, pool: &PoolName, mib: u64) {
        let sum = self.mib_in(pool).saturating_add(mib);
        if pool.is_default() {
            self.default_mib = sum;
        } else if sum > 0 {
            self.named.insert(pool.clone(), sum);
        }
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        self.default_mib = self.default_mib.saturating_add(other.default_mib);
        for (pool, mib) in &other.named {
            self.add(pool, *mib);
        }
    }

    /// Subtracts other amounts, saturating at 0.
    pub(crate) fn remove_all(&mut self, other: &Self) {
        self.default_mib = self.default_mib.saturating_sub(other.default_mib);
        self.named.retain(|pool, mib| {
            *mib = mib.saturating_sub(other.mib_in(pool));
            *mib > 0
        });
    }

    /// Returns the amounts by which these exceed others.
    pub(crate) fn beyond(mut self, other: &Self) -> Self {
        self.remove_all(other);
        self
    }
}
