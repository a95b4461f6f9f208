//! Requests about documents.

use axum::body::Body;
use blixard_core::limits::DOCUMENT_VALUE_BYTES_MAX;
use blixard_core::{DocumentKey, DocumentName, ShareId};
use bytes::Bytes;
use futures::Stream;
use http::{Method, Request};

use super::{ANSWER_BYTES_MAX, Client, ClientError, bytes_of, lines_of, unreachable};
use crate::views::{
    CreateDocumentShare, CreatedDocumentShare, DocumentShareView, DocumentView, EntryView,
    JoinDocument,
};

/// Escapes characters with a special meaning in a query string. A prefix may be any text.
pub(super) fn escaped(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped += &format!("%{byte:02X}");
        }
    }
    escaped
}

fn value_path(document: &DocumentName, key: &DocumentKey) -> String {
    // Keys contain no characters that need escaping.
    format!("/v1/documents/{document}/value?key={key}")
}

fn value_request(method: Method, path: &str, value: Bytes) -> Result<Request<Body>, ClientError> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(http::header::HOST, "blixard");
    request.body(Body::from(value)).map_err(unreachable)
}

impl Client {
    /// Lists the documents, as the queried node has them.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn documents(&self) -> Result<Vec<DocumentView>, ClientError> {
        self.get("/v1/documents").await
    }

    /// Creates a document, unless it exists.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create_document(&self, document: &DocumentName) -> Result<(), ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/documents/{document}"),
            None::<&()>,
        )
        .await
    }

    /// Creates a ticket that gives other clusters access to a document.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn share_document(
        &self,
        document: &DocumentName,
        request: CreateDocumentShare,
    ) -> Result<CreatedDocumentShare, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/documents/{document}/shares"),
            Some(&request),
        )
        .await
    }

    /// Lists the tickets of a document.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn document_shares(
        &self,
        document: &DocumentName,
    ) -> Result<Vec<DocumentShareView>, ClientError> {
        self.get(&format!("/v1/documents/{document}/shares")).await
    }

    /// Revokes a ticket of a document.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn stop_document_share(
        &self,
        document: &DocumentName,
        share: ShareId,
    ) -> Result<(), ClientError> {
        self.call_unlogged(
            Method::DELETE,
            &format!("/v1/documents/{document}/shares/{share}"),
        )
        .await
    }

    /// Follows a document of another cluster, under the name `document`.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn join_document(
        &self,
        document: &DocumentName,
        ticket: &str,
    ) -> Result<(), ClientError> {
        let request = JoinDocument {
            ticket: ticket.to_owned(),
        };
        self.call(
            Method::PUT,
            &format!("/v1/documents/{document}/origin"),
            Some(&request),
        )
        .await
    }

    /// Stops following a document of another cluster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn leave_document(&self, document: &DocumentName) -> Result<(), ClientError> {
        self.call_unlogged(Method::DELETE, &format!("/v1/documents/{document}/origin"))
            .await
    }

    /// Lists the keys of a document that begin with `prefix`. With `all`, lists the last write of each node to each
    /// key, deletions included.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn entries(
        &self,
        document: &DocumentName,
        prefix: &str,
        all: bool,
    ) -> Result<Vec<EntryView>, ClientError> {
        self.get(&format!(
            "/v1/documents/{document}/entries?all={all}&prefix={}",
            escaped(prefix)
        ))
        .await
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn value(
        &self,
        document: &DocumentName,
        key: &DocumentKey,
    ) -> Result<Bytes, ClientError> {
        let read = || value_request(Method::GET, &value_path(document, key), Bytes::new());
        self.exchange(
            &read,
            usize::try_from(DOCUMENT_VALUE_BYTES_MAX).unwrap_or(usize::MAX),
            &mut false,
        )
        .await
    }

    /// Writes the value of a key.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn set_value(
        &self,
        document: &DocumentName,
        key: &DocumentKey,
        value: Bytes,
    ) -> Result<EntryView, ClientError> {
        let write = || value_request(Method::PUT, &value_path(document, key), value.clone());
        let body = self.exchange(&write, ANSWER_BYTES_MAX, &mut false).await?;
        serde_json::from_slice(&body).map_err(|error| ClientError::Unreadable(error.into()))
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_value(
        &self,
        document: &DocumentName,
        key: &DocumentKey,
    ) -> Result<EntryView, ClientError> {
        self.call_unlogged(Method::DELETE, &value_path(document, key))
            .await
    }

    /// Streams the keys of a document that begin with `prefix`, and then each of them that is written or deleted.
    ///
    /// # Errors
    /// See [`ClientError`]. The stream ends with an error when the connection is lost.
    pub async fn watch_document(
        &self,
        document: &DocumentName,
        prefix: &str,
    ) -> Result<impl Stream<Item = anyhow::Result<EntryView>> + use<>, ClientError> {
        let path = format!("/v1/documents/{document}/watch?prefix={}", escaped(prefix));
        Ok(lines_of(
            bytes_of(self.open_stream(&path).await?),
            "a document",
        ))
    }
}
