//! Carries out the first step of the restores that the state gives to this node: the import of the backup's image.
//!
//! The node acts in the name of the client that has begun the restore, so a revocation ends the restore. An import that
//! is interrupted begins again, here or on the node that the leader chooses next.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use blixard_api::{Fault, FaultKind};
use blixard_core::{
    Actor, BackupRestore, Change, Command, ContentHash, EndpointId, NodeId, OperationChange,
    OperationFailure, OperationId, RestoreStep, State,
};
use blixard_repository::Progress;
use blixard_runtime::{backoff, clock, tasks};
use blixard_transport::http::Caller;
use tokio_util::sync::CancellationToken;

use super::restores;
use crate::api::messages::request::RequestContext;
use crate::api::state::Server;

/// Minimum time between two looks at the state.
const LOOK_WAIT_MIN: Duration = Duration::from_millis(50);
/// Shortest and longest wait after a failure that may pass.
const RETRY_WAITS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

struct Import {
    client: EndpointId,
    request: BackupRestore,
}

fn imports_of(state: &State, me: NodeId) -> BTreeMap<OperationId, Import> {
    let mut imports = BTreeMap::new();
    // The leader gives the import of a witness to another node.
    if state.nodes.get(&me).is_none_or(|node| node.is_witness()) {
        return imports;
    }
    for operation in state.operations.running() {
        if let Some(RestoreStep::Importing(node, request)) = operation.restore_step()
            && *node == me
            && let Actor::Client(client) = operation.by
        {
            let request = request.clone();
            imports.insert(operation.id, Import { client, request });
        }
    }
    imports
}

impl Server {
    /// Runs the imports of this node. Never returns.
    pub(crate) async fn run_restore_imports(self) {
        let mut applied = self.inner.raft.watch();
        let mut running = BTreeMap::new();
        loop {
            applied.notice();
            let raft = &self.inner.raft;
            let wanted = raft.read(|state| imports_of(state, self.inner.me));
            running.retain(|id, _| wanted.contains_key(id));
            let progress = &self.inner.image_imports;
            progress.retain(|id| wanted.contains_key(&id));
            for (id, import) in wanted {
                let start = || tasks::spawn_tied(carry_out(self.clone(), id, import));
                running.entry(id).or_insert_with(start);
            }
            tokio::time::sleep(LOOK_WAIT_MIN).await;
            applied.changed().await;
        }
    }
}

/// Repeats an import until the restore has taken its next step or has failed. The caller then drops this.
async fn carry_out(server: Server, id: OperationId, import: Import) {
    for failures in 1.. {
        if let Err(fault) = attempt(&server, id, &import).await {
            let may_pass = matches!(
                fault.kind,
                FaultKind::NoLeader | FaultKind::Unknown | FaultKind::Unavailable
            );
            tracing::debug!(operation = %id, %fault, may_pass, "the import for a restore has failed");
            if !may_pass {
                report_failure(&server, id, &fault).await;
            }
        }
        tokio::time::sleep(backoff::after(failures, RETRY_WAITS.0, RETRY_WAITS.1)).await;
    }
}

async fn attempt(server: &Server, id: OperationId, import: &Import) -> Result<(), Fault> {
    // The thread that reads the target would not notice otherwise that this future is dropped.
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    let progress = Progress::new(move || {
        if cancel.is_cancelled() {
            return Err(io::Error::other("the restore has ended"));
        }
        Ok(())
    });
    server.inner.image_imports.insert(id, progress.clone());

    let context = RequestContext {
        caller: Caller(import.client),
        id: None,
        content: ContentHash([0; 16]),
    };
    restores::import_and_restore(server, context, id, &import.request, progress).await
}

async fn report_failure(server: &Server, id: OperationId, fault: &Fault) {
    let failure = OperationFailure::new(fault.code, &fault.message);
    let command = Command {
        request: None,
        at: clock::now(),
        by: Actor::Node(server.inner.me),
        change: Change::Operation(id, OperationChange::End(Some(failure))),
    };
    // Without a leader, the next attempt fails again, and reports then.
    let _ = server.inner.raft.propose(&command).await;
}
