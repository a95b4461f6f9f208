//! Versions of the list of VMs, with which a client loads only the VMs that have changed.
//!
//! The view of a VM depends on many parts of the state, and on the nodes that answer. So each request compares all views
//! with their earlier hashes. A version is valid only in the process that has given it out.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

use blixard_api::{VmChangesView, VmView};
use blixard_core::{ProjectName, VmId};

/// Most deletions that are remembered. A client that has missed more gets the whole list.
const DELETIONS_MAX: usize = 10_000;

/// The last list of VMs, as hashes.
#[derive(Default)]
pub(crate) struct VmVersions {
    /// Has random keys, so it also tells this process from others.
    hasher: RandomState,
    version: u64,
    /// Hash of each view, the version in which it has last changed, and its project.
    views: BTreeMap<VmId, (u64, u64, ProjectName)>,
    /// Deleted VMs with the first version that lacks them, the oldest first.
    deletions: VecDeque<(u64, VmId, ProjectName)>,
    /// Oldest version after which all deletions are remembered.
    oldest: u64,
}

impl VmVersions {
    /// Records the present list, and returns what has changed in the listed projects since a version.
    pub(crate) fn changes(
        &mut self,
        mut all: Vec<VmView>,
        since: Option<&str>,
        is_listed: impl Fn(&str) -> bool,
    ) -> serde_json::Result<VmChangesView> {
        let process = format!("{:x}-", self.hasher.hash_one(()));
        let since = since.and_then(|since| since.strip_prefix(&process)?.parse::<u64>().ok());
        let since = since.filter(|since| *since <= self.version);
        self.record(&all)?;
        all.retain(|view| is_listed(view.name.project()));

        let mut changes = VmChangesView::default();
        changes.version = format!("{process}{}", self.version);
        match since.filter(|since| *since >= self.oldest) {
            Some(since) => {
                all.retain(|view| self.views[&view.id].1 > since);
                let deleted = self.deletions.iter().filter(|(at, id, project)| {
                    *at > since && !self.views.contains_key(id) && is_listed(project.as_str())
                });
                changes.deleted = deleted.map(|(_, id, _)| *id).collect();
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
                    .filter(|it| it.0 == hash)
                    .cloned()
                    .unwrap_or_else(|| (hash, version, view.name.project_name())),
            ))
        };
        let views: BTreeMap<_, _> = all.iter().map(entry).collect::<serde_json::Result<_>>()?;

        self.deletions.extend(
            self.views
                .iter()
                .filter(|(id, _)| !views.contains_key(id))
                .map(|(id, (.., project))| (version, *id, project.clone())),
        );
        let excess = self.deletions.len().saturating_sub(DELETIONS_MAX);
        self.oldest = self
            .deletions
            .drain(..excess)
            .next_back()
            .map_or(self.oldest, |(at, ..)| at);
        self.version = version;
        self.views = views;
        Ok(())
    }
}
