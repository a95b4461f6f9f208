//! Uploads of blobs.

use std::fs::File;
use std::future::pending;

use anyhow::{Context, anyhow};
use axum::body::Body;
use bytes::Bytes;
use futures::Stream;
use http::Request;
use http::header::{CONTENT_TYPE, HOST};
use http_body_util::{BodyExt, Limited};

use super::{ANSWER_BYTES_MAX, Client, ClientError, unreachable};
use crate::file_offer::{FileOffer, follow_progress};
use crate::{BlobView, FaultKind};

impl Client {
    /// Uploads a blob. It is sent once: the caller has to restart an interrupted upload.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn upload<S>(&self, content: S) -> Result<BlobView, ClientError>
    where
        S: Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    {
        self.send_upload(Request::post("/v1/blobs"), Body::from_stream(content))
            .await
    }

    /// Passes an open regular file to a node on this host, which reads the whole file as a blob. Calls `progress` with
    /// each number of bytes that the node has read. Returns `None` if the node cannot take the file, because the node
    /// is on another host or of an older release. The file's position does not change.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn offer_file(
        &self,
        file: &File,
        progress: impl Fn(usize),
    ) -> Result<Option<BlobView>, ClientError> {
        let Ok((offer, listener)) = FileOffer::listen() else {
            return Ok(None);
        };
        let give = async {
            // After a failure, the node answers that it has no file.
            if let Ok(stream) = offer.give(&listener, file).await {
                follow_progress(stream, progress).await;
            }
            // Never completes, so that only the response to the request ends the `select!` below.
            pending().await
        };
        let request = Request::post("/v1/blobs/local").header(CONTENT_TYPE, "application/json");
        let body = serde_json::to_vec(&offer).map_err(unreachable)?;
        let answer = tokio::select! {
            answer = self.send_upload(request, body.into()) => answer,
            never = give => never,
        };
        match answer {
            Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound => Ok(None),
            answer => answer.map(Some),
        }
    }

    async fn send_upload(
        &self,
        request: http::request::Builder,
        body: Body,
    ) -> Result<BlobView, ClientError> {
        // The content can be sent only once, so the upload cannot be retried while the node is busy. A cheap request,
        // which can be retried, therefore goes first and waits until the node is not busy.
        self.cluster_without_digest(true).await?;
        let answer = self
            .once(
                request
                    .header(HOST, "blixard")
                    .body(body)
                    .map_err(unreachable)?,
            )
            .await?;
        let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX)
            .collect()
            .await;
        let body = body
            .map_err(|error| ClientError::Lost(anyhow!("read the response: {error}")))?
            .to_bytes();
        serde_json::from_slice(&body)
            .context("read its JSON")
            .map_err(ClientError::Unreadable)
    }
}
