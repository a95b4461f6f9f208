//! Requests to recover a cluster that lost its majority.

use anyhow::{Context, anyhow};
use axum::body::Body;
use blixard_core::NodeId;
use http::Request;
use http_body_util::{BodyExt, Limited};

use super::{ANSWER_BYTES_MAX, ANSWER_TIMEOUT, Client, ClientError, unreachable};
use crate::views::{RecoverCluster, RecoveryView};

impl Client {
    /// Returns the plan of a recovery, without carrying it out. Without `lost`, the plan gives up all nodes that do not
    /// respond.
    ///
    /// # Errors
    /// See [`ClientError`]. Returns a fault when a recovery would be wrong; the message says what to do instead.
    pub async fn recovery(&self, lost: Option<&[NodeId]>) -> Result<RecoveryView, ClientError> {
        let numbers = |lost: &[NodeId]| {
            lost.iter()
                .map(NodeId::to_string)
                .collect::<Vec<_>>()
                .join(",")
        };
        let query = lost.map_or_else(String::new, |lost| format!("?lost={}", numbers(lost)));
        self.get(&format!("/v1/cluster/recovery{query}")).await
    }

    /// Has the cluster continue without the nodes in `lost`, which are lost for good. The node that continues restarts,
    /// so its connections end.
    ///
    /// # Errors
    /// See [`ClientError`]. When the connection is [lost](ClientError::Lost), the recovery may have happened.
    pub async fn recover(&self, lost: &[NodeId]) -> Result<RecoveryView, ClientError> {
        let body = serde_json::to_vec(&RecoverCluster {
            lost: lost.to_vec(),
        })
        .map_err(unreachable)?;
        let request = Request::post("/v1/cluster/recovery")
            .header(http::header::HOST, "blixard")
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(Body::from(body));
        // Sent once: if the response were lost, a retry would report that there is nothing to recover.
        let exchange = async {
            let answer = self.once(request.map_err(unreachable)?).await?;
            let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX)
                .collect()
                .await;
            let body = body
                .map_err(|error| ClientError::Lost(anyhow!("read the response: {error}")))?
                .to_bytes();
            serde_json::from_slice(&body)
                .context("read its JSON")
                .map_err(ClientError::Unreadable)
        };
        let late = |_| {
            Err(ClientError::Lost(anyhow!(
                "no answer within {} s",
                ANSWER_TIMEOUT.as_secs()
            )))
        };
        tokio::time::timeout(ANSWER_TIMEOUT, exchange)
            .await
            .unwrap_or_else(late)
    }
}
