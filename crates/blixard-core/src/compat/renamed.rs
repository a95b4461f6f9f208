//! Names that public items had in earlier releases. Programs that use them still compile.

#![allow(
    missing_docs,
    non_upper_case_globals,
    reason = "each item stands for the one that its note names"
)]

use std::collections::BTreeSet;

use crate::cluster::{Capacity, Resources};
use crate::member::RecoveryRefusal;
use crate::placement::RefusalReason;
use crate::reconcile::LocalImage;
use crate::steps::NodeStep;
use crate::{DiskStep, EventKind, History, ImageId, NodeId, State};

impl Capacity {
    #[deprecated(since = "0.2.0", note = "renamed to `allocatable`")]
    pub fn promised(&self) -> Resources {
        self.allocatable()
    }
}

impl EventKind {
    #[deprecated(since = "0.2.0", note = "renamed to `name`")]
    pub fn words(&self) -> &'static str {
        self.name()
    }
}

impl History {
    #[deprecated(since = "0.2.0", note = "renamed to `indirect_peers`")]
    pub fn reached_through_others(&self, me: NodeId) -> BTreeSet<NodeId> {
        self.indirect_peers(me)
    }
}

impl RefusalReason {
    #[deprecated(since = "0.2.0", note = "renamed to `kind`")]
    pub fn sort(&self) -> String {
        self.kind()
    }
}

impl State {
    #[deprecated(since = "0.2.0", note = "renamed to `copies_elsewhere`")]
    pub fn copies_beside(&self, image: ImageId, node: NodeId) -> usize {
        self.copies_elsewhere(image, node)
    }

    #[deprecated(since = "0.5.0", note = "renamed to `disk_steps`")]
    pub fn disk_duties(&self, me: NodeId) -> BTreeSet<DiskStep> {
        self.disk_steps(me)
    }

    #[deprecated(since = "0.5.0", note = "renamed to `steps_of`")]
    pub fn tasks_of(&self, me: NodeId) -> BTreeSet<NodeStep> {
        self.steps_of(me)
    }
}

impl LocalImage {
    #[deprecated(since = "0.2.0", note = "renamed to `Evicting`")]
    pub const Leaving: Self = Self::Evicting;
}

impl RecoveryRefusal {
    #[deprecated(since = "0.2.0", note = "renamed to `IncompleteLogs`")]
    pub const Torn: Self = Self::IncompleteLogs;
}
