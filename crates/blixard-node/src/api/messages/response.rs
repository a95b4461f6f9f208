//! Bodies of responses: JSON, raw bytes and streams.

use axum::body::Body as RawBody;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header;
use tokio::sync::mpsc;

/// Content type of raw bytes.
pub(crate) const BYTES: &str = "application/octet-stream";
/// Most pieces of a log or watch that wait for a slow reader.
pub(crate) const CHUNKS_WAITING_MAX: usize = 16;

/// Response with a JSON body.
pub(crate) struct Json<T>(pub(crate) T);

impl<T: serde::Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        EncodedJson::of(&self.0).into_response()
    }
}

/// Response with a JSON body that was encoded earlier, on another thread if it is long.
pub(crate) struct EncodedJson(serde_json::Result<Vec<u8>>);

impl EncodedJson {
    pub(crate) fn of(value: &impl serde::Serialize) -> Self {
        Self(serde_json::to_vec(value))
    }
}

impl IntoResponse for EncodedJson {
    fn into_response(self) -> Response {
        match self.0 {
            Ok(json) => (
                [(
                    header::CONTENT_TYPE,
                    http::HeaderValue::from_static("application/json"),
                )],
                json,
            )
                .into_response(),
            Err(error) => {
                (http::StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response()
            }
        }
    }
}

pub(crate) fn streamed(
    pieces: mpsc::Receiver<std::io::Result<Bytes>>,
    content_type: &'static str,
) -> Response {
    let pieces = futures::stream::unfold(pieces, |mut pieces| async move {
        Some((pieces.recv().await?, pieces))
    });
    (
        [(header::CONTENT_TYPE, content_type)],
        RawBody::from_stream(pieces),
    )
        .into_response()
}
