//! Recognises a hybrid CD: an ISO image that also boots as a disk. Only the ISO 9660 signature tells it from a disk.

use std::time::Duration;

use blixard_core::{DiskFormat, DiskPart};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Size below which a hybrid CD is a tool such as a memory test, and no installer.
const INSTALLER_BYTES_MIN: u64 = 32 << 20;
const SIGNATURE: &[u8] = b"CD001";
const SIGNATURE_AT: usize = 32_769;
/// Longest wait for the first bytes of an image. A VM can be created while no holder of its image is reachable.
const PEEK_TIME_MAX: Duration = Duration::from_secs(5);

/// Returns true if a disk is a hybrid CD of an installer's size. Opens the content only if format and size allow that.
pub async fn is_hybrid_installer<R: AsyncRead>(
    disk: &DiskPart,
    open: impl Future<Output = Option<R>>,
) -> bool {
    if disk.format != DiskFormat::Raw || disk.virtual_bytes < INSTALLER_BYTES_MIN {
        return false;
    }

    let peek = async {
        let mut content = std::pin::pin!(open.await?);
        let mut head = vec![0; SIGNATURE_AT + SIGNATURE.len()];
        content.read_exact(&mut head).await.ok()?;
        Some(head.ends_with(SIGNATURE))
    };
    tokio::time::timeout(PEEK_TIME_MAX, peek).await == Ok(Some(true))
}
