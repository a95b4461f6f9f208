//! Serves published images. A client sends the secret of the catalog's ticket on the first stream of a connection. It
//! may then ask for blobs of published images, with the protocol that members use for all images.

use std::time::Duration;

use blixard_core::{BlobHash, EndpointId};
use tokio::time::timeout;

use super::Catalogs;
use blixard_transport::{Connection, Handler, REFUSED, handler};

/// Time limit for receiving the secret.
const SECRET_TIMEOUT: Duration = Duration::from_secs(5);
/// Length of a secret.
const SECRET_BYTES: usize = 32;
/// Answer to a valid secret.
const OPENED: &[u8] = &[1];

impl Catalogs {
    /// Returns the handler that serves published images.
    pub(crate) fn handler(&self) -> Handler {
        let catalogs = self.clone();
        handler(move |connection| catalogs.clone().serve(connection))
    }

    async fn serve(self, connection: Connection) {
        let peer = EndpointId(*connection.remote_id().as_bytes());
        // The stream must stay open until a refusal has closed the connection. A dropped stream ends normally, and the
        // client would miss the reason.
        let mut reply_stream = None;
        let shown = timeout(SECRET_TIMEOUT, async {
            let (send, mut recv) = connection.accept_bi().await.ok()?;
            let send = reply_stream.insert(send);
            let shown: [u8; SECRET_BYTES] =
                recv.read_to_end(SECRET_BYTES).await.ok()?.try_into().ok()?;
            if self.grants_access(&shown) {
                send.write_all(OPENED).await.ok()?;
                send.finish().ok()?;
            }
            Some(shown)
        });
        let Some(secret) = shown
            .await
            .ok()
            .flatten()
            .filter(|shown| self.grants_access(shown))
        else {
            tracing::info!(peer = %peer.short(), "refused a request for published images: its secret is not valid");
            connection.close(REFUSED.into(), b"the ticket is not valid here");
            return;
        };
        let images = &self.inner.services.images;
        let published = self.inner.published.subscribe();
        let is_published = {
            let catalogs = self.clone();
            // Checked for each request, because a ticket can be stopped and an image withdrawn during a connection.
            move |hash: BlobHash| {
                catalogs.grants_access(&secret) && published.borrow().contains(&hash)
            }
        };
        images.serve_published(connection, is_published).await;
    }

    /// Checks whether a secret gives access to this cluster's catalog.
    fn grants_access(&self, secret: &[u8; SECRET_BYTES]) -> bool {
        self.inner.services.documents.grants_catalog_access(secret)
    }
}
