//! Requests to recover a cluster that lost its majority.

use axum::body::Body;
use blixard_core::NodeId;
use http::Request;

use super::{
    ANSWER_BYTES_MAX, ANSWER_TIMEOUT, Client, ClientError, no_answer, read_body, unreachable,
    unreadable_json,
};
use crate::views::{RecoverCluster, RecoveryView};

impl Client {
    /// Returns the plan of a recovery, without carrying it out. Without `lost`, the plan gives up all nodes that do not
    /// respond.
    ///
    /// # Errors
    /// See [`ClientError`]. Returns a fault when a recovery would be wrong; the message says what to do instead.
    pub async fn recovery(&self, lost: Option<&[NodeId]>) -> Result<RecoveryView, ClientError> {
        let mut path = "/v1/cluster/recovery".to_owned();
        if let Some(lost) = lost {
            let numbers: Vec<String> = lost.iter().map(NodeId::to_string).collect();
            path += &format!("?lost={}", numbers.join(","));
        }
        self.get(&path).await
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
            let body = read_body(answer, ANSWER_BYTES_MAX).await?;
            serde_json::from_slice(&body).map_err(unreadable_json)
        };
        tokio::time::timeout(ANSWER_TIMEOUT, exchange)
            .await
            .map_err(|_| no_answer())?
    }
}
