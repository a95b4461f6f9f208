//! Progress of the images that this node imports for restores.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use blixard_api::ProgressView;
use blixard_core::OperationId;
use blixard_repository::Progress;

#[derive(Default)]
pub(crate) struct ImportProgress(Mutex<BTreeMap<OperationId, Progress>>);

impl ImportProgress {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<OperationId, Progress>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn insert(&self, id: OperationId, progress: Progress) {
        self.lock().insert(id, progress);
    }

    pub(crate) fn retain(&self, is_running: impl Fn(OperationId) -> bool) {
        self.lock().retain(|id, _| is_running(*id));
    }

    pub(crate) fn progress(&self, id: OperationId) -> Option<ProgressView> {
        let progress = self.lock().get(&id)?.clone();
        let mut view = ProgressView::default();
        view.job = Some(id.into());
        view.delay = progress.delay();
        (view.bytes_done, view.bytes_total) = progress.bytes();
        Some(view)
    }
}
