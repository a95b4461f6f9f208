//! Requests for the console logs of vms.

use std::io;

use anyhow::anyhow;
use blixard_core::{VmId, VmName};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;

use super::{Client, ClientError, bytes_of};
use crate::headers::{LOG_POSITION_HEADER, VM_HEADER};

/// Position in a vm's console log at which a response begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStart {
    /// Begins with the last bytes of the log, as many as given.
    Last(u64),
    /// Begins after this many bytes of all output of the guest, which is where an earlier response ended. Output that
    /// is no longer kept is skipped.
    At(u64),
}

/// Console log of a vm, as a stream.
pub struct VmLog {
    /// Id of the vm. Another vm may have taken the name since the last request.
    pub vm: VmId,
    /// Number of bytes that the guest wrote before the first byte of `content`.
    pub position: u64,
    /// Output of the guest, without gaps. If the stream is cut off, it ends with an error.
    pub content: BoxStream<'static, io::Result<Bytes>>,
}

impl Client {
    /// Returns the vm's console log from `start` on. With `follow`, continues with new output until the vm is deleted
    /// or the stream is dropped.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vm_logs(&self, name: &VmName, follow: bool, start: LogStart) -> Result<VmLog, ClientError> {
        let start = match start {
            LogStart::Last(bytes) => format!("tail_bytes={bytes}"),
            LogStart::At(position) => format!("from={position}"),
        };
        let answer = self.open_stream(&format!("/v1/vms/{name}/logs?follow={follow}&{start}")).await?;
        let header = |name: &str| {
            let value = answer.headers().get(name).and_then(|value| value.to_str().ok());
            value.ok_or_else(|| ClientError::Unreadable(anyhow!("the response has no header {name}")))
        };
        let unreadable = |name: &str| ClientError::Unreadable(anyhow!("the response has an invalid header {name}"));
        let vm = header(VM_HEADER)?.parse().map_err(|_| unreadable(VM_HEADER))?;
        let position = header(LOG_POSITION_HEADER)?.parse().map_err(|_| unreadable(LOG_POSITION_HEADER))?;
        Ok(VmLog { vm, position, content: bytes_of(answer).boxed() })
    }
}
