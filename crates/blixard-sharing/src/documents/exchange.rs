//! Transfer of values between members. A request is a hash, and the answer is the value if the member has it.

use std::time::Duration;

use anyhow::{Context, bail};
use blixard_core::{BlobHash, EndpointId};
use blixard_runtime::tasks;
use iroh_docs::NamespaceId;
use iroh_docs::net::{AbortReason, AcceptError, AcceptOutcome, handle_connection};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::sync_entries::{SYNC_TIMEOUT, is_normal_end};
use super::{Documents, VALUE_BYTES_MAX};
use blixard_transport::{Connection, Handler, Protocol, RecvStream, SendStream, handler};

/// Time limit for one request with its answer: a value is small.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Requests of one connection that are answered at the same time. A member sends only a few at a time.
const ANSWERING_MAX: usize = 32;
/// Length of a request.
const REQUEST_BYTES: usize = 32;
/// First byte of an answer without a value.
const ABSENT: u8 = 0;
/// First byte of an answer with a value.
const PRESENT: u8 = 1;

impl Documents {
    /// Returns the handlers of the three protocols.
    pub fn handlers(&self) -> Vec<(Protocol, Handler)> {
        let entries = self.clone();
        let values = self.clone();
        let shared = self.clone();
        let entries = handler(move |connection| entries.clone().serve_entries(connection));
        let values = handler(move |connection| values.clone().serve_values(connection));
        let shared = handler(move |connection| shared.clone().serve_ticket_holder(connection));
        vec![
            (Protocol::Documents, entries),
            (Protocol::Values, values),
            (Protocol::SharedDocuments, shared),
        ]
    }

    /// Answers a member that compares one document with this node.
    async fn serve_entries(self, connection: Connection) {
        let peer = EndpointId(*connection.remote_id().as_bytes());
        let allow = |asked: NamespaceId, _| {
            let is_open = self.is_open(asked);
            async move {
                if is_open {
                    AcceptOutcome::Allow
                } else {
                    AcceptOutcome::Reject(AbortReason::NotFound)
                }
            }
        };
        let comparing =
            handle_connection(self.inner.store.clone(), connection.clone(), allow, None);
        let error = match timeout(SYNC_TIMEOUT, comparing).await {
            Ok(Ok(_)) => None,
            Ok(Err(AcceptError::Close { error, .. })) if is_normal_end(&error) => None,
            Ok(Err(error)) => Some(format!("{:#}", anyhow::Error::from(error))),
            Err(_) => Some(format!("it took longer than {} s", SYNC_TIMEOUT.as_secs())),
        };
        match error {
            None => self.mark_reachable(peer),
            Some(error) => {
                tracing::debug!(peer = %peer.short(), error, "a member's comparison of a document failed")
            }
        }
        // The member closes the connection after it has read the last message.
        let _ = timeout(EXCHANGE_TIMEOUT, connection.closed()).await;
    }

    /// Checks whether a document is open on this node, under any name.
    pub(super) fn is_open(&self, space: NamespaceId) -> bool {
        self.inner
            .open
            .borrow()
            .all()
            .any(|known| known.id == space)
    }

    async fn serve_values(self, connection: Connection) {
        let mut answering = JoinSet::new();
        // The loop ends when the member or the transport closes the connection.
        while let Ok((send, recv)) = connection.accept_bi().await {
            while answering.len() >= ANSWERING_MAX {
                let _ = answering.join_next().await;
            }
            let documents = self.clone();
            tasks::spawn_in(&mut answering, async move {
                match timeout(EXCHANGE_TIMEOUT, documents.answer(send, recv)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::debug!(error = format!("{error:#}"), "failed to send a value")
                    }
                    Err(_) => tracing::debug!("sending a value timed out"),
                }
            });
        }
        answering.shutdown().await;
    }

    async fn answer(&self, mut send: SendStream, mut recv: RecvStream) -> anyhow::Result<()> {
        let asked = recv
            .read_to_end(REQUEST_BYTES)
            .await
            .context("read the request")?;
        let Ok(hash) = <[u8; REQUEST_BYTES]>::try_from(asked.as_slice()) else {
            // Dropping the stream would end it normally, which looks like an answer.
            let _ = send.reset(1u32.into());
            bail!(
                "a request has {REQUEST_BYTES} bytes, but received {}",
                asked.len()
            );
        };
        match self.inner.values.get(BlobHash(hash)).await {
            Some(value) => {
                send.write_all(&[PRESENT])
                    .await
                    .context("begin the answer")?;
                send.write_all(&value).await.context("send the value")?;
            }
            None => send.write_all(&[ABSENT]).await.context("send the answer")?,
        }
        send.finish().context("end the answer")?;
        // The stream has to live until the member has read the answer.
        send.stopped()
            .await
            .context("wait for the answer to be read")?;
        Ok(())
    }

    /// Asks a member for a value. Returns `None` when the member does not have it.
    pub(super) async fn fetch_from(
        &self,
        peer: EndpointId,
        hash: BlobHash,
    ) -> anyhow::Result<Option<Vec<u8>>> {
        let exchange = async {
            let connection = self.inner.transport.connect(peer, Protocol::Values).await?;
            let (mut send, mut recv) = connection.open_bi().await.context("open a stream")?;
            send.write_all(&hash.0).await.context("send the request")?;
            send.finish().context("end the request")?;
            let bytes_max =
                usize::try_from(VALUE_BYTES_MAX).context("fit a value into memory")? + 1;
            let answer = recv
                .read_to_end(bytes_max)
                .await
                .context("read the answer")?;
            read_answer(&answer, hash)
        };
        timeout(EXCHANGE_TIMEOUT, exchange)
            .await
            .context("wait for the answer")?
    }
}

/// Returns the value in an answer, after checking it against its hash.
fn read_answer(answer: &[u8], hash: BlobHash) -> anyhow::Result<Option<Vec<u8>>> {
    match answer.split_first() {
        Some((&ABSENT, [])) => Ok(None),
        Some((&PRESENT, value)) if *blake3::hash(value).as_bytes() == hash.0 => {
            Ok(Some(value.to_vec()))
        }
        Some((&PRESENT, _)) => bail!("the received value does not match its hash"),
        _ => bail!("the answer cannot be decoded"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_that_matches_the_requested_hash_is_accepted() {
        let hash = BlobHash(*blake3::hash(b"value").as_bytes());
        assert_eq!(
            read_answer(b"\x01value", hash).unwrap().as_deref(),
            Some(&b"value"[..])
        );
        assert_eq!(read_answer(b"\0", hash).unwrap(), None);
        for answer in [&b""[..], b"\x01", b"\x01valuE", b"\0value", b"\x02value"] {
            assert!(read_answer(answer, hash).is_err(), "{answer:?}");
        }
    }
}
