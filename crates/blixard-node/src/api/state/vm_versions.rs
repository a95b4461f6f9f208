//! Versions of the list of VMs, with which a client loads only the VMs that have changed.
//!
//! The view of a VM depends on many parts of the state, and on the nodes that answer. So each request compares all views
//! with their earlier hashes. A version is valid only in the process that has given it out.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

use blixard_api::{VmChangesView, VmView};
use blixard_core::VmId;

/// Most deletions that are remembered. A client that has missed more gets the whole list.
const DELETIONS_MAX: usize = 10_000;

/// The last list of VMs, as hashes.
#[derive(Default)]
pub(crate) struct VmVersions {
    /// Has random keys, so it also tells this process from others.
    hasher: RandomState,
    version: u64,
    /// Hash of each view, and the version in which it has last changed.
    views: BTreeMap<VmId, (u64, u64)>,
    /// Deleted VMs with the first version that lacks them, the oldest first.
    deletions: VecDeque<(u64, VmId)>,
    /// Oldest version after which all deletions are remembered.
    oldest: u64,
}

impl VmVersions {
    /// Records the present list, and returns what has changed in it since a version.
    pub(crate) fn changes(
        &mut self,
        mut all: Vec<VmView>,
        since: Option<&str>,
    ) -> serde_json::Result<VmChangesView> {
        let process = format!("{:x}-", self.hasher.hash_one(()));
        let since = since.and_then(|since| since.strip_prefix(&process)?.parse::<u64>().ok());
        let since = since.filter(|since| *since <= self.version);
        self.record(&all)?;

        let mut changes = VmChangesView::default();
        changes.version = format!("{process}{}", self.version);
        match since.filter(|since| *since >= self.oldest) {
            Some(since) => {
                all.retain(|view| self.views[&view.id].1 > since);
                let deleted = self
                    .deletions
                    .iter()
                    .filter(|(at, id)| *at > since && !self.views.contains_key(id));
                changes.deleted = deleted.map(|(_, id)| *id).collect();
            }
            None => changes.is_whole = true,
        }
        changes.vms = all;
        Ok(changes)
    }

    fn record(&mut self, all: &[VmView]) -> serde_json::Result<()> {
        let version = self.version + 1;
        let mut json = Vec::new();
        let entry = |view: &VmView| {
            json.clear();
            serde_json::to_writer(&mut json, view)?;
            let hash = self.hasher.hash_one(&json);
            Ok((
                view.id,
                self.views
                    .get(&view.id)
                    .copied()
                    .filter(|it| it.0 == hash)
                    .unwrap_or((hash, version)),
            ))
        };
        let views: BTreeMap<_, _> = all.iter().map(entry).collect::<serde_json::Result<_>>()?;

        self.deletions.extend(
            self.views
                .keys()
                .filter(|id| !views.contains_key(id))
                .map(|id| (version, *id)),
        );
        let excess = self.deletions.len().saturating_sub(DELETIONS_MAX);
        self.oldest = self
            .deletions
            .drain(..excess)
            .next_back()
            .map_or(self.oldest, |(at, _)| at);
        self.version = version;
        self.views = views;
        Ok(())
    }
}
