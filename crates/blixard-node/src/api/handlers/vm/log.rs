//! Requests for the console logs of vms.
//!
//! A log is a sequence of bytes whose positions only grow (`blixard_hypervisor::LogPosition`). A response names the
//! position at which it begins. So a client that loses the connection can continue where the response ended, through
//! any node. This works only if a response has no gaps. So a reader that falls behind the kept part of the log is cut
//! off. Its next request shows how much it has missed.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use blixard_core::VmId;
use blixard_hypervisor::{LogError, LogPosition, LogSpan};
use blixard_runtime::tasks;
use bytes::Bytes;
use http::HeaderValue;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::api::faults::VmFault;
use crate::api::messages::request::Query;
use crate::api::messages::response::{BYTES, CHUNKS_WAITING_MAX, streamed};
use crate::api::services::forward::ById;
use crate::api::state::Server;
use blixard_agent::agent::Agent;
use blixard_api::Fault;
use blixard_api::headers::{LOG_POSITION_HEADER, VM_HEADER};
use blixard_consensus::Raft;

/// Interval at which a followed log is checked for new output. Users do not notice this delay, and the log is read from
/// the page cache.
const FOLLOW_EVERY: Duration = Duration::from_millis(100);
/// Most bytes that are read from a log at once.
const PIECE_BYTES: usize = 64 << 10;

/// Selects a part of a console log.
#[derive(Debug, Clone, Copy, schemars::JsonSchema, Deserialize)]
pub(crate) struct LogQuery {
    /// True to continue with new output of the guest.
    #[serde(default)]
    follow: bool,
    /// Begins with the last bytes of the log, as many as given.
    #[serde(default = "no_limit")]
    tail_bytes: u64,
    /// Begins after this many bytes of all output of the guest, instead of using `tail_bytes`. Output that is no longer
    /// kept is skipped.
    from: Option<u64>,
}

fn no_limit() -> u64 {
    u64::MAX
}

/// Returns the console log of a vm on this node.
pub(crate) async fn show(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
    Query(query): Query<LogQuery>,
) -> Result<Response, Fault> {
    let span = match server.inner.agent.log_span(vm).await {
        Ok(span) => span,
        // A client may follow the log before the vm's first start. The response begins when there is a log.
        Err(LogError::Unknown { .. }) if query.follow => LogSpan {
            oldest: LogPosition(0),
            end: LogPosition(0),
        },
        Err(LogError::Unknown { .. }) => return Err(VmFault::LogNotFound.into()),
        Err(error @ LogError::Read(_)) => return Err(anyhow::Error::from(error).into()),
    };
    let requested = query
        .from
        .unwrap_or_else(|| span.end.0.saturating_sub(query.tail_bytes));
    let begin = LogPosition(requested.clamp(span.oldest.0, span.end.0));
    let (send, pieces) = mpsc::channel(CHUNKS_WAITING_MAX);
    let end = if query.follow { None } else { Some(span.end) };
    tasks::spawn(send_log(
        server.inner.agent.clone(),
        server.inner.raft.clone(),
        vm,
        begin,
        end,
        send,
    ));
    let mut answer = streamed(pieces, BYTES);
    let headers = answer.headers_mut();
    headers.insert(LOG_POSITION_HEADER, HeaderValue::from(begin.0));
    headers.insert(
        VM_HEADER,
        HeaderValue::try_from(vm.to_string()).map_err(anyhow::Error::from)?,
    );
    Ok(answer)
}

/// Sends a log from the position `at` to `end`. Without an end, continues with new output until the vm is deleted.
async fn send_log(
    agent: Agent,
    raft: Raft,
    vm: VmId,
    mut at: LogPosition,
    end: Option<LogPosition>,
    send: mpsc::Sender<std::io::Result<Bytes>>,
) {
    let cut_off = async |error: std::io::Error| {
        // Fails if the reader has disconnected, which is fine.
        let _ = send.send(Err(error)).await;
    };
    loop {
        // Stops at the given end even if there is more: a guest may print as fast as its log is read.
        let left = match end {
            Some(end) => usize::try_from(end.0.saturating_sub(at.0)).unwrap_or(PIECE_BYTES),
            None => PIECE_BYTES,
        };
        if left == 0 {
            return;
        }
        match agent.read_log(vm, at, left.min(PIECE_BYTES)).await {
            Ok(chunk) if chunk.start > at => {
                return cut_off(std::io::Error::other(
                    "the next part of the log is no longer stored",
                ))
                .await;
            }
            Ok(chunk) if chunk.bytes.is_empty() => {
                if end.is_some() {
                    return;
                }
                // After a power failure the log may be shorter. It then continues from its new end.
                at = chunk.next;
            }
            Ok(chunk) => {
                at = chunk.next;
                if send.send(Ok(chunk.bytes.into())).await.is_err() {
                    return;
                }
                continue;
            }
            // The log will exist when the vm is launched, unless the vm has been deleted.
            Err(LogError::Unknown { .. }) if raft.read(|state| state.vms.contains_key(&vm)) => {}
            Err(LogError::Unknown { .. }) => return,
            Err(error) => return cut_off(std::io::Error::other(error)).await,
        }
        tokio::select! {
            () = tokio::time::sleep(FOLLOW_EVERY) => {}
            () = send.closed() => return,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use blixard_agent::testing::agent;
    use blixard_blobs::testing::TestNode;
    use blixard_consensus::testing;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_log_that_is_not_followed_ends_where_it_ended_at_the_request() {
        let node = TestNode::start().await;
        let (raft, _) = testing::panicking_leader(&node.dir.join("raft"), &node.transport).await;
        let agent = agent(&node, raft.clone());
        let vm = VmId([1; 16]);
        let folder = node.dir.join("vms").join(vm.to_string());
        std::fs::create_dir(&folder).unwrap();
        // The guest has printed the second word since the request.
        std::fs::write(
            folder.join("console-00000000000000000000.log"),
            "before after",
        )
        .unwrap();
        let (send, mut pieces) = mpsc::channel(CHUNKS_WAITING_MAX);
        send_log(agent, raft, vm, LogPosition(0), Some(LogPosition(6)), send).await;
        let mut content = Vec::new();
        while let Some(piece) = pieces.recv().await {
            content.extend_from_slice(&piece.unwrap());
        }
        assert_eq!(content, b"before");
    }
}
