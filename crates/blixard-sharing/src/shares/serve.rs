//! Serves shares. A client sends the secret of a ticket, and receives a part of that share or a refusal without
//! details.

use std::time::Duration;

use blixard_core::{EndpointId, Part, SecretHash, ShareId};
use tokio::time::timeout;

use super::wire::{REQUEST_BYTES_MAX, Request, SharePart};
use super::{Share, Shares};
use blixard_blobs::PIECE_BYTES;
use blixard_runtime::clock;
use blixard_transport::{BUSY, Connection, REFUSED, SendStream};

/// Interval at which a transfer checks whether its share has expired.
const EXPIRY_POLL: Duration = Duration::from_secs(1);
/// Time limit for receiving a request, and after each answer for the next one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for delivering the last bytes of an answer: some MiB over the slowest connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Code for closing a connection without requests, or with a request that cannot be answered.
const BAD_REQUEST: u32 = 400;
/// Code for closing a connection after a failure. The client continues with a new connection.
const FAILED: u32 = 500;

/// Reason for closing a connection, which the other side receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloseReason {
    /// The client sends no more requests, or one that cannot be answered.
    Idle,
    /// The secret gives access to nothing. The answer does not reveal whether it ever did.
    NoShare,
    /// Too many answers are being sent.
    Busy,
    /// The disk or the connection failed.
    Failed,
}

impl CloseReason {
    fn code_and_text(self) -> (u32, &'static str) {
        match self {
            Self::Idle => (BAD_REQUEST, "no valid request was received"),
            Self::NoShare => (REFUSED, "the ticket is not valid here"),
            Self::Busy => (
                BUSY,
                "too many clients are fetching from this node: try again",
            ),
            Self::Failed => (FAILED, "the transfer failed"),
        }
    }
}

/// Serves a connection until it has no more requests or fails.
pub(super) async fn serve(shares: Shares, connection: Connection) {
    let peer = EndpointId(*connection.remote_id().as_bytes());
    // Must outlive the connection: a dropped stream ends normally, so that the client could read a short answer before
    // it learns why the connection was closed.
    let mut reply_stream = None;
    let end = loop {
        let received = timeout(REQUEST_TIMEOUT, async {
            let (send, mut recv) = connection.accept_bi().await.ok()?;
            let send = reply_stream.insert(send);
            let bytes = recv.read_to_end(REQUEST_BYTES_MAX).await.ok()?;
            Some((Request::decode(&bytes)?, send))
        });
        let Ok(Some((request, send))) = received.await else {
            break CloseReason::Idle;
        };
        match shares.answer(peer, request, send).await {
            Ok(()) => {}
            Err(end) => break end,
        }
    };
    let (code, reason) = end.code_and_text();
    tracing::debug!(peer = %peer.short(), reason, "closing a connection for a share");
    connection.close(code.into(), reason.as_bytes());
}

impl Shares {
    /// Returns the share that a secret gives access to, unless it has expired.
    fn share_of(&self, secret: &[u8; 32]) -> Option<(ShareId, Share)> {
        let hash = SecretHash::of(secret);
        let shares = self.inner.shares_file.watch();
        let shares = shares.borrow();
        let (id, share) = shares.iter().find(|(_, share)| share.secret_hash == hash)?;
        if share.is_expired(clock::now()) {
            return None;
        }
        Some((*id, share.clone()))
    }

    async fn answer(
        &self,
        peer: EndpointId,
        request: Request,
        send: &mut SendStream,
    ) -> Result<(), CloseReason> {
        let Some((id, share)) = self.share_of(&request.secret) else {
            self.inner.metrics.shares_refused.inc();
            tracing::info!(peer = %peer.short(), "refused a request for a share: its secret is not valid");
            return Err(CloseReason::NoShare);
        };
        let part = match request.part {
            SharePart::Listing => Some(share.listing),
            SharePart::Content => share.content,
        };
        let from_bytes = request.from_bytes;
        let Some(part) =
            part.filter(|part| from_bytes < part.bytes && from_bytes.is_multiple_of(PIECE_BYTES))
        else {
            return Err(CloseReason::Idle);
        };
        if !self.inner.images.has(part) {
            // Refused permanently, because the content will not reappear.
            tracing::warn!(share = %id, blob = %part.hash.short(), "the content of a share is missing on this node");
            return Err(CloseReason::NoShare);
        }
        let Ok(_slot) = self.inner.sending.try_acquire() else {
            return Err(CloseReason::Busy);
        };
        tracing::info!(share = %id, peer = %peer.short(), part = ?request.part, from_bytes, "sending a share");
        let mut shares = self.inner.shares_file.watch();
        // An expired share can stay in the list for a while.
        let expired = async {
            while !share.is_expired(clock::now()) {
                tokio::time::sleep(EXPIRY_POLL).await;
            }
        };
        tokio::select! {
            sent = self.send(part, from_bytes, send) => sent,
            _ = shares.wait_for(|shares| !shares.contains_key(&id)) => Err(CloseReason::NoShare),
            () = expired => Err(CloseReason::NoShare),
        }
    }

    async fn send(
        &self,
        part: Part,
        from_bytes: u64,
        send: &mut SendStream,
    ) -> Result<(), CloseReason> {
        let count = |bytes| {
            self.inner.metrics.shared_bytes.inc_by(bytes);
        };
        if let Err(error) = self
            .inner
            .images
            .send(part.hash, from_bytes, send, count)
            .await
        {
            tracing::warn!(%error, blob = %part.hash.short(), "failed to send a share");
            return Err(CloseReason::Failed);
        }
        let _ = send.finish();
        // Without this wait, the time limit for the next request could close the connection before the last bytes have
        // arrived.
        match timeout(DRAIN_TIMEOUT, send.stopped()).await {
            Ok(Ok(None)) => Ok(()),
            _ => Err(CloseReason::Failed),
        }
    }
}
