//! Runs the step of an operation that imports an image: a download, or the import of the image of a backup before its
//! restore. The replicated state names the node that runs this step.
//!
//! The node acts in the name of the client that has begun the operation, so the revocation of that client ends the
//! operation. An import that is interrupted begins again, here or on the node that the leader chooses next.

use std::io;

use blixard_api::{Fault, FaultKind};
use blixard_consensus::runner::Repeat;
use blixard_core::steps::NodeStep;
use blixard_core::{
    Actor, Change, ContentHash, Operation, OperationChange, OperationFailure, OperationId,
    OperationSteps, RestoreStep,
};
use blixard_repository::Progress;
use blixard_storage::Activity;
use blixard_transport::http::Caller;
use tokio_util::sync::CancellationToken;

use crate::api::handlers::backup::restore;
use crate::api::handlers::image::download;
use crate::api::messages::request::RequestContext;
use crate::api::state::Server;

/// Makes one attempt at the import for an operation.
pub(crate) async fn attempt(server: &Server, id: OperationId) -> io::Result<Repeat> {
    let operation = server
        .inner
        .raft
        .read(|state| state.operations.get(id).cloned());
    let Some(operation) = operation.filter(|operation| operation.end.is_none()) else {
        return Ok(Repeat::Later);
    };
    let is_download = matches!(operation.task, OperationSteps::Download(_));
    let _clean_up = download::CleanUpOnDrop(server.clone());

    let failure = match import(server, &operation).await {
        Ok(()) if is_download => None,
        // The import has begun the next step of its restore.
        Ok(()) => return Ok(Repeat::Later),
        Err(fault) if may_pass(&fault) => return Err(io::Error::other(fault.message)),
        Err(fault) => Some(OperationFailure::new(fault.code, &fault.message)),
    };
    // A rejection means that the operation has ended, or has another node.
    let end = Change::Operation(id, OperationChange::End(failure));
    let _ = server.inner.runner.insist(end).await;

    // `_clean_up` keeps the files of a download that still runs in this node's state, so the end must be applied first.
    server.inner.runner.catch_up().await;
    Ok(Repeat::Later)
}

/// Returns true if a fault may be temporary, so that the runner should retry the import.
fn may_pass(fault: &Fault) -> bool {
    matches!(
        fault.kind,
        FaultKind::NoLeader | FaultKind::Unknown | FaultKind::Unavailable
    )
}

async fn import(server: &Server, operation: &Operation) -> Result<(), Fault> {
    let Actor::Client(client) = operation.by else {
        return Err(Fault::wrong_answer());
    };
    let context = RequestContext {
        caller: Caller(client),
        id: None,
        content: ContentHash([0; 16]),
    };

    if let OperationSteps::Download(download) = &operation.task {
        return download::carry_out(server, context, operation.id, download).await;
    }

    // The backup is read on a blocking thread, which goes on when the runner drops this future. The token makes that
    // thread's next report of progress fail.
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    let progress = Progress::new(move || {
        if cancel.is_cancelled() {
            return Err(io::Error::other("the operation has ended"));
        }
        Ok(())
    });
    let activity = Some(Activity::Copying(progress.clone()));
    server
        .inner
        .runner
        .show(NodeStep::Import(operation.id), |shown| *shown = activity);

    match operation.restore_step() {
        Some(RestoreStep::Importing(_, request)) => {
            restore::import_and_restore(server, context, operation.id, request, progress).await
        }
        // The operation has already left its import step, and the runner drops this task in a moment.
        _ => Ok(()),
    }
}
