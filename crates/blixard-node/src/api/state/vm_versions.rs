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
    /// Has random keys, so its hash of a constant identifies this process. Each version that a client gets begins with
    /// that hash.
    hasher: RandomState,
    version: u64,
    views: BTreeMap<VmId, HashedView>,
    /// Deleted VMs, the oldest first.
    deletions: VecDeque<Deletion>,
    /// Oldest version after which all deletions are remembered.
    oldest: u64,
}

#[derive(Clone)]
struct HashedView {
    hash: u64,
    /// Version in which the view has last changed.
    changed_in: u64,
    project: ProjectName,
}

struct Deletion {
    vm: VmId,
    /// First version that lacks the VM.
    version: u64,
    project: ProjectName,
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
        let last_given = self.version;
        self.record(&all)?;
        all.retain(|view| is_listed(view.name.project()));

        let mut changes = VmChangesView::default();
        changes.version = format!("{process}{}", self.version);
        match since {
            Some(since) if (self.oldest..=last_given).contains(&since) => {
                all.retain(|view| self.views[&view.id].changed_in > since);
                for deletion in &self.deletions {
                    // A restore may have brought the VM back with its id.
                    let is_gone = !self.views.contains_key(&deletion.vm);
                    if deletion.version > since && is_gone && is_listed(deletion.project.as_str()) {
                        changes.deleted.push(deletion.vm);
                    }
                }
            }
            _ => changes.is_whole = true,
        }
        changes.vms = all;
        Ok(changes)
    }

    fn record(&mut self, all: &[VmView]) -> serde_json::Result<()> {
        let version = self.version + 1;
        let mut json = Vec::new();
        let mut views = BTreeMap::new();
        for view in all {
            json.clear();
            serde_json::to_writer(&mut json, view)?;
            let hash = self.hasher.hash_one(&json);
            let hashed = match self.views.get(&view.id) {
                Some(earlier) if earlier.hash == hash => earlier.clone(),
                _ => HashedView {
                    hash,
                    changed_in: version,
                    project: view.name.project_name(),
                },
            };
            views.insert(view.id, hashed);
        }

        for (&vm, earlier) in &self.views {
            if !views.contains_key(&vm) {
                let project = earlier.project.clone();
                self.deletions.push_back(Deletion {
                    vm,
                    version,
                    project,
                });
            }
        }
        while self.deletions.len() > DELETIONS_MAX
            && let Some(forgotten) = self.deletions.pop_front()
        {
            self.oldest = forgotten.version;
        }
        self.version = version;
        self.views = views;
        Ok(())
    }
}
