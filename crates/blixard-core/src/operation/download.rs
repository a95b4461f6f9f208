//! The download of an image. Its node adds the image by the usual command, and then reports the end.

use super::change::check_new_operation;
use super::record::{ImageDownload, OperationFailure, OperationSteps};
use crate::cluster::Actor;
use crate::limits::{self, Checked, IMPORTS_MAX, URL_BYTES_MAX, check_limit};
use crate::state::check_reporter;
use crate::{OperationId, Rejection, State};

pub(super) fn check_download(state: &State, id: OperationId, download: &ImageDownload) -> Checked {
    check_new_operation(state, id)?;
    let node = download.node;
    state.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
    for text in download.checksum.iter().chain([&download.source]) {
        limits::at_most("bytes of a URL or checksum", text.len(), URL_BYTES_MAX)?;
    }

    let running = state.operations.running();
    let downloads =
        running.filter(|operation| matches!(operation.task, OperationSteps::Download(_)));
    check_limit(downloads.count(), IMPORTS_MAX, "downloads")
}

/// Checks that the sender of an `End` may end a download.
pub(super) fn check_end(
    download: &ImageDownload,
    failure: Option<&OperationFailure>,
    by: Actor,
) -> Checked {
    // Only the download's node knows the secret of the URL. If that node is lost, the leader reports the failure.
    if download.has_secret && failure.is_some() {
        return Ok(());
    }
    check_reporter(by, download.node)
}
