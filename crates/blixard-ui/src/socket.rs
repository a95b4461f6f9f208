//! A WebSocket to a page.
//!
//! Binary messages have the content. The server sends two kinds of text message: an empty one when the source is open,
//! and a [`Fault`] as JSON when it fails. The browser sends text messages with JSON.

use blixard_api::Fault;
use bytes::Bytes;
use futures::{SinkExt, TryStreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio_websockets::{Limits, Message, ServerBuilder, WebSocketStream};

use crate::cluster::unavailable;

/// Largest message of a browser, which is pasted text.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Connection to a page.
pub(crate) struct Socket(WebSocketStream<TokioIo<Upgraded>>);

impl Socket {
    pub(crate) fn new(connection: Upgraded) -> Self {
        let limits = Limits::default().max_payload_len(Some(MESSAGE_BYTES_MAX));
        Self(
            ServerBuilder::new()
                .limits(limits)
                .serve(TokioIo::new(connection)),
        )
    }

    /// Ends the connection, after the fault of its source.
    pub(crate) async fn close(mut self, fault: Option<Fault>) -> anyhow::Result<()> {
        if let Some(fault) = fault {
            self.0
                .send(Message::text(serde_json::to_string(&fault)?))
                .await?;
        }
        Ok(self.0.close().await?)
    }

    /// Tells the page that the source is open.
    pub(crate) async fn open(&mut self) -> Result<(), Fault> {
        self.0.send(Message::text("")).await.map_err(unavailable)
    }

    pub(crate) async fn send(&mut self, content: impl Into<Bytes>) -> Result<(), Fault> {
        self.0
            .send(Message::binary(content.into()))
            .await
            .map_err(unavailable)
    }

    /// Returns the next message of the page, or `None` when it has left. It may be cancelled.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Fault> {
        while let Some(message) = self.0.try_next().await.map_err(unavailable)? {
            if let Some(text) = message.as_text() {
                return serde_json::from_str(text).map(Some).map_err(unavailable);
            }
        }
        Ok(None)
    }
}
